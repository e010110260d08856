"""Defines topics: the named, typed channels on which members broadcast to each other.

A topic lets a feature send its own data without a new message type in the protocol.
`Topic("name", SomeTuple)`, for example, names a kind of broadcast and the type of its payload.
A payload is MessagePack, in which a named tuple or a dataclass is an array of its fields. A payload
of the wrong type is refused here, so handlers need not check types.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import dataclasses
from collections.abc import Callable
from functools import cache, cached_property
from operator import attrgetter
from typing import Any

import msgpack

from meshlb.errors import UnsendableError, WireError
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.messages import Payload, TopicName
from meshlb.wire.schema import CodecGenerator


@cache
def _fields_getter(cls: Any) -> Callable[[Any], tuple[Any, ...]]:
    return attrgetter(*(field.name for field in dataclasses.fields(cls)))


def _fields_of(value: Any) -> tuple[Any, ...]:
    """Return the fields of a dataclass as a tuple, for msgpack to pack.

    The dataclass needs at least two fields, since `attrgetter` returns no tuple for a single name.
    """
    return _fields_getter(value.__class__)(value)


_idle_packers: list[msgpack.Packer] = []
"""A pool of packers, at most one per thread. Creating one takes longer than packing most values."""


def pack(value: Any) -> bytes:
    """Pack any value as MessagePack, with dataclasses as arrays of their fields."""
    try:
        packer = _idle_packers.pop()
    except IndexError:
        packer = msgpack.Packer(default=_fields_of)
    packed: bytes = packer.pack(value)
    # A packer's buffer never shrinks, so the packer is not reused after a large value.
    if len(packed) <= PAYLOAD_BYTES_MAX:
        _idle_packers.append(packer)
    return packed


class PayloadCodec[T]:
    """Converts values of one type to payloads and back."""

    def __init__(self, payload_type: type[T]) -> None:
        """Create the codec for a type.

        That is a plain type, a named tuple, `tuple[X, ...]`, `tuple[X, Y]` or `dict[K, V]`. `Any`
        accepts everything. A `Payload` is sent as it is, because the sender has already packed it.
        """
        self._payload_type = payload_type

    def pack(self, value: T) -> Payload:
        """Return the payload for a value."""
        return Payload(value if self._payload_type is Payload else pack(value))  # type: ignore[arg-type]  # bytes

    def unpack(self, payload: bytes) -> T:
        """Return the value in a payload.

        Raises:
            ValueError: the payload is malformed, or does not have this codec's type.
        """
        if self._payload_type is Payload:
            return payload  # type: ignore[return-value]  # T is bytes
        try:
            return self.read(msgpack.unpackb(payload, use_list=False, strict_map_key=False))
        except (WireError, ValueError, TypeError) as error:
            raise ValueError(f"the payload has an unexpected type: {error}") from error

    @cached_property
    def read(self) -> Callable[[Any], T]:
        """The function that validates and converts parsed MessagePack, or raises `WireError`.

        It expects arrays to have been parsed as tuples.
        """
        # Only its size in bytes limits a payload's arrays, since `pack` does not check them.
        generator = CodecGenerator(limits_arrays=False)
        read: Callable[[Any], T] = generator.compile_function(
            generator.generate_any_reader(self._payload_type)
        )
        return read


class Topic[T](PayloadCodec[T]):
    """A named kind of broadcast between members, with the type of its payload.

    Attributes:
        name: the name that identifies the topic on the wire.
        is_allowed_in_lockdown: whether the topic is still sent and handled during a lockdown, the
            state in which a stolen secret may let an attacker in. Such a topic must neither reveal
            nor change a file or a credential.
    """

    def __init__(self, name: str, payload_type: type[T], *, in_lockdown: bool = False) -> None:
        """Define the topic `name`, whose payloads have the given type; see `PayloadCodec`."""
        super().__init__(payload_type)
        self.name = TopicName(name)
        self.is_allowed_in_lockdown = in_lockdown

    def pack_checked(self, value: T) -> Payload:
        """Return the payload for a value, or raise `UnsendableError` if it is too large."""
        payload = self.pack(value)
        if len(payload) > PAYLOAD_BYTES_MAX:
            raise UnsendableError(
                f"a message to other nodes may have at most {PAYLOAD_BYTES_MAX:,} bytes, and this"
                f" one (`{self.name}`) has {len(payload):,}"
            )
        return payload
