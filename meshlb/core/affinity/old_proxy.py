"""Keeps existing sessions at their backends during a migration from HAProxy or nginx.

Suppose a client arrives with HAProxy's cookie `SERVERID=web2`, and has no pin yet. `OldCookie`
finds web2, whose name may be the `whole` value, a `prefix` (`web2~abc`) or a `suffix` (`abc.web2`).
`OldHash` reproduces the old proxy's hash instead. `adoption` turns their answers into claims, and
`backend_chooser` decides when a pin overrides them.

A node that cannot reach the named backend pins the session to another one. Only a `whole` cookie
tells the old proxy of that move. That cookie also reaches backends, and outlasts `ttl` and
`max_age`.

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
from typing import Final, NamedTuple, TypeVar
from zlib import crc32

from meshlb.core.protocols.http.forwarded import parse_address
from meshlb.core.protocols.http.request import RequestHead, find_cookie, find_further_cookies
from meshlb.core.upstream.balancing import Routable
from meshlb.model import BackendName

B = TypeVar("B", bound=Routable)

NGINX_TRIES: Final = 21
"""How often nginx tries to find a server that is up, before it uses round robin."""

POINTS_PER_WEIGHT: Final = 160
"""The points that a server of weight 1 has on the ring of nginx's consistent hash."""

SERVER_MAPS_MAX: Final = 64
"""The most maps of HAProxy, and rings of nginx, that are remembered; a pool needs one at a time."""

_MAPPED_IPV4: Final = bytes(10) + b"\xff\xff"
_SEPARATORS: Final = {"prefix": b"~", "suffix": b"."}
_cookie_values = re.compile(rb"(?im)(?<=^cookie:)[^\r\n]*+")


class OldServer(NamedTuple):
    """A server in the old proxy's file, which need not be a backend any more."""

    name: BackendName
    cookie: bytes
    weight: int
    """The weight in the hash; 0 for a backup."""
    address: str = ""
    """The address as nginx's file spells it."""


class OldCookie:
    """A cookie whose value names a server; see `OldProxySettings` for the arguments.

    Attributes:
        is_inserted: whether this node sets it together with the load-balancer cookie.
        is_edited: whether this node writes the server's name into it when a backend sets it.
        of_other_pools: the values that pools with other sessions insert under the same name.
    """

    def __init__(
        self, name: str, servers: Sequence[OldServer], *, part: str, is_set: bool, attributes: str
    ) -> None:
        self.name = name.encode()
        self.part = part
        self._attributes = attributes.encode()
        self.is_inserted = is_set and part == "whole"
        self.is_edited = is_set and part != "suffix"
        self._values = {server.name: server.cookie for server in servers}
        self.inserted = frozenset(self._values.values() if self.is_inserted else ())
        self.of_other_pools = frozenset[bytes]()
        self._names: dict[bytes, list[BackendName]] = {}
        for server in sorted(servers, key=lambda server: not server.weight):
            self._names.setdefault(server.cookie, []).append(server.name)
        self._set_by_backend = re.compile(
            rb"(?m)^((?i:set-cookie):[ \t]*+%b[ \t]*+=[ \t]*+)([^;\r\n]++)" % re.escape(self.name)
        )

    def value_in(self, request: RequestHead) -> bytes:
        """Return the value that `request` has; empty if it has none."""
        return find_cookie(request.cookies, self.name) or b""

    def _names_in(self, value: bytes) -> Sequence[BackendName]:
        if self.part == "suffix":
            return self._names.get(value.strip(b'"').partition(b".")[2], ())
        # With `maxidle` or `maxlife`, HAProxy appends dates behind a bar.
        return self._names.get(value.partition(b"~" if self.part == "prefix" else b"|")[0], ())

    def find(
        self, value: bytes, backends: Mapping[BackendName, B], *, now: float, ttl_s: float
    ) -> B | None:
        """Return the backend that `value` names, if it can continue a session.

        The cookie has no age, so a draining backend can be named only during the first `ttl_s` of
        its drain. A drain that is dated far in the future does not extend that time.
        """
        for backend in filter(None, map(backends.get, self._names_in(value))):
            is_open = not backend.drained_at or abs(now - backend.drained_at) < ttl_s
            if is_open and backend.accepts_pinned and backend.is_sticky:
                return backend
        return None

    def is_stale(self, request: RequestHead, backend: BackendName) -> bool:
        """Return whether this node inserts the cookie, and the client's does not name `backend`."""
        if not self.is_inserted or backend not in self._values:
            return False
        return backend not in self._names_in(self.value_in(request))

    def was_replaced(self, request: RequestHead, backend: BackendName) -> bool:
        """Given a stale cookie, return whether the old proxy has set it to another server."""
        return self.value_in(request) not in self.of_other_pools and not any(
            backend in self._names_in(value)
            for value in find_further_cookies(request.cookies, self.name)
        )

    def names_none_of(self, backends: Container[BackendName], request: RequestHead) -> bool:
        """Return whether the request's cookie names a server, but none of `backends`."""
        value = self.value_in(request)
        separator = _SEPARATORS.get(self.part, b"")
        is_known = any(name in backends for name in self._names_in(value))
        return bool(value) and separator in value and not (is_known or value in self.of_other_pools)

    def line_for(self, backend: BackendName) -> bytes:
        """Return the line that inserts the cookie; empty if it is not inserted."""
        if not self.is_inserted or backend not in self._values:
            return b""
        return b"Set-Cookie: %b=%b; %b\r\n" % (self.name, self._values[backend], self._attributes)

    def edit_value(self, value: bytes, backend: BackendName) -> bytes:
        """Return what the client gets if `backend` sets the cookie to `value`."""
        if not self.is_edited or backend not in self._values:
            return value
        return self._values[backend] + (b"~" + value if self.part == "prefix" else b"")

    def edit_lines(self, lines: bytes, backend: BackendName) -> bytes:
        """Apply `edit_value` to the field `lines` of a response."""
        return self._set_by_backend.sub(lambda it: it[1] + self.edit_value(it[2], backend), lines)


