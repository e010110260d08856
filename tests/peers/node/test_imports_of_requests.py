"""A node loads what its routes need before it serves them.

`tests/peers/protocols` checks the same for the features that all protocols share.
"""

import http.client
import ssl
from base64 import b64encode
from pathlib import Path

import bcrypt
import pytest

from tests.fakes.certificates import Authority
from tests.peers.conftest import StartBackends
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.protocols.trial import IMPORT_LINE

LOGIN = {"Authorization": f"Basic {b64encode(b'ann:secret').decode()}"}
REQUESTS = (
    ("/page.html", {"Accept-Encoding": "gzip"}, 200),
    ("/page.html", {"Accept-Encoding": "zstd"}, 200),
    ("/page.html", {"If-Modified-Since": "Fri, 01 Jan 2100 00:00:00 GMT"}, 304),
    ("/page.html", {"Range": "bytes=0-9"}, 206),
    ("/absent%C3%A4", {}, 404),
    ("/item/7", {"Accept-Encoding": "gzip"}, 200),
    ("/private", {}, 401),
    ("/private", LOGIN, 200),
    ("/old", {}, 302),
)


@pytest.mark.parametrize(("native", "workers"), [("1", 1), ("0", 0)], ids=["workers", "plain"])
def test_no_request_for_a_route_waits_for_an_import(
    native: str, workers: int, start_backends: StartBackends, tmp_path: Path
) -> None:
    (backend,) = start_backends("echo", 1)
    authority = Authority(tmp_path)
    pair = authority.sign("localhost")
    site, users = tmp_path / "site", tmp_path / "users"
    site.mkdir()
    (site / "page.html").write_text("text " * 1_000)
    users.write_bytes(b"ann:" + bcrypt.hashpw(b"secret", bcrypt.gensalt(4)))

    def tables(node: Node) -> str:
        return f"""
[[listener]]
name = "web"
bind = "127.0.0.1:{node.port}"
tls = {{ cert = "{pair.cert}", key = "{pair.key}" }}
compress = true
routes = [
    {{ path_regex = '^/item/\\d+$', pool = "app" }},
    {{ path = "/private", pool = "app", users_file = "{users}" }},
    {{ path = "/old", redirect = "/new", redirect_status = 302 }},
    {{ files = "{site}" }},
]

[pool.app]
sticky = [{{ by = "cookie" }}]
backend = [{{ name = "one", address = "localhost:{backend.port}" }}]
"""

    mesh = Mesh(
        tmp_path / "mesh", Plan(tables=tables, secret=new_secret(), workers=workers), size=1
    )
    (node,) = mesh.nodes
    # With a `PYTHONPATH`, the node is not forked from a process that has loaded its modules.
    node.set_environment(MESHLB_NATIVE=native, PYTHONVERBOSE="1", PYTHONPATH=str(REPOSITORY))
    mesh.start()
    at_start = node.output()
    assert "meshlb.proxy.exchange.exchange" in IMPORT_LINE.findall(at_start)

    context = ssl.create_default_context(cafile=authority.ca)
    for path, fields, status in REQUESTS:
        client = http.client.HTTPSConnection("localhost", node.port, context=context)
        client.request("GET", path, headers=fields)
        with client.getresponse() as response:
            response.read()
        client.close()
        assert response.status == status, path
    assert IMPORT_LINE.findall(node.output()[len(at_start) :]) == []
