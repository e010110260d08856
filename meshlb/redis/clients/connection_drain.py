"""Chooses the moment at which one Redis connection is closed, or parked for an upgrade.

The server calls `ask_to_go` and `go_at_pause` until the connection is finished, and the connection
reports each reply to `note_reply`. `draining` explains which moments are safe. Its `ClientExit`,
here called `way`, says where the client can continue.
"""

from typing import Protocol

from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.draining import ClientDeparture, ClientExit
from meshlb.redis.clients.liveness import ClientLiveness
from meshlb.redis.clients.locks import Locks
from meshlb.redis.clients.outbox import Outbox
from meshlb.redis.protocol import resp
from meshlb.redis.protocol.resp import Request, RequestReader
from meshlb.redis.upgrade.client_handover import STATE_BYTES_MAX, can_move


class DrainedConnection(Protocol):
    """The part of a `Connection` that its drain uses; the methods are described there."""

    is_finished: bool

    @property
    def is_answering(self) -> bool: ...
    def interrupt_blocking_command(self) -> None: ...
    def stop_reading(self) -> None: ...
    def park(self, unparsed: bytes) -> None: ...
    def end_if_silent(self) -> None: ...


class ConnectionDrain:
    """Disconnects one client between its commands, or leaves it to the next process.

    Attributes:
        departure: set once the node has decided to disconnect the client or to hand it over.
        locks: the locks that the client may hold; the connection shows it the requests.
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
        self.departure: ClientDeparture | None = None
        self.locks = Locks()

    # Questions of the server -------------------------------------------------------------

    @property
    def rebalance_rank(self) -> tuple[bool, int]:
        """The order of a rebalance: oldest first, but clients that use blocking commands last."""
        return self._client.has_waited, self._client.number

    @property
    def may_reconnect(self) -> bool:
        """Whether the client would lose nothing with its connection, and was not asked to go."""
        is_going = self.departure is not None or self._client.is_leaving
        return not (is_going or self._holds_state or self._client.has_subscriptions)

    def is_held_up(self, way: ClientExit) -> bool:
        """Return whether the connection can neither move nor end until the client does something.

        The client has to read, to send the rest of a large request, or to end its transaction.
        """
        if self._connection.is_finished:
            return False
        is_idle = not self._connection.is_answering
        is_unfinished = not self._reader.is_between or self._holds_state
        return bool(self._outbox.size_bytes) or (
            is_idle and is_unfinished and self._bytes_to_hand_over(way) is None
        )

    # Steps of a drain --------------------------------------------------------------------

    def ask_to_go(self, way: ClientExit) -> ClientDeparture:
        """Start to disconnect the client, and end the wait of its blocking command."""
        if self.departure is None:
            # A TLS connection cannot move, so at best its client reconnects.
            possible_way = min(way, ClientExit.BACK) if self._has_tls else way
            self.departure = ClientDeparture(self._liveness.silent_s(), possible_way)
            self._outbox.on_sent = self.note_reply
            self._client.has_to_go = True
            self._connection.interrupt_blocking_command()
            if self.awaits_handover:
                self._connection.stop_reading()
        if way is ClientExit.ELSEWHERE:  # The client may reach no node at which to release a lock.
            self.locks.poll()
        return self.departure

    def let_stay(self) -> None:
        """Cancel a disconnect that `ask_to_go(ClientExit.BACK)` has started."""
        self.departure = None
        self._outbox.on_sent = None
        self._client.has_to_go = False

    def go_at_pause(self) -> None:
        """Once all replies are sent, park the client for an upgrade, or close it if it pauses."""
        assert self.departure is not None
        if self._has_pending_output or self._connection.is_finished:
            return
        if (unparsed := self._bytes_to_hand_over(self.departure.way)) is not None:
            self._connection.park(unparsed)
        elif self.departure.is_at_pause and not (self._is_busy or self._holds_state):
            self._connection.end_if_silent()

    def note_reply(self) -> None:
        """Note that the client was sent a reply, and disconnect it if this is a good moment."""
        departure = self.departure
        assert departure is not None
        departure.answered()
        if self.awaits_handover:
            self.go_at_pause()
            return
        closes_now = departure.skips_pause or self._client.has_waited
        if closes_now and not self._is_busy and (departure.is_forced or not self._holds_state):
            self._connection.end_if_silent()

    # Handover to the next process --------------------------------------------------------

    @property
    def awaits_handover(self) -> bool:
        """Whether to stop reading, because the node's next process will take over the client."""
        if self.departure is None or not self._reader.is_between:
            return False
        return can_move(self._client, self.departure.way)

    def request_to_repeat(self, request: Request) -> bytes | None:
        """Return the interrupted `request`, encoded for the next process to run it again.

        Returns None unless that has the same effect as if the request had arrived there.
        """
        if self.departure is None or not self._reader.is_between or self._outbox.size_bytes:
            return None
        if b"$" in request:  # It stands for the end of a stream now; later it would skip entries.
            return None
        encoded = resp.array([*map(resp.bulk, request)])
        return encoded if can_move(self._client, self.departure.way, encoded) else None

    def _bytes_to_hand_over(self, way: ClientExit) -> bytes | None:
        """Return the partial request to hand over in an upgrade; None if the client cannot move."""
        if self._has_tls:
            return None
        unparsed = self._reader.begun(STATE_BYTES_MAX)
        return unparsed if unparsed is not None and can_move(self._client, way, unparsed) else None

    # Reasons to wait ---------------------------------------------------------------------

    @property
    def _is_busy(self) -> bool:
        """Whether a reply or message is still due, or a request has arrived only in part."""
        return self._has_pending_output or not self._reader.is_between

    @property
    def _has_pending_output(self) -> bool:
        """Whether a reply or message is still due."""
        is_subscribed = self._client.has_subscriptions
        return bool(
            self._connection.is_answering
            or self._outbox.size_bytes
            or (is_subscribed and not self._client.hub.turns.is_idle)
        )

    @property
    def _holds_state(self) -> bool:
        """Whether the client is in a transaction, watches keys, or holds a lock."""
        return self._client.transaction.has_begun or self.locks.are_held
