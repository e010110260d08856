"""Topics: what members tell each other in addition to the messages of the protocol.

`Topic("fitness", WireReport)`, for example, names a kind of broadcast and the type of its payload.
A payload is MessagePack, in which a named tuple or a dataclass is an array of its fields. A payload
of another type is refused here, so handlers need not check types.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import dataclasses
from collections.abc import Callable
from functools import cache, cached_property
from operator import attrgetter
from typing import Any, Generic, TypeVar

import msgpack

from meshlb.errors import WireError
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.messages import Payload, TopicName
from meshlb.wire.schema import CodecGenerator

T = TypeVar("T")


@cache
def _getter(cls: Any) -> Callable[[Any], tuple[Any, ...]]:
    return attrgetter(*(field.name for field in dataclasses.fields(cls)))


def _fields_of(value: Any) -> tuple[Any, ...]:
    """Return the fields of a dataclass, which has to have more than one."""
    return _getter(value.__class__)(value)


_idle_packers: list[msgpack.Packer] = []
"""Packers to reuse, at most one per thread: making one takes longer than packing most values."""


def pack(value: Any) -> bytes:
    """Return the payload for any value."""
    try:
        packer = _idle_packers.pop()
    except IndexError:
        packer = msgpack.Packer(default=_fields_of)
    packed: bytes = packer.pack(value)
    if len(packed) <= PAYLOAD_BYTES_MAX:  # Its buffer never shrinks.
        _idle_packers.append(packer)
    return packed


class PayloadCodec(Generic[T]):
    """Converts values of one type to payloads and back."""

    def __init__(self, form: type[T]) -> None:
        """`form` is a plain type, a named tuple, `tuple[X, ...]`, `tuple[X, Y]` or `dict[K, V]`.

        `Any` accepts everything. A `Payload` is sent as it is, because the sender has packed it.
        """
        self._form = form

    def pack(self, value: T) -> Payload:
        """Return the payload for a value."""
        return Payload(value if self._form is Payload else pack(value))  # type: ignore[arg-type]  # bytes

    def unpack(self, payload: bytes) -> T:
        """Return the value in a payload.

        Raises:
            ValueError: it has another type.
        """
        if self._form is Payload:
            return payload  # type: ignore[return-value]  # T is bytes
        try:
            return self.read(msgpack.unpackb(payload, use_list=False, strict_map_key=False))
        except (WireError, ValueError, TypeError) as error:
            raise ValueError(f"the payload has an unexpected type: {error}") from error

    @cached_property
    def read(self) -> Callable[[Any], T]:
        """Converts what MessagePack has read, with tuples for arrays, or raises `WireError`."""
        forms = CodecGenerator(items_max=PAYLOAD_BYTES_MAX)
        read: Callable[[Any], T] = forms.function(forms.any_reader(self._form))
        return read


class Topic(PayloadCodec[T]):
    """A subject about which members tell each other.

    Attributes:
        name: the name that identifies the topic on the wire.
        in_lockdown: whether it is sent and handled while a stolen secret may let an attacker in.
            Such a topic must neither reveal nor change a file or a credential.
    """

    def __init__(self, name: str, form: type[T], *, in_lockdown: bool = False) -> None:
        """`form` is the type of the values that members send."""
        super().__init__(form)
        self.name = TopicName(name)
        self.in_lockdown = in_lockdown
