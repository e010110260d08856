"""A spool returns what was appended, however its reader, its writer and the disk take turns."""

import os
import random

import pytest
import trio

from meshlb.proxy.buffers.spool import Spool
from tests.runtime.proxy.buffers.bodies import MEDIUM, freed, limit
from tests.runtime.proxy.rig import Rig, eventually


class Owner:
    lost = ""

    def on_spool_ready(self) -> None:
        pass

    def on_spool_failed(self, reason: str) -> None:
        self.lost = reason

    def abort(self) -> None:
        raise AssertionError("nothing has raised")


@pytest.mark.parametrize("is_cached", [True, False])
async def test_pieces_come_back_in_order_also_after_a_rewind(rig: Rig, monkeypatch, is_cached):
    if not is_cached:
        monkeypatch.setattr(os, "preadv", lambda *_: 0)
    await limit(rig, 'body_memory = "64KiB"')
    context = rig.plane.stream_listeners[0].context
    spool = Spool(
        context.buffers, context.reactor, context.nursery, Owner(), file_bytes_max=len(MEDIUM) // 2
    )
    chance, read = random.Random(1), b""
    while len(read) < len(MEDIUM):
        spool.append(MEDIUM[spool.size_bytes :][: chance.randrange(30_000)])
        if chance.random() < 0.05:
            spool.rewind()
            read = b""
        read += spool.read() if chance.random() < 0.7 else b""
        await trio.sleep(chance.choice((0, 0.001)))
    assert (read == MEDIUM, spool.is_fully_read) == (True, True)
    spool.close()
    await freed(rig)


async def test_a_file_that_has_lost_bytes_is_reported(rig: Rig):
    owner = Owner()
    context = rig.plane.stream_listeners[0].context
    spool = Spool(
        context.buffers, context.reactor, context.nursery, owner, file_bytes_max=len(MEDIUM)
    )
    spool.append(MEDIUM)
    await eventually(lambda: rig.plane.stats.counters.buffers.written_bytes > 0)
    spool._file.truncate(0)
    assert spool.read() == b""
    await eventually(lambda: "cannot be read back" in owner.lost)
    spool.close()


@pytest.mark.skipif(not hasattr(os, "RWF_NOWAIT"), reason="this Python always reads in a thread")
async def test_a_reader_may_pass_the_end_of_the_file_after_a_miss_of_the_cache(
    rig: Rig, monkeypatch
):
    """XFS refuses a read that must not wait while the file is being written, but not afterwards."""
    owner = Owner()
    context = rig.plane.stream_listeners[0].context
    spool = Spool(
        context.buffers, context.reactor, context.nursery, owner, file_bytes_max=len(MEDIUM)
    )
    spool.append(MEDIUM)
    await eventually(lambda: rig.plane.stats.counters.buffers.written_bytes > 0)
    spool.append(b"tail", is_last=True)
    monkeypatch.setattr(os, "preadv", lambda *_: 0)
    assert spool.read() == b""

    def read_from_cache(fd: int, buffers: list[bytearray], offset: int, flags: int) -> int:
        buffers[0][:] = os.pread(fd, len(buffers[0]), offset)
        return len(buffers[0])

    monkeypatch.setattr(os, "preadv", read_from_cache)
    assert b"".join(iter(spool.read, b"")) == MEDIUM + b"tail"
    file_task_ran = trio.Event()
    owner.on_spool_ready = file_task_ran.set
    await eventually(lambda: file_task_ran.is_set() or bool(owner.lost))
    assert owner.lost == ""
    spool.close()
