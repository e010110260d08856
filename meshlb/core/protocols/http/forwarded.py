"""Finds the real client behind proxies, and writes the `X-Forwarded-*` headers for the backend.

Suppose 10.0.0.5 sends `X-Forwarded-For: 192.0.2.1`. If it is in `trusted_proxies`, the client is
192.0.2.1, and the backend gets `192.0.2.1, 10.0.0.5`. Otherwise the header is dropped, and the
client is 10.0.0.5. `request` has already taken these headers out of the head.

A proxy writes either `X-Forwarded-For` or `Forwarded` (RFC 7239), seldom both, and passes the other
field on as its client sent it. So if both fields are present and name different clients, the field
that this proxy has sent alone at other times is used; until that is known, neither is.

Forwarded is read from its end, because the nearest proxy has written the last element. The syntax
is that of RFC 7239 section 4, a little more lenient: some proxies leave out the quotes that an IPv6
address or a port needs. Anybody may have written the text in front of an element, but no such text
can hide the element, for example by an open quote.

`Forwarding.facts` is the entry point. In the code, `stated` is the forwarding headers by name, the
*list* is `X-Forwarded-For`, the *elements* are `Forwarded`, and an *account* is the `StatedClient`
that one of these two describes.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import field
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple

from meshlb.bounded import BriefCache, cache
from meshlb.core.access.networks import Networks
from meshlb.core.protocols.http.fields import TOKEN_CHAR, field_value, hyphenated
from meshlb.core.protocols.http.request import RequestHead, is_host
from meshlb.core.protocols.tls.client_identity import TlsClient
from meshlb.records import dataclass

Ip = IPv4Address | IPv6Address

CLIENTS_MAX: Final = 8_192
"""The most clients whose facts are cached; beyond that, the cache is emptied."""

_LISTS: Final = b"x-forwarded-for"

_ELEMENTS: Final = b"forwarded"
"""The fields to which every proxy on the way appends an element."""

TELL_OF_TLS: Final = (
    b"x-forwarded-proto",
    b"x-forwarded-protocol",
    b"x-forwarded-scheme",
    b"x-forwarded-ssl",
    b"front-end-https",
    b"x-url-scheme",
)
"""The fields by which proxies state that they terminated TLS. If there are several values, the
first one is about the client."""

_HOST_LINE: Final = b"X-Forwarded-Host: "

_SECURE: Final = frozenset((b"https", b"on", b"ssl", b"wss"))
"""The values of these fields that mean TLS."""

_names_address = re.compile(
    rb"(?:.+-)?(?:(?:(?:client|host|peer|real|remote|socket|source|user)?(?:ip(?:v[46])?"
    rb"|addr(?:ess)?))|forwarded|(?:forwarded|proxied)-for)"
).fullmatch
"""Matches the fields by which proxies and clouds state the client's address: X-Real-IP,
True-Client-IP, CF-Connecting-IPv6, X-Azure-ClientIP, X-Envoy-External-Address and the like."""

_PORT = rb":(?:[0-9]{1,5}|_[A-Za-z0-9._-]+)"

_with_port = re.compile(rb"([0-9.]+)%b|\[([0-9A-Fa-f:.]+)\](?:%b)?" % (_PORT, _PORT)).fullmatch
"""Matches an address followed by the client's port, as IIS and Azure write it. The port may be an
identifier (RFC 7239 section 6)."""


@dataclass(slots=True)
class StatedClient:
    """The client of a request as proxies describe it.

    Attributes:
        hops: the addresses from the client's own to the one in front of the nearest proxy.
        is_final: whether the search has ended at an untrusted hop, or at an item that is not an
            address. False if the header names only trusted proxies.
        proto: the protocol that the client speaks; None if no proxy states it.
        host: the host that the client asked for; None if no proxy states it.
    """

    hops: list[bytes] = field(default_factory=list)
    is_final: bool = False
    proto: bytes | None = None
    host: bytes | None = None


class ClientFacts(NamedTuple):
    """The client of a request, as routes, access and sticky rules, placeholders and logs see it.

    The C code reads the fields in this order.
    """

    address: bytes
    """The address of the client itself; see `Forwarding.origin`. It is a `TlsClient` if the
    connection was asked for a client certificate."""
    secure: bool
    """Whether the client itself uses TLS."""
    lines: bytes
    """The lines that describe it to a backend, each with its CRLF."""
    is_relayed: bool
    """Whether a trusted proxy has passed the request on."""


class Forwarding:
    """Finds out the facts about the client of a request, for one listener."""

    def __init__(self, trusted: Iterable[str] = ()) -> None:
        """`trusted` are the networks of the proxies whose forwarding headers are believed."""
        self._trusted = Networks.of(trusted)
        self._direct: BriefCache[tuple[bytes, bytes, bool], ClientFacts] = BriefCache()
        self._trusts: BriefCache[bytes, bool] = BriefCache()
        self._writes: dict[bytes, bytes] = {}
        """Proxy address -> the header that it has sent alone, `x-forwarded-for` or `forwarded`;
        empty if it has sent each of them alone."""

    def facts(self, peer: bytes, request: RequestHead, *, secure: bool = False) -> ClientFacts:
        """Return the facts about the client of `request`.

        Args:
            peer: the address at the other end of the connection, as text.
            secure: whether the connection uses TLS.
        """
        if self._trusted and self.is_trusted(peer):
            stated, account = self._read_stated(peer, request)
            secure = _is_secure(stated, account, request, secure)
            if not request.forwarded:
                return ClientFacts(peer, secure, _own(peer, request.host, secure), True)
            lines = _appended(peer, request, stated, account, secure)
            origin = self.origin(peer, request)
            return ClientFacts(
                peer.at(origin) if type(peer) is TlsClient else origin, secure, lines, True
            )
        if type(peer) is TlsClient:  # Others at the same address have other certificates.
            return ClientFacts(peer, secure, _own(peer, request.host, secure), False)
        key = peer, request.host, secure
        facts = self._direct.get(key)
        if facts is None:
            facts = ClientFacts(peer, secure, _own(peer, request.host, secure), False)
            self._direct.keep(key, facts, CLIENTS_MAX)
        return facts

    def is_trusted(self, client: bytes) -> bool:
        """Return whether `client` is a trusted proxy; False for a text that is not an address."""
        if not self._trusted:
            return False
        trusts = self._trusts.get(client)
        if trusts is None:
            trusts = self._trusts.keep(client, self._look_up_trust(client), CLIENTS_MAX)
        return trusts

    def origin(self, client: bytes, request: RequestHead) -> bytes:
        """Return the address of the client itself: the last hop that is not a trusted proxy.

        If an item is not an address, the proxy that wrote it is the last known hop.
        """
        if not request.forwarded or not self.is_trusted(client):
            return client
        hops = self._read_client(client, dict(request.forwarded))[1].hops
        return hops[0] if hops else client

    def _look_up_trust(self, client: bytes) -> bool:
        address = parse_address(client)
        return address is not None and self._trusted.has(address)

    def _read_stated(
        self, client: bytes, request: RequestHead
    ) -> tuple[dict[bytes, bytes], StatedClient | None]:
        """Like `_read_client`, but parse nothing (None) unless there is a Forwarded header."""
        stated = dict(request.forwarded)
        return self._read_client(client, stated) if _ELEMENTS in stated else (stated, None)

    def _read_client(
        self, client: bytes, stated: dict[bytes, bytes]
    ) -> tuple[dict[bytes, bytes], StatedClient]:
        """Return the headers that the trusted proxy `client` wrote, and the client they name."""
        listed = stated.get(_LISTS)
        elements = stated.get(_ELEMENTS)
        if elements is None:
            if listed is not None:
                self._note(client, _LISTS)
            return stated, self._read_list(listed or b"")
        if listed is None:
            self._note(client, _ELEMENTS)
            return stated, self._read_elements(elements)
        by_list = self._read_list(listed)
        by_elements = self._read_elements(elements)
        if by_elements.is_final and not by_list.is_final:
            return stated, by_elements
        if not by_elements.is_final or by_list.hops[:1] == by_elements.hops[:1]:
            # Do not use the host: if the proxy writes only the list, the host comes from the
            # client.
            by_list.proto = by_elements.proto
            return stated, by_list
        writes = self._writes.get(client)
        others = {name: stated[name] for name in stated if name not in (_LISTS, _ELEMENTS)}
        if writes == _LISTS:
            return {_LISTS: listed, **others}, by_list
        if writes == _ELEMENTS:
            return {_ELEMENTS: elements, **others}, by_elements
        return others, StatedClient()

    def _note(self, client: bytes, name: bytes) -> None:
        """Record that the proxy `client` has sent the header `name` without the other one."""
        writes = self._writes.get(client)
        if writes is None:
            cache(self._writes, client, name, CLIENTS_MAX)
        elif writes != name:
            self._writes[client] = b""

    def _read_list(self, listed: bytes) -> StatedClient:
        account = StatedClient()
        for item in reversed(listed.split(b",")):
            item = item.strip(b" \t")
            if item and self._ends_at(item, account):
                break
        return account

    def _read_elements(self, elements: bytes) -> StatedClient:
        account = StatedClient()
        for element in elements_from_the_last(elements):
            node = element.get(b"for")
            account.proto = element.get(b"proto", account.proto)
            if node is None:
                break
            account.host = element.get(b"host", account.host)
            if self._ends_at(node, account):
                break
        return account

    def _ends_at(self, node: bytes, account: StatedClient) -> bool:
        """Add `node`, the next hop away from here; return whether no hop beyond it can be known."""
        address = _address_of(node)
        if address is not None:
            hop = str(address).encode()
            account.hops.insert(0, hop)
            if self.is_trusted(hop):
                return False
        account.is_final = True
        return True


def _appended(
    client: bytes,
    request: RequestHead,
    stated: dict[bytes, bytes],
    account: StatedClient | None,
    secure: bool,
) -> bytes:
    """Return the lines that the trusted proxy `client` has sent, with that proxy appended."""
    lines = []
    listed = stated.get(_LISTS)
    elements = stated.get(_ELEMENTS)
    if listed is None:
        listed = b", ".join(account.hops) if account is not None else b""
    lines.append((_LISTS, listed + b", " + client if listed else client))
    if elements is not None:
        lines.append((_ELEMENTS, elements + b", for=" + _forwarded_node(client)))
    others = {name: stated[name] for name in stated if name not in (_LISTS, _ELEMENTS)}
    if b"x-forwarded-proto" not in others:
        others[b"x-forwarded-proto"] = _proto(secure)
    host = account.host if account is not None else None
    if host is None or is_host(host) is None:
        host = request.host
    if host:
        others.setdefault(b"x-forwarded-host", host)
    lines.extend(others.items())
    return b"".join([b"%b: %b\r\n" % (name.title(), value) for name, value in lines])


def names_client_address(name: bytes) -> bool:
    """Return whether some service takes the field `name` for the address of a client."""
    return _names_address(hyphenated(name)) is not None


def with_client_address(lines: bytes, client: bytes) -> bytes:
    """Return the field `lines` of a request with `client` as the only client address in them.

    Services that rely on the address differ in the field that they read, and many take the first
    item of a list, which anybody may have written.
    """
    added = [b"X-Real-IP: %b\r\n" % client]
    for line in lines.split(b"\r\n")[:-1]:
        name = line.partition(b":")[0]
        folded = hyphenated(name)
        if folded == _ELEMENTS:
            host, proto = (
                field_value(b"\n" + lines, b"x-forwarded-" + each) or b""
                for each in (b"host", b"proto")
            )
            # A trusted proxy may have passed these on from a client; they must add no parameter.
            host = as_parameter(host)
            proto = proto.partition(b",")[0].strip()
            if not proto.isalpha():
                proto = b"http"
            element = b'for=%b;host="%b";proto=%b' % (_forwarded_node(client), host, proto)
            added.append(b"Forwarded: %b\r\n" % element)
        elif not names_client_address(name):
            added.append(line + b"\r\n")
        elif folded != b"x-real-ip":
            added.append(b"%b: %b\r\n" % (name, client))
    return b"".join(added)


def count_proxies(client: ClientFacts) -> int:
    """Return how many items follow the client in `X-Forwarded-For`; 0 if it is not among them."""
    wanted = parse_address(client.address)
    listed = field_value(b"\n" + client.lines, _LISTS) or b""
    items = filter(None, [item.strip(b" \t") for item in reversed(listed.split(b","))])
    for count, item in enumerate(items):
        address = _address_of(item)
        if address is None:
            break
        if address == wanted:
            return count
    return 0


def as_parameter(host: bytes) -> bytes:
    """Return `host`, or nothing if it could add a parameter to an element of `Forwarded`."""
    return b"" if is_host(host) is None or b"=" in host else host


def _own(client: bytes, host: bytes, secure: bool) -> bytes:
    """Return the `X-Forwarded-*` lines for a request without trusted forwarding headers."""
    lines = b"X-Forwarded-For: %b\r\nX-Forwarded-Proto: %b\r\n" % (client, _proto(secure))
    return b"%b%b%b\r\n" % (lines, _HOST_LINE, host) if host else lines


def _is_secure(
    stated: dict[bytes, bytes], account: StatedClient | None, request: RequestHead, secure: bool
) -> bool:
    """Return whether a trusted proxy's client uses TLS, or `secure` if the proxy does not say."""
    if account is not None and account.proto is not None and b"x-forwarded-for" not in stated:
        return account.proto.lower() in (b"https", b"wss")
    for name in TELL_OF_TLS:
        value = stated.get(name) if name.startswith(b"x-forwarded-") else request.field(name)
        if value:
            return value.partition(b",")[0].strip(b" \t").lower() in _SECURE
    if account is not None and account.proto is not None:
        return account.proto.lower() in (b"https", b"wss")
    return secure


