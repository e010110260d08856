"""The process that runs scripts; a bug in Lua or a script that fills the memory ends only this one.

The node sends one script at a time, by its hash, and answers its commands. The module imports
little, so that the process starts quickly. Both sides send values in MessagePack, over a pair of
sockets, and never at the same time:

    node → process    [hash, keys, arguments, seed] begins a script; an empty list only compiles it
    process → node    None asks for the text of the script, and bytes follow
                      [command, …] is followed by [the last one's answer], or None to end the script
                      (the last one is None if all are posted)
                      {"reply": answer} or {"error": text} is the end, with "posted": [command, …]

A command is a list of words. Commands whose answers the script does not use are *posted*: they wait
for the next message, which saves two switches between the processes. If one of them fails, that is
the script's error.

A None also reaches a process that runs no script, if both sides have ended the script at the same
time.
"""

import gc
import resource
import signal
import socket
from contextlib import suppress
from typing import Any, Final

import msgpack

from meshlb.redis.scripts.errors import ScriptAbortedError, ScriptError
from meshlb.redis.scripts.interpreter import Answer, Interpreter

LUA_BYTES_MAX: Final = 16 * 1024 * 1024
"""Memory that Lua may keep after a script.

Beyond it, the next script gets a new Lua state, in which no script is compiled. The scripts of a
job queue take a tenth of it.
"""

PROCESS_BYTES_MAX: Final = 1024 * 1024 * 1024
"""Address space of the process.

Python needs several times as much as Lua for the same values, and gets an error beyond it.
"""

CPU_S_MAX: Final = 2.0
"""Processor time of one script.

Lua does not count instructions within a pattern search, which can take years; the kernel ends the
process then.
"""

SCRIPT_S_MAX: Final = 300.0
"""Wall-clock time of one script, with everything that it waits for.

Beyond it the kernel ends the process, so that a bug which makes it wait forever is noticed.
"""

POSTED_BYTES_MAX: Final = 16 * 1024
"""Size of the posted commands that wait for a message; beyond it they are sent."""

WORD_EXTRA_BYTES: Final = 16

CHUNK_BYTES: Final = 64 * 1024


class _GoneError(Exception):
    """The node has ended."""


class _Channel:
    """The connection to the node."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._unpacker = msgpack.Unpacker(max_buffer_size=2**31 - 1, unicode_errors="replace")
        self._pack = msgpack.Packer(unicode_errors="replace").pack

    def send(self, message: Any) -> None:
        self._sock.sendall(self._pack(message))

    def receive(self) -> Any:
        """Return the next message from the node."""
        while True:
            for message in self._unpacker:
                return message
            chunk = self._sock.recv(CHUNK_BYTES)
            if not chunk:
                raise _GoneError
            self._unpacker.feed(chunk)


class _Runner:
    """Runs one script after the other."""

    def __init__(self, channel: _Channel) -> None:
        self._channel = channel
        self._lua = Interpreter()
        self._posted: list[list[bytes]] = []
        self._posted_bytes = 0

    def serve(self) -> None:
        """Run the scripts that the node sends, until the node ends."""
        while True:
            job = self._channel.receive()
            if job is None:
                continue
            signal.setitimer(signal.ITIMER_PROF, CPU_S_MAX)
            signal.setitimer(signal.ITIMER_REAL, SCRIPT_S_MAX)
            try:
                message = {"reply": self._run(*job)}
            except ScriptError as error:
                message = {"error": str(error)}
            signal.setitimer(signal.ITIMER_REAL, 0)
            if self._posted:
                message["posted"] = self._take_posted()
            self._channel.send(message)
            if self._lua.memory_bytes > LUA_BYTES_MAX:
                self._lua = Interpreter()
                gc.collect()

    def _run(self, name: bytes, *job: Any) -> Answer:
        """Run a script, or only compile it if `job` is empty."""
        if not self._lua.knows(name):
            self._channel.send(None)
            text = self._channel.receive()
            if text is None:
                raise ScriptAbortedError
            self._lua.load(name, text)
        if not job:
            return None
        keys, arguments, seed = job
        return self._lua.run(name, keys, arguments, seed, self._call, self._post)

    def _post(self, request: list[bytes]) -> None:
        self._posted.append(request)
        self._posted_bytes += sum(map(len, request)) + WORD_EXTRA_BYTES * len(request)
        if self._posted_bytes > POSTED_BYTES_MAX:
            self._call(None)

    def _take_posted(self) -> list[list[bytes]]:
        posted = self._posted
        self._posted = []
        self._posted_bytes = 0
        return posted

    def _call(self, request: list[bytes] | None) -> Answer:
        self._channel.send([*self._take_posted(), request])
        answer = self._channel.receive()
        if answer is None:
            raise ScriptAbortedError
        return answer[0]


def main() -> None:
    """Serve the node at the other end of standard input."""
    resource.setrlimit(resource.RLIMIT_AS, (PROCESS_BYTES_MAX, PROCESS_BYTES_MAX))
    # Unlike 0, a limit of 1 also keeps the kernel from piping a core to a handler.
    with suppress(ValueError):  # A hard limit of 0 cannot be raised.
        resource.setrlimit(resource.RLIMIT_CORE, (1, 1))
    with socket.socket(fileno=0) as sock, suppress(_GoneError, OSError):
        _Runner(_Channel(sock)).serve()


if __name__ == "__main__":
    main()
