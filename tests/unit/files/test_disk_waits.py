"""Which processes do not count as waiting for a disk."""

import os
import signal
import subprocess

from meshlb.files.disk_waits import waits_for_disk


def test_a_stopped_or_ended_process_does_not_wait_for_a_disk():
    with subprocess.Popen(["sleep", "600"]) as process:
        try:
            process.send_signal(signal.SIGSTOP)
            os.waitpid(process.pid, os.WUNTRACED)
            assert not waits_for_disk(process.pid)
        finally:
            process.kill()
    assert not waits_for_disk(process.pid)
