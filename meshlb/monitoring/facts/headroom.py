"""Collects early warnings for a running node: limits that are near, and lost redundancy.

The rules are in `meshlb.monitoring.rules.outlook`.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.mesh import Mesh
from meshlb.model import MemberState
from meshlb.monitoring.facts.reached_limits import ReachedLimits
from meshlb.monitoring.findings.finding import ONLY_IF_OPEN, Finding
from meshlb.monitoring.rules import outlook
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.views import StatusView

if TYPE_CHECKING:
    from meshlb.node.values import NodeValues

RESTART_S: Final = 120.0
"""The delay of a redundancy warning if a voter was stopped on purpose, as for a reboot."""


class Outlook:
    """Finds a node's early warnings about voters, floating addresses and limits."""

    def __init__(
        self,
        mesh: Mesh,
        voting: "NodeValues | None",
        addresses: FloatingAddresses,
        limits: ReachedLimits,
    ) -> None:
        self._mesh = mesh
        self._voting = voting
        self._addresses = addresses
        self._limits = limits
        self._once_able: dict[str, set[str]] = {}

    def findings(self, evidence: Evidence) -> Iterator[Finding]:
        """Yield the current findings; call it every few seconds."""
        members = self._mesh.members()
        status = evidence.status
        live: set[str] = {each.name for each in members if each.is_live}
        dead: set[str] = {each.name for each in members if each.state is MemberState.DEAD}
        voters = frozenset(status.voters)
        proven = self._mesh.membership.proven_voters
        after_s = RESTART_S if voters - live - dead else outlook.LOST_S
        abstainers = voting.shared.machine.abstainers if (voting := self._voting) else ()
        connected = voting.shared.machine.related_peers() if voting else live
        unconnected = live.difference(connected, [self._mesh.name])
        yield from outlook.of_voters(voters, live, proven, after_s, abstainers, unconnected)
        yield from self._of_addresses(status, live, dead)
        yield from map(outlook.of_near_limit, self._limits.near())
        for each in self._limits.near(is_reached=True):
            yield outlook.of_near_limit(each, ONLY_IF_OPEN)

    def _of_addresses(
        self, status: StatusView, live: set[str], dead: set[str]
    ) -> Iterator[Finding]:
        """Yield addresses without a spare node. A live peer may be drained, so it is not blamed."""
        floating = self._addresses
        me = status.node
        for address, view in status.addresses.items():
            if view.permanent_at:
                continue  # It has its own finding.
            able = {*floating.able(address), *([] if view.why_not else [me])}
            once = (self._once_able.get(address, set()) | able) & (live | dead)
            self._once_able[address] = once
            failures = [f"{name} is dead" for name in sorted(once & dead)]
            is_expected = (me in once or floating.lacks) and me not in status.witnesses
            if is_expected and (why := floating.why_not(address)):
                failures.append(f"{me}: {why}")
            yield from outlook.of_address(address, able, failures)
