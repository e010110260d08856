"""Finds the real client behind proxies, and writes the `X-Forwarded-*` headers for the backend.

Suppose 10.0.0.5 sends `X-Forwarded-For: 192.0.2.1`. If it is in `trusted_proxies`, the client is
192.0.2.1, and the backend gets `192.0.2.1, 10.0.0.5`. Otherwise the header is dropped, and the
client is 10.0.0.5. The request parser has already taken these headers out of the lines to forward.

A proxy writes either `X-Forwarded-For` or `Forwarded` (RFC 7239), seldom both, and passes the other
header on as its client sent it. So only the listener's `client_header` is believed, and the other
one is rewritten from it. If a proxy names its client only in the other header, or writes
`unknown`, the client is `UNKNOWN_CLIENT`. It must not pass for its proxy, whose address is usually
one that access rules admit.

`Forwarded` is a comma-separated list of elements such as `for=192.0.2.1;proto=https`. It is read
from its end, because the nearest proxy has written the last element. The syntax is that of RFC 7239
section 4, a little more lenient: some proxies leave out the quotes that an IPv6 address or a port
needs. An attacker may have written the text in front of an element, but no such text can hide the
element, for example by an open quote.

`Forwarding.facts` is the entry point.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import field
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple

from meshlb.bounded import BriefCache
from meshlb.core.networks import Networks
from meshlb.core.protocols.http.fields import (
    CLIENT_ADDRESS_FIELDS,
    TOKEN_CHAR,
    field_value,
    hyphenated,
)
from meshlb.core.protocols.http.forwarded_guard import FORWARDED, X_FORWARDED_FOR, ForwardedGuard
from meshlb.core.protocols.http.request import RequestHead, is_host
from meshlb.core.protocols.tls.client_identity import TlsClient
from meshlb.records import dataclass

Ip = IPv4Address | IPv6Address

CLIENTS_MAX: Final = 8_192
"""The maximum number of addresses in each cache; a full cache is emptied."""

UNKNOWN_CLIENT: Final = b"0.0.0.0"
"""The address of a client that its proxy has not named beyond doubt.

Backends get it too. If they got no address, or a word such as `unknown`, nginx and others would
fall back on the address of a proxy.
"""

TLS_INDICATOR_HEADERS: Final = (
    b"x-forwarded-proto",
    b"x-forwarded-protocol",
    b"x-forwarded-scheme",
    b"x-forwarded-ssl",
    b"front-end-https",
    b"x-url-scheme",
)
"""The headers by which proxies report that they terminated TLS. If one has several values, the
first is about the client.
"""

_USUAL_NAMES: Final = {name.lower(): name for name in CLIENT_ADDRESS_FIELDS}

_HOST_LINE: Final = b"X-Forwarded-Host: "

_TLS_VALUES: Final = frozenset((b"https", b"on", b"ssl", b"wss"))
"""The values of these fields that mean TLS."""

_match_address_header = re.compile(
    rb"(?:.+-)?(?:(?:(?:client|host|peer|real|remote|socket|source|user)?(?:ip(?:v[46])?"
    rb"|addr(?:ess)?))|forwarded|(?:forwarded|proxied)-for)"
).fullmatch
"""Matches the names of headers in which proxies and clouds report the client's address: X-Real-IP,
True-Client-IP, CF-Connecting-IPv6, X-Azure-ClientIP, X-Envoy-External-Address and the like.
"""

_match_other_address_header = re.compile(
    rb"(?!.*(?:client|external|forwarded|host|-ip-|origin|peer|proxy|real|remote|socket|source"
    rb"|viewer)).*addr(?:ess)?"
).fullmatch
"""Matches those of these names that may mean another kind of address, such as X-Email-Address."""

_find_ip_in_value = re.compile(
    rb"(?i)\d\.\d+\.\d+\.\d|::|(?:[0-9a-f]{1,4}:){7}|localhost"
    # `inet_aton` also takes short forms such as `127.1`, `0x7f000001` and `2130706433`.
    rb"""|(?:^|[,;=])[ \t"']*[0-9][0-9a-fx.]{0,23}(?::\d+)?[ \t"']*(?:$|[,;])"""
).search
"""Finds what some program could read as an IP address in the value of a header."""

_PORT = rb":(?:[0-9]{1,5}|_[A-Za-z0-9._-]+)"

