"""Finds a session key in the first bytes of a TCP connection, for protocols whose client begins.

A protocol is one `KeyReader`: a function from all bytes received so far to the key, or to a
`NoKey`. Once it has given another answer than `NoKey.YET`, further bytes do not change that answer.
So a client has the same key however the network divides its bytes.

A reader checks only what it needs in order to find the key. The backend judges the rest.
"""

import enum
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

FIRST_BYTES_MAX: Final = 16 << 10
"""The bytes within which a key has to end; a client whose key ends later has none.

This bounds the memory of a waiting client. Only the properties of MQTT 5 can put that much before a
key. What follows the key, such as a long password, does not count.
"""


class NoKey(enum.Enum):
    """Why a reader returns no key."""

    NONE = enum.auto()
    """The client speaks the protocol, but has not named itself."""
    OTHER_PROTOCOL = enum.auto()
    """The bytes begin another protocol, such as TLS."""
    YET = enum.auto()
    """More bytes are needed."""
    TOO_FAR = enum.auto()
    """`FIRST_BYTES_MAX` bytes were not enough; only `find_key` returns this."""


KeyReader = Callable[[bytes], bytes | NoKey]


class FoundKey(NamedTuple):
    """A key, which is not empty, and the reader of its protocol."""

    reader: KeyReader
    value: bytes


def find_key(readers: Sequence[KeyReader], received: bytes) -> FoundKey | NoKey:
    """Return the key that the first of `readers` to recognise `received` finds, or why not."""
    reason = NoKey.OTHER_PROTOCOL
    for reader in readers:
        answer = reader(received[:FIRST_BYTES_MAX])
        if isinstance(answer, bytes):
            return FoundKey(reader, answer)
        if answer is NoKey.YET:
            return NoKey.YET if len(received) < FIRST_BYTES_MAX else NoKey.TOO_FAR
        if answer is NoKey.NONE:
            reason = answer
    return reason


class KeyedClient(bytes):
    """The address of a TCP client, along with the key from its first bytes.

    Like `TlsClient`, it is passed wherever the address is, so other clients cost nothing more. It
    compares equal to the bare address, so no decision on it may be cached by address.

    Attributes:
        unkeyed: the client as it was known before, which may be a `TlsClient`.
    """

    unkeyed: bytes
    key: FoundKey

    @classmethod
    def of(cls, unkeyed: bytes, key: FoundKey) -> KeyedClient:
        """Return the client with these attributes."""
        client = cls(unkeyed)
        client.unkeyed = unkeyed
        client.key = key
        return client


def key_of(client: bytes, reader: KeyReader) -> bytes:
    """Return the key that `reader` has found for `client`; empty if it has found none."""
    return client.key.value if type(client) is KeyedClient and client.key.reader is reader else b""


def without_key(client: bytes) -> bytes:
    """Return `client` as a bare address or a `TlsClient`."""
    return client.unkeyed if type(client) is KeyedClient else client


# MQTT: sections 1.5.5 and 3.1 of version 5.0, which also describe the earlier layouts

_CONNECT: Final = 0x10
_MQTT_NAMES: Final = (b"\x00\x04MQTT", b"\x00\x06MQIsdp")
"""The protocol's name, after its length: since version 3.1.1, and in version 3.1."""
_MQTT_LEVELS: Final = (3, 4, 5)
"""The protocol levels of the versions 3.1, 3.1.1 and 5."""
_BRIDGE_FLAG: Final = 0x80
"""The bit that a mosquitto bridge sets in its protocol level."""
_VARIABLE_INTEGER_BYTES: Final = 4


def read_mqtt_client_id(received: bytes) -> bytes | NoKey:
    """Return the client identifier of a CONNECT packet.

    The packet has its type and length, the protocol's name and level, flags and a keep-alive time,
    in version 5 properties, and then the identifier. The will and the password follow.
    """
    if not received:
        return NoKey.YET
    if received[0] != _CONNECT:
        return NoKey.OTHER_PROTOCOL
    if isinstance(body := _after_length(received, 1), NoKey):
        return body
    name_at, packet_end = body

    for name in _MQTT_NAMES:
        if name.startswith(received[name_at : name_at + len(name)]):
            break
    else:
        return NoKey.OTHER_PROTOCOL
    level_at = name_at + len(name)
    if len(received) <= level_at:
        return NoKey.YET
    if (level := received[level_at] & ~_BRIDGE_FLAG) not in _MQTT_LEVELS:
        return NoKey.NONE

    length_at = level_at + 4  # Skip the level, the flags, and two bytes of the keep-alive time.
    if level == 5:
        if isinstance(properties := _after_length(received, length_at), NoKey):
            return properties
        _, length_at = properties
    id_at = length_at + 2
    if id_at > packet_end:
        return NoKey.NONE
    if len(received) < id_at:
        return NoKey.YET
    id_end = id_at + int.from_bytes(received[length_at:id_at])
    # With an empty identifier, a client asks the broker to make one up.
    if id_end == id_at or id_end > packet_end:
        return NoKey.NONE
    return received[id_at:id_end] if len(received) >= id_end else NoKey.YET


def _after_length(received: bytes, length_at: int) -> tuple[int, int] | NoKey:
    """Return the start and end of the field whose length is the variable integer at `length_at`.

    Each byte of that integer has seven bits, the lowest first, and a flag that more bytes follow.
    """
    length = 0
    for index in range(_VARIABLE_INTEGER_BYTES):
        if len(received) <= length_at + index:
            return NoKey.YET
        byte = received[length_at + index]
        length |= (byte & 0x7F) << (7 * index)
        if byte < 0x80:
            start = length_at + index + 1
            return start, start + length
    return NoKey.NONE


# RDP: section 2.2.1.1 of MS-RDPBCGR

_TPKT_VERSION: Final = b"\x03\x00"
_TPDU_TYPE_AT: Final = 5
_CONNECTION_REQUEST: Final = 0xE0
_COOKIE_AT: Final = 11
"""The size of the TPKT header and the fixed part of the X.224 Connection Request."""
_COOKIE_PREFIX: Final = b"cookie: mstshash="
_USER_AT: Final = _COOKIE_AT + len(_COOKIE_PREFIX)


def read_rdp_user(received: bytes) -> bytes | NoKey:
    """Return the name in the line `Cookie: mstshash=NAME` of an X.224 Connection Request.

    A routing token may stand in place of that line. It is not a key, as it names a server or a
    whole farm.
    """
    if not _TPKT_VERSION.startswith(received[:2]):
        return NoKey.OTHER_PROTOCOL
    if len(received) <= _TPDU_TYPE_AT:
        return NoKey.YET
    packet_end = int.from_bytes(received[2:4])
    if received[_TPDU_TYPE_AT] != _CONNECTION_REQUEST or packet_end <= _USER_AT:
        return NoKey.NONE
    if not _COOKIE_PREFIX.startswith(received[_COOKIE_AT:_USER_AT].lower()):
        return NoKey.NONE
    if (line_end := received.find(b"\r\n", _USER_AT, packet_end)) >= 0:
        return received[_USER_AT:line_end] or NoKey.NONE
    return NoKey.YET if len(received) < packet_end else NoKey.NONE
