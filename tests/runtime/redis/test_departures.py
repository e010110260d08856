"""Clients of a node that is about to go: each ends with what it has begun, and loses nothing."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, closing
from functools import partial

import pytest
import trio

from meshlb.model import Address
from meshlb.net.reactor import Reactor
from meshlb.net.sockets import address_of, bind_tcp
from meshlb.redis.client_handover import ParkedClient
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.server import RedisServer
from tests.fakes.values import ValuesInMemory
from tests.runtime.cluster.kit import PATIENCE_S, until
from tests.runtime.redis.kit import FREE, connected, request

TIMEOUT_S = 3 * PATIENCE_S
"""Nobody is cut off within the patience of a test."""

Leave = Callable[[], Awaitable[object]]


@asynccontextmanager
async def leaving(*, for_good: bool) -> AsyncIterator[tuple[Address, Leave]]:
    """Where a server is, and what has all its clients go."""
    reactor = Reactor()
    hub = Hub(lambda topic, *payloads, to=None: None)
    with bind_tcp(FREE) as sock, closing(reactor):
        server = RedisServer(hub, ValuesInMemory(), reactor=reactor, password=None)
        leave = partial(server.close, sock) if for_good else partial(server.rest, moves=False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reactor.run)
            async with trio.open_nursery() as clients:
                await clients.start(server.run, sock)
                yield address_of(sock), partial(leave, timeout_s=TIMEOUT_S)
                server.stop()
            nursery.cancel_scope.cancel()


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


async def test_who_comes_late_waits_for_the_next_process_and_is_refused_when_there_is_none() -> (
    None
):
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


@pytest.mark.parametrize(
    ("begun", "reply"),
    [
        ("", b""),
        ("MULTI|INCR n", b"*1\r\n:1\r\n"),
        ("BLPOP jobs 0", b""),
        ("SUBSCRIBE news", None),
        ("XREAD BLOCK 0 STREAMS s $", None),
    ],
)
async def test_another_process_goes_on_with_clients_that_notice_nothing(
    begun: str, reply: bytes | None
) -> None:
    """`reply` ends what was begun; None: the client has to connect anew."""
    values, reactor = ValuesInMemory(), Reactor()
    hub = Hub(lambda topic, *payloads, to=None: None)
    with bind_tcp(FREE) as sock, closing(reactor):
        old, new = (RedisServer(hub, values, reactor=reactor, password=None) for _ in range(2))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reactor.run)
            await nursery.start(old.run, sock)
            async with connected(address_of(sock)) as client:
                await client.ask("SELECT", "3")
                await client.ask("CLIENT", "SETNAME", "shop")
                for text in filter(None, begun.split("|")):
                    await client.stream.send_all(requests(text))
                    if "0" not in text:
                        await client.stream.receive_some()
                parked: list[ParkedClient] = []

                async def rest() -> None:
                    parked.extend(await old.rest(moves=True, timeout_s=TIMEOUT_S))

                async with trio.open_nursery() as resting:
                    resting.start_soon(rest)
                    if reply:
                        await client.stream.send_all(requests("EXEC"))
                        assert await client.read_until(reply) == reply
                old.stop()
                if reply is None:
                    assert (await client.read_to_the_end(), parked) == (b"", [])
                else:
                    await client.stream.send_all(requests("CLIENT GETNAME"))
                    new.adopt(parked)
                    await nursery.start(new.run, sock)
                    async with connected(address_of(sock)) as other:
                        await other.ask("SELECT", "3")
                        await other.ask("RPUSH", "jobs", "a")
                    if "BLPOP" in begun:
                        await client.read_until(b"$4\r\njobs\r\n$1\r\na\r\n")
                    assert await client.read_until(b"shop\r\n") == b"$4\r\nshop\r\n"
                    assert await client.ask("LLEN", "jobs") == b":%d\r\n" % ("BLPOP" not in begun)
            new.stop()
            nursery.cancel_scope.cancel()
