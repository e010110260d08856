"""Runs Lua scripts in child processes, and executes the Redis commands that they call.

This is the node's side; `process` is the child's side, and describes the protocol. While it waits
for a script, the node first blocks its event loop for up to `SCRIPT_SLICE_S`, because most scripts
finish sooner. Then it lets other tasks run. `BUSY_S_MAX` limits the blocking by all scripts
together.

`run` takes a process from the pool `_ProcessPool`, and a `_Conversation` answers the script's
commands until it ends. These are generators (`Pausable`) instead of coroutines, because scripts
also run inside the callback that computes a key's new value for consensus, which cannot await. They
yield None where other tasks may run, or an `ExternalWait`, on which the caller either awaits `wait`
or calls `block`. Closing a generator abandons the script.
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
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgpack
import structlog
import trio

import meshlb
from meshlb.errors import RedisLimit
from meshlb.files.kept_program import child_python
from meshlb.logs.throttle import LogThrottle
from meshlb.net.containment import keep_running
from meshlb.redis.keys.changes import CommandError
from meshlb.redis.protocol.replies import (
    CaughtLimitReply,
    ErrorReply,
    MapReply,
    Reply,
    StatusReply,
    reply_size_bytes,
    reply_sizes,
)
from meshlb.redis.protocol.resp import number_text
from meshlb.redis.scripts.library import Script
from meshlb.redis.scripts.limits import MEMORY_BYTES_MAX, OUT_OF_MEMORY_EXIT_CODE
from meshlb.redis.time_slices import ExternalWait, in_batches

PROCESSES_MAX: Final = 4
"""The most scripts that run at the same time; others wait. A process takes some 15 MB."""

SCRIPT_SLICE_S: Final = 0.005
"""How long the node waits for one script, or executes its commands, before other tasks run.

Most scripts have ended by then.
"""

BUSY_S_MAX: Final = 0.02
"""How long all scripts together may occupy the event loop before other tasks have to run.

Further scripts wait until those tasks have run.
"""

ABANDONED_WAIT_S_MAX: Final = 0.25
"""How long to wait for the end of an abandoned script, before its process is replaced.

Waiting is worthwhile, because starting a process costs as much as running hundreds of scripts.
"""

MESSAGE_BYTES_MAX: Final = 64 * 1024 * 1024
"""The maximum size of a message from a script process.

The limits on scripts are lower, so a larger message means a bug.
"""

SEND_S_MAX: Final = 5.0
"""How long a send to a script process may block. The process is only waiting for that message."""

DEATH_LOG_INTERVAL_S: Final = 10.0
"""The interval at which the log may repeat that a script has ended its process."""

RECV_BYTES: Final = 64 * 1024

LONG_MESSAGE_BYTES: Final = 1024 * 1024
"""A longer reply is packed and sent to a script's process in pieces; other tasks run between."""

_LIMITS_BY_EXIT_CODE: Final[Mapping[int, RedisLimit]] = {
    -signal.SIGPROF: RedisLimit.SCRIPT_CPU,
    -signal.SIGALRM: RedisLimit.SCRIPT_TIME,
    OUT_OF_MEMORY_EXIT_CODE: RedisLimit.SCRIPT_MEMORY,
}
"""The limits that end a script's process. Any other end is a crash, or a kill from outside."""

type RedisCall = Callable[[list[bytes]], Reply]
"""A function that executes a Redis command, given its words; it may raise `CommandError`."""

type Pausable[T] = Generator[ExternalWait | None, None, T]
"""A generator that works like a coroutine with the result `T`; see the module's docstring."""

log = structlog.get_logger("meshlb.redis")


class UncaughtError(CommandError):
    """An error that ends the script, which cannot catch it with `pcall`.

    For example, the script has called an unsupported command, or has exceeded a limit.
    """

    def __init__(self, reason: str, *, limit: RedisLimit | None = None) -> None:
        super().__init__(f"ERR {reason}", limit=limit)


