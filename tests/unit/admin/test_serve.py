import errno
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path

import httpx
import pytest
import trio
from trio.testing import MockClock

from meshlb.admin.api import build_app
from meshlb.admin.call import BODY_BYTES_MAX
from meshlb.admin.serve import UNAUTHENTICATED_MAX, UNAUTHENTICATED_TIMEOUT_S, serve
from meshlb.config import AdminSettings
from meshlb.logs.bugs import bugs
from meshlb.model import Address
from meshlb.net import own_time
from meshlb.net.admin_port.listening import AdminSocket
from meshlb.net.descriptors import fd_limit_for_unauthenticated
from meshlb.views import PinView
from tests.fakes.node import FakeNode
from tests.tasks import running_tasks


@asynccontextmanager
async def served(node: FakeNode, token: str | None = None, **toml: str) -> AsyncIterator[Address]:
    """Where the admin API of `node` is bound; it ends with the block."""
    door = AdminSocket(Address("127.0.0.1", 0))
    try:
        # With the default address, it would also take the machine's socket in /run/meshlb.
        settings = AdminSettings.model_validate({"bind": str(door.place), **toml})
        async with running_tasks() as nursery:
            await nursery.start(
                partial(serve, settings, build_app(node.parts()), door=door, token=lambda: token)
            )
            assert isinstance(door.place, Address)
            yield door.place
    finally:
        door.close()


def client_of(bound: Address) -> httpx.AsyncClient:
    return httpx.AsyncClient(base_url=f"http://{bound}", timeout=60)


async def test_a_free_port_is_taken_reported_and_given_back() -> None:
    async with served(FakeNode()) as bound, client_of(bound) as client:
        answer = await client.get("/v1/status")
        assert answer.json()["node"] == "lb-1"
        assert "server" not in answer.headers
    with socket.socket() as again:
        again.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        again.bind((bound.host, bound.port))


async def test_a_body_over_the_limit_is_refused_and_changes_nothing() -> None:
    node = FakeNode()
    async with served(node) as bound, client_of(bound) as client:
        body = b'{"state": "draining"}'
        path = "/v1/pools/app/backends/s1/state"
        answer = await client.put(path, content=body.ljust(BODY_BYTES_MAX + 1))
        assert answer.status_code == 413
        assert answer.json()["error"]["code"] == "too_large"
        assert node.states == {}
        answer = await client.put(path, content=body.ljust(BODY_BYTES_MAX))
        assert answer.status_code == 200


async def test_where_there_is_a_token_it_is_needed(tmp_path: Path) -> None:
    async with (
        served(FakeNode(), "s3cret", token_file=str(tmp_path / "token")) as bound,
        client_of(bound) as client,
    ):
        assert (await client.get("/v1/status")).status_code == 401
        headers = {"Authorization": "Bearer s3cret"}
        assert (await client.get("/v1/status", headers=headers)).status_code == 200


