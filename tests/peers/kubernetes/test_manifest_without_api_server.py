"""The manifest in `docker/`, as far as it goes without Kubernetes: what runs in its pods.

Each pod is an address of its own here, and all have the same ports, as there.
"""

import asyncio
import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from meshlb.config.certificates.issuer import new_authority
from tests.fakes.name_server import NameServer
from tests.peers.conftest import StartBackends
from tests.peers.harness.child import wait_until
from tests.peers.harness.http import Response, fetch
from tests.peers.harness.mesh import new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import put
from tests.peers.packaging.container import DOCKER, container

PODS = {f"meshlb-{number}": f"127.0.0.{number + 1}" for number in range(3)}
TOKEN = "of-the-operators"


@pytest.fixture
def names() -> Iterator[NameServer]:
    """The name server of the cluster, for the pods of the application."""
    server = NameServer()
    yield server
    server.close()


def test_the_pods_find_each_other_and_their_clients_come_back(
    start_backends: StartBackends, names: NameServer, tmp_path: Path
) -> None:
    web, admin = free_port(), free_port()
    apps = start_backends("plain", 2)
    names.lead(
        "_http._tcp.app",
        [(f"app-{number}.app", "127.0.0.1", app.port) for number, app in enumerate(apps)],
    )
    write_template(tmp_path, names, web=web, admin=admin)
    pods = [container(name, address, tmp_path) for name, address in PODS.items()]
    for pod in pods:
        pod.start()

    def is_ready(address: str) -> bool:
        """What the probe of the manifest asks, without a token."""
        answer = ask((address, admin), "/readyz")
        return answer is not None and answer.status == 200

    def members(address: str) -> int:
        answer = ask((address, admin), "/v1/status", {"Authorization": f"Bearer {TOKEN}"})
        return int(json.loads(answer.body)["members"]["alive"]) if answer else 0

    for pod in pods:
        address = PODS[pod.name]
        wait_until(lambda at=address, pod=pod: not pod.is_running or is_ready(at), "it is ready")
        assert pod.is_running, pod.output()
        wait_until(lambda at=address: members(at) == len(PODS), "it sees the others")
    assert {asyncio.run(comes_back(web)) for _ in range(4)} == {"s1", "s2"}


def write_template(folder: Path, names: NameServer, *, web: int, admin: int) -> None:
    """The ConfigMap's file with what this machine has in place of a cluster."""
    manifest = yaml.safe_load_all((DOCKER / "kubernetes.yaml").read_text())
    (config,) = [each["data"]["node.toml"] for each in manifest if each["kind"] == "ConfigMap"]
    places: dict[str, object] = {
        "/run/secrets/meshlb-ca/": f"{folder}/",
        "/run/secrets/meshlb/": f"{folder}/",
        "/var/lib/meshlb": folder / "${NODE_NAME}",
        "dns:meshlb-nodes:": "dns:localhost:",
        "0.0.0.0:8080": f"${{NODE_ADDRESS}}:{web}",
        "0.0.0.0:7900": f"${{NODE_ADDRESS}}:{admin}",
        ":7946": f":{free_port()}",
        '_http._tcp.app"': f'_http._tcp.app"\nresolvers = ["127.0.0.1:{names.port}"]',
    }
    (folder / "template.toml").write_text(put(config, places))
    (folder / "secret").write_text(new_secret())
    authority = new_authority()
    (folder / "issuer.pem").write_bytes(authority.chain + authority.key)
    (folder / "token").write_text(TOKEN)


def ask(door: tuple[str, int], path: str, fields: dict[str, str] | None = None) -> Response | None:
    with contextlib.suppress(OSError):
        return asyncio.run(fetch(door, path, fields))
    return None


async def comes_back(port: int) -> str:
    """A new client meets the same server at every pod; its name."""
    first = await fetch(("127.0.0.1", port))
    assert first.cookie is not None
    assert first.cookie.startswith("route=")
    for address in PODS.values():
        again = await fetch((address, port), fields={"Cookie": first.cookie})
        assert again.backend == first.backend
    return first.backend
