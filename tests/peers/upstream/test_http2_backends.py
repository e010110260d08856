"""An application server that takes HTTP/2 and HTTP/1.1 at one address, behind a real node."""

from pathlib import Path

import pytest
import requests
from websockets.sync.client import connect

from tests.fakes.certificates import Authority
from tests.peers.conftest import StartNode
from tests.peers.harness import backends
from tests.peers.harness.backends import python_backend


@pytest.mark.parametrize("by_tls", [False, True])
def test_requests_go_by_http2_and_websockets_reach_the_same_server(
    start_node: StartNode, tmp_path: Path, by_tls: bool
) -> None:
    authority = Authority(tmp_path)
    files = authority.sign("app.test")
    shown = ["--cert", str(files.cert), "--key", str(files.key)] if by_tls else []
    server = python_backend("asgi", "s1", tmp_path, *shown)
    backends.start([server])
    pool = 'protocol = "h2"'
    if by_tls:
        pool += f'\ntls = {{ ca = "{authority.ca}", server_name = "app.test" }}'
    node = start_node(backends=[server], pool=pool)
    assert requests.get(f"http://127.0.0.1:{node.port}/", timeout=60).text == "2"
    with connect(f"ws://127.0.0.1:{node.port}/chat") as chat:
        assert chat.recv() == "1.1"
        chat.send("hello")
        assert chat.recv() == "hello"
    assert requests.get(f"http://127.0.0.1:{node.port}/", timeout=60).text == "2"
