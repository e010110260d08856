"""The parts of TLS that need no handshake: server names (SNI), and the keys of session tickets.

`ClientHelloReader` parses as much of a ClientHello as is needed to read the server name (RFC 8446
4.1.2 and 5.1, RFC 6066 3). The bytes may arrive in any pieces, and the message in several records.
Bytes that are not a ClientHello raise an error; a ClientHello, with or without a name, is left to
the server to judge.

`ServerNames` finds the pattern that matches a name. By RFC 6125, names are compared without regard
to case, and `*.` stands for exactly one label.

`TicketKeys` derives the keys of session tickets from the cluster's secrets. So if a client returns
to another node, that node can decrypt its ticket, although the two nodes exchanged nothing. Keys
change over time: a ticket is encrypted with the key of the current period, and can be decrypted for
as long as its session may be resumed.
"""

import re
import struct
from collections.abc import Mapping, Sequence
from dataclasses import field
from typing import Final

from meshlb.records import dataclass
from meshlb.wire.seal import derive

# ClientHello -------------------------------------------------------------------------------


HELLO_BYTES_MAX: Final = 16 << 10
"""The largest ClientHello. One with keys for a post-quantum exchange has about two KiB. A longer
one ends the connection."""

RECORDS_MAX: Final = 64
"""The maximum number of records in which the message may arrive. More of them end the
connection."""

_RECORD_HEADER_BYTES: Final = 5

_RECORD_BYTES_MAX: Final = 16 << 10

_HANDSHAKE: Final = 22

_MAJOR_VERSION: Final = 3

_CLIENT_HELLO: Final = 1

_MESSAGE_HEADER_BYTES: Final = 4

_VERSION_AND_RANDOM_BYTES: Final = 2 + 32

_SERVER_NAME: Final = 0

_HOST_NAME: Final = 0

_SESSION_TICKET: Final = 35

_PRE_SHARED_KEY: Final = 41

_EXTENSION_HEADER: Final = struct.Struct("!HH")
"""The type and the length of an extension."""

EXTENSIONS_MAX: Final = 64
"""How many extensions are searched for a ticket; browsers send about twenty."""


class ClientHelloError(ValueError):
    """The client does not open with a ClientHello."""


class ClientHelloReader:
    """Reads the ClientHello of one connection.

    Attributes:
        received: all bytes that were fed, to be forwarded.
        name: the server name once `feed` has returned True; None if the client sends none.
    """

    __slots__ = ("_message", "_position", "_record_count", "name", "received")

    def __init__(self) -> None:
        self.received = bytearray()
        self.name: str | None = None
        self._message = bytearray()
        self._position = 0
        self._record_count = 0

    def feed(self, chunk: bytes) -> bool:
        """Read the next bytes, and return whether the message is complete.

        Raises:
            ClientHelloError: the bytes are not a ClientHello.
        """
        self.received += chunk
        while self._read_record():
            if self._record_count == RECORDS_MAX:
                raise ClientHelloError("the ClientHello is split into too many records")
            self._record_count += 1
            if self._is_complete():
                self.name = _server_name(bytes(self._message[_MESSAGE_HEADER_BYTES:]))
                return True
        return False

    def _read_record(self) -> bool:
        """Append the content of the next record to the message; return False if it is partial."""
        begin = self._position
        header = self.received[begin : begin + _RECORD_HEADER_BYTES]
        # Report errors as soon as the first bytes show them.
        if header and header[0] != _HANDSHAKE:
            raise ClientHelloError("not a TLS handshake")
        if len(header) > 1 and header[1] != _MAJOR_VERSION:
            raise ClientHelloError("unknown TLS version")
        if len(header) < _RECORD_HEADER_BYTES:
            return False
        size = int.from_bytes(header[3:], "big")
        if not 0 < size <= _RECORD_BYTES_MAX:
            raise ClientHelloError("a TLS record has an invalid size")
        content_start = begin + _RECORD_HEADER_BYTES
        if len(self.received) < content_start + size:
            return False
        self._message += self.received[content_start : content_start + size]
        self._position = content_start + size
        return True

    def _is_complete(self) -> bool:
        message = self._message
        if message[0] != _CLIENT_HELLO:
            raise ClientHelloError("the first message is not a ClientHello")
        if len(message) < _MESSAGE_HEADER_BYTES:
            return False
        size = int.from_bytes(message[1:_MESSAGE_HEADER_BYTES], "big")
        if size > HELLO_BYTES_MAX:
            raise ClientHelloError("the ClientHello is too large")
        if len(message) > _MESSAGE_HEADER_BYTES + size:
            raise ClientHelloError("extra bytes after the ClientHello")
        return len(message) == _MESSAGE_HEADER_BYTES + size


