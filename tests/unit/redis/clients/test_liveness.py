"""Whether a client still waits, as the kernel tells it."""

import socket
from collections.abc import Iterator

import pytest
import trio

from meshlb.redis.clients import liveness as client_liveness
from meshlb.redis.clients.liveness import (
    GAVE_UP_S,
    KEEPALIVE_S,
    PROBE_NOW_S,
    ClientLiveness,
    StallDetector,
    TcpInfo,
    has_given_up,
    read_tcp_info,
)

OPEN, HALF_CLOSED, BROKEN = 1, 8, 7


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, trio.socket.SocketType]]:
    """A client, and the server's end of its connection."""
    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        socket.create_connection(listening.getsockname()) as client,
        listening.accept()[0] as server,
    ):
        yield client, trio.socket.from_stdlib_socket(server)


@pytest.mark.parametrize(
    ("signs", "expected"),
    [
        (TcpInfo(OPEN, 99.0, 99.0), False),
        (TcpInfo(HALF_CLOSED, 99.0, 99.0), False),
        (TcpInfo(HALF_CLOSED, 99.0, 99.0 - GAVE_UP_S), True),
        (TcpInfo(BROKEN, 0.1, 0.1), False),
        (TcpInfo(BROKEN, GAVE_UP_S, 0.1), True),
    ],
)
def test_a_late_half_close_means_giving_up_and_an_immediate_one_does_not(
    signs: TcpInfo, *, expected: bool
) -> None:
    assert has_given_up(signs) is expected


async def test_a_client_that_half_closes_after_pipelining_is_still_answered(
    pair: tuple[socket.socket, trio.socket.SocketType],
) -> None:
    client, server = pair
    asker = ClientLiveness(server, StallDetector())
    client.sendall(b"SET k 1\r\nSET k 2\r\n")
    client.shutdown(socket.SHUT_WR)
    while read_tcp_info(server).state == OPEN:  # noqa: ASYNC110 - the kernel's turn
        await trio.sleep(0.001)
    assert asker.is_waiting()
    while not has_given_up(read_tcp_info(server)):
        await server.send(b"+OK\r\n")  # The client's kernel confirms it.
        await trio.sleep(0.01)
    assert asker.is_waiting()
    assert not ClientLiveness(server, StallDetector()).is_waiting(), (
        "who looks that late cannot tell"
    )


class Clocks:
    """Since the machine was started, with and without the time in which it was suspended."""

    def __init__(self) -> None:
        self.boot = self.awake = 1_000.0
        self.pulse = StallDetector(lambda: self.boot, lambda: self.awake)

    def go_on(self, boot_s: float, awake_s: float) -> None:
        self.boot += boot_s
        self.awake += awake_s
        self.pulse.check_for_stall()

    def is_too_late(self, data_s: float) -> bool:
        return self.pulse.is_request_abandoned(TcpInfo(OPEN, data_s, data_s))


async def test_after_a_stall_a_keepalive_probe_confirms_that_the_client_is_there(
    pair: tuple[socket.socket, trio.socket.SocketType],
) -> None:
    _client, server = pair
    server.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    clocks = Clocks()
    asker = ClientLiveness(server, clocks.pulse)
    while read_tcp_info(server).packet_age_s <= PROBE_NOW_S:  # noqa: ASYNC110 - the kernel's clock
        await trio.sleep(0.01)
    clocks.go_on(7.0, 7.0)
    with trio.fail_after(60):
        while read_tcp_info(server).packet_age_s > PROBE_NOW_S:  # noqa: ASYNC110 - the kernel's turn
            await trio.sleep(0.01)
    clocks.go_on(1.5, 1.5)
    assert server.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == KEEPALIVE_S
    assert asker.is_waiting()


@pytest.mark.parametrize("answers", [True, False])
async def test_a_standstill_in_the_middle_of_a_change_leaves_the_client_time_to_answer(
    pair: tuple[socket.socket, trio.socket.SocketType],
    monkeypatch: pytest.MonkeyPatch,
    *,
    answers: bool,
) -> None:
    monkeypatch.setattr(client_liveness, "CHANGE_TIMEOUT_S", 0.0)
    monkeypatch.setattr(client_liveness, "PROBE_TIMEOUT_S", 60.0 if answers else 0.01)
    _client, server = pair
    server.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, answers)
    clocks = Clocks()
    asker = ClientLiveness(server, clocks.pulse)
    while read_tcp_info(server).packet_age_s <= PROBE_NOW_S:  # noqa: ASYNC110 - the kernel's clock
        await trio.sleep(0.01)
    clocks.boot += 7.0  # Nothing has noticed this standstill before the question.
    clocks.awake += 7.0
    assert asker.is_waiting() is answers


def test_a_request_that_arrived_long_before_a_stall_ended_is_too_late() -> None:
    clocks = Clocks()
    clocks.go_on(0.5, 0.5)
    assert not clocks.is_too_late(60.0), "who sends much at once waits for its turn"
    clocks.go_on(7.0, 7.0)
    assert clocks.is_too_late(6.0)
    assert not clocks.is_too_late(4.0), "it was not tried for five seconds yet"
    clocks.go_on(1.0, 1.0)
    assert clocks.is_too_late(6.0)
    assert not clocks.is_too_late(0.9), "it has come since"
    assert not clocks.pulse.is_request_abandoned(TcpInfo(OPEN, 6.0, 0.9)), (
        "who reads replies still waits"
    )
    clocks.go_on(1.0, 1.0)
    for _ in range(60):
        clocks.go_on(1.0, 1.0)
    assert not clocks.is_too_late(99.0), "it has waited for news all the time"


@pytest.mark.parametrize("heard_s", [0.25, 0.26, 1.2])
def test_a_client_that_was_heard_as_the_process_resumed_still_waits(heard_s: float) -> None:
    """By the kernel's coarse clock, the answer to a probe may be older than the probe."""
    clocks = Clocks()
    clocks.go_on(10.0, 10.0)
    clocks.go_on(0.25, 0.25)
    assert not clocks.pulse.is_request_abandoned(TcpInfo(OPEN, 10.25, heard_s))
    assert clocks.pulse.is_request_abandoned(TcpInfo(OPEN, 10.25, 0.25 + PROBE_NOW_S))


def test_time_in_suspend_adds_to_the_age_of_a_request() -> None:
    clocks = Clocks()
    clocks.go_on(7.0, 0.1)
    assert clocks.is_too_late(0.1)
    clocks.go_on(0.5, 0.5)
    assert not clocks.is_too_late(0.4)
