"""Tells the other members which floating addresses lie in this machine's networks.

The members that are on an address's network form its site, such as one data centre. If there are
several sites, their reports are saved, so that a node which starts during a partition still knows
who else could have its addresses. `meshlb.core.addresses.sites` decides from the reports whether a
site that is cut off may keep its addresses.

Spec: protocol/spec/addresses.md, A20.
"""

from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Final

import structlog

from meshlb.cluster.mesh import Mesh
from meshlb.core.addresses.network_vote import TWO_VOTERS
from meshlb.core.addresses.sites import NO_SITE, Site, SiteReport, Sites
from meshlb.core.majorities import majority_of
from meshlb.errors import StoreError
from meshlb.model import NodeName
from meshlb.store.files import NO_CLUSTER, ClusterFile
from meshlb.wire.topics import PayloadCodec, Topic

SITE_TOPIC: Final = Topic("address-site", SiteReport, in_lockdown=True)
"""The members' reports; they pass even while stolen secrets are being replaced."""

SITES_FILE: Final = "address-sites"

_FILE_CODEC: Final = PayloadCodec(dict[NodeName, SiteReport])

_log = structlog.get_logger("meshlb.addresses")


class SiteReports:
    """Exchanges and saves the members' reports on which networks they are on.

    Attributes:
        sites: which networks the other members are on.
        site: the conditions under which this member may hold its site's addresses, as of the last
            `review`.
    """

    def __init__(
        self,
        mesh: Mesh,
        folder: Path | None,
        must_refuse_clients: Callable[[float], bool],
        now: float,
    ) -> None:
        """Read the saved reports from `folder`.

        Args:
            must_refuse_clients: returns whether this node must refuse new clients, if it has been
                cut off since the given time.
        """
        self._mesh = mesh
        self._must_refuse_clients = must_refuse_clients
        self.site = NO_SITE
        remedy = "no action is needed: the other members report again"
        self._file = ClusterFile(
            folder,
            SITES_FILE,
            NO_CLUSTER,
            pack=_FILE_CODEC.pack,
            unpack=_FILE_CODEC.unpack,
            remedy=remedy,
        )
        self._saved: dict[NodeName, SiteReport] | None = None
        """The reports as they were last saved; None if the file could not be read."""
        try:
            self._saved = self._file.load() or {}
        except StoreError as error:
            _log.warning("cannot read the saved sites of members", reason=str(error))
        self.sites = Sites(self._saved or {}, now)
        self._own_report = self._sent_report = SiteReport(
            (), mesh.members()[0].is_witness, is_cut_off=False
        )
        mesh.broadcasts.handle(SITE_TOPIC, self.sites.receive)
        mesh.best_effort.watch(opened=self._post)

    def _post(self, peer: NodeName | None = None) -> None:
        """Send this member's report to `peer`, or to all members."""
        self._mesh.best_effort.post(SITE_TOPIC, self._own_report, to=peer)

    def add_local_addresses(self, addresses: Collection[str]) -> None:
        """Report from now on that these addresses lie in this machine's networks.

        No address is withdrawn again, because a network that vanishes may be back at any time.
        """
        self._own_report = self._own_report._replace(
            near=tuple(sorted({*addresses, *self._own_report.near}))
        )

    def review(self, voters: Collection[NodeName], now: float, *, is_joining: bool = False) -> Site:
        """Report whether this member is cut off; return how it may hold its site's addresses.

        If `is_joining`, this process has only just started and merely seems to be cut off. So it
        reports and saves nothing.
        """
        mesh = self._mesh
        # Sites need three or more voters; with two, the network votes on every address anyway.
        if len(voters) <= TWO_VOTERS:
            self.site = NO_SITE
            return self.site

        # The report is sent on each change, and again and again while this member is cut off.
        # A voter is proven if it is present with the store that the list of voters names for it.
        reachable_voters = mesh.membership.proven_voters.intersection(voters).difference(
            mesh.silent_voters
        )
        own_report = self._own_report._replace(
            is_cut_off=len(reachable_voters) < majority_of(len(voters))
        )
        if not is_joining and (own_report.is_cut_off or own_report != self._sent_report):
            self._own_report = self._sent_report = own_report
            self._post()

        others = {*voters, *(member.name for member in mesh.members())} - {mesh.name}
        self.site = self.sites.review(own_report, now, others=others, live=mesh.live_peers())

        # `near` has the floating addresses in this machine's networks. `rivals` maps each local
        # address to the site's other members that might get it from a majority.
        if own_report.near and not is_joining:
            # Save the reports only if they are complete. The next process may never hear of a
            # member that has not reported, and would overlook it.
            self._save(dict(self.sites.reports) if self.site.rivals and self.site.may_keep else {})

        # A member that is cut off keeps no address at which it would only refuse new clients.
        if (
            self.site.rivals
            and self.site.is_cut_off
            and self._must_refuse_clients(self.sites.majority_at)
        ):
            self.site = self.site._replace(may_keep=False)
        return self.site

    def _save(self, reports: dict[NodeName, SiteReport]) -> None:
        if reports != self._saved:
            self._saved = reports
            error_message = "cannot save the sites of members"
            save = partial(self._file.try_to_save, reports, _log.warning, error_message)
            self._mesh.disk.submit(SITES_FILE, save)
