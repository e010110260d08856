"""Reads and writes PROXY protocol headers, which name the real client of a connection.

Version 1 is a line of text, and version 2 is binary. This module knows neither sockets nor which
peers are trusted: any program that can connect to a listener for such headers can write anything
into one.

Spec: "The PROXY protocol, versions 1 & 2" (HAProxy, doc/proxy-protocol.txt, 2020/03/05).
"""

import enum
import ipaddress
import re
import struct
from collections.abc import Collection, Iterator

from meshlb.core.protocols.http.forwarded import Ip, unmapped
from meshlb.model import Address
from meshlb.records import dataclass

LINE_BYTES_MAX = 107
"""The longest header of version 1, with its CRLF."""

SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
_V2_HEAD = struct.Struct("!12sBBH")
"""The fixed start of a version 2 header: the signature, version and command, address family and
transport, and the length of the rest.
"""
_V1_PREFIX = b"PROXY "

_LOCAL, _PROXY = 0x20, 0x21  # The commands, with the version 2 in the upper four bits.
_UNSPECIFIED, _STREAM, _DATAGRAM = range(3)
_NO_FAMILY, _INET, _INET6, _UNIX = range(4)
_PORTS = struct.Struct("!HH")
_IP_BYTES = {_INET: 4, _INET6: 16}
_UNIX_BYTES = 216
"""The size of the two paths in a header for a Unix socket."""

_TLV = struct.Struct("!BH")
"""The start of an extension (type-length-value): its type and its length."""
_AUTHORITY_TLV = 0x02
_CRC32C_TLV = 0x03
_SSL_TLV = 0x20
_SSL_VERSION_TLV = 0x21
_SSL_CN_TLV = 0x22
_SSL = struct.Struct("!BI")
"""The start of the TLS extension: flags, and the result of the verification of a certificate."""

_CLIENT_SSL = 0x01
"""The flag of a client that connected by TLS; the extension may be present without it."""
_CLIENT_CERT_CONN = 0x02
"""The flag of a client that has presented a certificate on this very connection."""
_CLIENT_CERT_SESS = 0x04
"""The flag of a client that has presented one in its TLS session, which may have been resumed."""

_VERIFIED, _NOT_VERIFIED = 0, 1
"""The results of the verification. HAProxy reports 0 for a client without a certificate too, which
admits that client at a backend that reads only the result.
"""

_match_v1_line = re.compile(
    rb"PROXY TCP([46]) ([0-9A-Fa-f:.]{2,45}) ([0-9A-Fa-f:.]{2,45})"
    rb" (0|[1-9][0-9]{0,4}) (0|[1-9][0-9]{0,4})\r\n"
).fullmatch

_PORT_MAX = 65_535


class ProxyVersion(enum.StrEnum):
    """The version in which a header is written."""

    V1 = "v1"
    V2 = "v2"


class ProxyTlv(enum.StrEnum):
    """The extensions that can describe a client's TLS; `SSL_CN` includes `SSL`."""

    SSL = "ssl"
    SSL_CN = "ssl-cn"
    AUTHORITY = "authority"


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientTls:
    """What a client's handshake with this node has established; unknown texts are empty.

    Attributes:
        version: the TLS version, such as `TLSv1.3`.
        server_name: the name that the client has asked for by SNI.
        is_verified: whether the client has a certificate, which this node has verified.
        is_resumed: whether the handshake has resumed a session.
        common_name: the common name in the verified certificate, in UTF-8.
    """

    version: bytes
    server_name: bytes
    is_verified: bool
    is_resumed: bool
    common_name: bytes


class ProxyHeaderError(ValueError):
    """The connection does not start with a valid PROXY header, and cannot be used."""


@dataclass(frozen=True, slots=True)
class AddressPair:
    """The source and the destination of the connection that a client opened.

    Attributes:
        source: the address of the client.
        destination: the address to which the client connected.
        secure: whether a proxy in front has reported that it terminated TLS on this connection.
    """

    source: Address
    destination: Address
    secure: bool = False


@dataclass(frozen=True, slots=True)
class ProxyHeader:
    """A header that was read.

    Attributes:
        size_bytes: the size of the header in the stream.
        address_pair: the addresses in the header; None if it has none (`UNKNOWN`, `LOCAL`, a Unix
            socket), so that the addresses of the connection itself are used.
    """

    size_bytes: int
    address_pair: AddressPair | None


def read_header(received: bytes) -> ProxyHeader | None:
    """Parse the header in the first bytes of a connection; return None if more are needed.

    Raises:
        ProxyHeaderError: there is no header, or a malformed one.
    """
    if received.startswith(SIGNATURE):
        return _read_v2(received)
    if received.startswith(_V1_PREFIX):
        return _read_v1(received)
    if SIGNATURE.startswith(received) or _V1_PREFIX.startswith(received):
        return None
    raise ProxyHeaderError("the connection does not begin with a PROXY header")


