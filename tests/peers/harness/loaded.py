"""Forks nodes and Python backends from a process that has loaded their modules.

Loading takes most of the CPU time of a start, and tests start many hundred processes. `Loader` is
the side of the tests; as a program this is the process that forks. That process may load an
earlier release, so this module imports nothing of the repository at its top, and runs on that
release's Python.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import IO, Any, Final, NoReturn

REPOSITORY: Final = Path(__file__).parents[3]
BACKENDS: Final = "tests.peers.backends."

MODULES: Final = (
    "argparse",
    "cryptography.hazmat.backends.openssl",
    "encodings.idna",
    "http.server",
    "meshlb.__main__",
    "meshlb.admin.api",
    "meshlb.admin.serve",
    "meshlb.cli.commands",
    "meshlb.cli.inspect.read_commands",
    "meshlb.cli.run",
    "meshlb.cli.steer.backend_states",
    "meshlb.cli.steer.change_commands",
    "meshlb.cluster.values.shared_clock",
    "meshlb.lifecycle.monitoring_wiring",
    "meshlb.node.config.pushing",
    "meshlb.node.config.rotations",
    "meshlb.lifecycle.process",
    "meshlb.node.values",
    "meshlb.proxy.content.static_files",
    "meshlb.redis.clients.server",
    "websockets.asyncio.server",
)
"""What nodes, commands and backends import, now or later, with all that these import."""

RELEASE_MODULES: Final = (
    "meshlb.__main__",
    "meshlb.admin.api",
    "meshlb.admin.serve",
    "meshlb.cli.run",
    "meshlb.lifecycle.process",
    "meshlb.node.values",
    "meshlb.redis.clients.server",
)
"""The most expensive modules of an earlier release."""

NODE_COMMANDS: Final = {"run", "proxy"}
"""These end with Python's whole clean-up, in which the compiled part might crash."""

ORDER_BYTES_MAX: Final = 1 << 16
LOOK_S_MIN, LOOK_S_MAX = 0.001, 0.05
PR_SET_PDEATHSIG: Final = 1
FILES_MAX: Final = 5
"""Input, output and errors, and the namespaces of the network and of mounts."""


def can_fork(argv: Sequence[str]) -> bool:
    """Return whether a `Loader` can run this command."""
    return argv[:2] == [sys.executable, "-m"] and (
        argv[2] == "meshlb" or argv[2].startswith(BACKENDS)
    )


class Loader:
    """A process that has loaded the program, and forks when told to; it ends with this one."""

    def __init__(
        self,
        folder: Path,
        env: Mapping[str, str] | None = None,
        *,
        python: str = sys.executable,
        new_sessions: bool = False,
    ) -> None:
        """Start it with more variables; it loads the meshlb in `folder`, and runs there.

        With `new_sessions`, each program gets its own session, as under systemd. Otherwise a kernel
        with autogroups gives all of them together only one share of the CPU.
        """
        self._python = python
        self._new_sessions = new_sessions
        self._programs: list[Forked] = []
        self._sock, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._lock = threading.Lock()
        with theirs:
            self._process = subprocess.Popen(
                [python, "-P", __file__, str(theirs.fileno())],
                cwd=folder,
                env={**os.environ, **(env or {})},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
            )

    def start(
        self,
        argv: Sequence[str],
        streams: Sequence[IO[bytes]],
        *,
        env: Mapping[str, str],
        namespaces: Sequence[int],
        core: int | None = None,
    ) -> Forked:
        """Run `python *argv` with more variables and in other namespaces, as far as it can tell.

        `streams` are its input, its output and its errors.
        """
        order = {"argv": [self._python, *argv], "env": dict(env), "core": core}
        order["new_session"] = self._new_sessions
        files = [*(stream.fileno() for stream in streams), *namespaces]
        self._programs.append(program := Forked(self, int(self.ask(order, files))))
        return program

    def is_idle(self) -> bool:
        """Return whether all its programs have ended."""
        return all(each.poll() is not None for each in self._programs)

    def ask(self, order: dict[str, Any], files: Sequence[int] = ()) -> Any:
        """Give an order, and return the answer."""
        with self._lock:
            socket.send_fds(self._sock, [json.dumps(order).encode()], files)
            answer = self._sock.recv(ORDER_BYTES_MAX)
        assert answer, "the process that loads the program has ended"
        return json.loads(answer)

    def close(self) -> None:
        """End it, with all that it has started."""
        self._sock.close()
        self._process.wait()


