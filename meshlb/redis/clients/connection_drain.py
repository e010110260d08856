"""Chooses the moment at which one Redis connection is closed, or parked for a hot upgrade.

Parking sets the open socket and the client's state aside for the node's next process.

The server calls `start` and `try_to_finish` repeatedly until the connection is finished, and the
connection reports each reply to `on_reply_sent`. Closing is safest when all requests are answered
and the client pauses: a few milliseconds after a reply, or after a longer silence (see `draining`).
The `DrainMode` says whether the client has to reconnect, or can be handed over.
"""

from typing import Protocol

from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.draining import DrainMode, DrainProgress
from meshlb.redis.clients.liveness import ClientLiveness
from meshlb.redis.clients.locks import Locks
from meshlb.redis.clients.outbox import Outbox
from meshlb.redis.protocol import resp
from meshlb.redis.protocol.resp import Request, RequestReader
from meshlb.redis.upgrade.client_handover import STATE_BYTES_MAX, can_hand_over


class DrainedConnection(Protocol):
    """The part of a `Connection` that its drain uses; the methods are described there."""

    is_finished: bool

    @property
    def has_unanswered_request(self) -> bool: ...
    def interrupt_blocking_command(self) -> None: ...
    def stop_reading(self) -> None: ...
    def park(self, unparsed: bytes) -> None: ...
    def close_if_no_input(self) -> None: ...


