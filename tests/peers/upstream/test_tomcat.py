"""Tomcat takes an HTTP/2 connection for one client, so no client may harm another through it."""

from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack

import pytest
import requests
import trio
from h2 import events
from h2.errors import ErrorCodes

from tests.peers.conftest import StartNode
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import wait_until
from tests.peers.harness.tomcat import tomcat
from tests.runtime.proxy.http2_end import Http2End, status_of
from tests.runtime.proxy.wire import Wire

PAGE = """
<%@ page session="false" trimDirectiveWhitespaces="true" import="java.util.concurrent.*" %>
<%! static volatile Semaphore gate = new Semaphore(0); %>
<% switch (String.valueOf(request.getQueryString())) {
    case "slow": gate.acquire(); break;
    case "release": Semaphore old = gate; gate = new Semaphore(0); old.release(1000); break;
    case "waiting": out.print(gate.getQueueLength()); break;
    default:
        response.setTrailerFields(() -> java.util.Map.of("x-sum", "2"));
        response.getOutputStream().write(request.getInputStream().readAllBytes());
} %>
"""
RUNNING_MAX = 20
"""How many requests of one connection Tomcat works on at a time."""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Backend]:
    running = tomcat(tmp_path_factory.mktemp("tomcat"), {"app.jsp": PAGE})
    try:
        backends.start([running])
        wait_for_slow(running, 0)
        yield running
    finally:
        running.kill()


def ask_directly(server: Backend, query: str) -> str:
    return requests.get(f"http://127.0.0.1:{server.port}/app.jsp?{query}", timeout=60).text


def wait_for_slow(server: Backend, count: int) -> None:
    wait_until(lambda: ask_directly(server, "waiting") == str(count), f"{count} requests wait")


class Visitors:
    """Clients of HTTP/2 at a node."""

    def __init__(self, port: int, stack: AsyncExitStack) -> None:
        self._port, self._stack = port, stack

    async def new(self) -> Http2End:
        stream = await trio.open_tcp_stream("127.0.0.1", self._port)
        await self._stack.enter_async_context(stream)
        return await Http2End(Wire(stream), is_client=True).greet()


@pytest.fixture
async def visitors(start_node: StartNode, server: Backend) -> AsyncIterator[Visitors]:
    node = start_node(backends=[server], listener="http2 = true", pool='protocol = "h2"')
    async with AsyncExitStack() as stack:
        yield Visitors(node.port, stack)
    ask_directly(server, "release")


async def ask(client: Http2End, query: str, body: bytes | None = None, **fields: str) -> int:
    """Send a whole request, and return its stream."""
    asked = await client.ask(body and b"", **{":path": f"/app.jsp?{query}"}, **fields)
    if body is not None:
        client.frames.send_data(asked, body, end_stream=True)
        await client.flush()
    return asked


async def test_large_cookies_and_cancelled_requests_cost_no_other_client_its_response(
    visitors: Visitors, server: Backend
) -> None:
    buyer, hoarder, leaver = [await visitors.new() for _ in range(3)]
    order = await ask(buyer, "slow", b"item=1")
    wait_for_slow(server, 1)
    await status_of(hoarder, await ask(hoarder, "waiting", cookie="c=" + "v" * 19_000))
    pictures = [await ask(leaver, "slow") for _ in range(15)]
    wait_for_slow(server, 16)
    for each in pictures:
        leaver.frames.reset_stream(each, ErrorCodes.CANCEL)
    await leaver.flush()
    assert await status_of(leaver, await ask(leaver, "release")) == b"200"
    assert await status_of(buyer, order) == b"200"


async def test_slow_requests_hold_up_no_other_client(visitors: Visitors, server: Backend) -> None:
    poller, other = await visitors.new(), await visitors.new()
    for _ in range(RUNNING_MAX):
        await ask(poller, "slow")
    wait_for_slow(server, RUNNING_MAX)
    assert await other.body(await ask(other, "waiting")) == b"%d" % RUNNING_MAX


async def test_small_bodies_come_back_with_trailers(visitors: Visitors) -> None:
    client = await visitors.new()
    for _ in range(10):
        asked = await ask(client, "echo", b"hi", **{"content-length": "2"})
        assert (await client.next(events.TrailersReceived, asked)).headers == [(b"x-sum", b"2")]
        assert await client.body(asked) == b"hi"