def _proto(secure: bool) -> bytes:
    return b"https" if secure else b"http"


def _forwarded_node(client: bytes) -> bytes:
    """Return an address in the form of RFC 7239 section 6."""
    return b'"[%b]"' % client if b":" in client else client


# Addresses, and the syntax of Forwarded ----------------------------------------------------


def as_ip(text: str) -> Ip | None:
    """Return the address in `text`, or None if it is another text, such as a name."""
    try:
        return ip_address(text)
    except ValueError:
        return None


def parse_address(text: bytes) -> Ip | None:
    """Return the address in `text`, with a mapped IPv4 address unmapped, or None for other text."""
    try:
        return unmapped(ip_address(text.decode("ascii")))
    except ValueError:
        return None


def _address_of(node: bytes) -> Ip | None:
    """Return the address in an item of a forwarding header, which may also have a port."""
    match = _with_port(node)
    return parse_address(node if match is None else match[1] or match[2])


def unmapped(address: Ip) -> Ip:
    """Return the IPv4 address that is mapped into `address`, or else `address` itself."""
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


COMMAS_MAX: Final = 4
"""The maximum number of commas in the quoted strings of one element."""

_QUOTED = rb'"(?>(?:[^"\\]|\\.)*)"'

_PAIR = TOKEN_CHAR + rb"++[ \t]*+=[ \t]*+(?:" + _QUOTED + rb'|[^\s",;\\]*+)'

_is_element = re.compile(rb"[ \t;]*+(?>(?:" + _PAIR + rb"[ \t]*+(?:;[ \t;]*+|\Z))*)").fullmatch

_pairs = re.compile(
    rb"(" + TOKEN_CHAR + rb'++)[ \t]*+=[ \t]*+(?:"((?>(?:[^"\\]|\\.)*))"|([^\s",;\\]*+))'
).findall

_escaped = re.compile(rb"\\(.)", re.DOTALL)


def elements_from_the_last(value: bytes) -> Iterator[dict[bytes, bytes]]:
    """Yield the parameters of each element by lower-case name, starting with the last element.

    Empty elements are skipped. A malformed element ends the search, because nobody knows who wrote
    it.

    Args:
        value: the value of the field; several fields are joined by commas.
    """
    end = len(value)
    while end >= 0:
        begin = end
        for _ in range(COMMAS_MAX + 1):
            begin = value.rfind(b",", 0, begin)
            element = value[begin + 1 : end]
            if begin < 0 or _is_element(element):
                break
        if not _is_element(element):
            return
        pairs = {
            name.lower(): _escaped.sub(rb"\1", quoted) or bare
            for name, quoted, bare in _pairs(element)
        }
        if pairs:
            yield pairs
        end = begin
