"""What the image runs: the entry point, the template, the health check, the way it stops."""

import asyncio
import os
import shlex
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml

from tests.peers.conftest import StartBackends, StartNode
from tests.peers.harness.backends import require
from tests.peers.harness.child import PYTHON, REPOSITORY, wait_until
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Node, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.packaging.container import DOCKER, container
from tests.unit.cli.setup.first_steps import made_files


def test_the_entry_point_fills_in_the_template_and_becomes_a_node_that_stops_by_sigterm(
    tmp_path: Path,
) -> None:
    secret, admin = new_secret(), f"127.0.0.1:{free_port()}"
    (tmp_path / "secret").write_text(secret + "\n")
    text = (DOCKER / "node.toml").read_text()
    # What compose provides and this machine does not: its ports, paths and names.
    text = text.replace("/run/secrets/meshlb", str(tmp_path / "secret"))
    text = text.replace("/var/lib/meshlb", str(tmp_path / "state"))
    text = text.replace("dns:mesh:", "dns:localhost:").replace("127.0.0.1:7900", admin)
    text = text.replace(":7946", f":{free_port()}")
    text = text.replace("0.0.0.0:8080", f"127.0.0.1:{free_port()}")
    (tmp_path / "template.toml").write_text(text)
    node = container("lb-x", "127.0.0.1", tmp_path)

    node.start()
    wait_until(lambda: not node.is_running or health(admin) == 0, "the health check passes")
    assert node.is_running, node.output()
    config = (tmp_path / "lb-x.toml").read_text()
    assert 'name = "lb-x"' in config
    assert (tmp_path / "lb-x.toml").stat().st_mode & 0o007 == 0
    assert secret not in config + node.output()
    assert node.terminate() == 0
    assert health(admin) == 1


@pytest.mark.parametrize("template", ["node.toml", "kubernetes.yaml"])
def test_a_container_with_an_ipv6_address_gets_a_configuration_that_is_good(
    tmp_path: Path, template: str
) -> None:
    text = (DOCKER / template).read_text()
    if template == "kubernetes.yaml":
        (text,) = [
            each["data"]["node.toml"]
            for each in yaml.safe_load_all(text)
            if each["kind"] == "ConfigMap"
        ]
    made_files(tmp_path)
    text = text.replace("/run/secrets/meshlb-ca", str(tmp_path))
    for name in ("secret", "token"):
        (tmp_path / name).write_text(new_secret())
        text = text.replace(f"/run/secrets/meshlb/{name}", str(tmp_path / name))
    text = text.replace("/run/secrets/meshlb", str(tmp_path / "secret"))
    (tmp_path / "template.toml").write_text(text)
    for address, port, everywhere in [
        ("10.79.46.1", "10.79.46.1:7946", "0.0.0.0:8080"),
        ("fd00:10:79:46::1", "[fd00:10:79:46::1]:7946", "[::]:8080"),
        ("[fd00:10:79:46::1]", "[fd00:10:79:46::1]:7946", "[::]:8080"),
    ]:
        config = tmp_path / "lb-1.toml"
        checked = subprocess.run(
            ["sh", str(DOCKER / "entrypoint.sh"), PYTHON, "-m", "meshlb", "check", str(config)],
            cwd=REPOSITORY,
            env={
                **os.environ,
                "TEMPLATE": str(tmp_path / "template.toml"),
                "CONFIG": str(config),
                "NODE_NAME": "lb-1",
                "NODE_ADDRESS": address,
            },
            capture_output=True,
            text=True,
            check=False,
        )
        assert checked.returncode == 0, checked.stderr
        settings = tomllib.loads(config.read_text())
        assert settings["cluster"]["bind"] == port
        assert settings["listener"][0]["bind"] == everywhere


def test_a_node_that_lets_no_client_in_is_not_healthy(
    start_backends: StartBackends, start_node: StartNode
) -> None:
    backends = start_backends("plain", 1)
    node = start_node(backends=backends)
    admin = f"127.0.0.1:{node.admin_port}"
    assert health(admin) == 0
    stranger = Node("lb-2", node.folder.parent / "lb-2")
    stranger.write_config(Plan(backends=backends, secret=new_secret()), [node])
    stranger.start()
    wait_until(lambda: "other-secret" in stranger.output(), "it is refused")
    assert not stranger.is_ready
    assert health(f"127.0.0.1:{stranger.admin_port}") == 1
    with pytest.raises((ConnectionError, TimeoutError)):  # Refused, or never answered.
        asyncio.run(asyncio.wait_for(fetch(stranger.port), 1.0))


@pytest.mark.parametrize("first", ["", 'sh -c \'"$0" "$@"; exit\''])
def test_an_upgrade_that_would_end_the_container_is_refused_and_the_node_goes_on(
    start_backends: StartBackends, tmp_path: Path, first: str
) -> None:
    """`first` is the first process, where that is not the node."""
    node = Node("lb-1", tmp_path / "lb-1")
    node.write_config(Plan(backends=start_backends("plain", 1), secret=new_secret()), [])
    place = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    require("unshare")
    if subprocess.run([*place, "true"], capture_output=True, check=False).returncode:
        pytest.skip("no PID namespace can be made here")
    node.start_by(*place, *shlex.split(first))
    node.start_and_wait()
    status, answer = node.ask("/v1/upgrade", method="POST")
    assert status == 409, answer
    assert "an upgrade would end this container" in answer["error"]["message"]
    assert node.is_ready
    assert "upgrade" in node.status()


def health(admin: str) -> int:
    """The exit status of the image's health check."""
    return subprocess.run(
        [PYTHON, "-m", "meshlb", "status"],
        cwd=REPOSITORY,
        env={**os.environ, "MESHLB_ADMIN": f"http://{admin}"},
        capture_output=True,
        check=False,
    ).returncode


@pytest.mark.parametrize(
    ("address", "ipv6", "hosts", "admin"),
    [
        ("10.79.46.1", "yes", ["0.0.0.0", "[::]"], "0.0.0.0"),
        ("fd00::1", "yes", ["0.0.0.0", "[::]"], "[::]"),
        ("10.79.46.1", "no", ["0.0.0.0"], "0.0.0.0"),
    ],
)
def test_a_port_for_both_ip_families_gets_those_that_the_kernel_has(
    tmp_path: Path, address: str, ipv6: str, hosts: list[str], admin: str
) -> None:
    listener = '[[listener]]\nname = "a"\nbind = "{}:80"\n[listener.tls]\n'.format
    text = f"{listener('0.0.0.0')}{listener('[::]')}[admin]\nbind = '0.0.0.0:7900'"
    (tmp_path / "in").write_text(text)
    given = {"TEMPLATE": "in", "CONFIG": "out", "NODE_ADDRESS": address, "IPV6": ipv6}
    argv = ["sh", str(DOCKER / "entrypoint.sh"), "true"]
    subprocess.run(argv, cwd=tmp_path, env={**os.environ, **given}, check=True)
    settings = tomllib.loads((tmp_path / "out").read_text())
    assert [each["bind"] for each in settings["listener"]] == [f"{host}:80" for host in hosts]
    assert settings["admin"]["bind"] == f"{admin}:7900"
