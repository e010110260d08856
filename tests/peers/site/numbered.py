"""Numbered bytes, and the check that each arrives once, in order, and before a clean end.

Sender and receiver are in one process and share a `NumberedFlow`. So the receiver knows whether the
sender had finished, which a real one could tell only from the way in which the stream ends.
"""

LINE_BYTES = 64
SEARCHED_BYTES = 1 << 17
"""How far from its place a wrong piece is looked for, to tell repeated from missing bytes."""


class WrongBytesError(Exception):
    pass


class FalseEndError(Exception):
    """A stream was cut, but has ended as a complete one does."""


class NumberedFlow:
    """One direction of a stream. Each line has the flow's name and its offset, and is an event."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.sent_bytes = self.received_bytes = 0
        self.is_finished = False

    @property
    def is_delivered(self) -> bool:
        return self.is_finished and self.received_bytes == self.sent_bytes

    def _content(self, start: int, stop: int) -> bytes:
        line = f"data: %012d {self.name:.<43}\n\n".encode()
        first = start - start % LINE_BYTES
        lines = b"".join(line % offset for offset in range(first, stop, LINE_BYTES))
        return lines[start - first : stop - first]

    def next_piece(self, size_bytes: int) -> bytes:
        self.sent_bytes += size_bytes
        return self._content(self.sent_bytes - size_bytes, self.sent_bytes)

    def check(self, piece: bytes) -> None:
        start = self.received_bytes
        expected = self._content(start, min(start + len(piece), self.sent_bytes))
        if piece != expected:
            same = next(at for at in range(len(piece)) if piece[at : at + 1] != expected[at:][:1])
            raise WrongBytesError(self._describe(start + same, piece[same : same + 2 * LINE_BYTES]))
        self.received_bytes += len(piece)

    def check_end(self) -> None:
        if not self.is_delivered:
            sent = f"{self.sent_bytes}{'' if self.is_finished else ' and more'}"
            raise FalseEndError(f"a clean end after {self.received_bytes} bytes of {sent}")

    def _describe(self, offset: int, found: bytes) -> str:
        start = max(0, offset - SEARCHED_BYTES)
        nearby = self._content(start, min(offset + SEARCHED_BYTES, self.sent_bytes))
        if nearby.count(found) != 1:
            return f"changed bytes at {offset}: {found!r}"
        shift = start + nearby.index(found) - offset
        return f"{abs(shift)} {'missing' if shift > 0 else 'repeated'} bytes at {offset}"
