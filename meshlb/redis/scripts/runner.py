"""Runs scripts in separate processes, and executes the commands that they call.

The node first blocks for up to `TURN_S`, as most scripts finish sooner; then it lets other tasks
run while it waits. `BUSY_S_MAX` limits all scripts together. `process` describes the protocol.

`run` takes a process from the pool `_Processes`, and a `_Conversation` answers the script's
commands until it ends. These are generators (`Steps`), because consensus runs scripts too, and
cannot await. They yield None to let other tasks run, or a `Pending`, on which the caller either
awaits `wait` or calls `block`. Closing a generator abandons the script.
"""

import atexit
import math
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
from meshlb.files.kept_program import child_python
from meshlb.logs.throttle import LogThrottle
from meshlb.net.containment import keep_running
from meshlb.redis.keys.changes import CommandError
from meshlb.redis.protocol.replies import ErrorReply, MapReply, Reply, StatusReply
from meshlb.redis.protocol.resp import number_text
from meshlb.redis.scripts.library import Script
from meshlb.redis.turns import Pending

PROCESSES_MAX: Final = 4
"""Scripts that run at the same time; others wait. A process takes some 15 MB."""

TURN_S: Final = 0.005
"""How long the node waits for a script, or executes its commands, before others get their turn.

Most scripts have ended by then.
"""

BUSY_S_MAX: Final = 0.02
"""How long all scripts together may occupy the node before its other tasks have had their turn.

Further scripts wait until then.
"""

SETTLE_S_MAX: Final = 0.25
"""How long to wait for the end of an abandoned script, before its process is replaced.

To start a process costs as much as hundreds of scripts.
"""

MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024
"""Maximum size of a message from a process.

The limits of scripts are lower, so more means a bug.
"""

SEND_S_MAX: Final = 5.0
"""How long a process may take to read a message. It does nothing else at that time."""

LOSS_LOG_EVERY_S: Final = 10.0
"""How often the log repeats that a script has ended its process."""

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


def until_turn() -> Steps[None]:
    """Wait while scripts have kept the node from its other tasks for too long."""
    if _BUDGET.is_spent:
        yield _BUDGET


def check(script: Script) -> Steps[None]:
    """Raise a `CommandError` if `script` is not valid Lua."""
    _reply(*(yield from _PROCESSES.run(script, [], lambda words: None)))


_NOTHING: Final = object()
"""Stands for a message that has not arrived yet."""


class _EndedError(Exception):
    """The process has ended, or has sent a malformed message."""


def _timeval(duration_s: float) -> bytes:
    return struct.pack("@ll", int(duration_s), int(duration_s % 1 * 1_000_000))


class _Budget(Pending):
    """The time that scripts have taken since the node's other tasks last had their turn.

    It is measured by the wall clock: the node also serves nobody while it waits for a process.
    """

    def __init__(self) -> None:
        self._spent_s = 0.0
        self._renewed: trio.Event | None = None

    @property
    def is_spent(self) -> bool:
        return self._spent_s > BUSY_S_MAX

    def spend(self, duration_s: float) -> None:
        self._spent_s += duration_s
        # To find out when the turn ends costs as much as a short script, so most do without.
        if self._renewed is None and self._spent_s > BUSY_S_MAX / 8:
            self._renewed = trio.Event()
            trio.lowlevel.spawn_system_task(
                keep_running, "Redis server", self._renew, self._renewed
            )

    async def _renew(self, renewed: trio.Event) -> None:
        await trio.lowlevel.cancel_shielded_checkpoint()  # The budget outlives a run of trio.
        self._spent_s = 0.0
        self._renewed = None
        renewed.set()

    async def wait(self) -> None:
        while self.is_spent and self._renewed is not None:
            await self._renewed.wait()

    def block(self) -> None:
        pass


_BUDGET: Final = _Budget()


class _Readable(Pending):
    """Waits for the next message of a process, for at most `timeout_s`."""

    def __init__(self, sock: socket.socket, timeout_s: float = math.inf) -> None:
        self._sock = sock
        self._timeout_s = timeout_s

    async def wait(self) -> None:
        with trio.move_on_after(self._timeout_s):
            await trio.lowlevel.wait_readable(self._sock)

    def block(self) -> None:
        poll = select.poll()
        poll.register(self._sock, select.POLLIN)
        poll.poll(None if math.isinf(self._timeout_s) else self._timeout_s * 1_000)