def missing_bytes(received: bytes | bytearray) -> int:
    """Return how many more bytes the header needs that starts with `received`, or 0 if unknown.

    Only version 2 declares its length. That can be up to 64 KiB, because the header may carry a
    client's whole certificate.
    """
    if len(received) < _V2_HEAD.size or not received.startswith(SIGNATURE):
        return 0
    length: int = _V2_HEAD.unpack_from(received)[3]
    return max(0, _V2_HEAD.size + length - len(received))


def write_header(version: ProxyVersion, address_pair: AddressPair, tlvs: bytes = b"") -> bytes:
    """Return the header that names `address_pair` to a backend; only version 2 has the `tlvs`."""
    source, destination = (
        # A link-local address may have a zone, which has no meaning on other machines.
        ipaddress.ip_address(address.host.partition("%")[0])
        for address in (address_pair.source, address_pair.destination)
    )
    ports = address_pair.source.port, address_pair.destination.port
    if source.version != destination.version:
        # A header has one address family for both addresses.
        source = _as_ipv6(source)
        destination = _as_ipv6(destination)
    if version is ProxyVersion.V1:
        return b"PROXY TCP%d %b %b %d %d\r\n" % (
            source.version,
            str(source).encode(),
            str(destination).encode(),
            *ports,
        )
    family = _INET if source.version == 4 else _INET6
    addresses = source.packed + destination.packed + _PORTS.pack(*ports)
    return _pack_v2(_PROXY, family << 4 | _STREAM, addresses + tlvs)


def write_tlvs(wanted: Collection[ProxyTlv], tls: ClientTls | None) -> bytes:
    """Return the `wanted` extensions in HAProxy's order; `tls` is None for a client without TLS."""
    tlvs = b""
    if ProxyTlv.AUTHORITY in wanted and tls is not None:
        tlvs += _pack_tlv(_AUTHORITY_TLV, tls.server_name)
    if ProxyTlv.SSL in wanted or ProxyTlv.SSL_CN in wanted:
        tlvs += _pack_tlv(_SSL_TLV, _ssl_value(tls, has_name=ProxyTlv.SSL_CN in wanted))
    return tlvs


def _ssl_value(tls: ClientTls | None, *, has_name: bool) -> bytes:
    if tls is None:
        return _SSL.pack(0, _NOT_VERIFIED)
    version = _pack_tlv(_SSL_VERSION_TLV, tls.version)
    if not tls.is_verified:
        return _SSL.pack(_CLIENT_SSL, _NOT_VERIFIED) + version
    flags = _CLIENT_SSL | _CLIENT_CERT_SESS | (0 if tls.is_resumed else _CLIENT_CERT_CONN)
    name = _pack_tlv(_SSL_CN_TLV, tls.common_name) if has_name else b""
    return _SSL.pack(flags, _VERIFIED) + version + name


def _pack_tlv(tlv_type: int, value: bytes) -> bytes:
    """Return one extension; an empty value is left out."""
    return _TLV.pack(tlv_type, len(value)) + value if value else b""


def write_own_header(version: ProxyVersion, address_pair: AddressPair | None = None) -> bytes:
    """Return the header for a connection that serves no client, such as a health probe.

    Version 2 has the command `LOCAL` for this. Version 1 has only `UNKNOWN`, which some servers
    refuse, so it names the addresses of the connection itself if possible.

    Args:
        address_pair: the addresses of that connection; None if they are not known.
    """
    if version is ProxyVersion.V1:
        return b"PROXY UNKNOWN\r\n" if address_pair is None else write_header(version, address_pair)
    return _pack_v2(_LOCAL, 0, b"")


def crc32c(content: bytes) -> int:
    """Return the CRC-32C checksum (Castagnoli, RFC 3720)."""
    crc = 0xFFFFFFFF
    for byte in content:
        crc = crc >> 8 ^ _CRC32C[(crc ^ byte) & 0xFF]
    return crc ^ 0xFFFFFFFF


def _crc32c_table() -> tuple[int, ...]:
    table = []
    for crc in range(256):
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
        table.append(crc)
    return tuple(table)


_CRC32C = _crc32c_table()


def _read_v1(received: bytes) -> ProxyHeader | None:
    end = received.find(b"\n", 0, LINE_BYTES_MAX)
    if end < 0:
        if len(received) >= LINE_BYTES_MAX:
            raise ProxyHeaderError("the PROXY line is too long")
        return None
    line = received[: end + 1]
    # The rest of a line with `UNKNOWN` is ignored.
    if line.startswith(b"PROXY UNKNOWN") and line[13:14] in b" \r" and line.endswith(b"\r\n"):
        return ProxyHeader(len(line), None)
    match = _match_v1_line(line)
    if match is None:
        raise ProxyHeaderError("the PROXY line is malformed")
    family, *hosts = match.groups()[:3]
    ports = [int(port) for port in match.groups()[3:]]
    address_class = ipaddress.IPv4Address if family == b"4" else ipaddress.IPv6Address
    try:
        source, destination = (address_class(host.decode()) for host in hosts)
    except ValueError:
        raise ProxyHeaderError("an address of the PROXY line is malformed") from None
    if max(ports) > _PORT_MAX:
        raise ProxyHeaderError("a port of the PROXY line is malformed")
    return ProxyHeader(len(line), _address_pair(source, destination, ports[0], ports[1]))


