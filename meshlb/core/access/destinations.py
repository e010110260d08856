"""The destinations open to clients of a forward proxy: `allow` entries, and public addresses.

The check has two steps. A request names a host and a port, which an entry has to allow. A host name
then leads to addresses, each of which has to be public or allowed as an address. Otherwise the
owner of a public name could lead clients into the network around the proxy.

    control.example:443      this name
    *.control.example:443    one label before it
    .control.example:443     this name, and all below it
    10.0.0.7:8443            this address, also if an allowed name leads to it
    10.0.0.0/8:443           a network of addresses
    *:443                    every host with a public address

The port may be `*`, or a range such as `8000-8999`. An IPv6 address is written in brackets.
"""

import re
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final, Self

from meshlb.bounded import Memo
from meshlb.core.access.networks import Networks
from meshlb.core.protocols.http.forwarded import Ip, as_ip, unmapped
from meshlb.model import Address
from meshlb.records import dataclass
from meshlb.text.digits import whole_number

ANY: Final = "*"

PORT_MAX: Final = 65_535
"""The highest port of TCP and UDP."""

ALL_PORTS: Final = range(1, PORT_MAX + 1)

_is_name = re.compile(
    r"(?=.{1,253}\Z)(?:[a-z0-9_][a-z0-9_-]{0,62}\.)*(?![0-9]+\Z|0x)[a-z0-9_][a-z0-9_-]{0,62}",
    re.ASCII,
).fullmatch
"""Matches a host name.

The last label must not be a number: resolvers read `127.1` and `0x7f000001` as addresses, and no
name in DNS ends like that.
"""

_UNICAST: Final = IPv6Network("2000::/3")
"""The addresses assigned to hosts of the Internet (RFC 4291 2.4, RFC 3587 2)."""

_NEAR: Final = (
    IPv4Network("192.0.0.0/24"),  # RFC 6890 2.2.2; older Pythons consider most of it public.
    IPv4Network("168.63.129.16"),  # Azure's own services for the machine that asks.
)
"""Addresses that look public, but reach the proxy's own network or cloud host."""

_PRIVATE: Final = Networks(
    ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7")
)
"""The addresses that organisations give their own machines (RFC 1918, 6598, 4193)."""

_METADATA: Final = Networks(
    (
        "100.100.100.200/32",
        "fd00:100::100:200/128",
        "fd00:ec2::/32",
        "fd20:ce::254/128",
        "fd00:c1::a9fe:a9fe/128",
        "fd00:a9fe:a9fe::1/128",
        "fd00:42::42/128",
    )
)
"""The private addresses at which clouds give a machine its credentials."""

_NAT64: Final = IPv6Network("64:ff9b::/96")
"""The IPv4 addresses as hosts without IPv4 see them (RFC 6052 2.1)."""


