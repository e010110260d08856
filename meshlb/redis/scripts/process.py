"""The child process that runs Lua scripts for a node.

A bug in Lua, or a script that fills the memory, ends only this process. The node (see `runner`)
sends one script at a time, by its hash, and executes the script's Redis commands. This module
imports little, so that the process starts quickly.

The two sides take turns to send MessagePack values over a socket pair. A command is a list of its
name and arguments:

    node → process    [hash, keys, arguments, seed] runs a script; [hash] only compiles it.
    process → node    None asks for the text of the script, which the node then sends as bytes.
                      [command, …] has the node execute commands. It answers with [the reply to
                      the last command], or with None to abort the script.
                      {"reply": reply} or {"error": text} is the script's last message. It also has
                      a `RedisLimit` under the key "limit" if the script has met one.

A command whose reply the script does not use is deferred: it is sent along with the next message,
which saves two context switches. In a list of commands, all but the last one are deferred; the list
ends with None if the script needs no reply at all. The script's last message has its deferred
commands under the key "posted". If a deferred command fails, that is the script's error.

A None may also reach a process that runs no script, if the node has aborted a script just as that
ended.
"""

import gc
import os
import resource
import signal
import socket
from contextlib import suppress
from typing import Any, Final

import msgpack

from meshlb.redis.scripts.errors import ScriptAbortedError, ScriptError
from meshlb.redis.scripts.interpreter import Interpreter, PlainReply
from meshlb.redis.scripts.limits import (
    CPU_S_MAX,
    CPU_S_PER_GRANT,
    OUT_OF_MEMORY_EXIT_CODE,
    REPLIES_PER_GRANT,
    SCRIPT_S_MAX,
)

LUA_BYTES_MAX: Final = 16 * 1024 * 1024
"""The memory that Lua may keep after a script.

Beyond it, the next script gets a new Lua state, in which no script is compiled yet. The scripts of
a job queue take a tenth of this limit.
"""

PROCESS_BYTES_MAX: Final = 1024 * 1024 * 1024
"""The limit for the address space of the process; beyond it, Python gets a `MemoryError`.

Python needs several times as much memory as Lua for the same values.
"""

DEFERRED_BYTES_MAX: Final = 16 * 1024
"""The size of the deferred commands in one message; further ones begin a new batch."""

HELD_BATCHES_BYTES_MAX: Final = 48 * 1024 * 1024
"""The size of the full batches that are held back; beyond it, they are sent without further delay.

If the script then exceeds a limit, the node has not executed them in vain. So a backlog of jobs
that is too large is refused quickly. This size covers the jobs that fit into a script's result.
"""

ARGUMENT_OVERHEAD_BYTES: Final = 16
"""The size that is counted for each argument of a deferred command, in addition to its bytes."""

RECV_BYTES: Final = 64 * 1024

PACKER_BYTES: Final = 1024 * 1024
"""After a longer message the packer is replaced, because its buffer never shrinks."""


class _GoneError(Exception):
    """The node has closed the connection."""


