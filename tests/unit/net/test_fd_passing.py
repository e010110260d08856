"""Payloads and descriptors from one process to another, whole or not at all."""

import os
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import pytest
import trio

from meshlb.errors import HandOverError
from meshlb.net import fd_passing
from meshlb.net.fd_passing import DESCRIPTORS_MAX, FdChannel, FdMessage
from tests.descriptors import open_descriptors


@contextmanager
def both() -> Iterator[tuple[FdChannel, FdChannel]]:
    here, there = FdChannel.pair()
    with closing(here), closing(FdChannel(there)) as other:
        yield here, other


async def test_payload_and_sockets_arrive_together_and_in_order() -> None:
    pairs = [socket.socketpair() for _ in range(3)]
    with both() as (here, there):
        await here.send(FdMessage("hello", {"version": 1}))
        await here.send(FdMessage("two", [b"x" * 10], [pairs[0][0], pairs[1][0]]))
        await here.send(FdMessage("one", None, [pairs[2][0]]))
        assert (await there.expect("hello")).payload == {"version": 1}
        two, one = await there.receive(), await there.receive()
    assert (two.payload, one.payload) == ([b"x" * 10], None)
    for received, (own, other) in zip([*two.sockets, *one.sockets], pairs, strict=True):
        with received, own, other:
            other.send(b"!")
            assert received.recv(1) == b"!"
            assert not os.get_inheritable(received.fileno())
            assert not received.getblocking()


@pytest.mark.parametrize("count", [DESCRIPTORS_MAX, DESCRIPTORS_MAX + 1, 2 * DESCRIPTORS_MAX])
async def test_more_descriptors_than_the_kernel_takes_and_bytes_beyond_its_buffers(
    count: int,
) -> None:
    content = os.urandom(5_000_000)
    with both() as (here, there), socket.socket() as sock:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(here.send, FdMessage("much", content, [sock] * count))
            received = await there.receive()
    assert received.payload == content
    assert len(received.sockets) == count
    received.close()


async def test_an_end_that_hangs_up_is_an_error_and_leaves_no_descriptor_open() -> None:
    before = open_descriptors()
    with both() as (here, there), socket.socket() as sock:
        header = fd_passing._HEADER.pack(100, 1)
        descriptor = sock.fileno().to_bytes(4, "little")
        await here._sock.sendmsg([header], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptor)])
        here.close()
        with pytest.raises(HandOverError, match="hung up"):
            await there.receive()
        with pytest.raises(HandOverError, match="gone"):
            await here.send(FdMessage("late"))
    assert open_descriptors() == before


@pytest.mark.parametrize(
    "said",
    [
        fd_passing._HEADER.pack(fd_passing.MESSAGE_BYTES_MAX + 1, 0),
        fd_passing._HEADER.pack(1, 1) + b"\x01",
        fd_passing._HEADER.pack(1, 0) + b"\xc1",
        fd_passing._HEADER.pack(1, 0) + b"\x01",
    ],
)
async def test_a_malformed_message_is_refused(said: bytes) -> None:
    with both() as (here, there):
        await here._sock.send(said)
        with pytest.raises(HandOverError):
            await there.receive()


async def test_an_unexpected_message_is_refused_and_its_sockets_are_closed() -> None:
    before = open_descriptors()
    with both() as (here, there), socket.socket() as sock:
        await here.send(FdMessage("that", None, [sock]))
        with pytest.raises(HandOverError, match="this from the other process, got that"):
            await there.expect("this")
    assert open_descriptors() == before


async def test_descriptors_for_three_messages_all_arrive() -> None:
    count = 2 * DESCRIPTORS_MAX + 10
    with both() as (here, there), socket.socket() as sock:
        await here.send(FdMessage("many", None, [sock] * count))
        with closing(await there.receive()) as received:
            assert len(received.sockets) == count


async def test_a_helper_that_starts_while_a_message_arrives_inherits_no_socket() -> None:
    def inheritable() -> set[int]:
        found = set()
        for fd in map(int, os.listdir("/proc/self/fd")):
            with suppress(OSError):  # The listing's own descriptor is closed.
                if os.get_inheritable(fd):
                    found.add(fd)
        return found

    before = inheritable()
    seen = set(before)

    async def watch() -> None:
        while True:
            seen.update(inheritable())
            await trio.lowlevel.checkpoint()

    with both() as (here, there), socket.socket() as sock:
        await here.send(FdMessage("one", None, [sock]))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            (await there.receive()).close()
            nursery.cancel_scope.cancel()
    assert seen == before
