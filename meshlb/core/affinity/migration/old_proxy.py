"""Keeps existing sessions at their backends during a migration from HAProxy or nginx.

Suppose a client arrives with HAProxy's cookie `SERVERID=web2`, and has no pin yet. `OldCookie`
finds web2. The option `part` says where the server's name is: it may be the `whole` value, a
`prefix` (`web2~abc`) or a `suffix` (`abc.web2`). `OldHash` reproduces the old proxy's hash instead.
The module `adoption` turns their answers into proposals for pins, and `backend_chooser` decides
when an existing pin overrides them.

A node that cannot reach the named backend pins the session to another one. The old proxy learns of
that move only with `part = "whole"`. Such a cookie also reaches the backends, and outlasts a rule's
`ttl` and `max_age`.

docs/stickiness.md describes it for users.
"""

import math
import re
import struct
from array import array
from bisect import bisect, bisect_left
from collections.abc import Container, Mapping, Sequence
from functools import lru_cache, reduce
from itertools import accumulate
from operator import xor
from typing import Final, NamedTuple
from zlib import crc32

from meshlb.core.protocols.http.forwarded import parse_address
from meshlb.core.protocols.http.request import RequestHead, find_cookie, find_further_cookies
from meshlb.core.upstream.balancing import Routable
from meshlb.model import BackendName

NGINX_TRIES: Final = 21
"""How often nginx tries to find a server that is up, before it uses round robin."""

POINTS_PER_WEIGHT: Final = 160
"""The points that a server of weight 1 has on the ring of nginx's consistent hash."""

SERVER_MAPS_MAX: Final = 64
"""The most HAProxy server maps, and nginx hash rings, that are cached; a pool needs one at a time.
"""

_MAPPED_IPV4: Final = bytes(10) + b"\xff\xff"
"""The first 12 bytes of an IPv4-mapped IPv6 address, `::ffff:0:0`."""
_SEPARATORS: Final = {"prefix": b"~", "suffix": b"."}
_cookie_values = re.compile(rb"(?im)(?<=^cookie:)[^\r\n]*+")


class OldServer(NamedTuple):
    """A server in the old proxy's configuration, which need not be a backend here any more."""

    name: BackendName
    cookie: bytes
    """The text that names the server in the old proxy's cookie."""
    weight: int
    """The weight in the hash; 0 for a backup."""
    address: str = ""
    """The address as nginx's configuration spells it."""


