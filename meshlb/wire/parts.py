"""Splits messages with large values into parts that fit into a frame, and joins them again.

A value may have 1 MiB, but a frame only 256 KiB, so its message travels in parts of 128 KiB.

Spec: protocol/spec/values.md, "Parts and common answers".
"""

from typing import Final

from meshlb.errors import WireError
from meshlb.wire.codec import decode_alone, encode_alone
from meshlb.wire.limits import VALUE_PART_BYTES_MAX
from meshlb.wire.values import (
    Accept,
    DelegateAnswer,
    DelegateAsk,
    RecordAnswer,
    Records,
    Value,
    ValuesMessage,
    ValuesPart,
)

WHOLE_BYTES_MAX: Final = 1024 * 1024 + 4 * 1024
"""The longest message: the largest value with its key and everything else. A longer one is
dropped."""

_WITH_VALUE: Final = (Accept, RecordAnswer, DelegateAsk, DelegateAnswer)


def is_large(message: ValuesMessage) -> bool:
    """Return whether the value in `message` makes it too large for a frame."""
    if type(message) in _WITH_VALUE:  # A failing `isinstance` takes much longer.
        carried: Value | None = message.value  # type: ignore[union-attr]  # each of these has one
    elif type(message) is Records and len(message.records) == 1:
        carried = message.records[0].value
    else:
        return False
    return carried is not None and len(carried.data) > VALUE_PART_BYTES_MAX


def cut(message: ValuesMessage) -> tuple[ValuesMessage, ...]:
    """Return `message` itself if it fits into a frame, otherwise its parts in order."""
    if not is_large(message):
        return (message,)
    encoded = encode_alone(message)
    places = range(0, len(encoded), VALUE_PART_BYTES_MAX)
    return tuple(
        ValuesPart(encoded[place : place + VALUE_PART_BYTES_MAX], place == places[-1])
        for place in places
    )


class MessageAssembler:
    """The parts of a message that have arrived on one stream."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._size = 0

    def add(self, part: ValuesPart) -> ValuesMessage | None:
        """Add a part; return the whole message once `part` was the last one.

        None if parts are missing, or if they are not a valid message together.
        """
        self._parts.append(part.data)
        self._size += len(part.data)
        if self._size > WHOLE_BYTES_MAX:
            self._parts = []
            self._size = 0
        if not part.is_last:
            return None
        encoded = b"".join(self._parts)
        self._parts = []
        self._size = 0
        try:
            message = decode_alone(encoded, bin_bytes_max=WHOLE_BYTES_MAX)
        except WireError:
            return None
        return message if isinstance(message, (_WITH_VALUE, Records)) else None