_match_address_and_port = re.compile(
    rb"([0-9.]+)%b|\[([0-9A-Fa-f:.]+)\](?:%b)?" % (_PORT, _PORT)
).fullmatch
"""Matches an address followed by the client's port, as IIS and Azure write it. The port may be an
identifier (RFC 7239 section 6)."""


@dataclass(slots=True)
class ReportedClient:
    """The client of a request according to either `X-Forwarded-For` or `Forwarded`.

    Attributes:
        hops: the addresses in the header that can be believed, starting with the client's. That is
            `UNKNOWN_CLIENT` in place of an item that is not an address.
        has_untrusted_hop: whether the search, from right to left, has ended at an untrusted hop, or
            at an item that is not an address. False if the header names only trusted proxies.
        is_from_forwarded: whether the hops come from `Forwarded`.
        proto: the protocol that the client speaks; None if no proxy reports it.
        host: the host that the client asked for; None if no proxy reports it.
    """

    hops: list[bytes] = field(default_factory=list)
    has_untrusted_hop: bool = False
    is_from_forwarded: bool = False
    proto: bytes | None = None
    host: bytes | None = None

    def hide(self) -> None:
        """Make the client unknown, because its hops may be forged."""
        self.hops = [UNKNOWN_CLIENT]

    @property
    def is_unknown(self) -> bool:
        """Whether there is a client behind the proxies, but its address is not known."""
        return self.hops[:1] == [UNKNOWN_CLIENT]


class ClientFacts(NamedTuple):
    """The client of a request, as routes, access and sticky rules, placeholders and logs see it.

    The C code reads the fields in this order.
    """

    address: bytes
    """The address of the original client: the last hop that is not a trusted proxy, or
    `UNKNOWN_CLIENT`. It is a `TlsClient` (a subclass of bytes) if the connection was asked for a
    client certificate.
    """
    secure: bool
    """Whether the original client uses TLS."""
    lines: bytes
    """The forwarding headers to send to the backend, each line with its CRLF."""
    is_via_trusted_proxy: bool
    """Whether a trusted proxy has passed the request on."""