def without_prefix(lines: bytes, name: bytes) -> bytes:
    """Return the field `lines` of a request without the `SERVER~` in cookies called `name`."""

    def cut(pair: bytes) -> bytes:
        key, _, value = pair.partition(b"=")
        has_prefix = key.strip(b" \t") == name and b"~" in value
        return key + b"=" + value.partition(b"~")[2] if has_prefix else pair

    return _cookie_values.sub(lambda found: b";".join(map(cut, found[0].split(b";"))), lines)


class OldHash:
    """The hash by which nginx or HAProxy distributes clients; see `OldProxySettings`."""

    def __init__(
        self, proxy: str, servers: Sequence[OldServer], *, maps_ipv4: bool, hash_of: str
    ) -> None:
        self._choose = _as_nginx if proxy == "nginx" else _as_haproxy
        self._servers = [server for server in servers if server.weight]
        self._before_ipv4 = _MAPPED_IPV4 if maps_ipv4 else b""
        self._ring = _ring_of(tuple(self._servers)) if proxy == "nginx-consistent" else None
        self._hash_of = hash_of

    def find(self, client: bytes, key: bytes, backends: Mapping[BackendName, B]) -> B | None:
        """Return the old proxy's choice for an address or session key, if that takes new sessions.

        The old proxy sees which servers are down, but knows nothing of drains and maintenance here.
        """
        up = {s.name for s in self._servers if s.name in backends and backends[s.name].healthy}
        if not up or not (hashed := key if self._hash_of == "key" else self._address_of(client)):
            return None
        name = (
            self._ring.find(hashed, up) if self._ring else self._choose(hashed, self._servers, up)
        )
        return backends[name] if name is not None and backends[name].accepts_new else None

    def _address_of(self, client: bytes) -> bytes:
        """Return the address in the form that the old proxy hashes; empty if it is not one."""
        if (address := parse_address(client)) is None:
            return b""
        before = self._before_ipv4 if address.version == 4 else b""
        if self._ring and self._hash_of == "address":
            return (b"::ffff:" if before else b"") + str(address).encode()
        return before + address.packed


class _NginxRing:
    """The ring of `hash … consistent`: a key belongs to the next point whose server is up.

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
        first = bisect_left(self._points, crc32(key))
        tried = (self._names[first : first + NGINX_TRIES] + self._names[:NGINX_TRIES])[:NGINX_TRIES]
        return next((name for name in tried if name in up), None)


_ring_of = lru_cache(SERVER_MAPS_MAX)(_NginxRing)


def _as_nginx(
    address: bytes, servers: Sequence[OldServer], up: set[BackendName]
) -> BackendName | None:
    """Hash like nginx's `ip_hash`, in which a server that is down keeps its range of hashes."""
    bounds = list(accumulate(server.weight for server in servers))
    number = 89
    for _ in range(NGINX_TRIES):
        for byte in address[:3] if len(address) == 4 else address:
            number = (number * 113 + byte) % 6271
        if (name := servers[bisect(bounds, number % bounds[-1])].name) in up:
            return name
    return None


def _as_haproxy(
    address: bytes, servers: Sequence[OldServer], up: set[BackendName]
) -> BackendName | None:
    """Do as `balance source` with `hash-type map-based`, over the servers that are up."""
    number: int = reduce(xor, (word for (word,) in struct.iter_unpack(">L", address)))
    running = [server for server in servers if server.name in up]
    places = _server_map(tuple(server.weight for server in running))
    return running[places[number % len(places)]].name


@lru_cache(SERVER_MAPS_MAX)
def _server_map(weights: tuple[int, ...]) -> list[int]:
    """Return HAProxy's server map: server indexes in one cycle of its weighted round robin."""
    total = sum(weights)
    credit = [0] * len(weights)
    places = []
    for _ in range(total // math.gcd(*weights)):
        credit = [had + weight for had, weight in zip(credit, weights, strict=True)]
        owed = [each // total for each in credit]
        places.append(owed.index(max(owed)))
        credit[places[-1]] -= total
    return places