class _FieldCursor:
    """Reads the fields of a TLS message. A vector is a length followed by that many bytes."""

    def __init__(self, message: bytes) -> None:
        self._message = message
        self._position = 0

    def __bool__(self) -> bool:
        """Return whether anything is left."""
        return self._position < len(self._message)

    def read(self, size: int) -> bytes:
        end = self._position + size
        if end > len(self._message):
            raise ClientHelloError("a length field exceeds the ClientHello")
        field_bytes = self._message[self._position : end]
        self._position = end
        return field_bytes

    def number(self, size: int) -> int:
        return int.from_bytes(self.read(size), "big")

    def vector(self, length_bytes: int) -> bytes:
        return self.read(self.number(length_bytes))


def _server_name(hello: bytes) -> str | None:
    fields = _FieldCursor(hello)
    fields.read(_VERSION_AND_RANDOM_BYTES)
    fields.vector(1)  # session id
    fields.vector(2)  # cipher suites
    fields.vector(1)  # compression methods
    if not fields:  # Extensions are optional.
        return None
    extensions = _FieldCursor(fields.vector(2))
    if fields:
        raise ClientHelloError("extra bytes after the extensions")
    name: str | None = None
    has_name_extension = False
    while extensions:
        extension_type = extensions.number(2)
        content = extensions.vector(2)
        if extension_type == _SERVER_NAME:
            if has_name_extension:
                raise ClientHelloError("two lists of server names")
            has_name_extension = True
            name = _host_name(content)
    return name


def offers_ticket(record: bytes) -> bool:
    """Return whether the ClientHello that begins with `record` asks to resume a session.

    This is only a cheap hint, by which an overloaded node prefers returning clients: it validates
    nothing, and accepts any bytes.
    """
    offset = _RECORD_HEADER_BYTES + _MESSAGE_HEADER_BYTES + _VERSION_AND_RANDOM_BYTES
    try:
        offset += 1 + record[offset]  # session id
        offset += 2 + (record[offset] << 8 | record[offset + 1])  # cipher suites
        offset += 1 + record[offset] + 2  # compression methods, and the length of the extensions
        for _ in range(EXTENSIONS_MAX):
            extension_type, size = _EXTENSION_HEADER.unpack_from(record, offset)
            # An empty session_ticket extension only asks for a new ticket.
            if size and extension_type in (_SESSION_TICKET, _PRE_SHARED_KEY):
                return True
            offset += 4 + size
    except IndexError, struct.error:
        pass
    return False


def _host_name(content: bytes) -> str | None:
    """Return the name in a server_name extension; None if it has no valid DNS name."""
    extension = _FieldCursor(content)
    names = _FieldCursor(extension.vector(2))
    if extension or not names:
        raise ClientHelloError("a malformed list of server names")
    host_name: str | None = None
    while names:
        name_type = names.number(1)
        name = names.vector(2)
        if name_type != _HOST_NAME:
            continue
        if host_name is not None:
            raise ClientHelloError("two server names")
        host_name = name.decode("latin-1").lower().removesuffix(".")
    return host_name if host_name is not None and is_dns_name(host_name) else None


# Server names ------------------------------------------------------------------------------


DNS_NAME_BYTES_MAX: Final = 253
"""The longest DNS name as text (RFC 1035 2.3.4)."""

_LABEL = r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"

DNS_NAME: Final = rf"{_LABEL}(?:\.{_LABEL})*"
"""A regular expression for a DNS name in its ASCII form."""

DNS_PATTERN: Final = rf"(?:\*\.{_LABEL}\.)?{DNS_NAME}"
"""A regular expression for a name that may start with `*.`, followed by at least two labels."""


def is_dns_name(name: str) -> bool:
    """Return whether `name` can be a DNS name in its ASCII form."""
    return len(name) <= DNS_NAME_BYTES_MAX and re.fullmatch(DNS_NAME, name) is not None


