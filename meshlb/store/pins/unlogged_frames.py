"""Keeps the pins that were made without a claim safe on the disk, until they are real records.

A record costs a checksum, a count and numbers for its names, which are cheaper for many pins at a
time. So such a pin first goes to the journal as the frame in which peers get it, in the metadata of
an otherwise empty entry. A checkpoint ends the journal, so it saves the frames that are still
needed in the table `meta`. After a crash, each key of these frames that has no record gets its pin.
Workers read the frames too.

Decision: docs/adr/0092-new-sessions-need-no-claim.md.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator
from typing import Final

import msgpack

from meshlb.core.pins.pin import MS_PER_S, Pin, pin_from_record
from meshlb.model import SessionKey
from meshlb.wire.codec import decode
from meshlb.wire.messages import Unlogged

FRAME_KEY: Final = b"frame"
"""The key of a frame in the metadata of a journal entry."""

FRAMES_KEY: Final = b"frames"
"""The key of the row in the table `meta` that has a MessagePack array of frames."""


class UnloggedFrames:
    """The frames whose pins are not all committed as records yet, oldest first."""

    def __init__(self) -> None:
        self.frames: deque[tuple[bytes, Collection[SessionKey]]] = deque()
        """Each frame, with the keys of its pins."""

    def drop_committed(self, unlogged: Collection[SessionKey]) -> None:
        """Drop the frames that have no key among `unlogged`; call it after a commit."""
        frames = self.frames
        while frames and not any(key in unlogged for key in frames[0][1]):
            frames.popleft()

    def packed(self) -> bytes:
        """Return the row for `FRAMES_KEY`. Any thread may call this."""
        packed: bytes = msgpack.packb([frame for frame, _ in self.frames.copy()])
        return packed


class FramesByKey:
    """The unlogged pins that a reader of the journal has seen; it decodes only those in use."""

    def __init__(self, frames: Iterable[bytes] = ()) -> None:
        self._frames: dict[SessionKey, bytes] = {}
        for frame in frames:
            self.add(frame)

    def add(self, frame: bytes) -> None:
        """Add the pins of `frame`, which has one message."""
        ((_, records),) = msgpack.unpackb(frame, use_list=False)
        self._frames |= {record[0]: frame for record in records}

    def discard(self, keys: Iterable[bytes]) -> None:
        """Forget the pins of `keys`, which have records now."""
        for key in self._frames.keys() & keys if self._frames else ():
            del self._frames[SessionKey(key)]

    def get(self, key: SessionKey) -> Pin | None:
        """Return the pin of `key`, if a frame has one."""
        frame = self._frames.get(key)
        return None if frame is None else dict(pins_in([frame]))[key]


def frames_in(row: bytes | None) -> list[bytes]:
    """Return the frames of a row that `UnloggedFrames.packed` has made; None is a missing row."""
    return list(msgpack.unpackb(row)) if row else []


def pins_in(frames: Iterable[bytes]) -> Iterator[tuple[SessionKey, Pin]]:
    """Yield the pins of stored frames.

    Raises:
        WireError: a frame is damaged.
    """
    for frame in frames:
        for message in decode(frame):
            for record in message.pins if isinstance(message, Unlogged) else ():
                # A frame has durations, which began when its pins were made.
                yield record.key, pin_from_record(record, now=record.stamp_ms / MS_PER_S)
