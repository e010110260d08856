"""Runs scripts in separate processes, and executes the commands that they call.

This module owns these processes: how many there are, what happens to a script whose process ends,
and how the node waits for them. At first the node blocks for a moment, as most scripts take less;
after that, its other tasks get their turn. `process` describes the protocol between the two.
"""

import os
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeAlias, TypeVar

import msgpack
import structlog
import trio

import meshlb
from meshlb.redis.changes import CommandError
from meshlb.redis.replies import ErrorReply, MapReply, Reply, StatusReply
from meshlb.redis.resp import number_text
from meshlb.redis.scripts.library import Script
from meshlb.redis.turns import Pending

PROCESSES_MAX: Final = 4
"""Scripts that run at the same time; others wait. A process takes some 15 MB."""

TURN_S: Final = 0.005
"""How long the node waits for a script, or executes its commands, before others get their turn.

Most scripts have ended by then.
"""

MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024
"""Maximum size of a message from a process.

The limits of scripts are lower, so more means a bug.
"""

SEND_S_MAX: Final = 5.0
"""How long a process may take to read a message. It does nothing else at that time."""

CHUNK_BYTES: Final = 64 * 1024

RedisCall: TypeAlias = Callable[[list[bytes]], Reply]
"""Executes a command; raises `CommandError`."""

T = TypeVar("T")
Steps: TypeAlias = Generator[Pending | None, None, T]

log = structlog.get_logger("meshlb.redis")


class UncaughtError(CommandError):
    """An error that ends the script: it has asked for something unsupported, or for too much."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"ERR {reason}")


def run(
    script: Script, keys: Sequence[bytes], arguments: Sequence[bytes], seed: int, call: RedisCall
) -> Steps[Reply]:
    """Run a script in steps, and return its reply.

    Args:
        seed: the seed of its random numbers.
        call: implements `redis.call`. A `CommandError` from it is passed to the script; any other
            exception ends the script, and is raised here.

    Raises:
        CommandError: the script fails, or one of its commands does.
    """
    return _reply(*(yield from _PROCESSES.run(script, [keys, arguments, seed], call)))


def check(script: Script) -> Steps[None]:
    """Raise a `CommandError` if `script` is not valid Lua."""
    _reply(*(yield from _PROCESSES.run(script, [], lambda words: None)))


class _EndedError(Exception):
    """The process has ended, or has sent a malformed message."""


def _timeval(duration_s: float) -> bytes:
    """Return a duration as the kernel's `struct timeval`."""
    return struct.pack("@ll", int(duration_s), int(duration_s % 1 * 1_000_000))


class _Readable(Pending):
    """Waits for the next message of a process."""

    def __init__(self, line: socket.socket) -> None:
        self._line = line

    async def wait(self) -> None:
        await trio.lowlevel.wait_readable(self._line)

    def block(self) -> None:
        select.select([self._line], [], [])


class _Process:
    """One script process, as the node sees it.

    Attributes:
        has_ended: the process was killed and reaped.
    """

    def __init__(self) -> None:
        """Start the process. It imports from the same paths as this one, and inherits nothing else.

        Raises:
            OSError: the machine cannot start a process at present.
        """
        self.has_ended = self._is_left = False
        self._line, theirs = socket.socketpair()
        paths = [str(Path(meshlb.__file__).parents[1]), *filter(None, sys.path)]
        null = os.open(os.devnull, os.O_RDWR)
        try:
            self._pid = os.posix_spawn(
                sys.executable,
                [sys.executable, "-P", "-S", "-B", "-m", "meshlb.redis.scripts.process"],
                {"PYTHONPATH": os.pathsep.join(paths)},
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, theirs.fileno(), 0),
                    (os.POSIX_SPAWN_DUP2, null, 1),
                    (os.POSIX_SPAWN_DUP2, null, 2),
                ],
                setsid=True,  # Ctrl-C in a terminal is for the node alone.
                setsigmask=[],
                setsigdef=[signal.SIGALRM, signal.SIGPROF],
            )
        except BaseException:
            self._line.close()
            raise
        finally:
            theirs.close()
            os.close(null)
        # The kernel keeps the time limits: a poll before each read would double its cost.
        self._line.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _timeval(TURN_S))
        self._line.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _timeval(SEND_S_MAX))
        self._readable = _Readable(self._line)
        self._pack = msgpack.Packer(unicode_errors="replace").pack
        self._unpacker = msgpack.Unpacker(
            max_buffer_size=MESSAGE_BYTES_MAX, unicode_errors="replace", strict_map_key=False
        )

    def send(self, message: Any) -> None:
        """Send a message; raises `_EndedError`, as `receive` does."""
        try:
            self._line.sendall(self._pack(message))
        except OSError as error:
            raise _EndedError from error

    def receive(self) -> Steps[Any]:
        """Return the next message, once it has arrived."""
        while True:
            try:
                return self._unpacker.unpack()
            except msgpack.OutOfData:
                pass
            except ValueError as error:
                raise _EndedError from error
            if not self._read():
                yield self._readable

    def _read(self, flags: int = 0) -> bool:
        """Read what has arrived; return False if nothing arrives in time."""
        try:
            chunk = self._line.recv(CHUNK_BYTES, flags)
            if not chunk:
                raise _EndedError
            self._unpacker.feed(chunk)
        except BlockingIOError:
            return False
        except (OSError, msgpack.BufferFull) as error:
            raise _EndedError from error
        return True

    def leave(self) -> None:
        """Abandon the present script, which ends with its next command."""
        if self.has_ended:
            return
        self._is_left = True
        with suppress(_EndedError):  # `is_free` notices it.
            self.send(None)

    def is_free(self) -> bool:
        """Return whether the script that was abandoned, if any, has ended. Raises `_EndedError`."""
        while self._read(socket.MSG_DONTWAIT):
            pass
        while self._is_left:
            try:
                self._is_left = not isinstance(self._unpacker.unpack(), dict)
            except msgpack.OutOfData:
                return False
            except ValueError as error:
                raise _EndedError from error
        return True

    def end(self) -> int:
        """Kill the process if it still runs; return its exit code (negative for a signal)."""
        if self.has_ended:
            return 0
        self.has_ended = True
        self._line.close()
        os.kill(self._pid, signal.SIGKILL)
        return os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])