@dataclass(frozen=True, slots=True)
class AllowedDestination:
    """An entry of `allow`."""

    text: str
    """The entry as it is written in the configuration."""
    name: str
    """The host name in lower case, perhaps with `*.` or a dot in front; `*` for any host.

    It is empty if the entry has a `network`.
    """
    network: IPv4Network | IPv6Network | None
    ports: range

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read an entry; see the module's docstring.

        Raises:
            ValueError: `text` is not a valid entry.
        """
        host, colon, port = text.rpartition(":")
        if not colon or not host:
            raise ValueError(f"{text!r} has no port")
        name, network = _read_host(host)
        return cls(text, name, network, read_ports(port))

    def __str__(self) -> str:
        return self.text


def _read_host(host: str) -> tuple[str, IPv4Network | IPv6Network | None]:
    if host.startswith("[") and host.endswith("]"):
        return "", IPv6Network(host[1:-1])
    name = host.lower()
    if name.replace(".", "").replace("/", "").isdigit():
        return "", IPv4Network(host)
    if name != ANY and _is_name(re.sub(r"\A\*?\.", "", name)) is None:
        raise ValueError(f"{host!r} is neither a host name nor an address")
    return name, None


def read_ports(text: str) -> range:
    """Return the ports of `443`, `8000-8999` or `*`; raise `ValueError` for any other text."""
    if text == ANY:
        return ALL_PORTS
    ends = [whole_number(each, at_least=1, at_most=PORT_MAX) for each in text.split("-", 1)]
    first, last = ends[0], ends[-1]
    if first is None or last is None or first > last:
        raise ValueError(f"{text!r} is not a port")
    return range(first, last + 1)


def with_nat64(entries: Iterable[AllowedDestination]) -> Iterator[AllowedDestination]:
    """Yield `entries`, and for each IPv4 network the IPv6 addresses that NAT64 translates to it."""
    for entry in entries:
        yield entry
        if isinstance(network := entry.network, IPv4Network):
            first = _NAT64[int(network[0])]
            length = _NAT64.prefixlen + network.prefixlen
            yield AllowedDestination(entry.text, "", IPv6Network((first, length)), entry.ports)


class AllowList:
    """A list of destinations, with an index: lists of blocked names have thousands of entries."""

    def __init__(self, entries: Iterable[AllowedDestination], *, private: bool = False) -> None:
        """Index `entries`; treat private addresses like public ones if `private` is set."""
        self._private = private
        self._names: dict[str, list[range]] = {}
        networks: dict[range, list[object]] = {}
        for entry in entries:
            if entry.network is None:
                self._names.setdefault(entry.name, []).append(entry.ports)
            else:
                networks.setdefault(entry.ports, []).append(entry.network)
        self._networks = {ports: Networks.of(each) for ports, each in networks.items()}

    def has_name(self, name: str, port: int) -> bool:
        """Return whether an entry matches the host `name`, which is in lower case."""
        labels = name.split(".")
        domains = ["." + ".".join(labels[start:]) for start in range(len(labels))]
        spellings = (ANY, name, "*." + name.partition(".")[2], *domains)
        return any(port in ports for each in spellings for ports in self._names.get(each, ()))

    def has_address(self, ip: Ip, port: int) -> bool:
        """Return whether an entry with an address or a network matches."""
        ip = unmapped(ip)
        return any(port in ports and each.has(ip) for ports, each in self._networks.items())

    def has_networks(self, port: int) -> bool:
        """Return whether any entry for `port` names an address or a network."""
        return any(port in ports for ports in self._networks)

    def takes_host(self, destination: Address) -> bool:
        """Return whether a request may name `destination`, a result of `destination_of`."""
        ip = as_ip(destination.host)
        if ip is not None:
            return self.takes_address(ip, destination.port, is_named=False)
        return self.has_name(destination.host, destination.port)

    def takes_address(self, ip: Ip, port: int, *, is_named: bool = True) -> bool:
        """Return whether a connection to `ip` may be made.

        Args:
            ip: the very address to connect to.
            is_named: whether an allowed host name has led to `ip`; otherwise the client itself
                named it.
        """
        if self.has_address(ip, port):
            return True
        is_open = is_public(ip) or (
            self._private and _PRIVATE.has(unmapped(ip)) and not _METADATA.has(unmapped(ip))
        )
        return is_open and (is_named or self.has_name(ANY, port))


_with_port: Final[Memo[Address]] = Memo()
"""A cache of parsed authorities that include a port, such as the targets of CONNECT."""


def destination_of(authority: bytes, *, default_port: int | None = None) -> Address | None:
    """Return the host and port that a request names, in normal form; None if it names none.

    Args:
        authority: `host:port`, as in RFC 3986 3.2, without user information.
        default_port: the port for an authority without one.
    """
    found = _with_port.get(authority)
    if found is None:
        found = _parse_destination(authority, default_port)
        if found is not None and default_port is None:
            _with_port.keep(authority, found)
    return found


def _parse_destination(authority: bytes, default_port: int | None) -> Address | None:
    text = authority.decode("latin-1").lower()
    host, colon, port = text.rpartition(":")
    if not colon or port.endswith("]"):
        host = text
        port = ""
    if port:
        default_port = whole_number(port, at_least=1, at_most=PORT_MAX)
    if default_port is None:
        return None
    if host.startswith("["):
        ip = as_ip(host[1:-1]) if host.endswith("]") and "%" not in host else None
        return None if ip is None else Address(str(unmapped(ip)), default_port)
    host = host.removesuffix(".")
    if _is_name(host) is None and not isinstance(as_ip(host), IPv4Address):
        return None
    return Address(host, default_port)


def is_public(ip: Ip) -> bool:
    """Return whether `ip` is on the Internet, and not in a network that a proxy may be part of.

    An IPv6 address that stands for an IPv4 address is judged by the latter.
    """
    ip = unmapped(ip)
    if isinstance(ip, IPv6Address):
        if ip in _NAT64:
            return is_public(IPv4Address(int(ip) & 0xFFFF_FFFF))
        if ip.sixtofour is not None:
            return is_public(ip.sixtofour)
        return ip in _UNICAST and ip.is_global
    is_near = ip.is_multicast or ip.is_reserved or any(ip in network for network in _NEAR)
    return ip.is_global and not is_near
