"""Finds the end of a message in the middle of a WebSocket stream from a backend.

The proxy needs such a boundary to insert a Close frame. Tunnels do not parse frames, because that
would cost time for each message and rule out splicing. But servers write whole frames, so most
reads begin with one. The search therefore guesses that each read is the start of a frame (RFC 6455
section 5.2), and follows the lengths from there. A guess is accepted if the lengths lead exactly to
the end of a read, or through many valid frames in a row.

For example, a read of `81 01 78` is a whole message, whereas `78 81 01` begins with no valid frame.
"""

from typing import Final

GUESSES_MAX: Final = 16
"""The maximum number of guesses that are kept. Those whose next frame is farthest are dropped."""

FRAMES_IN_A_ROW: Final = 16
"""The number of valid frames in one read that confirms a guess."""

FRAMES_MAX: Final = 64
"""The maximum number of frames that one guess follows in a read, which limits the work."""

_FIN: Final = 0x80
_COMPRESSED: Final = 0x40
"""The bit RSV1, which marks a compressed message (RFC 7692)."""
_FIRST_BYTES: Final = frozenset(
    [
        *(
            fin | opcode
            for fin in (0, _FIN)
            for opcode in (0, 1, 2, _COMPRESSED | 1, _COMPRESSED | 2)
        ),
        *(_FIN | control for control in (9, 10)),
    ]
)
"""The first bytes of continuation (0), text (1), binary (2), ping (9) and pong (10) frames."""
_EXTENDED_LENGTHS: Final = {126: (2, range(126, 1 << 16)), 127: (8, range(1 << 16, 1 << 32))}
"""For the length bytes that announce an extended length: its size, and the values accepted."""


class FrameSearch:
    """Searches the bytes from one backend for the end of a WebSocket message."""

    __slots__ = ("_guesses",)

    def __init__(self) -> None:
        self._guesses: list[tuple[int, bool]] = []
        """For each guess, how many bytes of its current frame remain, and whether that has FIN."""

    def feed(self, chunk: bytes) -> int:
        """Return the offset in the next read, `chunk`, at which a message ends; 0 if unknown."""
        guesses = set()
        # Continue the earlier guesses, and add the guess that a frame begins with this read.
        for guess in (*self._guesses, (0, False)):
            offset, is_final = guess
            for frame_count in range(FRAMES_MAX):
                if offset > len(chunk):  # The frame continues in the next read.
                    guesses.add((offset - len(chunk), is_final))
                    break
                if is_final and (offset == len(chunk) or frame_count >= FRAMES_IN_A_ROW):
                    return offset
                size_bytes = _size_of_frame(chunk, offset)
                if not size_bytes:  # No complete, valid header is here, so drop the guess.
                    break
                is_final = chunk[offset] >= _FIN
                offset = offset + size_bytes
        self._guesses = sorted(guesses)[:GUESSES_MAX]
        return 0


def _size_of_frame(chunk: bytes, offset: int) -> int:
    """Return the size of the frame at `offset`; 0 unless its header is complete and valid."""
    if offset + 2 > len(chunk) or chunk[offset] not in _FIRST_BYTES:
        return 0
    length = chunk[offset + 1]
    if length > 127:  # The mask bit is set, but servers do not mask their frames.
        return 0
    if length not in _EXTENDED_LENGTHS:
        # An empty frame without FIN is more likely a misreading: payloads are full of zeros.
        return (2 + length) if (length or chunk[offset] >= _FIN) else 0
    width, valid_lengths = _EXTENDED_LENGTHS[length]
    field = chunk[offset + 2 : offset + 2 + width]
    length = int.from_bytes(field)
    return 2 + width + length if len(field) == width and length in valid_lengths else 0
