from pathlib import Path

from meshlb.config import load
from meshlb.demo.ports import Ports
from meshlb.demo.stage import build_cluster


def test_every_node_gets_a_good_configuration_of_its_own(tmp_path: Path, ports: Ports) -> None:
    stage = build_cluster(tmp_path, ports, nodes=3, backends=2, port=18_080)
    settings = [load(tmp_path / f"{node.name}.toml") for node in stage.nodes]
    for taken in (
        {str(each.listeners[0].bind) for each in settings},
        {str(each.listeners[1].bind) for each in settings},
        {str(each.admin.bind) for each in settings},
        {str(each.cluster.bind) for each in settings if each.cluster},
    ):
        assert len(taken) == 3
    (secret,) = {each.cluster.secrets for each in settings if each.cluster}
    assert len(secret) == 1
    assert [child.name for child in stage.children] == ["lb-1", "lb-2", "lb-3", "s1", "s2"]


def test_files_with_a_secret_are_for_their_owner_alone(tmp_path: Path, ports: Ports) -> None:
    build_cluster(tmp_path, ports, nodes=1, backends=1, port=18_080)
    for name in ("lb-1.toml", "demo.pem"):
        assert (tmp_path / name).stat().st_mode & 0o077 == 0
