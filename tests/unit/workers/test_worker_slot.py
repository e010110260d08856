"""When the main process gives up on a silent worker, and what it still hears of one that ends."""

import os
import socket
import threading
from types import SimpleNamespace

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.files.disk_waits import waits_for_disk
from meshlb.logs.bugs import Bug, bugs
from meshlb.workers import messages
from meshlb.workers.channel import Channel
from meshlb.workers.worker_slot import DISK_TICKS_MAX, SILENT_TICKS_MAX, WorkerSlot
from tests.fakes.disk_wait import end_disk_wait, wait_as_for_a_disk
from tests.peers.harness.child import wait_until


def test_a_worker_that_waits_for_a_disk_gets_more_time_up_to_a_limit(tmp_path):
    fifo = str(tmp_path / "disk")
    os.mkfifo(fifo)
    worker = threading.Thread(target=wait_as_for_a_disk, args=(fifo,))
    worker.start()
    slot = WorkerSlot(1, on_message=lambda *_: None)
    slot.pid, slot.is_ready = worker.native_id, True
    try:
        with capture_logs() as logs:
            for _ in range(SILENT_TICKS_MAX + DISK_TICKS_MAX):
                wait_until(lambda: waits_for_disk(slot.pid), "the worker waits")
                slot.check_heartbeat()
            assert logs == []
            slot.check_heartbeat()
        assert [line["event"] for line in logs] == ["worker is stuck; killing it"]
    finally:
        end_disk_wait(fifo)
        worker.join()


@pytest.mark.plants_bug
async def test_the_last_report_of_a_worker_is_read_although_a_send_to_it_fails_first(monkeypatch):
    async def receive_late(_: Channel) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(Channel, "receive", receive_late)
    own_end, workers_end = socket.socketpair()
    worker = Channel(workers_end)
    worker.put(messages.BugReport((Bug("workers", "EOFError", ("worker.py:1",), 1, 0.0),)))
    worker.flush()
    worker.close()

    await WorkerSlot(1, on_message=lambda *_: None).run(
        SimpleNamespace(sock=own_end, pid=0),
        setup=(messages.StartAccepting(), []),
        initial_messages=[],
        table=None,
        now=trio.current_time,
    )
    assert [bug.error for bug in bugs.take()] == ["EOFError"]