class Forwarding:
    """Determines the original client of each request on one listener."""

    def __init__(
        self,
        trusted: Iterable[str],
        client_header: str | None,
        guard: ForwardedGuard,
        listener: str,
    ) -> None:
        """Believe the `client_header` of proxies in the networks `trusted`.

        Without a `client_header`, believe `X-Forwarded-For`, except from the proxies that `guard`
        lists under the name of the `listener`.
        """
        self._client_header = None if client_header is None else client_header.lower().encode()
        self._guard = guard
        self._listener = listener
        self._trusted = Networks.of(trusted)
        self._direct_clients: BriefCache[tuple[bytes, bytes, bool], ClientFacts] = BriefCache()
        """A cache for clients that are not trusted proxies, by (address, host, uses TLS)."""
        self._trust_cache: BriefCache[bytes, bool] = BriefCache()

    def facts(
        self, peer: bytes, request: RequestHead, *, secure: bool = False, is_new: bool = True
    ) -> ClientFacts:
        """Return the original client of `request`, and the forwarding headers for the backend.

        Args:
            peer: the address at the other end of the connection, as text.
            secure: whether the connection uses TLS.
            is_new: False for the recorded request of an open connection, which does not show what
                its proxy writes today.
        """
        if self._trusted and self.is_trusted(peer):
            if not request.forwarding_headers:
                # The request is the proxy's own, such as a health check.
                secure = _is_secure({}, ReportedClient(), request, secure)
                return ClientFacts(peer, secure, _direct_lines(peer, request.host, secure), True)
            headers = dict(request.forwarding_headers)
            if self._client_header is None:
                reported_client = self._read_guarded(peer, headers, is_new=is_new)
            else:
                reported_client = self._read_configured(self._client_header, headers)
            secure = _is_secure(headers, reported_client, request, secure)
            lines = _relayed_lines(peer, request, headers, reported_client, secure)
            origin = reported_client.hops[0] if reported_client.hops else peer
            # A `TlsClient` is an address that also carries the connection's certificate; keep that.
            address = peer.with_address(origin) if type(peer) is TlsClient else origin
            return ClientFacts(address, secure, lines, True)

        # The listener expects a proxy in front, but trusts none. This peer may be that proxy.
        if self._client_header and not self._trusted and request.field(self._client_header):
            address = (
                peer.with_address(UNKNOWN_CLIENT) if type(peer) is TlsClient else UNKNOWN_CLIENT
            )
            return ClientFacts(address, secure, _direct_lines(address, request.host, secure), False)

        # The peer is not a trusted proxy, so it is the client, and its headers are ignored.
        if type(peer) is TlsClient:
            # Do not cache this: other clients at the same address have other certificates.
            return ClientFacts(peer, secure, _direct_lines(peer, request.host, secure), False)
        key = peer, request.host, secure
        facts = self._direct_clients.get(key)
        if facts is None:
            facts = ClientFacts(peer, secure, _direct_lines(peer, request.host, secure), False)
            self._direct_clients.keep(key, facts, CLIENTS_MAX)
        return facts

    def hides_clients(self) -> bool:
        """Return whether the settings do not fit a proxy, so that all its clients are unknown."""
        if self._client_header is None:
            return self._guard.has_listener(self._listener)
        return not self._trusted

    def is_trusted(self, client: bytes) -> bool:
        """Return whether `client` is a trusted proxy; False for a text that is not an address."""
        if not self._trusted:
            return False
        is_trusted = self._trust_cache.get(client)
        if is_trusted is None:
            is_trusted = self._trust_cache.keep(client, self._look_up_trust(client), CLIENTS_MAX)
        return is_trusted

    def _look_up_trust(self, client: bytes) -> bool:
        address = parse_address(client)
        return address is not None and self._trusted.has(address)

    def _read_configured(self, client_header: bytes, headers: dict[bytes, bytes]) -> ReportedClient:
        """Return the client in `client_header`, and remove the `headers` that it overrules."""
        if client_header == FORWARDED:
            client = self._read_forwarded(headers.get(FORWARDED, b""))
            other = self._read_x_forwarded_for(headers.pop(X_FORWARDED_FOR, b""))
            if client.host is not None:
                headers.pop(b"x-forwarded-host", None)
            if client.proto is not None:
                headers.pop(b"x-forwarded-proto", None)
        else:
            client = self._read_x_forwarded_for(headers.get(X_FORWARDED_FOR, b""))
            other = self._read_forwarded(headers.get(FORWARDED, b""))
        if other.has_untrusted_hop and not client.has_untrusted_hop:
            client.hide()
        return client

    def _read_guarded(
        self, peer: bytes, headers: dict[bytes, bytes], *, is_new: bool
    ) -> ReportedClient:
        """Return the client in `X-Forwarded-For`, unless one of its proxies writes `Forwarded`."""
        client = self._read_x_forwarded_for(headers.get(X_FORWARDED_FOR, b""))
        proxies = [*(client.hops[1:] if client.has_untrusted_hop else client.hops), peer]
        # The outermost proxy is the one that has seen the client. A proxy behind a listed one is
        # not observed, because a client may have made it up.
        is_observed = is_new and not self._guard.has_any(self._listener, proxies[1:])
        if FORWARDED in headers:
            other = self._read_forwarded(headers[FORWARDED])
            client.proto = other.proto  # Some proxies write both, and the scheme only here.
            # A health check names no client, or only another trusted proxy.
            if other.has_untrusted_hop and not client.has_untrusted_hop:
                if is_observed:
                    self._guard.observe(self._listener, proxies[0], FORWARDED)
                client.host = other.host
                client.hide()
            client.hops = client.hops or other.hops
        elif is_observed and client.has_untrusted_hop:
            self._guard.observe(self._listener, proxies[0], X_FORWARDED_FOR)
        if client.hops and self._guard.has_any(self._listener, proxies):
            client.hide()
        return client

    def _read_x_forwarded_for(self, xff_value: bytes) -> ReportedClient:
        """Read `X-Forwarded-For` from right to left, up to the first untrusted hop."""
        reported_client = ReportedClient()
        for item in reversed(xff_value.split(b",")):
            item = item.strip(b" \t")
            if item and self._add_hop(item, reported_client):
                break
        return reported_client

    def _read_forwarded(self, forwarded_value: bytes) -> ReportedClient:
        """Read `Forwarded` from right to left, up to the first untrusted hop."""
        reported_client = ReportedClient(is_from_forwarded=True)
        # A "node" is the RFC's word for the value of `for`: an address, perhaps with a port.
        for element in forwarded_elements_reversed(forwarded_value):
            if element is None:
                # A client can spoil the element that names it, if its proxy does not quote the
                # host. It must not gain the address of a proxy by that.
                self._add_hop(b"unknown", reported_client)
                break
            node = element.get(b"for")
            reported_client.proto = element.get(b"proto", reported_client.proto)
            if node is None:
                break
            reported_client.host = element.get(b"host", reported_client.host)
            if self._add_hop(node, reported_client):
                break
        return reported_client

    def _add_hop(self, node: bytes, reported_client: ReportedClient) -> bool:
        """Add the hop `node` in front of those already read; return whether the search ends here.

        It ends unless the hop is a trusted proxy, because only such a proxy can be believed about
        the hop before it.
        """
        address = _address_of(node)
        hop = UNKNOWN_CLIENT if address is None else str(address).encode()
        reported_client.hops.insert(0, hop)
        if address is not None and self.is_trusted(hop):
            return False
        reported_client.has_untrusted_hop = True
        return True