def _read_v2(received: bytes) -> ProxyHeader | None:
    if len(received) < _V2_HEAD.size:
        return None
    _, command, protocol, length = _V2_HEAD.unpack_from(received)
    if command not in (_LOCAL, _PROXY):
        raise ProxyHeaderError("the PROXY header has an unknown version or command")
    size = _V2_HEAD.size + length
    if len(received) < size:
        return None

    header = received[:size]
    family = protocol >> 4
    transport = protocol & 0x0F
    if command == _LOCAL:
        return ProxyHeader(size, None)  # whatever follows is ignored (2.2)
    if family > _UNIX or transport > _DATAGRAM:
        raise ProxyHeaderError("the PROXY header has an unknown address family")
    if family == _NO_FAMILY or transport == _UNSPECIFIED:
        # What follows has no defined form, so not even a checksum can be found in it.
        return ProxyHeader(size, None)

    addresses_bytes = _UNIX_BYTES if family == _UNIX else 2 * _IP_BYTES[family] + _PORTS.size
    if length < addresses_bytes:
        raise ProxyHeaderError("the PROXY header is too short for its addresses")
    secure = _read_tlvs(header, _V2_HEAD.size + addresses_bytes)
    return ProxyHeader(size, _v2_address_pair(family, header[_V2_HEAD.size :], secure=secure))


def _v2_address_pair(family: int, block: bytes, *, secure: bool) -> AddressPair | None:
    if family == _UNIX:
        return None
    ip_bytes = _IP_BYTES[family]
    source_port, destination_port = _PORTS.unpack_from(block, 2 * ip_bytes)
    source = ipaddress.ip_address(block[:ip_bytes])
    destination = ipaddress.ip_address(block[ip_bytes : 2 * ip_bytes])
    return _address_pair(source, destination, source_port, destination_port, secure=secure)


def _read_tlvs(header: bytes, position: int) -> bool:
    """Return whether an extension states that the client used TLS; refuse a wrong checksum."""
    secure = has_checksum = False
    for tlv_type, start, end in _tlvs(header, position):
        if tlv_type == _SSL_TLV:
            secure = _client_used_tls(header[start:end]) or secure
        elif tlv_type == _CRC32C_TLV:
            # Only one is allowed, because each costs a pass over every byte.
            if has_checksum or end - start != 4:
                raise ProxyHeaderError("the checksum of the PROXY header is malformed")
            has_checksum = True
            # The checksum is computed with its own field set to zero.
            blanked = header[:start] + bytes(4) + header[end:]
            if int.from_bytes(header[start:end]) != crc32c(blanked):
                raise ProxyHeaderError("the checksum of the PROXY header is wrong")
    return secure


def _client_used_tls(value: bytes) -> bool:
    if len(value) < _SSL.size:
        raise ProxyHeaderError("the TLS extension of the PROXY header is too short")
    for _ in _tlvs(value, _SSL.size):
        pass  # version, cipher and names are not used here, but must be well-formed too
    return bool(value[0] & _CLIENT_SSL)


def _tlvs(block: bytes, position: int) -> Iterator[tuple[int, int, int]]:
    """Yield the type, start and end of each TLV from `position` on; they must fill the block."""
    while position < len(block):
        if position + _TLV.size > len(block):
            raise ProxyHeaderError("an extension of the PROXY header is cut off")
        tlv_type, length = _TLV.unpack_from(block, position)
        start = position + _TLV.size
        position = start + length
        if position > len(block):
            raise ProxyHeaderError("an extension of the PROXY header is cut off")
        yield tlv_type, start, position


def _pack_v2(command: int, protocol: int, addresses: bytes) -> bytes:
    return _V2_HEAD.pack(SIGNATURE, command, protocol, len(addresses)) + addresses


def _address_pair(
    source: Ip, destination: Ip, source_port: int, destination_port: int, *, secure: bool = False
) -> AddressPair:
    return AddressPair(
        Address(str(unmapped(source)), source_port),
        Address(str(unmapped(destination)), destination_port),
        secure,
    )


def _as_ipv6(address: Ip) -> ipaddress.IPv6Address:
    if isinstance(address, ipaddress.IPv6Address):
        return address
    return ipaddress.IPv6Address(b"\0" * 10 + b"\xff\xff" + address.packed)