def run(
    script: Script, keys: Sequence[bytes], arguments: Sequence[bytes], seed: int, call: RedisCall
) -> Pausable[Reply]:
    """Run `script` in a child process, and return its reply; this is a generator (`Pausable`).

    Args:
        keys: the script's KEYS.
        arguments: the script's ARGV.
        seed: the seed of its random numbers.
        call: implements `redis.call`. A `CommandError` from it is passed to the script. An
            `UncaughtError` or any other exception ends the script, and is raised here.

    Raises:
        CommandError: the script fails, or one of its commands does.
    """
    return (yield from _PROCESSES.run(script, [keys, arguments, seed], call))


def wait_for_budget() -> Pausable[None]:
    """Wait for other tasks to run if scripts have occupied the event loop for too long."""
    if _BUDGET.is_spent:
        yield _BUDGET


def check(script: Script) -> Pausable[None]:
    """Compile `script` without running it; raise a `CommandError` if it is not valid Lua."""
    yield from _PROCESSES.run(script, [], lambda words: None)


_NO_MESSAGE: Final = object()
"""The result of `_Process.receive` if no message has arrived yet; None is a valid message."""


class _EndedError(Exception):
    """The process has ended, or has sent a malformed message."""


def _timeval(duration_s: float) -> bytes:
    """Return a duration as the C `struct timeval` that socket time-outs take."""
    return struct.pack("@ll", int(duration_s), int(duration_s % 1 * 1_000_000))


class _TimeBudget(ExternalWait):
    """The time for which scripts have occupied the event loop since other tasks last ran.

    It is measured by the wall clock, because the node also serves nobody while it blocks on a
    script process.
    """

    def __init__(self) -> None:
        self._spent_s = 0.0
        self._reset_done: trio.Event | None = None
        """The event that is set when the budget is reset; None while no reset is scheduled."""

    @property
    def is_spent(self) -> bool:
        return self._spent_s > BUSY_S_MAX

    def spend(self, duration_s: float) -> None:
        """Count `duration_s` against the budget, and schedule a reset once some of it is used."""
        self._spent_s += duration_s
        # A task finds out when other tasks have run. Starting it costs as much as a short script,
        # so wait until an eighth of the budget is spent.
        if self._reset_done is None and self._spent_s > BUSY_S_MAX / 8:
            self._reset_done = trio.Event()
            trio.lowlevel.spawn_system_task(
                keep_running, "Redis server", self._reset, self._reset_done
            )

    async def _reset(self, reset_done: trio.Event) -> None:
        """Reset the budget once other tasks have run."""
        # The budget is global and outlives `trio.run`, so a cancellation must not skip the reset.
        await trio.lowlevel.cancel_shielded_checkpoint()
        self._spent_s = 0.0
        self._reset_done = None
        reset_done.set()

    async def wait(self) -> None:
        while self.is_spent and self._reset_done is not None:
            await self._reset_done.wait()

    def block(self) -> None:
        pass  # The caller cannot let other tasks run, so waiting would not help.


_BUDGET: Final = _TimeBudget()


class _Readable(ExternalWait):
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