class _Turn(Pending):
    """Waits until a process is free."""

    def __init__(self, processes: "_Processes") -> None:
        self._processes, self._freed = processes, processes.freed

    async def wait(self) -> None:
        await self._freed.wait()

    def block(self) -> None:
        self._processes.more = 1


class _Processes:
    """All script processes of this node.

    Attributes:
        freed: set as soon as a process is free.
        more: processes beyond `PROCESSES_MAX`, for callers that must not let other tasks run.
    """

    def __init__(self) -> None:
        self._idle: list[_Process] = []
        self._count = self.more = 0
        self.freed = trio.Event()

    def run(self, script: Script, job: Sequence[Any], call: RedisCall) -> Steps[tuple[Any, Any]]:
        """Run `job` in a process; return the reply, and the error if there is one."""
        process = yield from self._take()
        is_done = False
        try:
            process.send([script.name, *job])
            until = time.perf_counter() + TURN_S
            while not isinstance(message := (yield from process.receive()), dict):
                process.send(script.text if message is None else [_answer(call, message)])
                if time.perf_counter() > until:
                    yield None
                    until = time.perf_counter() + TURN_S
            is_done = True
        except _EndedError:
            raise self._loss_of(process, script) from None
        finally:
            self._give_back(process, is_done=is_done)
        return message.get("reply"), message.get("error")

    def _take(self) -> Steps[_Process]:
        """Return an idle process, once there is one."""
        while True:
            for process in reversed(self._idle):
                try:
                    is_free = process.is_free()
                except _EndedError:
                    self._remove(process)
                    break
                if is_free:
                    self._idle.remove(process)
                    return process
            else:
                if self._count < PROCESSES_MAX + self.more:
                    return self._started()
                if self._idle:
                    self._remove(self._idle[0])  # The script that it still runs was abandoned.
                else:
                    yield _Turn(self)

    def _started(self) -> _Process:
        try:
            process = _Process()
        except OSError as error:
            raise UncaughtError(f"cannot start a process for the script: {error}") from error
        self._count += 1
        return process

    def _loss_of(self, process: _Process, script: Script) -> CommandError:
        """Return the error for the client of a script whose process has ended."""
        ended_by = process.end()
        is_late = ended_by in (-signal.SIGPROF, -signal.SIGALRM)
        reason = "takes too long" if is_late else "needs too much memory, or crashed Lua"
        log.warning(
            "the process of a Redis client's Lua script died; the client gets an error",
            script=script.name.decode(),
            reason=reason,
        )
        return UncaughtError(f"the script {reason}")

    def _give_back(self, process: _Process, *, is_done: bool) -> None:
        if not is_done:
            process.leave()
        self._idle.append(process)
        if process.has_ended or self._count > PROCESSES_MAX:
            self._remove(process)
            self.more = 0
        self.freed.set()
        self.freed = trio.Event()

    def _remove(self, process: _Process) -> None:
        self._idle.remove(process)
        self._count -= 1
        process.end()


_PROCESSES: Final = _Processes()


def _answer(call: RedisCall, words: list[bytes]) -> Any:
    """Return the answer to a command, in the form in which it is sent to the process."""
    try:
        return _crossing(call(words))
    except UncaughtError:
        raise
    except CommandError as error:
        return {"err": str(error)}


def _crossing(reply: Reply) -> Any:
    """Return a reply as the interpreter's `Answer`."""
    match reply:
        case ErrorReply():
            return {"err": str(reply)}
        case StatusReply():
            return str(reply)
        case None | bytes() | int():
            return reply
        case float():
            return number_text(reply)
        case Mapping():
            return [_crossing(each) for pair in reply.items() for each in pair]
        case MapReply():
            return [_crossing(each) for pair in reply for each in pair]
        case Sequence() if not isinstance(reply, str):
            return [_crossing(each) for each in reply]
    return None


def _reply(answer: Any, error: str | None) -> Reply:
    """Return the client's reply to a script."""
    if error is not None:
        raise CommandError(error)
    match answer:
        case str():
            return StatusReply(answer)
        case dict():
            return ErrorReply(answer["err"])
        case list():
            return [_reply(each, None) for each in answer]
    reply: Reply = answer
    return reply