class OldCookie:
    """The old proxy's cookie, whose value names a server.

    Args:
        part: the part of the value that names the server: "whole", "prefix" or "suffix".
        is_set: whether this node sets the cookie too, so that the old proxy finds the sessions that
            begin here; otherwise it is only read.
        attributes: the attributes with which this node sets it, such as `Path=/`.

    Attributes:
        is_inserted: whether this node sets it together with the load-balancer cookie.
        is_edited: whether this node writes the server's name into it when a backend sets it.
        inserted_values: the values that this node inserts.
        values_of_other_pools: the values that unrelated pools insert under the same cookie name.
    """

    def __init__(
        self, name: str, servers: Sequence[OldServer], *, part: str, is_set: bool, attributes: str
    ) -> None:
        self.name = name.encode()
        self.part = part
        self._attributes = attributes.encode()
        self.is_inserted = is_set and part == "whole"
        self.is_edited = is_set and part != "suffix"
        self._value_by_server = {server.name: server.cookie for server in servers}
        self.inserted_values = frozenset(self._value_by_server.values() if self.is_inserted else ())
        self.values_of_other_pools = frozenset[bytes]()
        self._servers_by_value: dict[bytes, list[BackendName]] = {}
        # Several servers may have one value; backups, which have the weight 0, come last.
        for server in sorted(servers, key=lambda server: not server.weight):
            self._servers_by_value.setdefault(server.cookie, []).append(server.name)
        self._set_cookie_pattern = re.compile(
            rb"(?m)^((?i:set-cookie):[ \t]*+%b[ \t]*+=[ \t]*+)([^;\r\n]++)" % re.escape(self.name)
        )

    def value_in(self, request: RequestHead) -> bytes:
        """Return the cookie's value in `request`; empty if the request lacks the cookie.

        Another application may use the same name for another path or domain. So the first value
        that names a server is preferred, as in HAProxy.
        """
        first = find_cookie(request.cookies, self.name) or b""
        if not first or self._servers_named_by(first):
            return first
        further = find_further_cookies(request.cookies, self.name)
        return next(filter(self._servers_named_by, further), first)

    def _servers_named_by(self, value: bytes) -> Sequence[BackendName]:
        """Return the names of the servers for which the cookie's `value` stands."""
        if self.part == "suffix":
            return self._servers_by_value.get(value.strip(b'"').partition(b".")[2], ())
        # With `maxidle` or `maxlife`, HAProxy appends dates after a `|`.
        return self._servers_by_value.get(
            value.partition(b"~" if self.part == "prefix" else b"|")[0], ()
        )

    def find[B: Routable](
        self, value: bytes, backends: Mapping[BackendName, B], *, now: float, ttl_s: float
    ) -> B | None:
        """Return the backend that `value` names, if it can continue a session.

        The cookie does not show its age, so it can name a draining backend only during the first
        `ttl_s` of the drain. A drain that is dated far in the future does not extend that time.
        """
        for backend in filter(None, map(backends.get, self._servers_named_by(value))):
            drain_allows = not backend.drained_at or abs(now - backend.drained_at) < ttl_s
            if drain_allows and backend.accepts_pinned and backend.is_sticky:
                return backend
        return None

    def is_stale(self, request: RequestHead, backend: BackendName) -> bool:
        """Return whether this node inserts the cookie, and the client's does not name `backend`."""
        if not self.is_inserted or backend not in self._value_by_server:
            return False
        return backend not in self._servers_named_by(self.value_in(request))

    def was_replaced(self, request: RequestHead, backend: BackendName) -> bool:
        """Return whether the old proxy has set the cookie to another server than `backend`.

        Call this if the cookie `is_stale`. It does not count if an unrelated pool may have set that
        value or the first one, or if a further cookie of the same name still names `backend`.
        """
        values = (self.value_in(request), find_cookie(request.cookies, self.name))
        return self.values_of_other_pools.isdisjoint(values) and not any(
            backend in self._servers_named_by(value)
            for value in find_further_cookies(request.cookies, self.name)
        )

    def names_none_of(self, backends: Container[BackendName], request: RequestHead) -> bool:
        """Return whether the request's cookie names a server, but none of `backends`."""
        value = self.value_in(request)
        separator = _SEPARATORS.get(self.part, b"")
        is_known = any(name in backends for name in self._servers_named_by(value))
        return (
            bool(value)
            and separator in value
            and not (is_known or value in self.values_of_other_pools)
        )

    def line_for(self, backend: BackendName) -> bytes:
        """Return the Set-Cookie line that names `backend`; empty if this node inserts none."""
        if not self.is_inserted or backend not in self._value_by_server:
            return b""
        return b"Set-Cookie: %b=%b; %b\r\n" % (
            self.name,
            self._value_by_server[backend],
            self._attributes,
        )

    def edit_value(self, value: bytes, backend: BackendName) -> bytes:
        """Return what the client gets if `backend` sets the cookie to `value`."""
        if not self.is_edited or backend not in self._value_by_server:
            return value
        return self._value_by_server[backend] + (b"~" + value if self.part == "prefix" else b"")

    def edit_lines(self, lines: bytes, backend: BackendName) -> bytes:
        """Apply `edit_value` to the field `lines` of a response."""
        return self._set_cookie_pattern.sub(
            lambda match: match[1] + self.edit_value(match[2], backend), lines
        )


def without_prefix(lines: bytes, name: bytes) -> bytes:
    """Return the field `lines` of a request without the `SERVER~` in cookies called `name`."""

    def strip_prefix(pair: bytes) -> bytes:
        key, _, value = pair.partition(b"=")
        has_prefix = key.strip(b" \t") == name and b"~" in value
        return key + b"=" + value.partition(b"~")[2] if has_prefix else pair

    return _cookie_values.sub(
        lambda match: b";".join(map(strip_prefix, match[0].split(b";"))), lines
    )