class _Writable(ExternalWait):
    """Waits until a process accepts more of a long message."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock

    async def wait(self) -> None:
        await trio.lowlevel.wait_writable(self._sock)

    def block(self) -> None:
        poll = select.poll()
        poll.register(self._sock, select.POLLOUT)
        poll.poll()


class _Process:
    """One script process, as the node sees it.

    Attributes:
        has_ended: whether the process was killed and reaped.
        has_abandoned_script: whether its script was abandoned, and has not been seen to end yet.
        readable: waits for its next message.
    """

    def __init__(self) -> None:
        """Start the process. It imports from the same files as the node, and inherits nothing else.

        Raises:
            OSError: the machine cannot start a process at present.
        """
        self.has_ended = self.has_abandoned_script = self._has_started = False
        self._is_within_message = False
        self._sock, child_sock = socket.socketpair()
        paths = [str(Path(meshlb.__file__).parents[1]), *filter(None, sys.path)]
        environment = {"PYTHONPATH": os.pathsep.join(paths)}
        if "LD_LIBRARY_PATH" in os.environ:  # Some Pythons find their libpython only there.
            environment["LD_LIBRARY_PATH"] = os.environ["LD_LIBRARY_PATH"]
        # The options: keep the working directory off the path, skip `site`, write no bytecode.
        # The child may need `inherited_fds` to read the node's saved copy of its program files.
        python, inherited_fds = child_python("-P", "-S", "-B")
        devnull_fd = os.open(os.devnull, os.O_RDWR)
        try:
            self._pid = os.posix_spawn(
                python[0],
                [*python, "-m", "meshlb.redis.scripts.process"],
                environment,
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, child_sock.fileno(), 0),
                    # Make each descriptor inheritable by copying it to 1 and back. Before glibc
                    # 2.29, a descriptor that is copied to itself is not inherited.
                    *(
                        (os.POSIX_SPAWN_DUP2, *fd_pair)
                        for fd in inherited_fds
                        for fd_pair in ((fd, 1), (1, fd))
                    ),
                    (os.POSIX_SPAWN_DUP2, devnull_fd, 1),
                    (os.POSIX_SPAWN_DUP2, devnull_fd, 2),
                ],
                # Ctrl-C in a terminal is for the node alone. Some Pythons refuse `setsid`.
                setpgroup=0,
                # Ctrl-Z just before the change of group would stop the child where `fg` misses it,
                # and this call would wait for ever.
                setsigmask=[signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU],
                # The child's time limits rely on these signals killing it.
                setsigdef=[signal.SIGALRM, signal.SIGPROF],
            )
        except BaseException:
            self._sock.close()
            raise
        finally:
            child_sock.close()
            os.close(devnull_fd)

        # The kernel enforces the time-outs, because a poll before each read would double its cost.
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _timeval(SCRIPT_SLICE_S))
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, _timeval(SEND_S_MAX))
        self.readable = _Readable(self._sock)
        self._pack = msgpack.Packer(unicode_errors="replace").pack
        self._unpacker = msgpack.Unpacker(
            max_buffer_size=MESSAGE_BYTES_MAX, unicode_errors="replace", strict_map_key=False
        )

    def send(self, message: Any) -> None:
        """Send a message; raise `_EndedError` if the process does not accept it."""
        try:
            self._sock.sendall(self._pack(message))
        except OSError as error:
            raise _EndedError from error

    def send_long_reply(self, reply: Any) -> Generator[ExternalWait]:
        """Send the message `[reply]` in pieces, and yield a wait before each write."""
        self._is_within_message = True
        for piece in _packed_pieces([reply]):
            unsent = memoryview(piece)
            while unsent:
                yield _Writable(self._sock)
                try:
                    with suppress(BlockingIOError):
                        unsent = unsent[self._sock.send(unsent, socket.MSG_DONTWAIT) :]
                except OSError as error:
                    raise _EndedError from error
        self._is_within_message = False

    def receive(self) -> Any:
        """Return the next message, or `_NO_MESSAGE` if it does not arrive within `SCRIPT_SLICE_S`.

        Raises:
            _EndedError: the process has ended, or has sent a malformed message.
        """
        chunk = b""
        deadline = time.perf_counter() + SCRIPT_SLICE_S
        try:
            while True:
                for message in self._unpacker:
                    self._has_started = True
                    return message
                if chunk and time.perf_counter() > deadline:  # A long message is still arriving.
                    return _NO_MESSAGE
                chunk = self._sock.recv(RECV_BYTES)
                if not chunk:
                    raise _EndedError
                self._unpacker.feed(chunk)
        except BlockingIOError:  # SO_RCVTIMEO has expired.
            return _NO_MESSAGE
        except (OSError, ValueError, msgpack.BufferFull) as error:
            raise _EndedError from error

    def abandon_script(self) -> None:
        """Abandon the current script, which ends when it next waits for the node."""
        if self._is_within_message:  # The process would take any notice for the message's rest.
            self.kill()
        if self.has_ended:
            return
        self.has_abandoned_script = True
        # If the process has ended, `wait_for_abandoned_script` notices that before its next use.
        with suppress(_EndedError):
            self.send(None)

    def wait_for_abandoned_script(self) -> Pausable[None]:
        """Wait for the end of the abandoned script, if there is one, and discard its messages.

        Raises:
            _EndedError: that takes too long, or the process has ended.
        """
        deadline = time.perf_counter() + ABANDONED_WAIT_S_MAX
        while self.has_abandoned_script:
            started_at = time.perf_counter()
            message = self.receive()
            _BUDGET.spend(time.perf_counter() - started_at)
            if message is not _NO_MESSAGE:
                # A dict is a script's last message.
                self.has_abandoned_script = not isinstance(message, dict)
            elif not self._has_started:
                # The process is still starting up, which does not count against the time limit.
                yield self.readable
                deadline = time.perf_counter() + ABANDONED_WAIT_S_MAX
            elif (remaining_s := deadline - time.perf_counter()) > 0:
                yield _Readable(self._sock, remaining_s)
            else:
                raise _EndedError

    def disconnect(self) -> None:
        """Close the socket to the process, which then exits."""
        self._sock.close()

    def kill(self) -> int:
        """Kill the process if it still runs, and return its exit code.

        The code is negative for a signal, and 0 if this method was called before.
        """
        if self.has_ended:
            return 0
        self.has_ended = True
        self._sock.close()
        os.kill(self._pid, signal.SIGKILL)
        return os.waitstatus_to_exitcode(os.waitpid(self._pid, 0)[1])


class _Conversation:
    """The exchange of messages with a process during one run of a script.

    Attributes:
        has_ended: whether the process has sent the script's last message.
    """

    def __init__(self, process: _Process, script: Script, call: RedisCall) -> None:
        self._process = process
        self._script = script
        self._call = call
        self.has_ended = False
        self._caught_limit: RedisLimit | None = None
        """The latest limit that a command has met, whose error the script may have caught."""
        self._slice_started_at = time.perf_counter()
        """The time since which this script has occupied the event loop without a pause."""

    def run(self) -> Pausable[Reply]:
        """Execute the script's commands, and return its reply or raise its `CommandError`."""
        try:
            message = yield from self._until_last_message()
        except CommandError as error:
            error.limit = error.limit or self._caught_limit
            raise
        limit = RedisLimit(message["limit"]) if "limit" in message else self._caught_limit
        if "error" in message:
            raise CommandError(message["error"], limit=limit)
        reply = _to_client_reply(message["reply"])
        return reply if limit is None else CaughtLimitReply(reply, limit)

    def _until_last_message(self) -> Pausable[dict[str, Any]]:
        """Execute the script's commands, and return its last message, with its reply or error."""
        process = self._process
        try:
            while not isinstance(message := process.receive(), dict):
                if message is _NO_MESSAGE:
                    yield from self._pause(process.readable)
                    continue
                if message is None:  # The process asks for the script's text.
                    process.send(self._script.text)
                    continue

                # The message is a list of commands. The script waits for the reply to the last
                # one, unless that is None. It has deferred the others, and needs no reply to them.
                request = message.pop()
                if message:
                    yield from self._execute_deferred(message)
                reply = None if request is None else self._execute(request)
                if type(reply) in (bytes, int) or reply is None:
                    process.send([reply])
                else:
                    yield from self._send_reply(reply)
                if time.perf_counter() > self._slice_started_at + SCRIPT_SLICE_S:
                    yield from self._pause(None)

            self.has_ended = True
            # The last message has the remaining deferred commands.
            yield from self._execute_deferred(message.get("posted", ()))
        finally:
            _BUDGET.spend(time.perf_counter() - self._slice_started_at)
        return message

    def _send_reply(self, reply: Reply) -> Pausable[None]:
        """Send a command's reply; end the script instead if that cannot fit into Lua's memory."""
        size_bytes = 0
        for batch_bytes in reply_sizes(reply):
            size_bytes += batch_bytes
            if size_bytes > MEMORY_BYTES_MAX:
                raise UncaughtError(
                    f"a script may use at most {MEMORY_BYTES_MAX:,} bytes of memory, and the reply"
                    " to one of its commands is larger; ask for less at a time",
                    limit=RedisLimit.SCRIPT_MEMORY,
                )
        if size_bytes <= LONG_MESSAGE_BYTES:
            self._process.send([_to_plain_reply(reply)])
            return
        for writable in self._process.send_long_reply(_to_plain_reply(reply)):
            yield from self._pause(writable)

    def _execute(self, words: list[bytes]) -> Reply:
        """Execute a command, and return its reply or error."""
        try:
            reply = self._call(words)
        except UncaughtError:
            raise
        except CommandError as error:
            reply = ErrorReply(error, limit=error.limit)
        if isinstance(reply, ErrorReply):
            self._caught_limit = reply.limit or self._caught_limit
        return reply

    def _execute_deferred(self, commands: Sequence[list[bytes]]) -> Pausable[None]:
        """Execute commands whose replies the script does not need; raise the first error."""
        for words in commands:
            if isinstance(reply := self._call(words), ErrorReply):
                raise CommandError(reply, limit=reply.limit)
            if time.perf_counter() > self._slice_started_at + SCRIPT_SLICE_S:
                yield from self._pause(None)

    def _pause(self, pending: ExternalWait | None) -> Pausable[None]:
        """Charge the time used to the budget, and let other tasks run; wait for `pending` too."""
        _BUDGET.spend(time.perf_counter() - self._slice_started_at)
        try:
            yield pending
            yield from wait_for_budget()
        finally:
            self._slice_started_at = time.perf_counter()


