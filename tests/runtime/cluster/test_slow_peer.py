"""A peer that is slow, or stops reading, delays no other member and no claim."""

from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest
import trio
import trio.lowlevel

from meshlb.cluster.transport import link as socket_link
from meshlb.core.fitness.checks import Check, Reading
from meshlb.core.membership.timings import LOCAL
from meshlb.model import BootId, MemberState, NodeName, SessionKey
from meshlb.wire.codec import decode
from meshlb.wire.handshake import SecureStream
from meshlb.wire.messages import Delta, DeltaAck, MemberUpdate, Rank
from tests.runtime.cluster.kit import (
    FAKE_PEER,
    FAKE_PEER_BOOT,
    FREE,
    Node,
    cluster,
    connect,
    key_of,
    proposal,
    say,
    until,
)

PINS = 40_000
"""More than the buffers of the kernel take, less than the log holds."""


async def read_log(stream: trio.SocketStream, established: SecureStream, upto: int) -> list[Delta]:
    deltas: list[Delta] = []
    chunk = established.trailing_data
    while not deltas or deltas[-1].upto_seq < upto:
        for plain in established.opener.receive(chunk):
            deltas += [message for message in decode(plain) if isinstance(message, Delta)]
        chunk = bytes(await stream.receive_some(65_536))
        assert chunk, "cut off"
    return deltas


async def test_a_peer_that_stops_reading_delays_nobody_and_resumes_where_it_was(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(socket_link, "SEND_TIMEOUT_S", 1.0)
    # `slow` answers no ping; nobody shall give it up while it reads on a busy machine.
    async with cluster("a", "b", timings=replace(LOCAL, suspicion_s=120.0)) as (nodes, _):
        a, b = nodes
        stream, established = await connect(a)
        hello = MemberUpdate(
            FAKE_PEER, FREE, FAKE_PEER_BOOT, 1, MemberState.ALIVE, False, FAKE_PEER
        )
        await say(stream, established, hello, DeltaAck(BootId(0), 0))
        await until(lambda: "slow" in a.states())
        for start in range(0, PINS, 500):
            for number in range(start, start + 500):
                a.mesh.table.create_unclaimed(proposal(key_of(number), "s1"))
            await trio.lowlevel.checkpoint()
        await until(lambda: len(b.store) == PINS)
        await until(lambda: a.part.links.to(FAKE_PEER) is None)
        await stream.aclose()

        # From here on it reads as fast as the machine lets it, and says nothing meanwhile.
        monkeypatch.undo()
        monkeypatch.setattr(socket_link, "RECEIVE_TIMEOUT_S", 120.0)
        stream, established = await connect(a)
        position = DeltaAck(a.mesh.boot_id, 1_000)
        await say(stream, established, hello, position)
        deltas = await read_log(stream, established, PINS)
        assert deltas[0].after_seq == 1_000
        assert sum(len(delta.pins) for delta in deltas) == PINS - 1_000
        await stream.aclose()


async def test_pins_are_agreed_without_an_owner_that_has_given_up_its_slots() -> None:
    async with cluster("a", "b", "c", timings=replace(LOCAL, suspicion_s=120.0)) as (nodes, _):
        a, b, sick = nodes
        keys = [key for key in map(key_of, range(60)) if "c" in a.mesh.holders(key)]
        unread: list[tuple[NodeName, Any]] = []
        with patch.object(sick.mesh.pins, "on_frame", lambda *frame: unread.append(frame)):
            pin = await a.mesh.table.claim(proposal(keys.pop(), "s1"))
            assert pin.rank is Rank.PROVISIONAL, "the control: it is still needed"
            sick.mesh.fitness.add_sensor(lambda: [Reading(sick.mesh.name, Check.NO_STREAM)])
            await until(lambda: all(n.mesh.membership.ownership.excused == "c" for n in nodes))
            for number, key in enumerate(keys):
                await (a, b)[number % 2].mesh.table.claim(proposal(key, "s1"))
            await until(lambda: has_agreed(a, keys) and has_agreed(b, keys))
            a.mesh.pins.replication.ask_for_acks()
            await until(lambda: not a.mesh.pins.has_unacknowledged())  # As a leave waits.
        for frame in unread:
            sick.mesh.pins.on_frame(*frame)
        await sick.mesh.table.claim(proposal(key_of(60), "s2"))
        await until(lambda: all(has_agreed(node, [*keys, key_of(60)]) for node in nodes))


def has_agreed(node: Node, keys: list[SessionKey]) -> bool:
    return all(pin and pin.rank is Rank.QUORATE for pin in map(node.look_up, keys))
