"""The protocol between an old process that still has clients and its node's current process.

After a hot upgrade, the old ("earlier") process keeps the connections that could not move, but has
no stick table, and gets no new configuration. So it reports its connections to the current process,
and asks that for pins and access decisions; see `earlier_process`.

The control channel is a Unix socket between the two, which may run different releases. A message is
an `FdMessage`: a name (first column below) and a map (keys in the second column). A receiver
ignores messages and keys that it does not know, so both may be added freely; any other change needs
another `VERSION`.

From the earlier process:

    hello      pid, version, age_s    sent once the handover is complete, `age_s` seconds ago
    holding                           the connections that the process still has:
               listeners              name: [clients, tunnels]
               backends               [[pool, name, address], exchanges and tunnels] …
               logins                 [listener, fingerprint, [pool, name, address]] … of clients
                                      with an NTLM-style login; see `LoginTerms`. A fingerprint
                                      is a digest of the listener's settings
               waiting                pool/backend: queued requests
               websockets             how many of the tunnels are WebSockets
               tunnels                pool/backend: tunnels
               kinds                  kind: tunnels other than WebSockets
    counted    counts                 by how much `WorkerCounters` have grown, at first from 0
    questions  questions              claims and look-ups of pins, see `pin_queries`
    sessions   keys, rule             [key, ttl_s] … of the pins that are in use, and the label of
                                      their sticky rule
    rooms      is_first, rows,        a `RoomReport` (connections of shared sessions)
               writing
    judge      admissions             [listener, packed `ClientCredentials`] … to be checked
                                      against the current access rules
    answer     number, is_busy        the answer to `long` or `leave`
               lasting                address: tunnels and long requests
    bug        part, error, frames, times    see `logs.bugs`

From the current process:

    review     answers_questions      asks for `judge` again, as access rules may have changed. It
                                      is the first message, and says whether `questions` get answers
    pins       answers                the answers to `questions`, if the first `review` has
                                      promised them
    verdicts   verdicts               [connection admitted, request admitted, its pools] for each
                                      client in `judge`
    dismiss    logins                 those logins of `holding` that may send no further request
    long       number, hosts, for_s   asks whether a request at the addresses `hosts` lasts for
                                      `for_s` seconds; the `answer` repeats `number`
               counts                 if true, the `answer` also includes `lasting`
    leave      number, hosts, within_s    drain the connections at these addresses
               cuts                   cut them instead
    surplus    websockets, backends   close so many WebSockets to these backends, for a rebalance
               kind                   or tunnels of this kind, if `holding` has named it
    close      backend, upto          close tunnels to a drained backend, if their session key
                                      maps to a position (0 to 65,535) below `upto`
               keys                   and those of these sessions
    cut_off    backend, ips           reset all connections to it
    close_rooms  places               end the connections of these rooms to these backends
    stop       within_s               end all connections gracefully, and exit
    next                              carries a socket: the channel to the next upgrade's process,
                                      to be used once this channel closes

The channel opens when the old process pauses, so that the new process counts its connections from
the start. An earlier process exits when it has no connection left, or no channel. On the channel
that `next` carries, the current process sends a `hello` on behalf of the earlier process, so that
the next process knows of the earlier one even if that hangs.
"""

import os
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from meshlb.errors import HandOverError
from meshlb.logs.bugs import Bug, bugs, report_bug
from meshlb.net.fd_passing import FdChannel, FdMessage

VERSION: Final = 1
"""The version of the protocol. When a new process starts, it lists the versions that it speaks."""

UNSENT_MAX: Final = 1_024
"""The most messages that may wait to be sent, which takes minutes to reach; one more closes the
channel.
"""

NON_ESSENTIAL: Final = frozenset(
    (
        "answer",
        "bug",
        "close",
        "close_rooms",
        "counted",
        "leave",
        "long",
        "pins",
        "questions",
        "rooms",
        "sessions",
        "surplus",
    )
)
"""The messages whose handler may raise without closing the channel. The others may decide about
access, so their failure closes the channel, which ends the earlier process.
"""

BUG_LABEL: Final = "earlier processes"
"""The name under which bugs in the handling of earlier processes are reported."""


class ControlChannel:
    """One end of the channel."""

    def __init__(self, sock: socket.socket) -> None:
        """Take ownership of `sock`; nothing is sent or received before `run`."""
        self._sock = sock
        self._channel = FdChannel(sock)
        self._outbox, self._outbox_reader = trio.open_memory_channel[FdMessage](UNSENT_MAX)
        self._cancel_scope = trio.CancelScope()
        self._unsent_count = 0

    @property
    def is_flushed(self) -> bool:
        """Whether no message waits to be sent; also True once the channel is closed."""
        return not self._unsent_count or self._cancel_scope.cancel_called

    @property
    def has_capacity(self) -> bool:
        """Whether the queue is short enough for optional messages, which are repeated anyway."""
        return self._unsent_count < UNSENT_MAX // 8

    def put(self, what: str, *sockets: socket.socket, **payload: Any) -> None:
        """Queue the message named `what`; `sockets` are closed once it has been sent."""
        message = FdMessage(what, payload, sockets)
        try:
            self._outbox.send_nowait(message)
            self._unsent_count += 1
        except trio.WouldBlock:  # `UNSENT_MAX` is reached.
            message.close()
            self.close()

    def close(self) -> None:
        """Make `run` return."""
        self._cancel_scope.cancel()

    async def run(
        self, handle: Callable[[FdMessage], Awaitable[None]], *, until_exit: bool = False
    ) -> None:
        """Pass each message to `handle`, until the channel is closed or an essential message fails.

        With `until_exit`, a cancellation leaves the channel open for as long as this process lives.
        """
        try:
            with self._cancel_scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._send_all)
                    try:
                        while True:
                            await _dispatch(await self._channel.receive(), handle)
                    except HandOverError:
                        pass  # The channel is closed or broken.
                    except Exception:
                        report_bug(
                            BUG_LABEL, "malformed message between two processes of this node"
                        )
                    self.close()
        finally:
            if until_exit and not self._cancel_scope.cancel_called:
                # Leak a descriptor on purpose, so that the channel closes only when this process
                # exits. A stopping node waits for that, and then systemd kills what is left.
                os.dup(self._sock.fileno())
            self._channel.close()

    async def _send_all(self) -> None:
        async for message in self._outbox_reader:
            try:
                await self._channel.send(message)
            except HandOverError:
                return  # What the other end has sent before it closed is still read.
            finally:
                self._unsent_count -= 1
                message.close()


async def _dispatch(message: FdMessage, handle: Callable[[FdMessage], Awaitable[None]]) -> None:
    """Record a bug that the other process reports, and pass any other message to `handle`."""
    try:
        if message.what == "bug":
            payload = message.payload
            part = str(payload["part"])
            error = str(payload["error"])
            frames = map(str, payload["frames"])
            bugs.add(Bug(part, error, tuple(frames), int(payload["times"]), time.monotonic()))
        else:
            await handle(message)
    except Exception:
        if message.what not in NON_ESSENTIAL:
            raise
        report_bug(BUG_LABEL)