class _FreeProcessWait(ExternalWait):
    """Waits until a process is free."""

    def __init__(self, processes: _ProcessPool) -> None:
        self._processes = processes
        self._freed = processes.freed

    async def wait(self) -> None:
        await self._freed.wait()

    def block(self) -> None:
        """Allow one extra process, as none can become free while the caller blocks."""
        self._processes.extra_allowed = 1


class _ProcessPool:
    """The pool of this node's script processes.

    Attributes:
        freed: an event that is set, and replaced, whenever a process returns to the pool.
        extra_allowed: the number of processes that are allowed beyond `PROCESSES_MAX`, for callers
            that cannot let other tasks run.
    """

    def __init__(self) -> None:
        self._idle: list[_Process] = []
        self._count = self.extra_allowed = 0
        self._death_log_throttle = LogThrottle(DEATH_LOG_INTERVAL_S)
        self.freed = trio.Event()

    def run(self, script: Script, job: Sequence[Any], call: RedisCall) -> Pausable[Reply]:
        """Run `script` in a process, and return its reply or raise its `CommandError`.

        `job` is `[keys, arguments, seed]`, or empty to only compile the script.
        """
        yield from wait_for_budget()
        process = yield from self._acquire([script.name, *job])
        conversation = _Conversation(process, script, call)
        try:
            return (yield from conversation.run())
        except _EndedError:
            raise self._on_process_died(process, script) from None
        finally:
            self._release(process, is_done=conversation.has_ended)

    def disconnect(self) -> None:
        """Close the sockets to the idle processes, as the node exits."""
        while self._idle:
            self._idle.pop().disconnect()
            self._count -= 1

    def _acquire(self, job: Sequence[Any]) -> Pausable[_Process]:
        """Send `job` to an idle or a new process, once one is available; return the process."""
        while True:
            while not self._idle and self._count >= PROCESSES_MAX + self.extra_allowed:
                yield _FreeProcessWait(self)
                yield from wait_for_budget()
            is_new = not self._idle
            process = self._start_process() if is_new else self._idle.pop()
            try:
                yield from process.wait_for_abandoned_script()
                process.send(job)
            except _EndedError:
                process.kill()
                self._release(process, is_done=True)
                # If an idle process has died, try another. If a new one has, a retry could loop
                # forever.
                if is_new:
                    raise UncaughtError("the process for the script ended as it started") from None
            except BaseException:
                self._release(process, is_done=True)
                raise
            else:
                return process

    def _start_process(self) -> _Process:
        try:
            process = _Process()
        except OSError as error:
            raise UncaughtError(f"cannot start a process for the script: {error}") from error
        self._count += 1
        return process

    def _on_process_died(self, process: _Process, script: Script) -> CommandError:
        """Reap and log a process that has died in `script`, and return the client's error."""
        exit_code = process.kill()
        timed_out = exit_code in (-signal.SIGPROF, -signal.SIGALRM)
        reason = "takes too long" if timed_out else "needs too much memory, or crashed Lua"
        # `due` is 0 if it is too early for another line, else the number of unlogged deaths.
        if times := self._death_log_throttle.due(time.monotonic(), (script.name, reason)):
            log.warning(
                "the process of a Redis client's Lua script died; the client gets an error",
                script=script.name.decode(),
                reason=reason,
                times=times,
            )
        return UncaughtError(f"the script {reason}", limit=_LIMITS_BY_EXIT_CODE.get(exit_code))

    def _release(self, process: _Process, *, is_done: bool) -> None:
        """Return `process` to the pool, or drop it if it has ended or is surplus.

        Unless `is_done`, its script is still running, and is abandoned.
        """
        if not is_done:
            process.abandon_script()
        if process.has_ended or self._count > PROCESSES_MAX:
            process.kill()
            self._count -= 1
            self.extra_allowed = 0
        elif process.has_abandoned_script:
            self._idle.insert(0, process)  # It is used last, so that its script has time to end.
        else:
            self._idle.append(process)
        self.freed.set()
        self.freed = trio.Event()


