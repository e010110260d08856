"""Finds the end of a message in the bytes of a WebSocket server that nobody has parsed so far.

Tunnels do not follow frames, because that would cost time for each message and rule out splicing.
But servers write whole frames, so most reads begin with one. The search therefore tries each read
as the start of a frame (RFC 6455 section 5.2), and follows the lengths from there. It is taken to
be right if they lead exactly to the end of a read, or through many valid frames in a row.

For example, a read of `81 01 78` is a whole message, whereas `78 81 01` begins with no valid frame.
"""

from typing import Final

GUESSES_MAX: Final = 16
"""The most starts that are followed at a time; the one whose next frame is farthest is dropped."""

FRAMES_IN_A_ROW: Final = 16
"""The number of valid frames in one read that confirms a guess."""

FRAMES_MAX: Final = 64
"""The most frames that one guess follows in a read, which limits the work."""

_FIN: Final = 0x80
_COMPRESSED: Final = 0x40
_FIRST_BYTES: Final = frozenset(
    [
        *(fin | kind for fin in (0, _FIN) for kind in (0, 1, 2, _COMPRESSED | 1, _COMPRESSED | 2)),
        *(_FIN | control for control in (9, 10)),
    ]
)
_LONGER_LENGTHS: Final = {126: (2, range(126, 1 << 16)), 127: (8, range(1 << 16, 1 << 32))}
"""A frame's second byte -> (size of the extended length that follows, its valid range)."""


class FrameSearch:
    """The search in the bytes from one server."""

    __slots__ = ("_guesses",)

    def __init__(self) -> None:
        self._guesses: list[tuple[int, bool]] = []
        """For each guess, the bytes that are left of its frame, and whether that ends a message."""

    def feed(self, chunk: bytes) -> int:
        """Return how many bytes of the next read complete a message; 0 if that is not known."""
        guesses = set()
        for guess in (*self._guesses, (0, False)):
            at, is_final = guess
            for frames in range(FRAMES_MAX):
                if at > len(chunk):
                    guesses.add((at - len(chunk), is_final))
                    break
                if is_final and (at == len(chunk) or frames >= FRAMES_IN_A_ROW):
                    return at
                if not (size_bytes := _size_of_frame(chunk, at)):
                    break
                at, is_final = at + size_bytes, chunk[at] >= _FIN
        self._guesses = sorted(guesses)[:GUESSES_MAX]
        return 0


def _size_of_frame(chunk: bytes, at: int) -> int:
    """Return the size of the frame that begins `at`; 0 unless its whole header is valid."""
    if at + 2 > len(chunk) or chunk[at] not in _FIRST_BYTES or (length := chunk[at + 1]) > 127:
        return 0
    if length not in _LONGER_LENGTHS:
        return 2 + length if length or chunk[at] >= _FIN else 0  # Payloads are full of zeros.
    width, valid = _LONGER_LENGTHS[length]
    field = chunk[at + 2 : at + 2 + width]
    length = int.from_bytes(field)
    return 2 + width + length if len(field) == width and length in valid else 0
