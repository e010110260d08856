"""Converts the messages between members to MessagePack and back, and is strict in what it accepts.

This module defines batches, and limits what the MessagePack may contain. `schema` derives the
layout of each message from the annotations in `messages`, so the code has no second description of
it.

A batch is an array of messages, and is sent in a datagram or in a frame, the encrypted unit of a
TCP stream. A message is an array `[type id, field, ...]`, in the order of the fields of its
dataclass. A nested record is an array of its fields without an id. Enums are sent by value.

`decode` ignores additional fields and messages with an unknown type id, so that a later version can
add some. For any other deviation it raises `WireError`, and it never raises anything else.
`encode_message` raises `UnsendableError` for a message that `decode` would refuse.

Spec: protocol/spec/messages.md.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import msgpack

from meshlb.errors import UnsendableError, WireError
from meshlb.wire.limits import (
    ARRAY_ITEMS_MAX,
    BIN_BYTES_MAX,
    MESSAGE_BYTES_MAX,
    MESSAGES_PER_FRAME_MAX,
    NAME_BYTES_MAX,
)
from meshlb.wire.messages import TYPE_IDS, Message
from meshlb.wire.schema import CodecGenerator, ValueReader, ValueWriter

_generator: Final = CodecGenerator()
_type_id_by_class: Final = {cls: type_id for type_id, cls in TYPE_IDS.items()}


# A reader or writer is None until the first message of its type is received or sent. A node without
# a cluster needs none of them, and generating all would block the event loop for too long.
_readers: Final[dict[int, ValueReader | None]] = dict.fromkeys(TYPE_IDS)
_writers: Final[dict[type, ValueWriter | None]] = dict.fromkeys(_type_id_by_class)


def _generate_reader(cls: type[Any]) -> ValueReader:
    # The first item of the array is the type id, which is not a field.
    read: ValueReader = _generator.compile_function(_generator.generate_reader(cls, skipped=1))
    _readers[_type_id_by_class[cls]] = read
    return read


def _generate_writer(cls: type[Any]) -> ValueWriter:
    write: ValueWriter = _generator.compile_function(
        _generator.generate_writer(cls, _type_id_by_class[cls])
    )
    _writers[cls] = write
    return write


def encode_message(message: Message) -> bytes:
    """Encode one message, so that `join` can put it into the batches for any number of peers.

    Raises:
        UnsendableError: a receiver would refuse the message, and with it the whole batch.
    """
    write = _writers[type(message)] or _generate_writer(type(message))
    try:
        packed = _pack(write(message))
    except (OverflowError, UnicodeEncodeError) as error:
        raise _no_wire_form(message) from error
    if len(packed) > BIN_BYTES_MAX:  # Few messages are long enough to exceed the remaining limits.
        _check_size(message, packed)
    return packed


def _no_wire_form(message: Message) -> UnsendableError:
    return UnsendableError(
        f"a {type(message).__name__} has a number above 64 bits, or text that is not Unicode"
    )


def _check_size(message: Message, packed: bytes) -> None:
    """Raise `UnsendableError` if the message, or a byte string in it, is too long for a frame."""
    kind = type(message).__name__
    if len(packed) > MESSAGE_BYTES_MAX:
        raise UnsendableError(f"a {kind} of {len(packed)} bytes does not fit into a frame")
    try:
        _unpack(packed)
    except WireError as error:
        raise UnsendableError(f"a {kind} has more than {BIN_BYTES_MAX} bytes in a field") from error


def join(encoded: Sequence[bytes]) -> bytes:
    """Join at most `MESSAGES_PER_FRAME_MAX` encoded messages into a batch."""
    assert len(encoded) <= MESSAGES_PER_FRAME_MAX
    return _pack_array_header(len(encoded)) + b"".join(encoded)


def encode(messages: Iterable[Message]) -> bytes:
    """Encode `messages` as one batch."""
    return join([encode_message(message) for message in messages])


def decode(
    encoded: bytes, on_unknown: Callable[[int], None] = lambda type_id: None
) -> tuple[Message, ...]:
    """Decode a batch, and return those of its messages that this version knows.

    `on_unknown` is called with the type id of each other message.

    Raises:
        WireError: the batch violates the specification; no part of it is used.
    """
    batch = _unpack(encoded)
    if type(batch) is not tuple:
        raise WireError("a batch is an array of messages")
    messages: list[Message] = []
    for item in batch:
        if type(item) is not tuple or not item or type(type_id := item[0]) is not int:
            raise WireError("a message is an array that begins with its type id")
        if type_id in _readers:
            read = _readers[type_id] or _generate_reader(TYPE_IDS[type_id])
            messages.append(read(item))
        elif type_id >= 0:
            on_unknown(type_id)
        else:
            raise WireError("a type id is unsigned")
    return tuple(messages)


def encode_large(message: Message) -> bytes:
    """Encode one message of any size, outside a batch; the caller splits it over frames.

    Raises:
        UnsendableError: a field is out of range.
    """
    message_class: Any = type(message)
    try:
        return _pack(_generate_writer(message_class)(message))
    except (OverflowError, UnicodeEncodeError) as error:
        raise _no_wire_form(message) from error


def decode_large(encoded: bytes, *, bin_bytes_max: int) -> Message:
    """Decode a message that `encode_large` has encoded.

    Args:
        bin_bytes_max: the size limit for a byte string in the message.

    Raises:
        WireError: the bytes are not a message, or are a message of a later version.
    """
    item = _unpack(encoded, bin_bytes_max=bin_bytes_max)
    if type(item) is not tuple or not item or type(item[0]) is not int or item[0] not in TYPE_IDS:
        raise WireError("a message is an array that begins with its type id")
    message: Message = _generate_reader(TYPE_IDS[item[0]])(item)
    return message


def record_codec(cls: type[Any]) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    """Return the encoder and the decoder of a dataclass that is sent without a type id."""
    write, read = [
        _generator.compile_function(name)
        for name in (_generator.generate_writer(cls), _generator.generate_reader(cls))
    ]
    return lambda record: _pack(write(record)), lambda encoded: read(_unpack(encoded))


# Reading -----------------------------------------------------------------------------------


def _unpack(encoded: bytes, bin_bytes_max: int = BIN_BYTES_MAX) -> Any:
    """Parse MessagePack within the protocol's limits. Arrays become tuples."""
    try:
        return msgpack.unpackb(
            encoded,
            use_list=False,
            max_array_len=ARRAY_ITEMS_MAX,
            max_str_len=NAME_BYTES_MAX,
            max_bin_len=bin_bytes_max,
            # Messages contain neither maps nor extension types.
            max_map_len=0,
            max_ext_len=0,
        )
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise WireError(f"not MessagePack within limits: {type(error).__name__}") from error


# Writing -----------------------------------------------------------------------------------


_packer = msgpack.Packer(autoreset=True)
_pack: Callable[[Any], bytes] = _packer.pack
_header_packer = msgpack.Packer(autoreset=True)
_pack_array_header: Callable[[int], bytes] = _header_packer.pack_array_header