_PROCESSES: Final = _ProcessPool()
atexit.register(_PROCESSES.disconnect)


def _packed_pieces(message: Any) -> Iterator[bytes]:
    """Yield `message` in MessagePack, in pieces of about `LONG_MESSAGE_BYTES`."""
    packer = msgpack.Packer(unicode_errors="replace")

    def parts_of(value: Any) -> Iterator[bytes]:
        if not isinstance(value, list):
            yield packer.pack(value)
            return
        yield packer.pack_array_header(len(value))
        for batch in in_batches(value):
            is_flat = list not in map(type, batch)
            if is_flat and reply_size_bytes(batch) <= LONG_MESSAGE_BYTES:
                yield b"".join(map(packer.pack, batch))
            else:
                for item in batch:
                    yield from parts_of(item)

    piece = bytearray()
    for part in parts_of(message):
        piece += part
        if len(piece) >= LONG_MESSAGE_BYTES:
            yield bytes(piece)
            piece.clear()
    yield bytes(piece)


def _to_plain_reply(reply: Reply) -> Any:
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
        case Mapping():  # A script gets a map as a flat list of keys and values, as in RESP2.
            return [_to_plain_reply(item) for pair in reply.items() for item in pair]
        case MapReply():
            return [_to_plain_reply(item) for pair in reply for item in pair]
        case Sequence() if not isinstance(reply, str):
            return [item if type(item) is bytes else _to_plain_reply(item) for item in reply]
    return None


def _to_client_reply(answer: Any) -> Reply:
    """Convert a script's result into the client's reply."""
    match answer:
        case str():
            return StatusReply(answer)
        case dict():
            return ErrorReply(answer["err"])
        case list():
            return [item if type(item) is bytes else _to_client_reply(item) for item in answer]
    reply: Reply = answer
    return reply
