"""The process that a supervisor watches ends as the node does."""

import signal
import subprocess
import sys

from meshlb.node.supervision import stand_in

WAIT = (
    "import runpy, socket, sys; line = socket.socketpair()[0];"
    "sys.exit(runpy.run_path(sys.argv[1])['StandIn'](line, int(sys.argv[2])).wait())"
)

UPGRADED_AND_STOPPED = """
import os, runpy, signal, socket, sys

def ended(status, last_words=lambda: None):
    if not (pid := os.fork()):
        last_words()
        os._exit(status)
    os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
    return pid

line, of_node = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
earlier = ended(3)
line.send(bytes([signal.SIGTERM]))
ended(7, lambda: of_node.send(os.getpid().to_bytes(4, "big")))
of_node.close()
sys.exit(runpy.run_path(sys.argv[1])["StandIn"](line, earlier).wait())
"""


def test_it_has_the_status_of_a_node_that_ends_without_having_read_a_signal() -> None:
    argv = [sys.executable, "-I", "-c", UPGRADED_AND_STOPPED, stand_in.__file__]
    done = subprocess.run(argv, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (7, "")


def test_it_has_the_status_of_a_killed_node_whose_parent_does_not_collect_it() -> None:
    with subprocess.Popen(["sleep", "600"]) as node:
        node.kill()
        done = subprocess.run([sys.executable, "-I", "-c", WAIT, stand_in.__file__, str(node.pid)])
    assert done.returncode == 128 + signal.SIGKILL


def test_it_fails_if_another_process_has_collected_the_status_of_the_node() -> None:
    with subprocess.Popen(["sleep", "600"]) as node:
        node.kill()
    done = subprocess.run([sys.executable, "-I", "-c", WAIT, stand_in.__file__, str(node.pid)])
    assert done.returncode == 1
