"""Lists of IP networks for access rules, in which an address is found by binary search.

A list may have all networks of a country, and many routes may share it. So it holds only strings,
such as `10.0.0.0/8`, and turns them into sorted ranges at the first look-up.
"""

import ipaddress
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import batched, pairwise
from typing import Any, Final

ALL_NETWORKS: Final = ("0.0.0.0/0", "::/0")

_OCTET: Final = r"(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])"
_match_common_ipv4 = re.compile(
    rf"{_OCTET}\.{_OCTET}\.{_OCTET}\.{_OCTET}(?:/(3[0-2]|[12]?[0-9]))?"
).fullmatch
_match_common_ipv6 = re.compile(r"((?:[1-9a-f][0-9a-f]{0,3}:){1,4}):/([1-6]?[0-9])").fullmatch

_MAPPED_PREFIX_BITS: Final = 96
"""The bits in front of the IPv4 address in an IPv4-mapped one (RFC 4291 2.5.5.2)."""

_IPV6_OFFSET: Final = 1 << 33
"""The offset added to IPv6 addresses, so that both families fit into one list of numbers."""


def network_text(text: str) -> str:
    """Return a network or an address as `ipaddress` writes it, with the length of its prefix.

    Raises:
        ValueError: `text` is neither, or has bits to the right of its mask.
    """
    if _fast_range(text) is None:
        return str(unmapped_network(ipaddress.ip_network(text)))
    return text if "/" in text else f"{text}/32"


def unmapped_network(
    network: ipaddress.IPv4Network | ipaddress.IPv6Network,
) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    """Return the IPv4 network for one such as `::ffff:192.0.2.1`, and any other one unchanged.

    Servers log IPv4 clients in that form, but rules judge them by their IPv4 address.
    """
    # Lists of bogons have the whole of `::ffff:0:0/96`, and do not mean all IPv4 clients by it.
    if isinstance(network, ipaddress.IPv4Network) or network.prefixlen <= _MAPPED_PREFIX_BITS:
        return network
    if (first := network.network_address.ipv4_mapped) is None:
        return network
    return ipaddress.IPv4Network((first, network.prefixlen - _MAPPED_PREFIX_BITS))


def supernets_of(text: str) -> Iterator[str]:
    """Yield the networks that contain the network `text` and more, the narrowest first."""
    network = ipaddress.ip_network(text)
    while network.prefixlen:
        network = network.supernet()
        yield str(network)


def _fast_range(text: str) -> tuple[int, int] | None:
    """Like `_range`, but faster, for common forms such as `10.0.0.0/8` and `2001:db8::/32`.

    Return None for any other form, and for a network with bits to the right of its mask.
    """
    if match := _match_common_ipv4(text):
        a, b, c, d, prefix_length = map(int, match.groups("32"))  # The default is a single address.
        offset = 0
        first = a << 24 | b << 16 | c << 8 | d
        size = 1 << (32 - prefix_length)
    elif match := _match_common_ipv6(text):
        digits = "".join([group.zfill(4) for group in match[1].split(":")]).ljust(32, "0")
        offset = _IPV6_OFFSET
        first = int(digits, 16)
        size = 1 << (128 - int(match[2]))
    else:
        return None
    return None if first % size else (offset + first, offset + first + size)


def _range(text: str) -> tuple[int, int]:
    """Return the number of the first address of a network, and of the first one after it."""
    network = ipaddress.ip_network(text)
    first = _address_number(network.network_address)
    return first, first + network.num_addresses


def _address_number(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> int:
    return int(address) + (_IPV6_OFFSET if address.version == 6 else 0)


class Networks(tuple[str, ...]):
    """A tuple of networks in their given order, each in the form that `network_text` returns."""

    @classmethod
    def of(cls, networks: Iterable[object]) -> Networks:
        """Convert `networks` to this class. An instance is not copied, so routes can share it."""
        return networks if isinstance(networks, cls) else cls(map(str, networks))

    def has(self, address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> bool:
        """Return whether `address` is in one of the networks."""
        # Starts and ends alternate, so an odd index is between a start and its end.
        return bisect_right(self._bounds, _address_number(address)) % 2 == 1

    def covers(self, others: Networks) -> bool:
        """Return whether all addresses of `others` are in these networks."""
        # Stop at the first range that is not covered, so that a long list is not read whole.
        return all(
            (index := bisect_right(self._bounds, first)) % 2 == 1 and end <= self._bounds[index]
            for first, end in batched(others._bounds, 2, strict=True)
        )

    def overlaps(self, others: Networks) -> bool:
        """Return whether some address is both in these networks and in `others`."""
        few, many = sorted((self._bounds, others._bounds), key=len)
        # A range overlaps if it starts within another one, or if another one starts within it.
        return any(
            (index := bisect_right(many, first)) % 2 == 1 or bisect_left(many, end) > index
            for first, end in batched(few, 2, strict=True)
        )

    @cached_property
    def _bounds(self) -> list[int]:
        """The merged ranges as one list, [start, end, start, end, ...]; ends are exclusive."""
        bounds: list[int] = []
        for first, end in sorted(_fast_range(text) or _range(text) for text in self):
            if bounds and first <= bounds[-1]:
                bounds[-1] = max(bounds[-1], end)
            else:
                bounds += (first, end)
        return bounds

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the strings for workers, without the cached ranges."""
        return Networks, (tuple(self),)


def sample_addresses(
    lists: Sequence[Networks],
) -> list[ipaddress.IPv4Address | ipaddress.IPv6Address]:
    """Return one address for each set of `lists` in which an address can be, except the empty one.

    Each is the last of its range, so it is `0.0.0.0` only if no other address would do.
    """
    # A set of lists is a mask with one bit for each, which flips at each bound of that list.
    flips: dict[int, int] = {}
    for index, networks in enumerate(lists):
        for bound in networks._bounds:
            flips[bound] = flips.get(bound, 0) ^ (1 << index)

    mask = 0
    last_by_mask: dict[int, int] = {}
    for first, end in pairwise(sorted(flips)):
        if mask := mask ^ flips[first]:
            last_by_mask[mask] = end - 1
    return [
        ipaddress.IPv4Address(last)
        if last < _IPV6_OFFSET
        else ipaddress.IPv6Address(last - _IPV6_OFFSET)
        for last in last_by_mask.values()
    ]
