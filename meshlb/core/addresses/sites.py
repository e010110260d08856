"""Decides when a site may keep its floating addresses without a majority of the voters.

Suppose A and B are in one data centre, and its link to all other members fails. Nobody else can
have an address of their network, so giving it up would only lock clients out. An address is *local*
if some member that serves clients is not on its network; the members that are form its *site*.

Equal prefixes do not prove one network, and a network may span the failed link. So A needs the
lease of each *rival*: a member of the site that might get the address from a majority. B stops
being a rival once it reports that it is cut off too. From then on A and B are like a pair, and
`network_vote` lets either survive the other.

Spec: protocol/spec/addresses.md, A20 to A23.
"""

import math
from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from meshlb.bounded import keep_newest
from meshlb.core.membership.members import MEMBERS_MAX
from meshlb.model import NodeName

SETTLED_S: Final = 10.0
"""How long a member must reach a majority before its view of who is dead is the majority's."""


class SiteReport(NamedTuple):
    """A member's report on where it is."""

    near: tuple[str, ...]
    """The floating addresses in its networks, even if it is drained or its link is down."""
    is_witness: bool
    is_cut_off: bool
    """Whether it reaches no majority of the voters."""


class Site(NamedTuple):
    """The terms on which this member may have its local addresses."""

    rivals: Mapping[str, frozenset[NodeName]] = MappingProxyType({})
    """The rivals for each local address."""
    may_keep: bool = False
    """Whether the site may stand in for the majority."""
    is_cut_off: bool = False


NO_SITE: Final = Site()


class Sites:
    """One member's knowledge of where the others are.

    Attributes:
        reports: the last report of each other member; only `near` and `is_witness` are kept.
        majority_at: when this member last reached a majority, or started.
    """

    def __init__(self, saved: Mapping[NodeName, SiteReport], now: float) -> None:
        """Start with the `reports` of an earlier process."""
        self.reports = dict(saved)
        self.majority_at = now
        self._settled_at = math.inf
        self._out: set[NodeName] = set()
        """The members that no majority reaches, as far as this one knows."""

    def receive(self, sender: NodeName, report: SiteReport) -> None:
        """Store another member's report."""
        keep_newest(self.reports, sender, report._replace(is_cut_off=False), MEMBERS_MAX)
        self._out.discard(sender)
        if report.is_cut_off:
            self._out.add(sender)

    def near(self, address: str) -> frozenset[NodeName]:
        """Return the other members that are on the network of `address`."""
        return frozenset(name for name, each in self.reports.items() if address in each.near)

    def review(
        self,
        own: SiteReport,
        now: float,
        *,
        others: Collection[NodeName],
        live: Collection[NodeName],
        older: Collection[NodeName],
    ) -> Site:
        """Return the present terms.

        Args:
            others: all other members and voters, live or not.
            older: the members whose release lacks these rules.
        """
        if own.is_cut_off:
            self._settled_at = math.inf
        else:
            self.majority_at, self._settled_at = now, min(self._settled_at, now + SETTLED_S)
            if now >= self._settled_at:
                self._out = {*others}
                self.reports = {n: each for n, each in self.reports.items() if n in others}
            self._out.difference_update(live)
        serving = [each for each in self.reports.values() if not each.is_witness]
        local = [a for a in own.near if any(a not in each.near for each in serving)]
        unknown = {*others}.difference(self.reports).union(older) - self._out
        return Site({a: self.near(a) - self._out for a in local}, not unknown, own.is_cut_off)
