"""What `docs/sessions.md` says to write: a login and a basket outlive a backend and a node."""

from pathlib import Path

import httpx
import pytest
from redis import Redis

from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import COOKIE, Mesh
from tests.peers.harness.names import Hosts
from tests.peers.harness.ports import free_port
from tests.peers.harness.shops import KINDS, shop

PASSWORD = "open-sesame"

ADDRESSES = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
"""Of the nodes, as the harness binds them."""


def shops(section: str, folder: Path, redis_port: int) -> list[Backend]:
    """Two of them, not started yet, each of which tries the nodes in another order."""
    places = {"6379": redis_port, "PASSWORD": PASSWORD}
    if section.startswith("Starlette"):
        places["store=store"] = "store=store, cookie_https_only=False"
    found = []
    for first, name in enumerate(("s1", "s2")):
        found.append(shop(section, name, folder, places))
        addresses = ADDRESSES[first:] + ADDRESSES[:first]
        Hosts(folder / name, "mesh.internal", addresses).show(found[-1])
    return found


def start_mesh_with(start_mesh: StartMesh, servers: list[Backend], port: int, folder: Path) -> Mesh:
    """The nodes first, then the servers that need them."""
    password = folder / "password"
    password.write_text(PASSWORD)
    password.chmod(0o600)
    mesh = start_mesh(
        backends=servers, sticky=[COOKIE], redis_port=port, redis=f'password_file = "{password}"'
    )
    backends.start(servers)
    for node in mesh.nodes:
        wait_until(lambda node=node: set(node.backend_states().values()) == {"up"}, "all are up")
    return mesh


@pytest.mark.parametrize("section", KINDS)
def test_a_login_and_a_basket_outlive_their_backend_and_a_node_at_the_same_time(
    section: str, start_mesh: StartMesh, tmp_path: Path
) -> None:
    port = free_port()
    servers = shops(section, tmp_path, port)
    mesh = start_mesh_with(start_mesh, servers, port, tmp_path)
    with httpx.Client(timeout=60) as client:

        def get(path: str) -> dict[str, object]:
            response = client.get(f"http://127.0.0.1:{mesh.ports[0]}{path}")
            assert response.status_code == 200, response.text
            return dict(response.json())

        get("/login/ann")
        get("/put/tea")
        before = get("/put/bread")
        assert (before["user"], before["basket"]) == ("ann", ["tea", "bread"])

        lost = next(server for server in servers if server.name == before["backend"])
        other = next(server for server in servers if server is not lost)
        # The node that the other shop asks first.
        node = mesh.nodes[servers.index(other)]
        node.kill()
        lost.kill()
        assert get("/") == {**before, "backend": other.name}
        assert get("/put/honey")["basket"] == ["tea", "bread", "honey"]

        session = dict(client.cookies)
        assert get("/logout")["user"] is None
        client.cookies = httpx.Cookies(session)
        assert get("/") == {"backend": other.name, "user": None, "basket": []}


def test_whoever_listens_at_one_node_hears_of_a_session_that_expires_at_another(
    start_mesh: StartMesh,
) -> None:
    """As Spring Session does, which then removes the session from its index."""
    port = free_port()
    start_mesh(plain=1, redis_port=port)
    with (
        Redis(ADDRESSES[0], port, decode_responses=True) as listener,
        Redis(ADDRESSES[1], port, decode_responses=True) as other,
        listener.pubsub(ignore_subscribe_messages=True) as news,
    ):
        news.psubscribe("__keyevent@0__:expired", "__keyevent@0__:del")
        other.set("spring:session:sessions:expires:7", "", ex=1)
        other.set("gone", "", ex=100)
        other.delete("gone")
        heard: list[tuple[str, str]] = []

        def hears_more() -> bool:
            message = news.get_message(timeout=2)
            if message is not None:
                heard.append((message["channel"], message["data"]))
            return message is not None

        wait_until(lambda: not hears_more() and len(heard) > 1, "both are told")
        assert heard == [
            ("__keyevent@0__:del", "gone"),
            ("__keyevent@0__:expired", "spring:session:sessions:expires:7"),
        ]