class _Process:
    """One script process, as the node sees it.

    Attributes:
        has_ended: the process was killed and reaped.
        is_left: its script was abandoned, and has not been seen to end yet.
        readable: waits for its next message.
    """

    def __init__(self) -> None:
        """Start the process. It imports from the same files as this one, and inherits nothing else.

        Raises:
            OSError: the machine cannot start a process at present.
        """
        self.has_ended = self.is_left = self._has_started = False
        self._sock, theirs = socket.socketpair()
        paths = [str(Path(meshlb.__file__).parents[1]), *filter(None, sys.path)]
        python, kept = child_python("-P", "-S", "-B")
        null = os.open(os.devnull, os.O_RDWR)
        try:
            self._pid = os.posix_spawn(
                python[0],
                [*python, "-m", "meshlb.redis.scripts.process"],
                {"PYTHONPATH": os.pathsep.join(paths)},
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, theirs.fileno(), 0),
                    # Before glibc 2.29, a descriptor that is copied to itself is not inherited.
                    *((os.POSIX_SPAWN_DUP2, *way) for fd in kept for way in ((fd, 1), (1, fd))),
                    (os.POSIX_SPAWN_DUP2, null, 1),
                    (os.POSIX_SPAWN_DUP2, null, 2),
                ],
                setsid=True,  # Ctrl-C in a terminal is for the node alone.
                setsigmask=[],
                setsigdef=[signal.SIGALRM, signal.SIGPROF],
            )
        except BaseException:
            self._sock.close()
            raise
        finally:
            theirs.close()
            os.close(null)
        # The kernel keeps the time limits: a poll before each read would double its cost.
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _timeval(TURN_S))
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _timeval(SEND_S_MAX))
        self.readable = _Readable(self._sock)
        self._pack = msgpack.Packer(unicode_errors="replace").pack
        self._unpacker = msgpack.Unpacker(
            max_buffer_size=MESSAGE_BYTES_MAX, unicode_errors="replace", strict_map_key=False
        )

    def send(self, message: Any) -> None:
        """Send a message; raises `_EndedError`, as `receive` does."""
        try:
            self._sock.sendall(self._pack(message))
        except OSError as error:
            raise _EndedError from error

    def receive(self) -> Any:
        """Return the next message, or `_NOTHING` if it does not arrive within `TURN_S`."""
        try:
            while True:
                for message in self._unpacker:
                    self._has_started = True
                    return message
                chunk = self._sock.recv(CHUNK_BYTES)
                if not chunk:
                    raise _EndedError
                self._unpacker.feed(chunk)
        except BlockingIOError:
            return _NOTHING
        except (OSError, ValueError, msgpack.BufferFull) as error:
            raise _EndedError from error

    def leave(self) -> None:
        """Abandon the present script, which ends with its next command."""
        if self.has_ended:
            return
        self.is_left = True
        with suppress(_EndedError):  # `settle` notices it.
            self.send(None)

    def settle(self) -> Steps[None]:
        """Wait for the end of the abandoned script; raise `_EndedError` if that takes too long."""
        until = time.perf_counter() + SETTLE_S_MAX
        while self.is_left:
            began = time.perf_counter()
            message = self.receive()
            _BUDGET.spend(time.perf_counter() - began)
            if message is not _NOTHING:
                self.is_left = not isinstance(message, dict)
            elif not self._has_started:
                yield self.readable
                until = time.perf_counter() + SETTLE_S_MAX
            elif (left_s := until - time.perf_counter()) > 0:
                yield _Readable(self._sock, left_s)
            else:
                raise _EndedError

    def disconnect(self) -> None:
        """Close the socket to the process, which then exits."""
        self._sock.close()

    def end(self) -> int:
        """Kill the process if it still runs; return its exit code (negative for a signal)."""
        if self.has_ended:
            return 0
        self.has_ended = True
        self._sock.close()
        os.kill(self._pid, signal.SIGKILL)
        return os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])


