"""Keeps copies of the pins that peers have made without a claim, until their logs have them.

Nearly all copies are dropped unread. One is needed only if its client comes to this node within the
next second, or if its maker fails. So a copy stays as the bytes that arrived.

Spec: protocol/spec/direct.md, "Mirrors".
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from typing import Final

from meshlb.core.pins.pin import Pin, is_storable, pin_from_record
from meshlb.errors import WireError
from meshlb.model import NodeName, SessionKey
from meshlb.wire.codec import decode
from meshlb.wire.messages import PinRecord, Rank, Unlogged

KEPT_S: Final = 2.5
"""How long before the latest news of a peer's log a copy must have been read, to be dropped. The
peer logs a pin within a second, or a second later if its copy was under way then.
"""

COPIES_MAX: Final = 65_536
"""The most frames of one peer that are kept, and the most decoded pins. The oldest give way."""


class _PeerCopies:
    """The copies of one peer's pins, oldest first, each with the time at which it was read."""

    def __init__(self) -> None:
        self.frames: deque[tuple[bytes, float]] = deque(maxlen=COPIES_MAX)
        self.records: OrderedDict[SessionKey, tuple[PinRecord, float]] = OrderedDict()

    def add(self, records: Iterable[PinRecord], read_at: float) -> None:
        for record in records:
            is_new_pin = record.backend and not record.epoch and record.rank is Rank.PROVISIONAL
            if is_new_pin and is_storable(record):
                self.records.setdefault(record.key, (record, read_at))
        while len(self.records) > COPIES_MAX:
            self.records.popitem(last=False)

    def decode_frames(self) -> None:
        while self.frames:
            frame, read_at = self.frames.popleft()
            try:
                messages = decode(frame)
            except WireError:
                continue  # The pins of a malformed frame still arrive with the peer's log.
            for message in messages:
                if type(message) is Unlogged:
                    self.add(message.pins, read_at)


class Mirror:
    """The copies of all peers' unlogged pins.

    Attributes:
        peers: the peers of which there are copies.
    """

    def __init__(self) -> None:
        self._copies: dict[NodeName, _PeerCopies] = {}
        self.peers = self._copies.keys()

    def _copies_of(self, peer: NodeName) -> _PeerCopies:
        return self._copies.get(peer) or self._copies.setdefault(peer, _PeerCopies())

    def add_frames(self, peer: NodeName, frames: Iterable[bytes], now: float) -> None:
        """Keep the plaintext of frames from the quiet stream of `peer`."""
        self._copies_of(peer).frames += [(frame, now) for frame in frames]

    def add_records(self, peer: NodeName, records: Iterable[PinRecord], now: float) -> None:
        """Keep unlogged pins that `peer` has sent on its usual stream."""
        self._copies_of(peer).add(records, now)

    def find(self, key: SessionKey) -> Pin | None:
        """Return the pin that a peer has made for `key`, if there is a copy of it."""
        for copies in self._copies.values():
            if copies.frames:
                copies.decode_frames()
            if (found := copies.records.get(key)) is not None:
                return pin_from_record(found[0], now=found[1])
        return None

    def take_all(self, peer: NodeName) -> list[tuple[SessionKey, Pin]]:
        """Remove and return the pins of `peer`."""
        if (copies := self._copies.pop(peer, None)) is None:
            return []
        copies.decode_frames()
        return [
            (key, pin_from_record(record, now=read_at))
            for key, (record, read_at) in copies.records.items()
        ]

    def drop_logged(self, peer: NodeName, now: float) -> None:
        """Drop the copies that are no longer needed, now that news of the peer's log has come."""
        if (copies := self._copies.get(peer)) is None:
            return
        read_before = now - KEPT_S
        frames = copies.frames
        while frames and frames[0][1] < read_before:
            frames.popleft()
        records = copies.records
        while records and next(iter(records.values()))[1] < read_before:
            records.popitem(last=False)
        if not (frames or records):
            del self._copies[peer]