class _Channel:
    """The connection to the node."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._unpacker = msgpack.Unpacker(max_buffer_size=2**31 - 1, unicode_errors="replace")
        self._pack = msgpack.Packer(unicode_errors="replace").pack

    def send(self, message: Any) -> None:
        packed = self._pack(message)
        if len(packed) > PACKER_BYTES:
            self._pack = msgpack.Packer(unicode_errors="replace").pack
        self._sock.sendall(packed)

    def receive(self) -> Any:
        """Return the next message from the node."""
        while True:
            for message in self._unpacker:  # This yields nothing until a message is complete.
                return message
            chunk = self._sock.recv(RECV_BYTES)
            if not chunk:
                raise _GoneError
            self._unpacker.feed(chunk)


class _Runner:
    """Runs one script after the other."""

    def __init__(self, channel: _Channel) -> None:
        self._channel = channel
        self._lua = Interpreter()
        self._deferred: list[list[bytes]] = []
        """The deferred commands that have not been sent to the node yet."""
        self._deferred_bytes = 0
        self._held_batches: list[list[list[bytes]]] = []
        """The full batches of deferred commands that come before `_deferred`."""
        self._held_bytes = 0
        self._reply_count = 0
        """The number of replies that the current script has waited for."""

    def serve(self) -> None:
        """Run the scripts that the node sends, until the node ends."""
        while True:
            job = self._channel.receive()
            if job is None:  # The node has aborted a script that had already ended.
                continue

            # The signals of both timers have no handler, so they kill the process.
            signal.setitimer(signal.ITIMER_PROF, CPU_S_MAX)
            signal.setitimer(signal.ITIMER_REAL, SCRIPT_S_MAX)
            self._reply_count = 0
            self._lua.limit_met = None
            try:
                message = {"reply": self._run(*job)}
                limit = self._lua.limit_met
            except ScriptError as error:
                message = {"error": str(error)}
                limit = error.limit or self._lua.limit_met
            signal.setitimer(signal.ITIMER_REAL, 0)

            if limit is not None:
                message["limit"] = limit.value
            if self._deferred:
                message["posted"] = self._take_deferred()
            self._channel.send(message)
            if self._lua.memory_bytes > LUA_BYTES_MAX:
                self._lua = Interpreter()
                gc.collect()

    def _run(self, name: bytes, *job: Any) -> PlainReply:
        """Run the script with the hash `name`, or only compile it if `job` is empty."""
        if not self._lua.is_loaded(name):
            self._channel.send(None)  # Ask for the script's text.
            text = self._channel.receive()
            if text is None:  # The node has aborted the script.
                raise ScriptAbortedError
            self._lua.load(name, text)
        if not job:
            return None
        keys, arguments, seed = job
        try:
            return self._lua.run(name, keys, arguments, seed, self._call, self._defer)
        except ScriptError as error:
            if self._held_batches and (error.limit or self._lua.limit_met):
                self._take_held_batches()
                self._take_deferred()
            raise
        finally:
            # Also after any other error, because that of an earlier command takes precedence.
            self._send_held_batches()

    def _defer(self, request: list[bytes]) -> None:
        """Queue a command whose reply the script does not need."""
        self._deferred.append(request)
        self._deferred_bytes += sum(map(len, request)) + ARGUMENT_OVERHEAD_BYTES * len(request)
        if self._deferred_bytes > DEFERRED_BYTES_MAX:
            self._held_bytes += self._deferred_bytes
            self._held_batches.append(self._take_deferred())
            if self._held_bytes > HELD_BATCHES_BYTES_MAX:
                self._send_held_batches()

    def _take_held_batches(self) -> list[list[list[bytes]]]:
        batches = self._held_batches
        self._held_batches = []
        self._held_bytes = 0
        return batches

    def _send_held_batches(self) -> None:
        for batch in self._take_held_batches():
            self._exchange([*batch, None])

    def _take_deferred(self) -> list[list[bytes]]:
        deferred = self._deferred
        self._deferred = []
        self._deferred_bytes = 0
        return deferred

    def _call(self, request: list[bytes]) -> PlainReply:
        """Send the deferred commands and `request` to the node, and return the latter's reply."""
        self._reply_count += 1
        if self._reply_count % REPLIES_PER_GRANT == 0:
            left_s, _ = signal.getitimer(signal.ITIMER_PROF)
            signal.setitimer(signal.ITIMER_PROF, left_s + CPU_S_PER_GRANT)
        self._send_held_batches()
        return self._exchange([*self._take_deferred(), request])

    def _exchange(self, commands: list[list[bytes] | None]) -> PlainReply:
        """Have the node execute `commands`, and return the reply to the last one."""
        self._channel.send(commands)
        answer = self._channel.receive()
        if answer is None:  # The node has aborted the script.
            raise ScriptAbortedError
        return answer[0]


def main() -> None:
    """Run scripts for the node; standard input is the socket to it."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_AS)
    if hard_limit == resource.RLIM_INFINITY or hard_limit > PROCESS_BYTES_MAX:
        hard_limit = PROCESS_BYTES_MAX
    resource.setrlimit(resource.RLIMIT_AS, (hard_limit, hard_limit))
    # Prevent core dumps. Unlike 0, a limit of 1 also keeps the kernel from piping a core to a
    # handler.
    with suppress(ValueError):  # A hard limit of 0 cannot be raised.
        resource.setrlimit(resource.RLIMIT_CORE, (1, 1))
    with socket.socket(fileno=0) as sock, suppress(_GoneError, OSError):
        try:
            _Runner(_Channel(sock)).serve()
        except MemoryError:
            # Exit before the socket is closed, upon which the node would kill this process.
            os._exit(OUT_OF_MEMORY_EXIT_CODE)


if __name__ == "__main__":
    main()
