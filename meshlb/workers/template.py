"""The template: the process from which a node's workers are forked, like a fork server.

The template does not itself become a worker. It imports everything, and forks once for each socket
that the main process sends it; the new process is the worker on that socket. So the cost of
importing is paid once, and workers share the memory of the imported modules. Before a fork the
template has no thread, no event loop, no store, no secret, and no client connection. It closes its
copy of each worker's socket right after the fork.
"""

import gc
import os
import select
import signal
import socket
import struct
import sys
from typing import Final

import trio

from meshlb.logs import log_output
from meshlb.records import generate_constructors
from meshlb.workers.upgrade.warm_up import warm_up
from meshlb.workers.worker import serve
from meshlb.workers.worker_process import end_with_parent

_POLL_S: Final = 0.0002


def main(fd: str, main_pid: str, log_level: str, log_format: str) -> None:
    """Fork workers until the process `main_pid` ends, or its end of the socket `fd` closes."""
    # A terminal sends signals to all processes of the node, but only the main process acts on them.
    for name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGUSR1", "SIGUSR2"):
        signal.signal(getattr(signal, name), signal.SIG_IGN)
    _die_with(int(main_pid))

    # Do once, for all workers, what is otherwise done on first use. The loop generates the
    # `__init__` methods of dataclasses.
    for _ in generate_constructors():
        pass
    trio.run(warm_up)
    gc.collect()
    gc.freeze()
    gc.enable()

    with socket.socket(fileno=int(fd)) as command_socket:
        sock = _fork_on_request(command_socket)
    if sock is not None:  # This is a newly forked worker.
        _run_worker(sock, int(main_pid), log_level, log_format)


def _fork_on_request(command_socket: socket.socket) -> socket.socket | None:
    """Fork a worker for each socket that the main process sends.

    Returns:
        In a new worker, its socket. In the template, None, once the main process has closed its
        end.
    """
    try:
        command_socket.send(b"loaded")
        while True:
            _, fds, _, _ = socket.recv_fds(command_socket, 1, 1)  # One byte, and one descriptor.
            if not fds:
                return None
            if _double_fork():
                return socket.socket(fileno=fds[0])
            os.close(fds[0])
    except ConnectionError:
        return None


def _double_fork() -> bool:
    """Fork twice, so that the main process adopts the worker; return True only in the worker.

    The intermediate process exits at once. Its child, the worker, then passes to the main process,
    which is a subreaper at this time (see prctl(2)).
    """
    try:
        intermediate_pid = os.fork()
    except OSError:
        return False  # The main process notices that the worker's socket has closed.
    if intermediate_pid:  # This is the template.
        os.waitpid(intermediate_pid, 0)
        return False

    # This is the intermediate process.
    intermediate_pid = os.getpid()
    try:
        if os.fork():
            os._exit(0)
    except OSError:
        os._exit(1)

    # This is the worker. `_die_with` needs the main process to be its parent, so wait for that.
    while os.getppid() == intermediate_pid:
        select.select((), (), (), _POLL_S)  # `time.sleep` fails under libfaketime.
    return True


def _run_worker(sock: socket.socket, main_pid: int, log_level: str, log_format: str) -> None:
    """Tell the main process this worker's PID, and serve until the worker ends."""
    _die_with(main_pid)
    sock.send(struct.pack("=i", os.getpid()))
    log_output.make_stderr_non_blocking()
    log_output.configure(level=log_level, form=log_format)
    trio.run(serve, sock)


def _die_with(main_pid: int) -> None:
    """Make the kernel kill this process when `main_pid` ends, even if it is stopped."""
    end_with_parent(True)
    if os.getppid() != main_pid:
        sys.exit(1)  # The main process had already ended.