class OldHash:
    """The hash by which nginx or HAProxy distributes clients.

    Args:
        proxy: "nginx" for `ip_hash`, "nginx-consistent" for `hash … consistent`, or "haproxy" for
            `balance source`.
        maps_ipv4: whether the old proxy sees IPv4 addresses as `::ffff:192.0.2.1`.
        hash_of: what is hashed: "address" (as text, for a consistent hash), "binary-address", or
            "key" for the session key.
    """

    def __init__(
        self, proxy: str, servers: Sequence[OldServer], *, maps_ipv4: bool, hash_of: str
    ) -> None:
        self._choose = _nginx_ip_hash if proxy == "nginx" else _haproxy_source_hash
        self._servers = [server for server in servers if server.weight]
        self._ipv4_prefix = _MAPPED_IPV4 if maps_ipv4 else b""
        self._ring = _ring_of(tuple(self._servers)) if proxy == "nginx-consistent" else None
        self._hash_of = hash_of

    def find[B: Routable](
        self, client: bytes, key: bytes, backends: Mapping[BackendName, B]
    ) -> B | None:
        """Return the old proxy's choice for an address or session key, if that takes new sessions.

        The old proxy sees which servers are down, but knows nothing of drains and maintenance here.
        So only health counts for the hash.
        """
        up = {s.name for s in self._servers if s.name in backends and backends[s.name].healthy}
        if not up or not (
            hash_input := key if self._hash_of == "key" else self._address_of(client)
        ):
            return None
        if self._ring:
            name = self._ring.find(hash_input, up)
        else:
            name = self._choose(hash_input, self._servers, up)
        return backends[name] if name is not None and backends[name].accepts_new else None

    def _address_of(self, client: bytes) -> bytes:
        """Return the address in the form that the old proxy hashes; empty if it is not one."""
        if (address := parse_address(client)) is None:
            return b""
        mapped_prefix = self._ipv4_prefix if address.version == 4 else b""
        if self._ring and self._hash_of == "address":  # nginx's `$remote_addr` is text.
            return (b"::ffff:" if mapped_prefix else b"") + str(address).encode()
        return mapped_prefix + address.packed


class _NginxRing:
    """The ring of nginx's `hash … consistent`: a key belongs to the next point whose server is up.

    Each point of a server is the CRC-32 of its host, its port and its previous point.
    """

    def __init__(self, servers: tuple[OldServer, ...]) -> None:
        owners: dict[int, BackendName] = {}
        for server in filter(lambda server: server.address, servers):
            host, colon, port = server.address.rpartition(":")
            if server.address.lower().startswith("unix:"):
                host, port = server.address[len("unix:") :], ""
            elif not (colon and port.isdigit()):
                host = server.address
                port = ""
            seed = crc32(f"{host}\0{port}".encode())
            point = 0
            for _ in range(server.weight * POINTS_PER_WEIGHT):
                point = crc32(point.to_bytes(4, "little"), seed)
                owners.setdefault(point, server.name)
        self._points = array("I", sorted(owners))
        self._names = tuple(owners[point] for point in self._points)

    def find(self, key: bytes, up: set[BackendName]) -> BackendName | None:
        """Return the server for `key`; None if the points that nginx would try are all down."""
        first = bisect_left(self._points, crc32(key))
        # The second slice lets the search wrap around the end of the ring.
        tried = (self._names[first : first + NGINX_TRIES] + self._names[:NGINX_TRIES])[:NGINX_TRIES]
        return next((name for name in tried if name in up), None)


_ring_of = lru_cache(SERVER_MAPS_MAX)(_NginxRing)


def _nginx_ip_hash(
    address: bytes, servers: Sequence[OldServer], up: set[BackendName]
) -> BackendName | None:
    """Hash like nginx's `ip_hash`, in which a server that is down keeps its range of hashes."""
    weight_bounds = list(accumulate(server.weight for server in servers))
    # The constants, and the use of only three bytes of an IPv4 address, are nginx's.
    hash_value = 89
    for _ in range(NGINX_TRIES):
        for byte in address[:3] if len(address) == 4 else address:
            hash_value = (hash_value * 113 + byte) % 6271
        if (name := servers[bisect(weight_bounds, hash_value % weight_bounds[-1])].name) in up:
            return name
    return None


def _haproxy_source_hash(
    address: bytes, servers: Sequence[OldServer], up: set[BackendName]
) -> BackendName | None:
    """Hash like HAProxy's `balance source` with `hash-type map-based`, over the servers in `up`."""
    hash_value: int = reduce(xor, (word for (word,) in struct.iter_unpack(">L", address)))
    running = [server for server in servers if server.name in up]
    server_indexes = _server_map(tuple(server.weight for server in running))
    return running[server_indexes[hash_value % len(server_indexes)]].name


@lru_cache(SERVER_MAPS_MAX)
def _server_map(weights: tuple[int, ...]) -> list[int]:
    """Return HAProxy's server map: server indexes in one cycle of its weighted round robin."""
    total = sum(weights)
    credit = [0] * len(weights)
    server_indexes = []
    for _ in range(total // math.gcd(*weights)):
        credit = [old_credit + weight for old_credit, weight in zip(credit, weights, strict=True)]
        turns_due = [server_credit // total for server_credit in credit]
        server_indexes.append(turns_due.index(max(turns_due)))
        credit[server_indexes[-1]] -= total
    return server_indexes
