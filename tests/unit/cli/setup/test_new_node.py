"""The files of a new node are written once all is good, or not at all."""

from pathlib import Path

import pytest

from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.setup.new_node import advice_for_unreachable_node, new_node, refuse_if_node_exists
from tests.unit.config.samples import MINIMAL

GOOD = {"node.toml": (0o640, MINIMAL.encode()), "secret": (0o600, b"hush")}


def write_and_find(folder: Path, content: bytes, fault: BaseException | None = None) -> None:
    with new_node(folder, {"node.toml": (0o640, content)}):
        if fault is not None:
            raise fault


def test_a_failed_setup_leaves_no_files(tmp_path: Path) -> None:
    folder = tmp_path / "new"
    with pytest.raises(NodeRefusedError, match="nothing was written") as refusal:
        write_and_find(folder, b"x =")
    assert refusal.value.code == "faulty_configuration"
    with pytest.raises(NodeRefusedError, match="a namesake"):
        write_and_find(folder, MINIMAL.encode(), NodeRefusedError("a namesake"))
    assert not folder.exists()
    with pytest.raises(KeyboardInterrupt):
        write_and_find(tmp_path, MINIMAL.encode(), KeyboardInterrupt())
    assert not [*tmp_path.iterdir()]


def test_setup_writes_files_with_their_modes_and_refuses_a_second_node(tmp_path: Path) -> None:
    refuse_if_node_exists(tmp_path)
    with new_node(tmp_path, GOOD):
        assert not [each for each in tmp_path.iterdir() if not each.name.startswith(".")]
    modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.iterdir()}
    assert modes == {"node.toml": 0o640, "secret": 0o600}
    with pytest.raises(NodeRefusedError, match="this machine has a node"):
        refuse_if_node_exists(tmp_path)


def test_the_hint_for_a_missing_node_names_the_next_command(tmp_path: Path) -> None:
    assert "`meshlb init --backend HOST:PORT` starts a new cluster" in advice_for_unreachable_node(
        tmp_path
    )
    (tmp_path / "node.toml").touch()
    assert (
        advice_for_unreachable_node(tmp_path)
        == f"`meshlb run {tmp_path}/node.toml` starts the node"
    )