class _Conversation:
    """The messages of one run of a script.

    Attributes:
        has_ended: the process has sent its last one.
    """

    def __init__(self, process: _Process, script: Script, call: RedisCall) -> None:
        self._process = process
        self._script = script
        self._call = call
        self.has_ended = False
        self._turn_began = time.perf_counter()

    def run(self) -> Steps[dict[str, Any]]:
        """Execute the script's commands, and return the last message."""
        process = self._process
        try:
            while not isinstance(message := process.receive(), dict):
                if message is _NOTHING:
                    yield from self._pause(process.readable)
                    continue
                # None asks for the script's text. A list has the *posted* commands, which need no
                # answer, and last the command whose answer the script waits for, or None.
                if message is None:
                    process.send(self._script.text)
                    continue
                asked = message.pop()
                if message:
                    yield from self._execute(message)
                process.send([None if asked is None else _answer(self._call, asked)])
                if time.perf_counter() > self._turn_began + TURN_S:
                    yield from self._pause(None)
            self.has_ended = True
            yield from self._execute(message.get("posted", ()))
        finally:
            _BUDGET.spend(time.perf_counter() - self._turn_began)
        return message

    def _execute(self, posted: Sequence[list[bytes]]) -> Steps[None]:
        """Execute commands whose answers are not needed; raise the first error."""
        for words in posted:
            if isinstance(reply := self._call(words), ErrorReply):
                raise CommandError(reply)
            if time.perf_counter() > self._turn_began + TURN_S:
                yield from self._pause(None)

    def _pause(self, pending: Pending | None) -> Steps[None]:
        _BUDGET.spend(time.perf_counter() - self._turn_began)
        try:
            yield pending
            yield from until_turn()
        finally:
            self._turn_began = time.perf_counter()


class _Turn(Pending):
    """Waits until a process is free."""

    def __init__(self, processes: "_Processes") -> None:
        self._processes = processes
        self._freed = processes.freed

    async def wait(self) -> None:
        await self._freed.wait()

    def block(self) -> None:
        """Allow one extra process, as none can become free while the caller blocks."""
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
        self._losses = LogThrottle(LOSS_LOG_EVERY_S)
        self.freed = trio.Event()

    def run(self, script: Script, job: Sequence[Any], call: RedisCall) -> Steps[tuple[Any, Any]]:
        """Run `job` in a process; return the reply, and the error if there is one."""
        yield from until_turn()
        process = yield from self._take([script.name, *job])
        conversation = _Conversation(process, script, call)
        try:
            end = yield from conversation.run()
        except _EndedError:
            raise self._loss_of(process, script) from None
        finally:
            self._give_back(process, is_done=conversation.has_ended)
        return end.get("reply"), end.get("error")

    def disconnect(self) -> None:
        """Close the sockets to the idle processes, as the node exits."""
        while self._idle:
            self._idle.pop().disconnect()
            self._count -= 1

    def _take(self, job: Sequence[Any]) -> Steps[_Process]:
        """Return a process that has been sent `job`, once one is free."""
        while True:
            while not self._idle and self._count >= PROCESSES_MAX + self.more:
                yield _Turn(self)
                yield from until_turn()
            is_new = not self._idle
            process = self._started() if is_new else self._idle.pop()
            try:
                yield from process.settle()
                process.send(job)
            except _EndedError:
                process.end()
                self._give_back(process, is_done=True)
                if is_new:
                    raise UncaughtError("the process for the script ended as it started") from None
            except BaseException:
                self._give_back(process, is_done=True)
                raise
            else:
                return process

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
        if times := self._losses.due(time.monotonic(), (script.name, reason)):
            log.warning(
                "the process of a Redis client's Lua script died; the client gets an error",
                script=script.name.decode(),
                reason=reason,
                times=times,
            )
        return UncaughtError(f"the script {reason}")

    def _give_back(self, process: _Process, *, is_done: bool) -> None:
        if not is_done:
            process.leave()
        if process.has_ended or self._count > PROCESSES_MAX:
            process.end()
            self._count -= 1
            self.more = 0
        elif process.is_left:
            self._idle.insert(0, process)  # Others are taken first.
        else:
            self._idle.append(process)
        self.freed.set()
        self.freed = trio.Event()


_PROCESSES: Final = _Processes()
atexit.register(_PROCESSES.disconnect)


def _answer(call: RedisCall, words: list[bytes]) -> Any:
    """Return the answer to a command, in the form in which it is sent to the process."""
    try:
        reply = call(words)
        return reply if type(reply) in (bytes, int) else _crossing(reply)
    except UncaughtError:
        raise
    except CommandError as error:
        return {"err": str(error)}


def _crossing(reply: Reply) -> Any:
    """Convert a command's reply to the plain values that are sent to the script's process."""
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
