"""Finds the earlier binds that a further one collides with, without comparing it with them all."""

from collections.abc import Iterator

from meshlb.model import Address


class BoundAddresses[Owner]:
    """The addresses that a configuration binds, each with its owner, such as a listener."""

    def __init__(self) -> None:
        self._by_port: dict[int, dict[str, list[tuple[Address, Owner]]]] = {}
        """The binds by port and host; the empty host has the wildcards."""

    def add(self, address: Address, owner: Owner) -> None:
        """Note that `owner` binds `address`."""
        by_host = self._by_port.setdefault(address.port, {})
        by_host.setdefault("" if address.is_wildcard else address.host, []).append((address, owner))

    def meeting(self, address: Address) -> Iterator[tuple[Address, Owner]]:
        """Yield the binds that could get the same client as `address`; see `Address.meets`."""
        by_host = self._by_port.get(address.port, {})
        for host in by_host if address.is_wildcard else ("", address.host):
            yield from (bind for bind in by_host.get(host, ()) if bind[0].meets(address))
