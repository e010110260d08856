"""The model clients at a site with two addresses, in virtual time."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
import pytest
import trio
import trio.testing

from meshlb.cli.drill.clients import RealisticClients, resolve
from meshlb.cli.drill.nodes import DrillNodes
from meshlb.cli.drill.options import DrillOptions
from meshlb.cli.drill.timeline import TimelineRecorder
from meshlb.testbed.clients import RequestPacer
from meshlb.testbed.judgement import Outages
from tests.tasks import running_tasks

FIRST, SECOND = "127.0.0.1", "127.0.0.2"


class TwoAddresses:
    """A site whose first address can fail."""

    def __init__(self) -> None:
        self.records = [FIRST, SECOND]
        self.is_frozen = False
        self.connections = 0
        self.first_server = trio.CancelScope()
        self.nodes = DrillNodes([], [], Outages(), TimelineRecorder(trio.current_time()))

    async def serve(self, stream: trio.SocketStream) -> None:
        self.connections += 1
        async for _ in stream:
            if not (self.is_frozen and stream.socket.getsockname()[0] == FIRST):
                await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    @asynccontextmanager
    async def clients(self, **options: Any) -> AsyncIterator[RealisticClients]:
        first = await trio.open_tcp_listeners(0, host=FIRST)
        port = first[0].socket.getsockname()[1]
        second = await trio.open_tcp_listeners(port, host=SECOND)

        async def serve_first() -> None:
            with self.first_server:
                await trio.serve_listeners(self.serve, first)

        url = httpx.URL(scheme="tcp" if "send" in options else "http", host="shop.test", port=port)
        plan = DrillOptions(urls=[url], site=url, addresses=resolve(url, "").urls, **options)
        async with running_tasks(serve_first) as nursery:
            nursery.start_soon(trio.serve_listeners, self.serve, second)
            clients = RealisticClients(plan, self.nodes, RequestPacer(plan.rate))
            clients.start(nursery)
            await trio.sleep(2.5)
            yield clients


@pytest.fixture
async def site(monkeypatch: pytest.MonkeyPatch, mock_clock: trio.testing.MockClock) -> TwoAddresses:
    found, look_up = TwoAddresses(), socket.getaddrinfo
    mock_clock.autojump_threshold = 0.005

    def getaddrinfo(host: Any, *arguments: Any, **options: Any) -> list[Any]:
        hosts = found.records if host == b"shop.test" else [host]
        return [entry for each in hosts for entry in look_up(each, *arguments, **options)]

    async def without_thread(function: Any, *arguments: Any, **_: Any) -> Any:
        return function(*arguments)  # Virtual time would not wait for a thread.

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)
    return found


@pytest.mark.parametrize("options", [{}, {"send": b"a", "keep_open": True}], ids=["http", "tcp"])
@pytest.mark.parametrize(
    ("fault", "unserved"),
    [
        ("killed", ["same-address"]),
        ("frozen", ["next-address", "same-address"]),
        ("frozen and out of DNS", ["same-address"]),
    ],
)
async def test_a_client_leaves_only_an_address_that_refuses_it_or_has_left_dns(
    site: TwoAddresses,
    mock_clock: trio.testing.MockClock,
    options: dict[str, Any],
    fault: str,
    unserved: list[str],
) -> None:
    async with site.clients(max_gap_for="same-address", **options) as clients:
        assert site.connections == 4
        site.is_frozen = True
        if fault == "killed":
            site.first_server.cancel()
        if "DNS" in fault:
            site.records.remove(FIRST)
        await trio.sleep(9)
        assert [
            kind for kind, wait in clients.worst_waits().items() if not wait.is_within(10)
        ] == unserved
        ((dead, advice),) = clients.dead_addresses()
        assert dead.address.startswith(FIRST)
        assert "a floating address" in advice


async def test_an_address_stays_dead_although_its_last_response_is_read_late(
    site: TwoAddresses,
) -> None:
    async with site.clients(timeout_s=60, max_gap_s=5, max_gap_for="same-address") as clients:
        site.is_frozen = True
        await trio.sleep(2)
        clients.on_response(httpx.URL(f"http://{clients.worst_waits()['same-address'].address}"))
        await trio.sleep(9)
        ((dead, _),) = clients.dead_addresses()
        assert dead.address.startswith(FIRST)


@pytest.mark.parametrize("needs_repair", [False, True])
async def test_a_wait_within_the_limit_is_too_long_if_only_the_repair_ends_it(
    site: TwoAddresses, mock_clock: trio.testing.MockClock, needs_repair: bool
) -> None:
    async with site.clients(repair="true", hold_s=5, timeout_s=1) as clients:
        site.is_frozen = True
        await trio.sleep(2)
        site.is_frozen = needs_repair
        await trio.sleep(3)
        site.nodes.recorder.end_fault(trio.current_time())
        site.is_frozen = False
        await trio.sleep(2)
        assert clients.worst_waits()["same-address"].is_within(10) != needs_repair
        assert len(list(clients.dead_addresses())) == needs_repair
