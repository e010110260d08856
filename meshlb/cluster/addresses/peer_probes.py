"""Decides when the neighbours are surveyed, and which IP addresses belong to silent peers.

`neighbour_probes` sends the probes.
"""

import contextlib
from collections.abc import Callable, Collection
from typing import Final

from meshlb.cluster.addresses.local_addresses import LocalAddresses
from meshlb.cluster.addresses.neighbour_probes import NeighbourProbes, ProbeReply
from meshlb.cluster.addresses.site_reports import SiteReports
from meshlb.cluster.mesh import Mesh
from meshlb.core.addresses.holder import (
    Holder,
)
from meshlb.core.addresses.network_vote import TWO_VOTERS
from meshlb.core.consensus.value import VotersList
from meshlb.model import NodeName

SURVEY_NEIGHBOURS_EVERY_S: Final = 10.0
"""How often this member records which neighbours answer probes in normal times. It needs to know
that later, if the network has to vote in place of a silent member.
"""


class PeerProbes:
    """Aims the probes of the network at the peers whose silence it may have to vote on."""

    def __init__(
        self,
        mesh: Mesh,
        probes: NeighbourProbes,
        local: LocalAddresses,
        holder: Holder,
        sites: SiteReports,
        *,
        voters: Callable[[], VotersList],
        clock: Callable[[], float],
    ) -> None:
        self._mesh = mesh
        self._probes = probes
        self._local = local
        self._holder = holder
        self._sites = sites
        self._voters = voters
        self._now = clock
        self._neighbours_surveyed_at = -SURVEY_NEIGHBOURS_EVERY_S
        self._peer_ips = tuple[str, ...]()
        """The latest known IP addresses of the other voter, or of the site's other members."""

    async def probe(
        self, addresses: Collection[str], interface_index: int
    ) -> dict[str, ProbeReply]:
        """Probe for `addresses`, and for the peers; raise KeyError if the interface is gone."""
        peer_ips = self._ips_of_peers()
        return await self._probes.probe(addresses, interface_index, peer_ips, self._now())

    async def survey_neighbours(self) -> None:
        """Record which neighbours answer probes in normal times, for comparison after a failure."""
        now = self._now()
        self._neighbours_surveyed_at = now
        for interface_index in {*self._local.indices.values()}:
            with contextlib.suppress(OSError, KeyError):  # The interface is being removed.
                await self._probes.survey_neighbours(interface_index, self._ips_of_peers(), now)

    def is_survey_due(self) -> bool:
        """Return whether it is time to call `survey_neighbours`.

        That is only needed where the network may have to vote, with two voters or at a site. And it
        is only done while another member that could hold an address is reachable.
        """
        now = self._now()
        return (
            now >= self._neighbours_surveyed_at + SURVEY_NEIGHBOURS_EVERY_S
            and (len(self._voters().names) == TWO_VOTERS or bool(self._sites.site.rivals))
            and any(
                self._holder.peers_able_to_hold(address, now) for address in self._local.indices
            )
        )

    def _ips_of_peers(self) -> tuple[str, ...]:
        """Return the IP addresses that belong to the peers whose silence the network may vote on.

        Those peers are the other one of two voters, or the other members of the site. The floating
        addresses that this member does not hold are included.
        """
        names: Collection[NodeName] = self._voters().names
        if site_addresses := self._sites.site.rivals:
            names = {
                name
                for address in site_addresses
                for name in self._sites.sites.members_on_network(address)
            }
        # A voter that has been gone for long is no longer a member; then keep its last address.
        hosts = [
            str(member.address.host) for member in self._mesh.members()[1:] if member.name in names
        ]
        self._peer_ips = tuple(hosts) or self._peer_ips
        return *self._peer_ips, *(self._local.indices.keys() - self._holder.history.keys())
