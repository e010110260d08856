"""Checks which destinations the clients of a forward proxy may connect to (the `allow` option).

The check has two steps. First, an entry has to allow the host and port in the request. Second, each
address to which the host name resolves has to be public, or to have an entry of its own. Otherwise
the owner of a public name could point it into the network around the proxy (SSRF).

An entry has one of these forms:

    control.example:443      this name
    *.control.example:443    its direct subdomains
    .control.example:443     this name, and its subdomains at any depth
    10.0.0.7:8443            this address, also if an allowed name resolves to it
    10.0.0.0/8:443           a network of addresses
    *:443                    every host with a public address

The port may be `*`, or a range such as `8000-8999`. An IPv6 address is written in brackets.
"""

import re
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final, Self

from meshlb.bounded import Memo
from meshlb.core.networks import Networks, unmapped_network
from meshlb.core.protocols.http.forwarded import Ip, as_ip, unmapped
from meshlb.model import Address
from meshlb.records import dataclass
from meshlb.text.digits import whole_number

ANY: Final = "*"
"""The wildcard for any host, port or user."""

PORT_MAX: Final = 65_535
"""The highest port of TCP and UDP."""

ALL_PORTS: Final = range(1, PORT_MAX + 1)

_match_host_name = re.compile(
    r"(?=.{1,253}\Z)(?:[a-z0-9_][a-z0-9_-]{0,62}\.)*(?![0-9]+\Z|0x)[a-z0-9_][a-z0-9_-]{0,62}",
    re.ASCII,
).fullmatch
"""Matches a host name.

The last label must not be a number: resolvers read `127.1` and `0x7f000001` as addresses, and no
name in DNS ends like that.
"""

_UNICAST: Final = IPv6Network("2000::/3")
"""The addresses assigned to hosts of the Internet (RFC 4291 2.4, RFC 3587 2)."""