async def test_stopping_does_not_wait_for_an_idle_client() -> None:
    with trio.fail_after(60):
        async with served(FakeNode()) as bound:
            idle = await trio.open_tcp_stream(bound.host, bound.port)
            await idle.send_all(b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            assert await idle.receive_some(64)
    await idle.aclose()


class SlowNode(FakeNode):
    """It takes for ever to list its pins."""

    def __init__(self) -> None:
        super().__init__()
        self.searching, self.given_up = trio.Event(), trio.Event()

    async def pins(self, *wanted: object) -> tuple[PinView, ...]:
        self.searching.set()
        try:
            await trio.sleep_forever()
        finally:
            self.given_up.set()


async def test_a_search_is_cancelled_when_its_client_disconnects() -> None:
    node = SlowNode()
    async with served(node) as bound:
        stream = await trio.open_tcp_stream(bound.host, bound.port)
        await stream.send_all(b"GET /v1/pins HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        with trio.fail_after(60):
            await node.searching.wait()
            await stream.aclose()
            await node.given_up.wait()


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(3) + b"\x04" + bytes(5)
BAD_METHOD = b"\0\0\x08\x01\x05\0\0\0\x01" + b"\x02\x01\xff\x86\x84\x01\x01a"
UPGRADE = b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: upgrade\r\nUpgrade: h2c\r\n"


async def opened(bound: Address, sent: bytes) -> trio.SocketStream:
    stream = await trio.open_tcp_stream(bound.host, bound.port)
    await stream.send_all(sent)
    return stream


async def until_closed(stream: trio.SocketStream) -> None:
    with trio.fail_after(60), suppress(trio.BrokenResourceError):
        async with stream:
            while await stream.receive_some():
                pass


@pytest.mark.parametrize(
    "sent",
    [
        pytest.param(PREFACE, id="only the preface of HTTP/2"),
        pytest.param(b"GET / HTTP/1.1\r\n", id="half a head"),
        pytest.param(b"PUT / HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n", id="no body"),
        pytest.param(UPGRADE + b"HTTP2-Settings: AAQAAAAA\r\n\r\n", id="a window of zero"),
        pytest.param(PREFACE + BAD_METHOD, id="a method that is not ASCII"),
    ],
)
async def test_a_silent_stranger_is_disconnected(sent: bytes, mock_clock: MockClock) -> None:
    async with served(FakeNode(), "s3cret") as bound:
        stream = await opened(bound, sent)
        mock_clock.autojump_threshold = 0.05
        await until_closed(stream)
        await trio.sleep(1)  # An error that ends the server has time to do so.


async def test_excess_unauthenticated_connections_evict_each_other_but_not_a_request(
    mock_clock: MockClock,
) -> None:
    node = SlowNode()
    async with served(node) as bound:
        operator = await opened(bound, b"GET /v1/pins HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
        await node.searching.wait()
        most = min(UNAUTHENTICATED_MAX, fd_limit_for_unauthenticated())
        oldest, *others = [await opened(bound, PREFACE) for _ in range(most + 1)]
        await until_closed(oldest)  # The clock stands still, so this is not its time-out.
        async with client_of(bound) as client:
            assert (await client.get("/v1/status")).status_code == 200
        for _ in range(2 * own_time.STEPS):
            mock_clock.jump(UNAUTHENTICATED_TIMEOUT_S / own_time.STEPS)
            await trio.testing.wait_all_tasks_blocked()
        for each in others:
            await until_closed(each)
        assert not node.given_up.is_set()
        await operator.aclose()


@pytest.mark.parametrize(("user", "status"), [(0, 200), (54_321, 403), (None, 403)])
async def test_the_user_that_the_kernel_names_decides(
    monkeypatch: pytest.MonkeyPatch, user: int | None, status: int
) -> None:
    monkeypatch.setattr("meshlb.net.admin_port.local_users.user_of", lambda *_: user)
    async with served(FakeNode()) as bound, client_of(bound) as client:
        assert (await client.get("/v1/status")).status_code == status
        assert (await client.get("/healthz")).status_code == 200


async def test_without_a_token_the_default_address_is_also_served_at_a_unix_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = str(tmp_path / "own")
    monkeypatch.setattr("meshlb.net.admin_port.own_socket.candidate_paths", lambda: [path])
    transport = httpx.AsyncHTTPTransport(uds=path)
    async with (
        served(FakeNode(), bind=str(AdminSettings().bind)),
        httpx.AsyncClient(transport=transport, timeout=60) as client,
    ):
        assert (await client.get("http://localhost/v1/status")).json()["node"] == "lb-1"


@pytest.mark.plants_bug
@pytest.mark.parametrize(
    "name", ["guard.Guard._refusal", "api._json_response", "serve.ASGIWrapper"]
)
async def test_a_bug_fails_one_request_and_is_counted_once(name: str, monkeypatch) -> None:
    async with served(FakeNode()) as bound, client_of(bound) as client:
        before = bugs.total
        with monkeypatch.context() as planted, suppress(httpx.TransportError):
            planted.setattr(f"meshlb.admin.{name}", None)
            assert (await client.get("/v1/status")).status_code == 500
        async with client_of(bound) as other:
            assert (await other.get("/v1/status")).status_code == 200
        assert (bugs.total - before, bugs.all()[-1].error) == (1, "TypeError")


@pytest.mark.plants_bug
async def test_the_port_is_served_again_after_accepting_has_failed(monkeypatch) -> None:
    async def fail_once(listener: trio.SocketListener) -> None:
        monkeypatch.undo()
        raise OSError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(trio.SocketListener, "accept", fail_once)
    async with served(FakeNode()) as bound, client_of(bound) as client:
        assert (await client.get("/healthz")).status_code == 200


async def test_a_body_is_refused_by_its_announced_length_before_it_is_sent() -> None:
    head = "PUT /v1/configuration HTTP/1.1\r\nHost: {}\r\nContent-Length: 9000000000\r\n\r\n"
    async with (
        served(FakeNode()) as bound,
        await trio.open_tcp_stream(bound.host, bound.port) as stream,
    ):
        await stream.send_all(head.format(bound).encode())
        assert (await stream.receive_some()).startswith(b"HTTP/1.1 413")