def _elements_of(hops: list[bytes], host: bytes | None, secure: bool) -> bytes:
    """Return a `Forwarded` value for `hops`, with the `host` and scheme of the first of them."""
    elements = [b"for=" + _forwarded_node(hop) for hop in hops]
    if host and safe_host_parameter(host):
        elements[0] += b';host="%b"' % host
    elements[0] += b";proto=" + _proto(secure)
    return b", ".join(elements)


def _relayed_lines(
    proxy: bytes,
    request: RequestHead,
    headers: dict[bytes, bytes],
    reported_client: ReportedClient,
    secure: bool,
) -> bytes:
    """Return the forwarding headers from the trusted `proxy`, with its address appended."""
    # Keep the proxy's other forwarding headers, and add the protocol and the host if it sent none.
    others = dict(headers)
    xff_value = others.pop(X_FORWARDED_FOR, None)
    forwarded_value = others.pop(FORWARDED, None)
    if b"x-forwarded-proto" not in others:
        others[b"x-forwarded-proto"] = _proto(secure)
    host = reported_client.host
    if host is None or is_host(host) is None:
        host = request.host
    if host:
        others.setdefault(b"x-forwarded-host", host)

    hops = reported_client.hops
    if xff_value is None or reported_client.is_unknown:
        xff_value = b", ".join(hops)
    lines = [(X_FORWARDED_FOR, xff_value + b", " + proxy if xff_value else proxy)]
    if forwarded_value is not None:
        if reported_client.is_from_forwarded and not reported_client.is_unknown:
            forwarded_value += b", for=" + _forwarded_node(proxy)
        else:
            # Without the header, a backend that reads only it would take this node for the client.
            forwarded_value = _elements_of([*hops, proxy], others.get(b"x-forwarded-host"), secure)
        lines.append((FORWARDED, forwarded_value))
    return forwarding_lines([*lines, *others.items()])