_LOCAL_DESPITE_LOOKING_PUBLIC: Final = (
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
"""The private addresses of clouds' metadata services, which hand out credentials."""

_NAT64: Final = IPv6Network("64:ff9b::/96")
"""The prefix under which IPv6-only hosts reach IPv4 addresses (RFC 6052 2.1)."""


@dataclass(frozen=True, slots=True)
class AllowedDestination:
    """One parsed entry of a destination list such as `allow`."""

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
    """Parse the host of an entry into (name, None), or into ("", network) for an IP address."""
    if host.startswith("[") and host.endswith("]"):
        return "", unmapped_network(IPv6Network(host[1:-1]))
    lowered = host.lower()
    if lowered.replace(".", "").replace("/", "").isdigit():
        return "", IPv4Network(host)
    if lowered != ANY and _match_host_name(re.sub(r"\A\*?\.", "", lowered)) is None:
        raise ValueError(f"{host!r} is neither a host name nor an address")
    return lowered, None


def read_ports(text: str) -> range:
    """Return the ports of `443`, `8000-8999` or `*`; raise `ValueError` for any other text."""
    if text == ANY:
        return ALL_PORTS
    bounds = [whole_number(part, at_least=1, at_most=PORT_MAX) for part in text.split("-", 1)]
    first, last = bounds[0], bounds[-1]
    if first is None or last is None or first > last:
        raise ValueError(f"{text!r} is not a port")
    return range(first, last + 1)


def with_nat64(entries: Iterable[AllowedDestination]) -> Iterator[AllowedDestination]:
    """Yield `entries`, and for each IPv4 network the IPv6 addresses that NAT64 translates to it."""
    for entry in entries:
        yield entry
        if isinstance(network := entry.network, IPv4Network):
            first_address = _NAT64[int(network[0])]
            prefix_length = _NAT64.prefixlen + network.prefixlen
            yield AllowedDestination(
                entry.text, "", IPv6Network((first_address, prefix_length)), entry.ports
            )


class AllowList:
    """An indexed list of destinations; a list of blocked names may have thousands of entries."""

    def __init__(self, entries: Iterable[AllowedDestination], *, private: bool = False) -> None:
        """Index `entries`; treat private addresses like public ones if `private` is set."""
        self._allows_private = private
        self._names: dict[str, list[range]] = {}
        """The port ranges of each name pattern."""
        networks: dict[range, list[object]] = {}
        for entry in entries:
            if entry.network is None:
                self._names.setdefault(entry.name, []).append(entry.ports)
            else:
                networks.setdefault(entry.ports, []).append(entry.network)
        self._networks = {ports: Networks.of(listed) for ports, listed in networks.items()}
        """The networks of each port range."""

    def has_name(self, name: str, port: int) -> bool:
        """Return whether an entry matches the host `name`, which is in lower case."""
        labels = name.split(".")
        suffixes = ["." + ".".join(labels[start:]) for start in range(len(labels))]
        # Look up each pattern that an entry could use for this name, instead of scanning all
        # entries.
        patterns = (ANY, name, "*." + name.partition(".")[2], *suffixes)
        return any(port in ports for pattern in patterns for ports in self._names.get(pattern, ()))

    def has_address(self, ip: Ip, port: int) -> bool:
        """Return whether an entry with an address or a network matches `ip` and `port`."""
        # `::ffff:a.b.c.d` counts as the IPv4 address `a.b.c.d`.
        ip = unmapped(ip)
        return any(port in ports and networks.has(ip) for ports, networks in self._networks.items())

    def has_networks(self, port: int) -> bool:
        """Return whether any entry for `port` names an address or a network."""
        return any(port in ports for ports in self._networks)

    def allows_host(self, destination: Address) -> bool:
        """Return whether a request may ask for `destination`, as parsed by `parse_authority`."""
        ip = as_ip(destination.host)
        if ip is not None:
            return self.allows_address(ip, destination.port, is_resolved=False)
        return self.has_name(destination.host, destination.port)

    def allows_address(self, ip: Ip, port: int, *, is_resolved: bool = True) -> bool:
        """Return whether the proxy may connect to `ip` and `port`.

        Args:
            is_resolved: whether `ip` was resolved from an allowed host name. If not, the client has
                asked for the address itself.
        """
        if self.has_address(ip, port):
            return True
        counts_as_public = is_public(ip) or (
            # Cloud metadata services hand out credentials, so they need an entry of their own.
            self._allows_private and _PRIVATE.has(unmapped(ip)) and not _METADATA.has(unmapped(ip))
        )
        # An address that the client wrote itself, and that has no entry, needs the wildcard.
        return counts_as_public and (is_resolved or self.has_name(ANY, port))


_authority_cache: Final[Memo[Address]] = Memo()
"""A cache of parsed authorities that include a port, such as the targets of CONNECT."""


def parse_authority(authority: bytes, *, default_port: int | None = None) -> Address | None:
    """Return the host and port of a request's `authority`, normalised; None if it is invalid.

    Args:
        authority: `host:port`, as in RFC 3986 3.2, without user information.
        default_port: the port for an authority without one. If None, a port is required.
    """
    destination = _authority_cache.get(authority)
    if destination is None:
        destination = _parse_destination(authority, default_port)
        # The key does not include `default_port`, so cache only results that cannot depend on it.
        if destination is not None and default_port is None:
            _authority_cache.keep(authority, destination)
    return destination


def _parse_destination(authority: bytes, default_port: int | None) -> Address | None:
    text = authority.decode("latin-1").lower()
    host, colon, port = text.rpartition(":")
    if not colon or port.endswith("]"):  # In `[::1]`, the last colon is part of the address.
        host = text
        port = ""
    port_number = default_port
    if port:
        port_number = whole_number(port, at_least=1, at_most=PORT_MAX)
    if port_number is None:
        return None

    if host.startswith("["):
        # An address with a zone, as in `[fe80::1%eth0]`, is refused.
        ip = as_ip(host[1:-1]) if host.endswith("]") and "%" not in host else None
        return None if ip is None else Address(str(unmapped(ip)), port_number)
    host = host.removesuffix(".")
    if _match_host_name(host) is None and not isinstance(as_ip(host), IPv4Address):
        return None
    return Address(host, port_number)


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
    is_special = (
        ip.is_multicast
        or ip.is_reserved
        or any(ip in network for network in _LOCAL_DESPITE_LOOKING_PUBLIC)
    )
    return ip.is_global and not is_special
