"""Clients of a node that is about to go: each ends with what it has begun, and loses nothing."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, closing
from functools import partial
from hashlib import sha1
from socket import socket
from unittest.mock import patch

import msgpack
import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from meshlb.model import Address
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import address_of, bind_tcp
from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.server import RedisServer
from meshlb.redis.commands.scripting import SCRIPTS
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.transactions.transaction import Transaction
from meshlb.redis.upgrade import shared_state
from meshlb.redis.upgrade.client_handover import STATE_BYTES_MAX
from tests.fakes.peer_links import NoLinks
from tests.fakes.values import ValuesInMemory
from tests.runtime.cluster.kit import PATIENCE_S, until
from tests.runtime.redis.kit import FREE, Client, connected, request
from tests.tasks import running_tasks

TIMEOUT_S = 3 * PATIENCE_S
"""Nobody is cut off within the patience of a test."""

Leave = Callable[[], Awaitable[object]]


@pytest.fixture(autouse=True)
def _no_scripts() -> None:
    SCRIPTS.clear()


async def reconnect_all(server: RedisServer, *, timeout_s: float) -> None:
    """Pause as for an upgrade, with clients that cannot be handed over, like those with TLS."""
    with patch("meshlb.redis.clients.connection_drain.can_hand_over", return_value=False):
        await server.pause_for_upgrade(timeout_s=timeout_s)


@asynccontextmanager
async def leaving(*, for_good: bool) -> AsyncIterator[tuple[Address, Leave]]:
    """Where a server is, and what has all its clients go."""
    reactor = Reactor()
    hub = Hub(NoLinks())
    with bind_tcp(FREE) as sock, closing(reactor):
        server = RedisServer(hub, ValuesInMemory(), reactor=reactor, password=None)
        leave = partial(server.close, sock) if for_good else partial(reconnect_all, server)
        async with running_tasks(reactor.run), trio.open_nursery() as clients:
            await clients.start(server.run, sock)
            yield address_of(sock), partial(leave, timeout_s=TIMEOUT_S)
            server.stop()


def requests(*texts: str) -> bytes:
    return b"".join(request(*text.split()) for text in texts)


@pytest.mark.parametrize("for_good", [True, False])
@pytest.mark.parametrize(
    ("begun", "rest", "replies"),
    [
        ([], [], b""),
        (["MULTI", "INCR n"], ["EXEC"], b"*1\r\n:1\r\n"),
        (["WATCH n", "GET n"], ["MULTI", "INCR n", "EXEC"], b"+OK\r\n+QUEUED\r\n*1\r\n:1\r\n"),
        (["SUBSCRIBE news"], [], b""),
    ],
)
async def test_a_client_goes_once_it_has_ended_what_it_has_begun(
    begun: Sequence[str], rest: Sequence[str], replies: bytes, for_good: bool
) -> None:
    async with leaving(for_good=for_good) as (address, leave), connected(address) as client:
        await client.ask("PING")
        for text in begun:
            await client.stream.send_all(requests(text))
            await client.stream.receive_some()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave)
            await client.stream.send_all(requests(*rest))
            assert await client.read_to_the_end() == replies


async def test_a_request_that_has_come_in_part_is_answered() -> None:
    async with leaving(for_good=False) as (address, leave), connected(address) as client:
        whole = requests("SET key value")
        await client.stream.send_all(whole[:9])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave)
            await trio.sleep(0.2)
            await client.stream.send_all(whole[9:])
            assert await client.read_to_the_end() == b"+OK\r\n"


@pytest.mark.parametrize("waits", ["BLPOP jobs 0", "BLMOVE jobs done LEFT LEFT 0", "BZPOPMIN z 9"])
async def test_who_waits_for_an_item_hears_nothing_and_may_wait_elsewhere(waits: str) -> None:
    async with leaving(for_good=True) as (address, leave), connected(address) as client:
        await client.stream.send_all(requests(waits))
        await leave()
        assert await client.read_to_the_end() == b""


async def test_workers_that_never_pause_take_no_item_along() -> None:
    async with leaving(for_good=False) as (address, leave), connected(address) as other:
        await other.ask("RPUSH", "jobs", *map(str, range(3_000)))
        done: list[int] = []

        async def work() -> None:
            async with connected(address) as client:
                while True:
                    await client.stream.send_all(requests("BLPOP jobs 0"))
                    if not (reply := await client.stream.receive_some()):
                        return
                    done.append(int(reply.split(b"\r\n")[4]))

        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(work)
            await until(lambda: len(done) > 20)
            nursery.start_soon(leave)
            await other.read_to_the_end()
        assert sorted(done) == [*range(len(done))], "each was done once, and none is missing"


async def test_who_has_a_lock_is_waited_for_where_no_other_connection_could_release_it() -> None:
    async with leaving(for_good=True) as (address, leave), connected(address) as client:
        assert await client.ask("SET", "lock", "token", "NX", "PX", "60000") == b"+OK\r\n"
        async with trio.open_nursery() as nursery:
            nursery.start_soon(leave)
            await trio.sleep(1)
            assert await client.ask("GET", "lock") == b"$5\r\ntoken\r\n"
            await client.stream.send_all(requests("DEL lock"))
            assert await client.read_to_the_end() == b":1\r\n"


async def test_a_late_client_waits_for_the_next_process_and_is_refused_without_one() -> None:
    for for_good in (False, True):
        async with leaving(for_good=for_good) as (address, leave):
            await leave()
            late = trio.socket.socket()
            with late:
                if for_good:
                    with pytest.raises(ConnectionRefusedError):
                        await late.connect((address.host, address.port))
                else:
                    await late.connect((address.host, address.port))
                    await late.send(requests("PING"))
                    with trio.move_on_after(0.1) as nobody_answers:
                        await late.recv(1)
                    assert nobody_answers.cancelled_caught


SCRIPT = "return 7"
HASH = sha1(SCRIPT.encode(), usedforsecurity=False).hexdigest()


class Upgrades:
    """A server that is replaced by another one, as in an upgrade."""

    def __init__(self, nursery: trio.Nursery, reactor: Reactor, sock: socket) -> None:
        self._nursery, self._reactor, self._sock = nursery, reactor, sock
        self._values = ValuesInMemory()
        self.address = address_of(sock)
        self.server = self._new_server()

    def _new_server(self) -> RedisServer:
        hub = Hub(NoLinks())
        return RedisServer(hub, self._values, reactor=self._reactor, password=None)

    async def upgrade(self, *, timeout_s: float = TIMEOUT_S) -> None:
        old, self.server = self.server, self._new_server()
        parked = await old.pause_for_upgrade(timeout_s=timeout_s)
        old.stop()
        shared, states = msgpack.unpackb(
            msgpack.packb([shared_state.state_of(old.counters), [c.state for c in parked]])
        )
        SCRIPTS.clear()
        shared_state.restore(self.server.counters, shared)
        self.server.adopt(zip((each.sock for each in parked), states, strict=True))
        await self._nursery.start(self.server.run, self._sock)


@asynccontextmanager
async def upgrades() -> AsyncIterator[tuple[Upgrades, Client]]:
    with bind_tcp(FREE) as sock, closing(Reactor()) as reactor:
        async with running_tasks(reactor.run) as nursery:
            node = Upgrades(nursery, reactor, sock)
            await nursery.start(node.server.run, sock)
            async with connected(node.address) as client:
                await client.ask("PING")
                yield node, client


async def say(client: Client, *texts: str) -> None:
    """Send requests one by one, each of which has a reply of one line."""
    for text in texts:
        await client.stream.send_all(requests(text))
        await client.read_until(b"\r\n")


@pytest.mark.parametrize(
    ("before", "meanwhile", "replies"),
    [
        (["MULTI", "INCR n", "CLIENT ID"], [], b"+QUEUED\r\n*3\r\n:1\r\n:1\r\n:2\r\n"),
        (["MULTI", "INCR"], [], b"+QUEUED\r\n-EXECABORT"),
        (["SET m 1", "WATCH m n", "MULTI"], [], b"+QUEUED\r\n*1\r\n:1\r\n"),
        (["SET m 1", "WATCH m", "MULTI"], ["INCR m"], b"+QUEUED\r\n*-1\r\n"),
        (["WATCH m", "MULTI"], ["INCR m"], b"+QUEUED\r\n*-1\r\n"),
    ],
)
async def test_a_transaction_continues_after_an_upgrade(
    before: list[str], meanwhile: list[str], replies: bytes
) -> None:
    async with upgrades() as (node, client):
        await say(client, *before)
        await node.upgrade()
        async with connected(node.address) as other:
            await say(other, *meanwhile)
        await client.stream.send_all(requests("INCR n", "EXEC", "QUIT"))
        assert (await client.read_to_the_end()).startswith(replies)


async def test_a_blocked_client_still_watches_its_keys_after_an_upgrade() -> None:
    async with upgrades() as (node, client):
        await say(client, "WATCH n")
        await client.stream.send_all(requests("BLPOP jobs 0"))
        await until(lambda: node.server.counters.waiting == 1)
        await node.upgrade()
        async with connected(node.address) as other:
            await say(other, "INCR n", "RPUSH jobs a")
        await client.stream.send_all(requests("MULTI", "EXEC", "QUIT"))
        assert (await client.read_to_the_end()).endswith(b"a\r\n+OK\r\n*-1\r\n+OK\r\n")


@pytest.mark.parametrize("value_bytes", [1, 10 * STATE_BYTES_MAX])
async def test_requests_behind_a_blocking_command_outlast_an_upgrade(value_bytes: int) -> None:
    async with upgrades() as (node, client):
        await client.stream.send_all(requests("BLPOP jobs 0"))
        await until(lambda: node.server.counters.waiting == 1)
        await client.stream.send_all(requests(f"SET k {'x' * value_bytes}", "INCR n", "QUIT"))
        await trio.testing.wait_all_tasks_blocked(0.02)
        await node.upgrade()
        async with connected(node.address) as other:
            await say(other, "RPUSH jobs a")
        assert (await client.read_to_the_end()).endswith(b"a\r\n+OK\r\n:1\r\n+OK\r\n")


async def test_scripts_and_client_ids_outlast_upgrades() -> None:
    async with upgrades() as (node, client):
        await client.ask("SCRIPT", "LOAD", SCRIPT)
        for number in (2, 3):
            await node.upgrade()
            async with connected(node.address) as other:
                assert await other.ask("CLIENT", "ID") == b":%d\r\n" % number
                assert await other.ask("EVALSHA", HASH, "0") == b":7\r\n"
            assert await client.ask("CLIENT", "ID") == b":1\r\n"
            assert (await client.ask("EVALSHA", "0" * 40, "0")).startswith(b"-NOSCRIPT")


async def test_a_client_with_too_much_state_is_disconnected_in_an_upgrade() -> None:
    async with upgrades() as (node, client):
        await client.ask("CLIENT", "SETNAME", "x" * (STATE_BYTES_MAX + 1))
        await node.upgrade()
        assert await client.read_to_the_end() == b""


@pytest.mark.parametrize("cut", [1, 9, 17, 25, -1])
async def test_a_client_moves_with_the_part_of_a_request_that_has_arrived(cut: int) -> None:
    async with upgrades() as (node, _), connected(node.address) as slow:
        whole = requests("SET key value")
        await slow.stream.send_all(requests("PING") + whole[:cut])
        await slow.read_until(b"PONG\r\n")
        await node.upgrade()
        await slow.stream.send_all(whole[cut:])
        assert await slow.read_until(b"\r\n") == b"+OK\r\n"


LARGE_REQUEST = requests("SET key " + "v" * (STATE_BYTES_MAX + 100))


async def test_others_are_served_while_an_upgrade_waits_for_the_rest_of_a_large_request() -> None:
    async with upgrades() as (node, client), connected(node.address) as slow:
        old = node.server
        await slow.stream.send_all(requests("PING") + LARGE_REQUEST[:-9])
        await slow.read_until(b"PONG\r\n")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.upgrade)
            for _ in range(5):
                assert await client.ask("EXISTS", "key") == b":0\r\n"
            assert old.counters.clients == 2
            await slow.stream.send_all(LARGE_REQUEST[-9:])
        assert await slow.read_until(b"\r\n") == b"+OK\r\n"
        assert await slow.ask("EXISTS", "key") == b":1\r\n"


async def test_a_client_that_never_sends_the_rest_of_a_large_request_is_disconnected() -> None:
    async with upgrades() as (node, client), connected(node.address) as stalled:
        await stalled.stream.send_all(requests("PING") + LARGE_REQUEST[:-9])
        await stalled.read_until(b"PONG\r\n")
        with capture_logs() as logs:
            await node.upgrade(timeout_s=0.3)
        assert [each["event"] for each in logs] == ["upgrade: disconnected stalled Redis clients"]
        assert await stalled.read_to_the_end() == b""
        assert await client.ask("EXISTS", "key") == b":0\r\n"


def test_all_state_of_a_client_is_either_passed_on_or_known_to_be_rebuilt() -> None:
    """If this fails, add the new attribute to `client_handover`, or explain it here."""
    passed_on = {"number", "name", "dialect", "keyspace", "_subscriptions", "transaction"}
    passed_on |= {"is_authenticated", "login_digest"}
    passed_on |= {"has_blocked", "blocked_s"}
    of_the_server = {
        "hub",
        "counters",
        "_password_digests",
        "send",
        "wait_until_gone",
        "is_connected",
        "has_closed",
        "has_abandoned",
        "disconnect",
        "is_checking_watched",
    }
    within_a_request = {"may_block", "is_leaving", "is_draining"}
    hub = Hub(NoLinks())
    client = ClientState(hub, number=1, password=None, send=lambda encoded: None)
    assert {*vars(client)} == passed_on | of_the_server | within_a_request
    assert {*vars(Transaction())} == {
        "is_open",
        "is_faulty",
        "calls",
        "watched",
        "missing_check_count",
        "size_bytes",
    }
