"""The name server at real sockets on loopback: turns, limits and time-outs."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from meshlb.logs.bugs import bugs
from meshlb.nameserver import server
from meshlb.nameserver.limits import BURST
from meshlb.nameserver.messages import QUERY_BYTES_MAX, DnsOutcome
from meshlb.nameserver.server import ANSWERS_PER_BATCH_MAX, DATAGRAMS_PER_BATCH_MAX
from meshlb.net.sockets.tcp import bind_tcp, bind_udp
from tests.runtime.nameserver.echo_server import PATIENCE_S, served

STILL_S = 0.05


@asynccontextmanager
async def client(port: int, host: str = "127.0.0.1") -> AsyncIterator[trio.socket.SocketType]:
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as sock:
        await sock.connect((host, port))
        with trio.fail_after(PATIENCE_S):
            yield sock


def framed(*messages: bytes) -> bytes:
    return b"".join(len(message).to_bytes(2, "big") + message for message in messages)


async def test_a_datagram_is_answered_from_the_address_that_it_was_sent_to() -> None:
    async with served(bind_udp, "0.0.0.0") as (_, port), client(port, "127.0.0.5") as asking:
        await asking.send(b"question")
        assert await asking.recv(100) == b"QUESTION"


async def test_a_network_that_floods_is_sent_to_tcp_and_told_of_once() -> None:
    count = 3 * int(BURST)
    async with served(bind_udp) as (names, port), client(port) as asking:
        with capture_logs() as logs:
            said = []
            for _ in range(count):
                await asking.send(b"x")
                # One after the other, so that no queue overflows.
                with trio.move_on_after(0.01 if len(said) >= BURST else PATIENCE_S):
                    said.append(await asking.recv(100))
            while names.outcomes.total() < count:  # noqa: ASYNC110 - it reads the last ones
                await trio.sleep(0.01)
    outcomes = names.outcomes
    assert outcomes[DnsOutcome.ANSWERED] >= BURST
    assert outcomes[DnsOutcome.DROPPED] > 0
    assert abs(outcomes[DnsOutcome.BY_TCP] - outcomes[DnsOutcome.DROPPED]) <= 1
    assert [each["event"] for each in logs] == [server.LOGGED_OUTCOMES[DnsOutcome.DROPPED][1]]


@pytest.mark.plants_bug
async def test_a_fault_of_ours_costs_one_answer_and_is_counted_each_time() -> None:
    before = bugs.total
    async with served(bind_udp) as (names, port), client(port) as asking:
        with capture_logs() as logs:
            for message in (b"fault", b"fault", b"x"):
                await asking.send(message)
            assert await asking.recv(100) == b"X"
    assert names.outcomes[DnsOutcome.FAILED] == bugs.total - before == 2
    assert {each["log_level"] for each in logs} == {"error"}


async def test_questions_by_tcp_are_answered_in_their_order_in_whatever_pieces_they_come() -> None:
    questions = [str(number).encode() + b"?" for number in range(50)]
    stream = framed(*questions)
    async with served(bind_tcp) as (_, port):
        for size in (1, 7, len(stream)):
            asking = await trio.open_tcp_stream("127.0.0.1", port)
            async with asking, trio.open_nursery() as nursery:
                nursery.start_soon(in_pieces, asking, stream, size)
                received = b""
                with trio.fail_after(PATIENCE_S):
                    while len(received) < len(stream):
                        received += await asking.receive_some()
                assert received == stream


@pytest.mark.parametrize("behind", [b"", b"\0\5abc", b"\xff\xff" + bytes(9_000)], ids=len)
async def test_a_client_that_ends_behind_its_questions_gets_all_answers(behind: bytes) -> None:
    stream = framed(*(b"%d?" % number for number in range(200)))
    received = b""
    async with served(bind_tcp) as (_, port):
        asking = await trio.open_tcp_stream("127.0.0.1", port)
        await asking.send_all(stream + behind)
        await asking.send_eof()
        with trio.fail_after(PATIENCE_S), suppress(trio.BrokenResourceError):
            async for piece in asking:
                received += piece
        await asking.aclose()
    assert received == stream


async def in_pieces(asking: trio.SocketStream, stream: bytes, size: int) -> None:
    for start in range(0, len(stream), size):
        await asking.send_all(stream[start : start + size])


@pytest.fixture
def unhurried() -> MockClock:
    """Leaps ahead while nothing happens."""
    return MockClock(autojump_threshold=STILL_S)


async def test_a_client_that_stays_silent_or_asks_too_much_is_disconnected(
    unhurried: MockClock,
) -> None:
    too_long = (QUERY_BYTES_MAX + 1).to_bytes(2, "big")
    async with served(bind_tcp) as (_, port):
        for said in (b"", b"\0", framed(b"x") + b"\0\5abc", too_long):
            async with await trio.open_tcp_stream("127.0.0.1", port) as asking:
                await asking.send_all(said)
                received = b""
                async for piece in asking:
                    received += piece
                assert received == (framed(b"X") if b"x" in said else b"")


async def test_a_newcomer_replaces_the_connection_that_was_silent_the_longest(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 2)
    async with served(bind_tcp) as (_, port):
        talks = await trio.open_tcp_stream("127.0.0.1", port)
        silent = await trio.open_tcp_stream("127.0.0.1", port)
        with trio.fail_after(PATIENCE_S):
            for each in (silent, talks):
                await each.send_all(framed(b"x"))
                assert await each.receive_some() == framed(b"X")
            new = await trio.open_tcp_stream("127.0.0.1", port)
            assert await silent.receive_some() == b""
            for each in (talks, new):
                await each.send_all(framed(b"y"))
                assert await each.receive_some() == framed(b"Y")
        for each in (talks, silent, new):
            await each.aclose()


async def test_a_whole_question_that_is_too_long_gets_no_answer() -> None:
    async with (
        served(bind_tcp) as (_, port),
        await trio.open_tcp_stream("127.0.0.1", port) as asking,
    ):
        await asking.send_all(framed(b"a?", b"?" * (QUERY_BYTES_MAX + 1)))
        with trio.fail_after(PATIENCE_S):
            assert await asking.receive_some() == framed(b"A?")


@pytest.mark.parametrize(
    ("kind", "reply", "most"),
    [
        (bind_udp, b"!", ANSWERS_PER_BATCH_MAX),
        (bind_udp, b"", DATAGRAMS_PER_BATCH_MAX),
        (bind_tcp, b"!", ANSWERS_PER_BATCH_MAX),
    ],
)
async def test_a_burst_of_questions_lets_other_tasks_run(kind, reply, most) -> None:
    turns, turn = [], 0

    def answer(*_, **__):
        turns.append(turn)
        return DnsOutcome.ANSWERED, reply

    async with served(kind, answer=answer) as (_, port):
        with socket.socket(
            type=socket.SOCK_DGRAM if kind is bind_udp else socket.SOCK_STREAM
        ) as sock:
            sock.connect(("127.0.0.1", port))
            for _ in range(3 * most):
                sock.send(framed(b"?"))
            while len(turns) <= 2 * most:
                turn += 1
                await trio.lowlevel.checkpoint()
    assert turns[2 * most] > turns[0]  # trio may run the server twice in a row.


async def test_the_length_of_an_oversized_question_is_enough_to_be_disconnected(
    mock_clock: MockClock,
) -> None:
    """The clock stands still, so no time-out closes the connection."""
    async with (
        served(bind_tcp) as (_, port),
        await trio.open_tcp_stream("127.0.0.1", port) as asking,
    ):
        await asking.send_all((QUERY_BYTES_MAX + 1).to_bytes(2, "big"))
        mock_clock.autojump_threshold = 1.0
        with trio.fail_after(0.001):
            assert await asking.receive_some() == b""
