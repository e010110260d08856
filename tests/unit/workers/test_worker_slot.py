"""When the main process gives up on a silent worker."""

import os
import threading

from structlog.testing import capture_logs

from meshlb.files.disk_waits import waits_for_disk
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