class ConnectionDrain:
    """Disconnects one client between its commands, or hands it over to the next process.

    Attributes:
        progress: the progress of the drain; None until the node has decided to disconnect the
            client or to hand it over.
        locks: the locks (`SET … NX`) that the client may hold; the connection reports the
            client's requests to it.
    """

    def __init__(
        self,
        connection: DrainedConnection,
        client: ClientState,
        *,
        reader: RequestReader,
        outbox: Outbox,
        liveness: ClientLiveness,
        has_tls: bool,
    ) -> None:
        self._connection = connection
        self._client = client
        self._reader = reader
        self._outbox = outbox
        self._liveness = liveness
        self._has_tls = has_tls
        self.progress: DrainProgress | None = None
        self.locks = Locks()

    # Queried by the server ---------------------------------------------------------------

    @property
    def rebalance_rank(self) -> tuple[bool, int]:
        """The sort key that decides which clients a rebalance disconnects first.

        A rebalance spreads the clients over the nodes by making some of them reconnect. The oldest
        clients come first, but clients that use blocking commands come last.
        """
        return self._client.has_blocked, self._client.number

    @property
    def may_reconnect(self) -> bool:
        """Whether the client would lose no state by reconnecting, and is not already leaving."""
        is_leaving = self.progress is not None or self._client.is_leaving
        return not (is_leaving or self._has_transaction_or_lock or self._client.has_subscriptions)

    def is_stuck(self, mode: DrainMode) -> bool:
        """Return whether the client has to act before it can be handed over or disconnected.

        It has to read its replies, to send the rest of a large request, or to end its transaction.
        """
        if self._connection.is_finished:
            return False
        is_idle = not self._connection.has_unanswered_request
        is_mid_operation = not self._reader.is_between_requests or self._has_transaction_or_lock
        return bool(self._outbox.size_bytes) or (
            is_idle and is_mid_operation and self._bytes_to_hand_over(mode) is None
        )

    # Steps of a drain --------------------------------------------------------------------

    def start(self, mode: DrainMode) -> DrainProgress:
        """Start to drain the client, unless that has begun, and return the progress of the drain.

        This also ends the wait of a blocking command such as BLPOP.
        """
        if self.progress is None:
            # A TLS connection cannot be handed over, so at best its client reconnects. Higher modes
            # preserve more of the client's state.
            possible_mode = min(mode, DrainMode.RECONNECT) if self._has_tls else mode
            self.progress = DrainProgress(self._liveness.silent_s(), possible_mode)
            self._outbox.on_sent = self.on_reply_sent
            self._client.is_draining = True
            self._connection.interrupt_blocking_command()
            if self.awaits_handover:
                self._connection.stop_reading()
        # A client that cannot reconnect here may reach no node at which to release its locks. So
        # find out which it still holds, to wait for them.
        if mode is DrainMode.RECONNECT_ELSEWHERE:
            self.locks.poll()
        return self.progress

    def cancel(self) -> None:
        """Cancel a drain that `start(DrainMode.RECONNECT)` has started."""
        self.progress = None
        self._outbox.on_sent = None
        self._client.is_draining = False

    def try_to_finish(self) -> None:
        """Park the client for an upgrade if possible, or else disconnect it if it is pausing.

        Nothing happens while a reply is still due. A client is not disconnected here while it is in
        a transaction or holds a lock.
        """
        assert self.progress is not None
        if self._has_pending_output or self._connection.is_finished:
            return
        if (unparsed := self._bytes_to_hand_over(self.progress.mode)) is not None:
            self._connection.park(unparsed)
        elif self.progress.is_at_pause and not (self._is_busy or self._has_transaction_or_lock):
            self._connection.close_if_no_input()

    def on_reply_sent(self) -> None:
        """Note that the client was sent a reply, and disconnect it if this is a good moment."""
        progress = self.progress
        assert progress is not None
        progress.note_reply()
        if self.awaits_handover:
            self.try_to_finish()
            return

        # `skips_pause` is set if the client never pauses, or time is running out; `is_forced` when
        # time is nearly up. A client that uses blocking commands, such as a job queue's worker,
        # usually sends the next one right away, so the drain does not wait for it to pause either.
        closes_now = progress.skips_pause or self._client.has_blocked
        if (
            closes_now
            and not self._is_busy
            and (progress.is_forced or not self._has_transaction_or_lock)
        ):
            self._connection.close_if_no_input()

    # Handover to the next process --------------------------------------------------------

    @property
    def awaits_handover(self) -> bool:
        """Whether to stop reading, because the node's next process will take over the client."""
        if self.progress is None or not self._reader.is_between_requests:
            return False
        return can_hand_over(self._client, self.progress.mode)

    def request_to_repeat(self, request: Request) -> bytes | None:
        """Return the interrupted blocking `request`, encoded for the next process to run it again.

        The input that was read behind it follows. Returns None unless running it again has the
        same effect as if the request had first arrived at that process.
        """
        further_input = self._reader.pending_input(STATE_BYTES_MAX)
        if self.progress is None or further_input is None or self._outbox.size_bytes:
            return None
        # In XREAD, `$` means the present end of a stream. Run again later, it would skip entries.
        if b"$" in request:
            return None
        encoded = resp.array([*map(resp.bulk, request)]) + further_input
        return encoded if can_hand_over(self._client, self.progress.mode, encoded) else None

    def _bytes_to_hand_over(self, mode: DrainMode) -> bytes | None:
        """Return the unparsed input for the next process; None if no handover is possible."""
        if self._has_tls:
            return None
        unparsed = self._reader.pending_input(STATE_BYTES_MAX)
        return (
            unparsed
            if unparsed is not None and can_hand_over(self._client, mode, unparsed)
            else None
        )

    # Reasons to wait ---------------------------------------------------------------------

    @property
    def _is_busy(self) -> bool:
        """Whether a reply or message is still due, or a request has arrived only in part."""
        return self._has_pending_output or not self._reader.is_between_requests

    @property
    def _has_pending_output(self) -> bool:
        """Whether a reply or a published message is still due."""
        is_subscribed = self._client.has_subscriptions
        return bool(
            self._connection.has_unanswered_request
            or self._outbox.size_bytes
            # A queued job of the hub may still deliver a message to this subscriber.
            or (is_subscribed and not self._client.hub.jobs.is_idle)
        )

    @property
    def _has_transaction_or_lock(self) -> bool:
        """Whether the client is in a transaction, watches keys, or holds a lock."""
        return self._client.transaction.has_begun or self.locks.are_held
