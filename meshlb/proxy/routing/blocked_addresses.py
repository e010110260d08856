"""Holds the networks that `meshlb block` has blocked, for look-ups by a client's address.

Unlike the list of a `not_from`, this set changes all the time. So it has a hash set for each length
of prefix: a change costs the same however many blocks there are, and so does a look-up.

Spec: protocol/security.md, "Blocks".
"""

from collections.abc import Iterable
from socket import AF_INET, AF_INET6, inet_pton
from typing import Final

from meshlb.config.schema import ListenerSettings
from meshlb.core.networks import ALL_NETWORKS, Networks
from meshlb.core.protocols.http.forwarded import parse_address

_IPV4_BITS: Final = 32
_IPV6_BITS: Final = 128
_IPV4_MAPPED_PREFIX: Final = 0xFFFF


def proxies_of(listener: ListenerSettings) -> Networks:
    """Return the networks of the proxies that a listener trusts to name their clients."""
    # A `proxy_protocol_from` with all addresses leaves it to a firewall to say who is a proxy.
    senders = (network for network in listener.proxy_protocol_from if network not in ALL_NETWORKS)
    return Networks((*listener.trusted_proxies, *senders))


class BlockedAddresses:
    """The blocks in force in one process; it is false if there are none.

    Attributes:
        networks: the blocked networks, in the form that `network_text` returns.
    """

    def __init__(self) -> None:
        self.networks: set[str] = set()
        self._prefixes: dict[int, dict[int, set[int]]] = {_IPV4_BITS: {}, _IPV6_BITS: {}}
        """The networks' prefixes, by the size of an address and then by the bits behind them."""
        self._proxies = Networks()

    def __bool__(self) -> bool:
        return bool(self.networks)

    def change(self, added: Iterable[str], removed: Iterable[str]) -> None:
        """Block the networks `added`, and no longer those `removed`."""
        for network in self.networks.intersection(removed):
            self.networks.remove(network)
            bits, host_bits, prefix = _split(network)
            prefixes = self._prefixes[bits]
            prefixes[host_bits].remove(prefix)
            if not prefixes[host_bits]:
                del prefixes[host_bits]
        for network in added:
            self.networks.add(network)
            bits, host_bits, prefix = _split(network)
            self._prefixes[bits].setdefault(host_bits, set()).add(prefix)

    def exempt_proxies_of(self, listeners: Iterable[ListenerSettings]) -> None:
        """Exempt the trusted proxies of these listeners, in place of those exempted before.

        The command refuses a proxy's address, but a block may be older than the configuration.
        """
        self._proxies = Networks(network for each in listeners for network in proxies_of(each))

    def has(self, client: bytes) -> bool:
        """Return whether a block applies to this address; False for a text that is not one."""
        try:
            bits, number = _number_of(client.decode().partition("%")[0])
        except OSError, ValueError:
            return False
        if number >> _IPV4_BITS == _IPV4_MAPPED_PREFIX:
            bits = _IPV4_BITS
            number %= 1 << _IPV4_BITS
        for host_bits, prefixes in self._prefixes[bits].items():
            if number >> host_bits in prefixes:
                address = parse_address(client) if self._proxies else None
                return address is None or not self._proxies.has(address)
        return False


def _number_of(address: str) -> tuple[int, int]:
    """Return the size of an address in bits, and its value; `ipaddress` is ten times slower."""
    packed = inet_pton(AF_INET6 if ":" in address else AF_INET, address)
    return 8 * len(packed), int.from_bytes(packed)


def _split(network: str) -> tuple[int, int, int]:
    """Return the size of a network's addresses, the bits behind its prefix, and that prefix."""
    address, _, prefix_length = network.partition("/")
    bits, number = _number_of(address)
    host_bits = bits - int(prefix_length)
    return bits, host_bits, number >> host_bits
