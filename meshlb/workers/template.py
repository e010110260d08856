"""The process from which a node's workers are forked.

It does not itself become a worker. It imports everything, and is forked for each socket that the
main process sends: the new process is the worker on that socket. So the cost of importing is paid
once, and workers share the memory of the imported modules. Before a fork the process has no thread,
no event loop, no store, no secret, and no client connection; its copies of other workers' sockets
are closed at once.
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
from meshlb.records import constructors
from meshlb.workers.upgrade.warm_up import warm_up
from meshlb.workers.worker import serve
from meshlb.workers.worker_process import end_with_parent

_POLL_S: Final = 0.0002


def main(fd: str, main_pid: str, level: str, form: str) -> None:
    """Fork workers until the process `main_pid` ends, or its end of the socket `fd` closes."""
    for name in ("SIGTERM", "SIGINT", "SIGHUP", "SIGUSR1", "SIGUSR2"):
        signal.signal(getattr(signal, name), signal.SIG_IGN)
    _die_with(int(main_pid))
    for _ in constructors():
        pass
    trio.run(warm_up)
    gc.collect()
    gc.freeze()
    gc.enable()
    with socket.socket(fileno=int(fd)) as commands:
        sock = _next_worker(commands)
    if sock is not None:
        _work(sock, int(main_pid), level, form)


def _next_worker(commands: socket.socket) -> socket.socket | None:
    """Fork for each received socket, and return it in the child; None at the end of file."""
    try:
        commands.send(b"loaded")
        while True:
            _, fds, _, _ = socket.recv_fds(commands, 1, 1)
            if not fds:
                return None
            if _fork():
                return socket.socket(fileno=fds[0])
            os.close(fds[0])
    except ConnectionError:
        return None


def _fork() -> bool:
    """Fork twice, so that the main process adopts the worker; return True only in the worker."""
    try:
        between = os.fork()
    except OSError:
        return False  # The main process notices that the socket has closed.
    if between:
        os.waitpid(between, 0)
        return False
    between = os.getpid()
    try:
        if os.fork():
            os._exit(0)
    except OSError:
        os._exit(1)
    while os.getppid() == between:
        select.select((), (), (), _POLL_S)  # `time.sleep` fails under libfaketime.
    return True


def _work(sock: socket.socket, main_pid: int, level: str, form: str) -> None:
    _die_with(main_pid)
    sock.send(struct.pack("=i", os.getpid()))
    log_output.unblock()
    log_output.configure(level=level, form=form)
    trio.run(serve, sock)


def _die_with(main_pid: int) -> None:
    """Make the kernel kill this process when `main_pid` ends, even if it is stopped."""
    end_with_parent(True)
    if os.getppid() != main_pid:
        sys.exit(1)  # The main process had already ended.
