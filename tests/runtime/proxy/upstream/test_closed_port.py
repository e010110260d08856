"""When tries take a UDP port of another machine to be open. The clock is simulated."""

import socket
from types import SimpleNamespace

import pytest
import trio

from meshlb.model import Address
from meshlb.upstream.health.closed_port import wait_until_reopened
from meshlb.upstream.health.udp_port import ICMP_RATE_LIMIT_S, INCONCLUSIVE_S_MAX, UdpPort

MACHINE = "192.0.2.1"
"""Refusals are noted under this address, since loopback has no limit. Nothing is sent to it."""


@pytest.fixture
def backend():
    """A backend whose port is open and silent."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        address = Address(*sock.getsockname())
        yield SimpleNamespace(address=address, udp_port=UdpPort(), accepts_pinned=True, sock=sock)


async def time_to_open(backend, meanwhile=lambda: None, every_s=0.5) -> float:
    async def repeat() -> None:
        while trio.current_time() < 10:
            await trio.sleep(every_s)
            meanwhile()

    backend.udp_port.note_refusal(MACHINE)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(repeat)
        assert await wait_until_reopened(
            backend, [], lambda: pytest.fail("the flows were diverted")
        )
        nursery.cancel_scope.cancel()
    return trio.current_time()


async def test_one_lost_refusal_does_not_open_a_one_way_port(autojump_clock, backend):
    assert await time_to_open(backend) > 2 * ICMP_RATE_LIMIT_S


async def test_probes_of_a_closed_neighbour_do_not_divert_one_way_flows(autojump_clock, backend):
    await time_to_open(backend, lambda: UdpPort().note_refusal(MACHINE), every_s=2)


async def test_a_port_with_replies_is_tried_without_a_pause(autojump_clock, backend):
    def answer_try() -> None:
        _, node = backend.sock.recvfrom(1, socket.MSG_DONTWAIT)
        backend.sock.sendto(b"?", node)

    backend.udp_port.replied_at = -1
    assert await time_to_open(backend, answer_try) < ICMP_RATE_LIMIT_S


async def test_a_reply_outweighs_the_refusals_of_a_neighbour(autojump_clock, backend):
    def hear_both() -> None:
        UdpPort().note_refusal(MACHINE)
        backend.udp_port.replied_at = trio.current_time()

    assert await time_to_open(backend, hear_both) < INCONCLUSIVE_S_MAX


async def test_an_idle_closed_port_leaves_the_refusals_to_a_neighbour(autojump_clock, backend):
    neighbour = UdpPort()
    neighbour.note_refusal(MACHINE)
    backend.udp_port.stays_closed = True
    assert await time_to_open(backend, neighbour.note_probe) > 10
