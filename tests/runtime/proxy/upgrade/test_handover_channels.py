"""Channels over which connections move, and which may break."""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from meshlb.errors import HandOverError
from meshlb.net.fd_passing import FdChannel
from meshlb.proxy.upgrade import handover
from meshlb.proxy.upgrade import handover as migration
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.upgrade.successor import successor_of
from tests.runtime.proxy.wire import Wire


def channels(count: int) -> tuple[list[FdChannel], list[socket.socket]]:
    pairs = [FdChannel.pair() for _ in range(count)]
    return [ours for ours, _ in pairs], [theirs for _, theirs in pairs]


@asynccontextmanager
async def connected(tmp_path: Path, idle: int) -> AsyncIterator[tuple[Rig, Rig, list[Wire]]]:
    """A plane with so many idle clients, its successor, and these."""
    async with scripted(tmp_path) as rig:
        clients = [await rig.client() for _ in range(idle)]
        await eventually(lambda: rig.tally.connections == idle)
        async with successor_of(rig) as successor:
            yield rig, successor, clients


async def all_answered(successor: Rig, clients: list[Wire]) -> None:
    for client in clients:
        await client.say(get())
        backend = await successor.accept_request()
        await backend.answer(client, b"next")
        await backend.close()


@pytest.mark.parametrize(("per_message", "loads"), [(2, [2, 2]), (100, [1, 1])])
async def test_loads_go_to_the_takers_in_turn_even_if_one_message_would_hold_all(
    tmp_path, monkeypatch, per_message, loads
):
    monkeypatch.setattr(handover, "MOVES_PER_MESSAGE_MAX", per_message)
    async with connected(tmp_path, 8) as (rig, successor, clients):
        ours, theirs = channels(2)
        takers = [FdChannel(sock) for sock in theirs]
        taken = [0, 0]

        async def count(number: int) -> None:
            receive = takers[number].receive

            async def counted():
                message = await receive()
                taken[number] += message.what == "load"
                return message

            takers[number].receive = counted
            await migration.receive_connections(successor.plane, takers[number])

        async with trio.open_nursery() as nursery:
            for number in range(2):
                nursery.start_soon(count, number)
            await migration.send_connections(rig.plane, ours, timeout_s=NEVER_S)
        assert taken == loads
        assert handover.is_empty(rig.plane)
        await all_answered(successor, clients)


async def test_connections_move_by_another_channel_if_one_is_broken(tmp_path, monkeypatch):
    monkeypatch.setattr(handover, "MOVES_PER_MESSAGE_MAX", 2)
    async with connected(tmp_path, 6) as (rig, successor, clients):
        ours, (broken, sound) = channels(2)

        async def hang_up() -> None:
            taker = FdChannel(broken)
            (await taker.expect("load")).close()
            taker.close()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(hang_up)
            nursery.start_soon(migration.receive_connections, successor.plane, FdChannel(sound))
            await migration.send_connections(rig.plane, ours, timeout_s=NEVER_S)
        assert handover.is_empty(rig.plane)
        await all_answered(successor, clients)


async def test_without_a_channel_everybody_stays(tmp_path):
    async with connected(tmp_path, 3) as (rig, _, clients):
        ours, theirs = channels(2)
        for sock in theirs:
            sock.close()
        with pytest.raises(HandOverError, match="no process is left"):
            await migration.send_connections(rig.plane, ours, timeout_s=NEVER_S)
        handover.resume(rig.plane)
        assert rig.tally.connections == len(clients)


async def test_a_taker_that_hangs_is_given_up(tmp_path, monkeypatch):
    monkeypatch.setattr(migration, "CONFIRM_S_MAX", 0.05)
    async with connected(tmp_path, 1) as (rig, _, _clients):
        ours, theirs = channels(1)
        with pytest.raises(HandOverError, match="took too long"):
            await migration.send_connections(rig.plane, ours, timeout_s=NEVER_S)
        theirs[0].close()
        handover.resume(rig.plane)
        assert rig.tally.connections == 1
