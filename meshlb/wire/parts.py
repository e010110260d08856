"""Splits messages with large values into parts that fit into a frame, and joins them again.

A replicated value, such as a Redis key, may have 1 MiB. A frame, the encrypted unit of a stream
between members, has only 256 KiB, so such a value's message travels in parts of 128 KiB.

Spec: protocol/spec/values.md, "Parts and common answers".
"""

from typing import Final

from meshlb.errors import UnsendableError, WireError
from meshlb.wire.codec import decode_large, encode_large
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

JOINED_BYTES_MAX: Final = 1024 * 1024 + 4 * 1024
"""The size limit of a reassembled message: the largest value, with its key and all other fields.

A longer message is dropped.
"""

_MESSAGES_WITH_VALUE: Final = (Accept, RecordAnswer, DelegateAsk, DelegateAnswer)


def is_large(message: ValuesMessage) -> bool:
    """Return whether the value in `message` makes it too large for a frame."""
    if type(message) in _MESSAGES_WITH_VALUE:  # `isinstance` would take much longer to say no.
        value: Value | None = message.value  # type: ignore[union-attr]  # each of these has one
    elif type(message) is Records and len(message.records) == 1:
        value = message.records[0].value
    else:
        return False
    return value is not None and len(value.data) > VALUE_PART_BYTES_MAX


def split_if_large(message: ValuesMessage) -> tuple[ValuesMessage, ...]:
    """Return `message` itself if it fits into a frame, otherwise its parts in order.

    A message whose parts the receiver would drop stays whole too, and so fails when it is sent.
    """
    if not is_large(message):
        return (message,)
    try:
        encoded = encode_large(message)
    except UnsendableError:
        return (message,)
    if len(encoded) > JOINED_BYTES_MAX:
        return (message,)
    offsets = range(0, len(encoded), VALUE_PART_BYTES_MAX)
    return tuple(
        ValuesPart(encoded[offset : offset + VALUE_PART_BYTES_MAX], offset == offsets[-1])
        for offset in offsets
    )


class MessageAssembler:
    """Collects the parts of a large message that arrive on one stream, and joins them."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._size_bytes = 0

    def add(self, part: ValuesPart) -> ValuesMessage | None:
        """Add a part, and return the whole message if that part was the last one.

        Return None if more parts are to come, or if the parts do not form a valid message.
        """
        self._parts.append(part.data)
        self._size_bytes += len(part.data)
        if self._size_bytes > JOINED_BYTES_MAX:
            self._parts = []  # The size stays, so that the remaining parts are dropped too.
        if not part.is_last:
            return None

        encoded = b"".join(self._parts)
        self._parts = []
        self._size_bytes = 0
        try:
            message = decode_large(encoded, bin_bytes_max=JOINED_BYTES_MAX)
        except WireError:
            return None
        # Only the messages that carry a value are sent in parts.
        return message if isinstance(message, (_MESSAGES_WITH_VALUE, Records)) else None
