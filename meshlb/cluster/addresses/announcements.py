"""Tells the local network, by gratuitous ARP or NDP, that this machine has a floating address."""

from collections.abc import Iterable, KeysView, Mapping
from typing import Final

import structlog

from meshlb.cluster.addresses.local_addresses import LocalAddresses
from meshlb.config.values.kinds import IpInterface
from meshlb.net.addresses.neighbours import Neighbours

ANNOUNCE_AFTER_S: Final = (0.0, 0.2, 1.0, 3.0, 8.0, 20.0)
"""The times after acquiring an address at which it is announced by gratuitous ARP or NDP. There are
several, because announcements get lost, and switches learn late.
"""

ANNOUNCE_ALONE_EVERY_S: Final = 1.0
"""How often the series of announcements restarts while the other one of two voters is silent."""

_log = structlog.get_logger("meshlb.addresses")


class AddressAnnouncements:
    """Sends a series of announcements for each address that this member holds."""

    def __init__(
        self, addresses: Mapping[str, IpInterface], local: LocalAddresses, neighbours: Neighbours
    ) -> None:
        self._addresses = addresses
        self._local = local
        self._neighbours = neighbours
        self._series: dict[str, tuple[float, int]] = {}
        """For each address held, when its series of announcements began, and how many were sent."""

    @property
    def addresses(self) -> KeysView[str]:
        """The addresses that have a series, even a completed one."""
        return self._series.keys()

    def begin(self, address: str, now: float) -> None:
        """Begin the series of an address, or begin it again."""
        self._series[address] = now, 0

    def end(self, address: str) -> None:
        """Forget an address that this member no longer holds."""
        del self._series[address]

    def send_alone(self, address: str, now: float) -> None:
        """Keep announcing an address that this member holds without the other voter's lease.

        The other voter may have announced it too, behind a partition, and releases it once the
        partition has healed.
        """
        if address in self._series:
            series_began_at, _ = self._series[address]
            if now >= series_began_at + ANNOUNCE_ALONE_EVERY_S:
                self._series[address] = now, 0
            self.send_if_due(now, (address,))

    def send_if_due(self, now: float, addresses: Iterable[str]) -> None:
        """Send the next ARP or NDP announcement of each address, if it is due."""
        for address in addresses:
            series_began_at, sent_count = self._series[address]
            if (
                sent_count < len(ANNOUNCE_AFTER_S)
                and now >= series_began_at + ANNOUNCE_AFTER_S[sent_count]
            ):
                self._series[address] = series_began_at, sent_count + 1
                try:
                    self._neighbours.announce(
                        self._addresses[address].ip, self._local.indices[address]
                    )
                except (OSError, KeyError) as error:
                    _log.warning(
                        "cannot announce a floating address to the network",
                        address=address,
                        reason=str(error),
                    )
