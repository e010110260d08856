"""Collects early warnings for a running node: limits that are near, and lost redundancy.

This module gathers the inputs; the rules that turn them into warnings (findings) are in
`meshlb.monitoring.rules.outlook`. Voters are the members that count towards the majority.
"""

from collections.abc import Iterator
from typing import Final

from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.mesh import Mesh
from meshlb.model import MemberState
from meshlb.monitoring.facts.reached_limits import ReachedLimits
from meshlb.monitoring.findings.finding import ONLY_IF_OPEN, Finding
from meshlb.monitoring.rules import outlook
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.views import StatusView
lazy from meshlb.node.values import NodeValues

RESTART_GRACE_S: Final = 120.0
"""How long a redundancy warning is delayed if a voter was stopped on purpose, as for a reboot."""


class EarlyWarnings:
    """Finds a node's early warnings about voters, floating addresses and limits."""

    def __init__(
        self,
        mesh: Mesh,
        voting: NodeValues | None,
        addresses: FloatingAddresses,
        limits: ReachedLimits,
    ) -> None:
        self._mesh = mesh
        self._voting = voting
        """This node's part in the consensus on replicated values; None if it has none."""
        self._addresses = addresses
        self._limits = limits
        self._ever_able_to_hold: dict[str, set[str]] = {}
        """For each floating address, the live or dead members that were ever able to hold it."""

    def findings(self, evidence: Evidence) -> Iterator[Finding]:
        """Yield the current findings; call it every few seconds."""
        members = self._mesh.members()
        status = evidence.status
        live: set[str] = {member.name for member in members if member.is_live}
        dead: set[str] = {member.name for member in members if member.state is MemberState.DEAD}

        voters = frozenset(status.voters)
        proven = self._mesh.membership.proven_voters  # They still have the data to vote with.
        stopped_voters = voters - live - dead  # They do not run, but have not crashed either.
        delay_s = RESTART_GRACE_S if stopped_voters else outlook.REDUNDANCY_DELAY_S
        voting = self._voting
        # An abstainer has stopped voting on changes, as when its disk fails.
        abstainers = voting.shared.consensus.abstainers if voting else ()
        # `related_peers` has the peers that have sent their consensus state to this node.
        connected = voting.shared.consensus.related_peers() if voting else live
        unconnected = live.difference(connected, [self._mesh.name])
        yield from outlook.voter_findings(voters, live, proven, delay_s, abstainers, unconnected)

        yield from self._address_findings(status, live, dead)

        yield from map(outlook.near_limit_finding, self._limits.near())
        # A reached limit is reported as such. It only keeps an earlier warning from ending.
        for usage in self._limits.near(is_reached=True):
            yield outlook.near_limit_finding(usage, ONLY_IF_OPEN)

    def _address_findings(
        self, status: StatusView, live: set[str], dead: set[str]
    ) -> Iterator[Finding]:
        """Yield a finding for each floating address that failures have left without a spare node.

        A live peer that can no longer hold an address may have been drained on purpose, so it does
        not count as a failure.
        """
        floating = self._addresses
        this_node = status.node
        for address, view in status.addresses.items():
            if view.permanent_at:
                continue  # A machine has it as a permanent address, which is a finding of its own.

            able = {*floating.peers_able_to_hold(address), *([] if view.why_not else [this_node])}
            ever_able = (self._ever_able_to_hold.get(address, set()) | able) & (live | dead)
            self._ever_able_to_hold[address] = ever_able

            failures = [f"{name} is dead" for name in sorted(ever_able & dead)]
            # This node counts as a failure if it could hold the address before, or if its process
            # may not hold any address (`blocker` says why). A witness is not meant to hold one.
            should_be_able = (
                this_node in ever_able or floating.blocker
            ) and this_node not in status.witnesses
            if should_be_able and (reason := floating.why_cannot_hold(address)):
                failures.append(f"{this_node}: {reason}")
            yield from outlook.floating_address_findings(address, able, failures)
