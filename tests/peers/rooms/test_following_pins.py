"""Connections that share a session key follow its pin, at real nodes."""

import asyncio
import queue
import re
import signal
import ssl
import time
from contextlib import ExitStack

import grpc
import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from tests.fakes.certificates import Authority
from tests.fakes.threaded_tls import threaded_client_context
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node, replace_in_file
from tests.peers.harness.upgrades import upgraded

SHARED = '{ by = "query", name = "room", shared = true }'


@pytest.fixture
def join():
    """`join(node, room)` opens a WebSocket, whose attribute `backend` says where it is."""
    with ExitStack() as stack:

        def join(node: Node, room: str, trust: ssl.SSLContext | None = None):
            url = f"{'wss://localhost' if trust else 'ws://127.0.0.1'}:{node.port}/?room={room}"
            opening = connect(
                url, ssl=trust, open_timeout=PATIENCE_S, ping_interval=None, proxy=None
            )
            client = stack.enter_context(opening)
            client.backend = client.recv(PATIENCE_S).split()[0]
            return client

        yield join


def close_code(client) -> int:
    with pytest.raises(ConnectionClosed):
        client.recv(PATIENCE_S)
    return client.close_code


def is_open(client) -> bool:
    client.send("still there?")
    return client.recv(PATIENCE_S) == "still there?"


def connections(node: Node, room: str) -> dict[str, dict[str, int]]:
    status, answer = node.ask(f"/v1/explain?pool=app&key={room}")
    return answer["room"]["connections"] if status == 200 and answer["room"] else {}


@pytest.mark.parametrize(("workers", "has_tls"), [(0, False), (2, True)])
def test_websockets_follow_their_pin_in_every_process(tmp_path, start_mesh, join, workers, has_tls):
    """An upgrade hands a plain WebSocket over, and leaves one with TLS in the earlier process."""
    authority = Authority(tmp_path)
    files = authority.sign("localhost")
    trust = threaded_client_context(authority.ca) if has_tls else None
    listener = has_tls * f'tls = {{ cert = "{files.cert}", key = "{files.key}" }}'
    one, two = start_mesh(echo=2, size=2, sticky=[SHARED], workers=workers, listener=listener).nodes
    clients = [join(node, "moves", trust) for node in (one, one, two)]
    unpinned, bystander = join(one, "unpinned", trust), join(one, "stays", trust)
    asyncio.run(upgraded(one))
    clients.append(join(one, "moves", trust))
    (old,) = {each.backend for each in clients}
    expected = {"lb-1": {old: 3}, "lb-2": {old: 1}}
    wait_until(lambda: connections(two, "moves") == expected, "all connections are known")
    assert re.search(f"connections at lb-1 +3 to {old}", meshlb(two, "explain", "moves").stdout)

    assert meshlb(two, "maintenance", old).returncode == 0
    assert all(map(is_open, clients))
    late = join(two, "moves", trust)
    assert late.backend != old
    assert [close_code(each) for each in clients] == [1012] * 4
    assert two.ask("/v1/pins?pool=app&key=unpinned", method="DELETE")[0] == 200
    assert close_code(unpinned) == 1012
    expected = {"lb-1": {}, "lb-2": {late.backend: 1}}
    wait_until(lambda: connections(one, "moves") == expected, "the closed ones are forgotten")
    assert is_open(late)
    assert is_open(bystander)


def test_a_room_keeps_its_backend_through_a_stall_that_outlasts_its_pin(start_node, join):
    node = start_node(echo=2, sticky=[SHARED.replace("shared", 'ttl = "3s", shared')], workers=0)
    client = join(node, "lasts")
    node.signal(signal.SIGSTOP)
    time.sleep(4.5)
    node.signal(signal.SIGCONT)
    expected = {"lb-1": {client.backend: 1}}
    wait_until(lambda: connections(node, "lasts") == expected, "the pin is back")
    assert join(node, "lasts").backend == client.backend
    assert is_open(client)


def test_a_finding_suggests_the_setting_and_a_reload_joins_the_room(start_node, join):
    node = start_node(echo=2, sticky=[SHARED.replace("true", "false")])
    early = [join(node, "split") for _ in range(2)]
    assert meshlb(node, "maintenance", early[0].backend).returncode == 0
    late = join(node, "split")
    wait_until(lambda: "set shared = true" in str(node.status()), "a finding names the setting")
    assert node.metric("meshlb_connections_apart", pool="app") == 2
    assert all(map(is_open, early))
    replace_in_file(node, ("shared = false", "shared = true"))
    assert meshlb(node, "reload").returncode == 0
    assert [close_code(each) for each in (*early, late)] == [1012] * 3
    again = join(node, "split")
    wait_until(lambda: connections(node, "split") == {"lb-1": {late.backend: 1}}, "one is back")
    assert is_open(again)


def test_a_shared_rule_in_front_of_a_cookie_closes_the_websockets_that_it_may_take(
    start_node, join
):
    node = start_node(echo=2, sticky=['{ by = "cookie" }'])
    early = join(node, "new")
    replace_in_file(node, ("sticky = [", f"sticky = [{SHARED}, "))
    assert meshlb(node, "reload").returncode == 0
    assert close_code(early) == 1012
    by_cookie, again = join(node, ""), join(node, "new")
    wait_until(lambda: connections(node, "new") == {"lb-1": {again.backend: 1}}, "it is back")
    assert (is_open(by_cookie), is_open(again)) == (True, True)


def test_a_grpc_stream_ends_as_unavailable_and_a_unary_call_goes_on(start_node):
    rule, room = '{ by = "header", name = "room", shared = true }', [("room", "game")]
    node = start_node(rpc=1, sticky=[rule], pool='protocol = "h2"', listener="http2 = true")
    said = queue.Queue()
    options = [("grpc.enable_http_proxy", 0)]
    with grpc.insecure_channel(f"127.0.0.1:{node.port}", options) as channel:
        waiting = channel.unary_unary("/test.Rpc/Waiting")
        unary = channel.unary_unary("/test.Rpc/Wait").future(b"", metadata=room)
        wait_until(lambda: waiting(b"", metadata=room) == b"1", "the call is at the backend")
        chat = channel.stream_stream("/test.Rpc/Chat")
        heard = chat(iter(said.get, None), metadata=room, timeout=PATIENCE_S)
        said.put(b"hello")
        assert next(heard) == b"s1: hello"
        assert node.ask("/v1/pins?pool=app&key=game", method="DELETE")[0] == 200
        assert heard.code() is grpc.StatusCode.UNAVAILABLE
        said.put(None)
        assert (waiting(b""), unary.done()) == (b"1", False)
