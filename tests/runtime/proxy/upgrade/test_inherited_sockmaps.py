"""Rare events at inherited sockmaps, with plain files in place of the kernel's maps.

`tests/peers/upgrade/test_inherited_sockmaps.py` has real ones.
"""

import os
import struct
from io import FileIO
from pathlib import Path

import pytest
import trio

from meshlb.errors import HandOverError
from meshlb.net.fd_passing import FdChannel, FdMessage
from meshlb.proxy.upgrade import handover
from meshlb.tunnel.compat.inherited_sockmaps import packed_sockmaps
from tests.runtime.proxy.rig import Rig, eventually
from tests.runtime.proxy.tunnels.opening import tunnel
from tests.runtime.proxy.upgrade.successor import successor_of

ROWS = struct.Struct("=8xQ80x")
"""The counters of one tunnel, with the bytes that were passed from its client."""


async def send_tunnels(rig: Rig, successor: Rig, rows: Path, *, sockmap: str = "old") -> None:
    """Send the sockmap `old` as 0.5.0 does, and then tunnels whose clients are in `sockmap`."""
    channel, other_end = FdChannel.pair()
    load = handover.next_batch(rig.plane)
    for state in load.states:
        state["tunnel"][0][-1] = [sockmap, 0, 0]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(handover.receive_connections, successor.plane, FdChannel(other_end))
        with FileIO(rows, "r+") as file:
            kept = {"name": "old", "pairs_max": 1, "is_shared": False, "files": 4}
            await channel.send(FdMessage("keep", [kept], [], [file] * 4))
        try:
            await channel.send(FdMessage("load", load.states, load.sockets))
            await channel.expect("taken")
            load.on_confirmed()
            await channel.send(FdMessage("done"))
        except HandOverError:
            load.put_back()
    channel.close()


@pytest.mark.parametrize("upgrade_fails", [False, True])
async def test_a_fin_waits_until_all_passed_bytes_are_read(rig: Rig, tmp_path, upgrade_fails):
    client, backend = await tunnel(rig)
    (rows := tmp_path / "rows").write_bytes(ROWS.pack(9))
    async with successor_of(rig) as successor:
        await send_tunnels(rig, successor, rows)
        await client.say(b"last")
        await client.fin()
        await backend.hear(b"last")
        await backend.silent()
        if upgrade_fails:
            load = handover.next_batch(successor.plane)
            successor.plane._reactor.deadlines.expire(trio.current_time() + 1)
            load.put_back()
        with FileIO(rows, "r+") as file:
            file.write(ROWS.pack(4))
        await backend.gone()
        await backend.close()
        await eventually(lambda: not successor.plane.tunnels.sockmaps)


async def test_a_tunnel_that_arrives_without_its_sockmap_is_reset(rig: Rig, tmp_path):
    client, _ = await tunnel(rig)
    (rows := tmp_path / "rows").write_bytes(ROWS.pack(0))
    async with successor_of(rig) as successor:
        await send_tunnels(rig, successor, rows, sockmap="omitted")
        with pytest.raises(trio.BrokenResourceError):
            await client.stream.receive_some()
        assert not successor.plane.tunnels.sockmaps


async def test_a_tunnel_stays_in_the_old_process_if_its_sockmap_is_unusable(rig: Rig):
    client, backend = await tunnel(rig)
    async with successor_of(rig) as successor:
        await send_tunnels(rig, successor, Path("/dev/null"))
        await client.pass_to(backend, b"still here")
        assert (len(rig.plane.tunnels), len(successor.plane.tunnels)) == (1, 0)


async def test_a_sockmap_is_sent_on_under_a_name_of_this_process(rig: Rig, tmp_path):
    await tunnel(rig)
    (rows := tmp_path / "rows").write_bytes(ROWS.pack(0))
    async with successor_of(rig) as successor:
        await send_tunnels(rig, successor, rows, sockmap="old@0")
        (kept,) = packed_sockmaps(successor.plane.tunnels.sockmaps).payload
        load = handover.next_batch(successor.plane)
        assert kept["name"] == load.states[0]["tunnel"][0][-1].sockmap == f"old@{os.getpid()}"
        load.put_back()