class ServerNames[T]:
    """Maps server names to values by exact and wildcard patterns; an exact match wins."""

    __slots__ = ("_exact", "_wildcards")

    def __init__(self, patterns: Mapping[str, T]) -> None:
        """Index `patterns`, written as in a certificate: `www.example.com` or `*.example.com`."""
        self._exact: dict[str, T] = {}
        self._wildcards: dict[str, T] = {}
        for pattern, target in patterns.items():
            if pattern.startswith("*."):
                self._wildcards[pattern[2:].lower()] = target
            else:
                self._exact[pattern.lower()] = target

    def find(self, name: str) -> T | None:
        """Return the target for `name`, or None if no pattern matches."""
        name = name.lower().removesuffix(".")
        found = self._exact.get(name)
        if found is None and self._wildcards:
            found = self._wildcards.get(name.partition(".")[2])
        return found


# Keys of session tickets -------------------------------------------------------------------


TICKET_PERIOD_S: Final = 3_600
"""How long one key is used to encrypt new tickets."""

TICKET_LIFETIME_S: Final = 2 * TICKET_PERIOD_S
"""How long a session may be resumed; clients are told this limit."""

PERIODS_BEHIND: Final = TICKET_LIFETIME_S // TICKET_PERIOD_S + 1
"""The number of earlier periods whose keys still decrypt tickets. They cover the lifetime of a
session, and clocks that differ.
"""

PERIODS_AHEAD: Final = 1
"""The number of later periods whose keys already decrypt tickets, for clocks that differ."""

TICKET_NAME_BYTES: Final = 16

CIPHER_KEY_BYTES: Final = 32

MAC_KEY_BYTES: Final = 32

_KEY_LAYOUT: Final = struct.Struct(f"{TICKET_NAME_BYTES}s{CIPHER_KEY_BYTES}s{MAC_KEY_BYTES}s")


@dataclass(frozen=True, slots=True)
class TicketKey:
    """The key of one period under one secret.

    Attributes:
        name: precedes each ticket in the clear; reveals only whether two tickets have the same key.
        cipher: the key for AES-256-CBC.
        mac: the key for HMAC-SHA256.
    """

    name: bytes
    cipher: bytes = field(repr=False)
    mac: bytes = field(repr=False)


class TicketKeys:
    """The ticket keys of one listener."""

    def __init__(self, secrets: Sequence[bytes], *, purpose: bytes) -> None:
        """Create the keys of a listener.

        Args:
            secrets: at least one secret. The first one encrypts tickets, and all that are as long
                as the first decrypt them. Secrets of another length are only for cookies: if they
                decrypted tickets, anybody who stole one could forge tickets with it.
            purpose: identifies the listener, because what one listener has verified about a client,
                such as its certificate, must not be accepted by another one.
        """
        self._secrets = tuple(secrets)
        self._purpose = purpose
        self._period = -1
        self._keys: dict[bytes, TicketKey] = {}
        self._encryption_key = TicketKey(b"", b"", b"")

    def replace_secrets(self, secrets: Sequence[bytes]) -> None:
        """Derive the keys from these secrets from now on; see `__init__`."""
        self._secrets = tuple(secrets)
        # No period has this number, so `_rotate` derives the keys anew.
        self._period = -1

    def encryption_key(self, now: float) -> TicketKey:
        """Return the key that encrypts new tickets at `now`, in seconds of wall-clock time."""
        self._rotate(now)
        return self._encryption_key

    def decryption_key(self, name: bytes, now: float) -> TicketKey | None:
        """Return the key called `name` to decrypt a ticket; None if it is unknown or expired."""
        self._rotate(now)
        return self._keys.get(name)

    def _rotate(self, now: float) -> None:
        """Derive the keys for the period of `now`, unless that has been done."""
        period = int(now) // TICKET_PERIOD_S
        if period == self._period:
            return
        self._period = period
        self._encryption_key = self._derive_key(self._secrets[0], period)
        self._keys = {
            key.name: key
            for secret in self._secrets
            if len(secret) == len(self._secrets[0])
            for key_period in range(period - PERIODS_BEHIND, period + PERIODS_AHEAD + 1)
            for key in (self._derive_key(secret, key_period),)
        }

    def _derive_key(self, secret: bytes, period: int) -> TicketKey:
        purpose = b"meshlb tls ticket %d %b" % (period, self._purpose)
        parts = _KEY_LAYOUT.unpack(
            derive(secret, salt=b"", purpose=purpose, size_bytes=_KEY_LAYOUT.size)
        )
        return TicketKey(*parts)
