"""Remembers why sessions have moved, for `meshlb explain`.

Only the node that moves a session knows the reason, and a pin has no field for it. So that node
describes each move, `meshlb.node.sessions.move_reports` gives the description to the other nodes,
and every node saves its log on disk.

Spec: protocol/spec/broadcast.md, B160.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, NamedTuple

from meshlb.bounded import keep_newest
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.hooks import Notification
from meshlb.model import BackendName, NodeName, SessionKey
from meshlb.wire.topics import PayloadCodec

MOVES_MAX: Final = 20_000
"""The number of moves that are remembered, in about 3 MB: the latest ones."""

REASON_CHARACTERS_MAX: Final = 200
"""The length at which a reason is cut; it may quote the response of a backend to a probe."""


class Move(NamedTuple):
    """The move of one session. `epoch`, `stamp_ms` and `claimer` are those of its new pin."""

    key: SessionKey
    epoch: int
    stamp_ms: int
    claimer: NodeName
    moved_from: BackendName
    moved_to: BackendName
    reason: str


_CODEC: Final = PayloadCodec(Move)


class MoveLog:
    """The latest moves that this node has made, or has heard of."""

    def __init__(self) -> None:
        self._packed: dict[bytes, None] = {}
        """The moves as an ordered set. As objects they would take several times the memory."""
        self.added_count = 0
        """The number of moves added so far, which shows whether the log has to be saved."""
        self.unsent: deque[Move] = deque(maxlen=MOVES_MAX)
        """This node's own moves that it has yet to send to the other nodes."""
        self.on_own_move: Notification[()] = Notification()
        self.operator_reasons: dict[SessionKey, str] = {}
        """The reason for each key that a command is moving right now."""

    @contextmanager
    def by_operator(self, keys: Sequence[SessionKey], reason: str) -> Iterator[None]:
        """Return a context in which `keys` are in `operator_reasons`."""
        self.operator_reasons |= dict.fromkeys(keys, reason)
        try:
            yield
        finally:
            for key in keys:
                self.operator_reasons.pop(key, None)

    def note_claim(self, proposal: Proposal, pin: Pin, *, claimer: NodeName, reason: str) -> None:
        """Record a move if `pin` results from `proposal`, and not from a claim that came first."""
        is_next_pin = proposal.moved_from_epoch <= pin.epoch <= proposal.moved_from_epoch + 1
        if not is_next_pin or pin.claimer != claimer or pin.backend == proposal.moved_from:
            return
        move = Move(
            key=proposal.key,
            epoch=pin.epoch,
            stamp_ms=pin.stamp_ms,
            claimer=claimer,
            moved_from=proposal.moved_from,
            moved_to=pin.backend,
            reason=reason[:REASON_CHARACTERS_MAX],
        )
        if self.add(move):
            self.unsent.append(move)
            self.on_own_move.notify()

    def add(self, move: Move) -> bool:
        """Remember `move`; return False if it is known already."""
        packed = _CODEC.pack(move)
        if packed in self._packed:
            return False
        keep_newest(self._packed, packed, None, MOVES_MAX)
        self.added_count += 1
        return True

    def moves_of(self, key: SessionKey) -> list[Move]:
        """Return the moves of `key`, in the order in which this node has learned of them."""
        # A search for the key's bytes avoids unpacking the moves of other keys.
        key_bytes = bytes(key)
        found = (_CODEC.unpack(packed) for packed in self._packed if key_bytes in packed)
        return [move for move in found if move.key == key]

    def pack(self) -> list[str]:
        """Return the moves as the rows of a file, for `inherit`."""
        return [packed.hex() for packed in self._packed]

    def inherit(self, rows: Iterable[str]) -> None:
        """Add the moves that an earlier process has saved.

        Raises:
            ValueError, TypeError: a row is not a move.
        """
        for row in rows:
            self.add(_CODEC.unpack(bytes.fromhex(row)))
