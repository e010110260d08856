"""Runs all examples of `docs/routes.md` as one file, and sends the requests of its tables."""

import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from tests.peers.harness import backends
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import Tables, code, put

PAGE = REPOSITORY / "docs" / "routes.md"
TEXT = PAGE.read_text("utf-8")
OFFICE = "127.0.9.1"
BLOCKED = "127.0.9.2"

POOLS = {"10.0.1.1": "shop", "10.0.2.1": "api", "10.0.2.2": "api", "10.0.3.1": "blog"}
"""The pool of each backend on the page."""

SERVER = """
server {{
    listen 127.0.0.1:{port};
    add_header X-Clients "$http_x_real_ip $http_x_forwarded_for";
    if ($arg_fail_at = {address}) {{ return 503; }}
    return 200 "`{pool}` gets `$request_uri`";
}}
"""


@contextmanager
def node_with(listener_lines: str, folder: Path) -> Iterator[Node]:
    """Run the examples that are whole tables, with `listener_lines` under `[[listener]]`."""
    ports = {address: free_port() for address in POOLS}
    servers = "".join(SERVER.format(address=at, port=ports[at], pool=POOLS[at]) for at in POOLS)
    nginx = backends.nginx_with(servers, "nginx", folder, ports["10.0.3.1"])
    places = {f"{address}:9001": f"127.0.0.1:{port}" for address, port in ports.items()}
    text = put("\n".join(re.findall(r"(?s)```toml\n(\[.*?)```", TEXT)), places)
    text = put(text, {"[[listener]]\n": f"[[listener]]\n{listener_lines}\n"})
    tables = Tables(text.replace("10.0.0.0/8", OFFICE).replace("198.51.100.9", BLOCKED))
    mesh = tables.alone(folder)
    try:
        backends.start([nginx])
        mesh.start()
        (mesh.nodes[0].port,) = tables.ports(mesh, 80)
        yield mesh.nodes[0]
    finally:
        mesh.nodes[0].kill()
        nginx.kill()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    blocking = code("Block an IP address", "toml", PAGE)
    with node_with(blocking, tmp_path_factory.mktemp("routes")) as node:
        yield node


def client_of(node: Node, source: str = "127.0.0.1") -> httpx.Client:
    transport = httpx.HTTPTransport(local_address=source)
    return httpx.Client(base_url=f"http://127.0.0.1:{node.port}", transport=transport, timeout=60)


@pytest.fixture(scope="module")
def client(node: Node) -> Iterator[httpx.Client]:
    with client_of(node) as client:
        yield client


def result_of(response: httpx.Response) -> str:
    """Describe a response as the page's tables do."""
    if response.is_redirect:
        return f"{response.status_code} to `{response.headers['Location']}`"
    return response.text if response.is_success else str(response.status_code)


def test_each_request_of_the_tables_has_its_result(node: Node, client: httpx.Client) -> None:
    rows = re.findall(r"(?m)^\| `([\w.]+)(/.*?)` \| (.+?) \|", TEXT)
    assert len(rows) == TEXT.count("\n| `") > 0
    for host, target, result in rows:
        response = client.get(f"http://127.0.0.1:{node.port}{target}", headers={"Host": host})
        assert result_of(response) == result, host + target


def test_explain_names_the_route_that_refuses(node: Node) -> None:
    words = shlex.split(code("Which route wins", "sh", PAGE))
    done = meshlb(node, *words[1:])
    assert re.search(r"\b403\b", done.stdout), done.stdout + done.stderr


def test_a_request_must_meet_all_conditions(client: httpx.Client) -> None:
    assert client.post("/orders", json={}).text == "`api` gets `/orders`"
    assert client.post("/orders", data={"a": "b"}).text == "`shop` gets `/orders`"
    assert client.patch("/orders", json={}).text == "`shop` gets `/orders`"


def test_the_named_network_reaches_the_restricted_path(node: Node) -> None:
    with client_of(node, OFFICE) as office:
        assert office.get("/admin").text == "`shop` gets `/admin`"


def test_a_blocked_address_reaches_no_route(node: Node) -> None:
    with client_of(node, BLOCKED) as blocked:
        for path in ("/", "/api/users", "/item/7"):
            assert blocked.get(path).status_code == 403, path
        assert blocked.get("/", headers={"Host": "blog.example"}).status_code == 403


def test_only_staff_get_past_the_maintenance_page(tmp_path: Path) -> None:
    page = tmp_path / "closed.html"
    page.write_text("Back at noon.")
    lines = put(code("Error and maintenance pages", "toml", PAGE), {"closed.html": str(page)})
    with node_with(lines, tmp_path) as node, client_of(node) as visitor:
        for host in ("shop.example", "blog.example"):
            response = visitor.get("/", headers={"Host": host})
            assert (response.status_code, response.text) == (503, "Back at noon.")
        with client_of(node, OFFICE) as office:
            assert office.get("/").text == "`shop` gets `/`"
        explained = meshlb(node, "explain", "--url", "http://blog.example/", "--from", BLOCKED)
        assert "refused, because of `from`, `not_from` or `meshlb block`" in explained.stdout
        assert "pool blog" in meshlb(node, "explain", "--url", "http://blog.example/").stdout


def test_the_node_answers_for_a_closed_path(client: httpx.Client) -> None:
    response = client.get("/checkout")
    assert (response.status_code, response.text) == (503, "Closed for maintenance until noon.")


def test_headers_are_changed_and_preflights_answered(client: httpx.Client) -> None:
    fields = client.get("/api/account").headers
    assert (fields["X-Clients"], fields["Cache-Control"]) == ("127.0.0.1 127.0.0.1", "no-store")
    assert "Server" not in fields
    assert "Server" in client.get("/api").headers
    asks = {"Origin": "https://app.example", "Access-Control-Request-Method": "PUT"}
    allowed = client.options("/api/account", headers=asks).headers
    assert allowed["Access-Control-Allow-Origin"] == asks["Origin"]
    assert "PUT" in allowed["Access-Control-Allow-Methods"]


def test_a_large_body_and_the_sixth_request_are_refused(client: httpx.Client) -> None:
    assert client.post("/signup", content=bytes(16 * 1024 + 1)).status_code == 413
    assert [client.get("/signup").status_code for _ in range(6)] == [200] * 5 + [429]


def test_only_the_route_with_retries_hides_a_failing_backend(client: httpx.Client) -> None:
    def statuses(path: str) -> set[int]:
        return {client.get(f"{path}?fail_at=10.0.2.1").status_code for _ in range(4)}

    assert statuses("/api/search") == {200}
    assert statuses("/api/users") == {200, 503}
