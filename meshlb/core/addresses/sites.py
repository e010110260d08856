"""Decides when a site may keep its floating addresses without a majority of the voters.

Normally a member holds an address only while a majority of the voters leases it to that member.
Suppose A and B are in one data centre, and its link to all other members fails. Nobody else can
hold an address of their network, so giving it up would only lock clients out. An address is called
local if some member that serves clients is not on its network. The members that are on that network
form its site.

Equal prefixes do not prove one network, and a network may span the failed link. So A needs a lease
from each rival, that is, from each other member of the site that might get the address from a
majority. B stops being a rival once it reports that it is cut off too. From then on A and B are
like a cluster of two voters: either can take over from the other once its ARP probes for the
address go unanswered (see `network_vote`).

Spec: protocol/spec/addresses.md, A20 to A23.
"""

import math
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from meshlb.bounded import keep_newest
from meshlb.core.membership.members import MEMBERS_MAX
from meshlb.model import NodeName

SETTLED_S: Final = 10.0
"""How long a member must reach a majority before its view of who is dead is the majority's."""


class SiteReport(NamedTuple):
    """A member's report on which networks it is on, and whether it is cut off."""

    near: tuple[str, ...]
    """The floating addresses in its networks, even if it is drained or its link is down."""
    is_witness: bool
    """Whether the member only votes, and serves no clients."""
    is_cut_off: bool
    """Whether it reaches no majority of the voters."""


class Site(NamedTuple):
    """The conditions under which this member may hold its local addresses."""

    rivals: Mapping[str, frozenset[NodeName]] = frozendict()
    """For each local address, the other members of the site that might get it from a majority."""
    may_keep: bool = False
    """Whether the site may keep its addresses without a majority of the voters."""
    is_cut_off: bool = False
    """Whether this member reaches no majority of the voters."""
    cut_off_peers: frozenset[NodeName] = frozenset()
    """The members that report that they reach no majority, while this member does."""


NO_SITE: Final = Site()


class Sites:
    """One member's knowledge of which networks the other members are on.

    Attributes:
        reports: the last report of each other member; only `near` and `is_witness` are kept.
        majority_at: when this member last reached a majority, or started.
    """

    def __init__(self, saved: Mapping[NodeName, SiteReport], now: float) -> None:
        """Start with the `reports` of an earlier process."""
        self.reports = dict(saved)
        self.majority_at = now
        self._settled_at = math.inf
        """From when this member's view counts as the majority's; infinity while it is cut off."""
        self._out_of_majority: set[NodeName] = set()
        """The members that no majority reaches, as far as this one knows."""
        self._cut_off: set[NodeName] = set()
        """The members whose last report says that they are cut off."""

    def receive(self, sender: NodeName, report: SiteReport) -> None:
        """Store another member's report."""
        keep_newest(self.reports, sender, report._replace(is_cut_off=False), MEMBERS_MAX)
        self._out_of_majority.discard(sender)
        self._cut_off.discard(sender)
        if report.is_cut_off:
            self._out_of_majority.add(sender)
            self._cut_off.add(sender)

    def members_on_network(self, address: str) -> frozenset[NodeName]:
        """Return the other members that are on the network of `address`."""
        return frozenset(name for name, report in self.reports.items() if address in report.near)

    def review(
        self,
        own: SiteReport,
        now: float,
        *,
        others: Collection[NodeName],
        live: Collection[NodeName],
    ) -> Site:
        """Return the conditions under which this member may hold its local addresses now.

        Args:
            own: this member's own report.
            others: all other members and voters, live or not.
        """
        if own.is_cut_off:
            self._settled_at = math.inf
        else:
            self.majority_at = now
            self._settled_at = min(self._settled_at, now + SETTLED_S)
            if now >= self._settled_at:
                # From now on, a member that is not live here is out of the majority's reach.
                self._out_of_majority = {*others}
                self.reports = {
                    name: report for name, report in self.reports.items() if name in others
                }
            self._out_of_majority.difference_update(live)

        serving = [report for report in self.reports.values() if not report.is_witness]
        local = [
            address for address in own.near if any(address not in report.near for report in serving)
        ]
        # A member that has not reported might be an unknown rival.
        unknown = {*others}.difference(self.reports) - self._out_of_majority
        rivals = {
            address: self.members_on_network(address) - self._out_of_majority for address in local
        }
        self._cut_off.intersection_update(others)
        return Site(
            rivals,
            may_keep=not unknown,
            is_cut_off=own.is_cut_off,
            cut_off_peers=frozenset(() if own.is_cut_off else self._cut_off),
        )