def forwarding_lines(headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    """Return a line for each pair of a lower-case name and a value, in the usual letter case."""
    return b"".join(
        [b"%b: %b\r\n" % (_USUAL_NAMES.get(name) or name.title(), value) for name, value in headers]
    )


def is_client_address_header(name: bytes) -> bool:
    """Return whether some services read a client's address from the header called `name`."""
    return _match_address_header(hyphenated(name)) is not None


def with_client_address(lines: bytes, client: bytes) -> bytes:
    """Return the field `lines` of a request with `client` as the only client address in them.

    Services that rely on the address differ in the header that they read, and many take the first
    item of a list, which the client may have forged. A header such as X-Wallet-Address stays as it
    is, unless its value looks like an IP address.
    """
    new_lines = [b"X-Real-IP: %b\r\n" % client]
    for line in lines.split(b"\r\n")[:-1]:
        name, _, value = line.partition(b":")
        normalised_name = hyphenated(name)
        if normalised_name == FORWARDED:
            host, proto = (
                field_value(b"\n" + lines, b"x-forwarded-" + suffix) or b""
                for suffix in (b"host", b"proto")
            )
            # A trusted proxy may have passed these on from a client, who must not be able to inject
            # a parameter into `Forwarded`.
            host = safe_host_parameter(host)
            proto = proto.partition(b",")[0].strip()
            if not proto.isalpha():
                proto = b"http"
            element = b'for=%b;host="%b";proto=%b' % (_forwarded_node(client), host, proto)
            new_lines.append(b"Forwarded: %b\r\n" % element)
        elif not is_client_address_header(name) or (
            _match_other_address_header(normalised_name) and not _find_ip_in_value(value)
        ):
            new_lines.append(line + b"\r\n")
        elif normalised_name != b"x-real-ip":  # X-Real-IP is already in the result.
            new_lines.append(b"%b: %b\r\n" % (name, client))
    return b"".join(new_lines)


def count_proxies(client: ClientFacts) -> int:
    """Return how many items follow the client in `X-Forwarded-For`; 0 if it is not among them."""
    client_address = parse_address(client.address)
    xff_value = field_value(b"\n" + client.lines, X_FORWARDED_FOR) or b""
    items = filter(None, [item.strip(b" \t") for item in reversed(xff_value.split(b","))])
    for count, item in enumerate(items):
        address = _address_of(item)
        if address is None:
            break
        if address == client_address:
            return count
    return 0


def safe_host_parameter(host: bytes) -> bytes:
    """Return `host`, or empty bytes if it could inject a parameter into a `Forwarded` element."""
    return b"" if is_host(host) is None or b"=" in host else host


def _direct_lines(client: bytes, host: bytes, secure: bool) -> bytes:
    """Return the `X-Forwarded-*` lines for a request without trusted forwarding headers."""
    lines = b"X-Forwarded-For: %b\r\nX-Forwarded-Proto: %b\r\n" % (client, _proto(secure))
    return b"%b%b%b\r\n" % (lines, _HOST_LINE, host) if host else lines


def _is_secure(
    headers: dict[bytes, bytes],
    reported_client: ReportedClient,
    request: RequestHead,
    secure: bool,
) -> bool:
    """Return whether a trusted proxy's client uses TLS, or `secure` if the proxy does not say."""
    # Without `X-Forwarded-For`, the client comes from `Forwarded`, so its protocol does too.
    if reported_client.proto is not None and b"x-forwarded-for" not in headers:
        return reported_client.proto.lower() in (b"https", b"wss")
    for name in TLS_INDICATOR_HEADERS:
        # Of these names, `headers` has only `X-Forwarded-*`, so the others come from `request`.
        value = headers.get(name) if name.startswith(b"x-forwarded-") else request.field(name)
        if value:
            return value.partition(b",")[0].strip(b" \t").lower() in _TLS_VALUES
    if reported_client.proto is not None:
        return reported_client.proto.lower() in (b"https", b"wss")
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
    match = _match_address_and_port(node)
    return parse_address(node if match is None else (match[1] or match[2]))


def unmapped(address: Ip) -> Ip:
    """Return the IPv4 address in an IPv4-mapped `address` (`::ffff:a.b.c.d`), or else `address`."""
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


COMMAS_MAX: Final = 4
"""The maximum number of commas in the quoted strings of one element."""

_QUOTED = rb'"(?>(?:[^"\\]|\\.)*)"'

_PAIR = TOKEN_CHAR + rb"++[ \t]*+=[ \t]*+(?:" + _QUOTED + rb'|[^\s",;\\]*+)'

_is_element = re.compile(rb"[ \t;]*+(?>(?:" + _PAIR + rb"[ \t]*+(?:;[ \t;]*+|\Z))*)").fullmatch

_find_pairs = re.compile(
    rb"(" + TOKEN_CHAR + rb'++)[ \t]*+=[ \t]*+(?:"((?>(?:[^"\\]|\\.)*))"|([^\s",;\\]*+))'
).findall

_escaped = re.compile(rb"\\(.)", re.DOTALL)


def forwarded_elements_reversed(value: bytes) -> Iterator[dict[bytes, bytes] | None]:
    """Yield the parameters of each element by lower-case name, starting with the last element.

    Empty elements are skipped. A malformed element yields None and ends the search, because nobody
    knows who wrote it.

    Args:
        value: the value of the field; several fields are joined by commas.
    """
    end = len(value)
    while end >= 0:
        # A comma may be inside a quoted string, so extend the element leftwards until it is valid.
        begin = end
        for _ in range(COMMAS_MAX + 1):
            begin = value.rfind(b",", 0, begin)
            element = value[begin + 1 : end]
            if begin < 0 or _is_element(element):
                break
        if not _is_element(element):
            yield None
            return
        pairs: dict[bytes, bytes] = {}
        for written_name, quoted, unquoted in _find_pairs(element):
            name = written_name.lower()
            text = _escaped.sub(rb"\1", quoted) or unquoted
            # If a proxy does not quote the host, `Host: a;for=10.0.0.1` adds a second client.
            is_second_client = name == b"for" and pairs.get(name, text) != text
            pairs[name] = b"unknown" if is_second_client else text
        if pairs:
            yield pairs
        end = begin