class Forked:
    """One of its programs, with the part of `subprocess.Popen` that the harness uses."""

    def __init__(self, loader: Loader, pid: int) -> None:
        self._loader = loader
        self.pid = pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """The exit status, or None while it runs."""
        if self.returncode is None:
            self.returncode = self._loader.ask({"poll": self.pid})
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait until it ends.

        Raises:
            subprocess.TimeoutExpired: if it is still there after `timeout` seconds.
        """
        begin, pause_s = time.monotonic(), LOOK_S_MIN
        while (status := self.poll()) is None:
            if timeout is not None and time.monotonic() - begin > timeout:
                raise subprocess.TimeoutExpired(str(self.pid), timeout)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, LOOK_S_MAX)
        return status

    def send_signal(self, number: int) -> None:
        """Send a signal, unless it has ended."""
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        """SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """SIGKILL."""
        self.send_signal(signal.SIGKILL)


# The process that forks --------------------------------------------------------------------


def next_program(sock: socket.socket) -> list[str]:
    """Obey until the tests end; return the arguments of a program, in a process of its own."""
    running: set[int] = set()
    while True:
        data, files, _, _ = socket.recv_fds(sock, ORDER_BYTES_MAX, FILES_MAX)
        if not data:
            for pid in running:
                os.kill(pid, signal.SIGKILL)
            exit_quickly(0)
        order = json.loads(data)
        if "poll" in order:
            pid, status = os.waitpid(order["poll"], os.WNOHANG)
            running.discard(pid)
            answer = os.waitstatus_to_exitcode(status) if pid else None
        else:
            parent = os.getpid()
            answer = os.fork()
            if answer == 0:
                sock.close()
                become(parent, files[:3], files[3:])
                os.environ |= order["env"]
                if order["new_session"]:
                    os.setsid()
                if order["core"] is not None:
                    os.sched_setaffinity(0, {order["core"]})
                return list(order["argv"])
            running.add(answer)
            for file in files:
                os.close(file)
        sock.send(json.dumps(answer).encode())


def become(parent: int, streams: Sequence[int], namespaces: Sequence[int]) -> None:
    """Make this process what it would be if the tests had started it, and end it with `parent`."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
    folder = os.getcwd()
    for namespace in namespaces:
        assert libc.setns(namespace, 0) == 0, os.strerror(ctypes.get_errno())
        os.close(namespace)
    os.chdir(folder)  # That of mounts begins at its root.
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    signal.signal(signal.SIGINT, signal.default_int_handler)


def exit_quickly(status: int) -> NoReturn:
    """Exit as Python does, but free no modules: that is half the CPU time of a forked command."""
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    ctypes.CDLL(None).exit(status)  # Unlike `os._exit`, this lets preloaded libraries clean up.
    raise AssertionError("the process has survived its exit")


def load_checkout() -> None:
    for name in MODULES:
        import_module(name)

    import trio

    from meshlb.records import generate_constructors
    from meshlb.wire import codec
    from meshlb.wire.messages import TYPE_IDS
    from meshlb.workers.upgrade.warm_up import warm_up

    # A node generates these functions when it first needs them: a quarter of a short test's time.
    for _ in generate_constructors():
        pass
    for message in TYPE_IDS.values():
        codec._generate_reader(message), codec._generate_writer(message)
    trio.run(warm_up)


def load_release() -> None:
    for name in RELEASE_MODULES:
        import_module(name)


def run_meshlb() -> None:
    try:
        sys.modules["meshlb.__main__"].main()
    except SystemExit as end:
        if isinstance(end.code, int) and NODE_COMMANDS.isdisjoint(sys.argv[1:2]):
            exit_quickly(end.code)
        raise


def main() -> None:
    """Load the modules, fork for each command, and run it in the new process."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.disable()
    sys.path.insert(0, os.getcwd())  # As `python -m` does.
    load_checkout() if REPOSITORY.samefile(".") else load_release()
    assert Path("meshlb").samefile(sys.modules["meshlb"].__path__[0]), "another meshlb was loaded"
    if kept_program := sys.modules.get("meshlb.files.kept_program"):
        kept_program.begin()
        kept_program.complete()
        kept_program.complete()  # The second call reads the index of the copy.
    gc.collect()
    gc.freeze()
    argv = next_program(socket.socket(fileno=int(sys.argv[1])))
    # `python -m meshlb run FILE`: an upgrade starts the same again.
    sys.orig_argv[:] = argv
    sys.argv[:] = [sys.modules["meshlb.__main__"].__file__ or "", *argv[3:]]
    if argv[2] == "meshlb":
        run_meshlb()
    else:
        gc.enable()
        runpy.run_module(argv[2], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
