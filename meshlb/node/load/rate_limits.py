"""Cluster-wide request limits: the counts that nodes exchange, and each partition's share.

Each node broadcasts the requests that it has admitted, and `core.load.rate_limits` counts them.

A silent member may still be running where this node cannot reach it, and admit clients there. So
each side of a partition uses only its share of the limits, as soon as a member is late with an
answer. For example, two nodes that lose contact with a third use two thirds of each limit.

No share is reserved for a member whose process is known to have exited. Nor does the majority
reserve one for a member that has been silent for `RESERVE_SHARE_S`, or that is so sick that others
do not wait for its answers.

Spec: protocol/spec/broadcast.md, B18 and B92.
"""

import math
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.core.clock.ticks import TICK_S
from meshlb.core.fitness.checks import Duty
from meshlb.core.load import rate_limits
from meshlb.core.membership.members import Member
from meshlb.model import BootId, MemberState, NodeName
from meshlb.net import alarms
from meshlb.node.load.process_limits import ROUND_ROBIN_OFFSETS, ProcessLimits
from meshlb.wire.messages import Payload
from meshlb.wire.topics import Topic

# With `in_lockdown`, a topic stays in use while the cluster replaces stolen secrets.
ADMITTED: Final = Topic("admitted", Payload, in_lockdown=True)
"""The topic for the requests that a node has admitted since its last report."""
TOTALS: Final = Topic("admitted-totals", Payload, in_lockdown=True)
"""The topic for the current totals, which are sent to a member that has just started."""

NEW_MEMBER_S: Final = 10.0
"""For this long after its start, a member is not relied on to send the totals to new members."""

RESERVE_SHARE_S: Final = 60.0
"""How long the majority reserves a silent member's share of each limit.

Most partitions are shorter. A machine without power admits no clients, and its clients go to other
nodes.
"""

REPORT_GAP_S_MAX: Final = 2.0
"""How long a member may have sent no report and still be assumed to have unreported requests.

After a longer gap, it has admitted no client that is at a limit: a member that is cut off would
have been suspected sooner.
"""


def _round_robin_offset(name: NodeName, reachable: Collection[Member]) -> int:
    """Return where the node `name` starts its round robin, among the `reachable` nodes.

    All nodes count from the same number. It changes when the first node restarts, so that a cluster
    that is restarted often does not start with the same backend each time.
    """
    nodes = sorted((member.name, member.boot_id) for member in reachable)
    names = [node_name for node_name, _ in nodes]
    if name not in names:
        return 0
    _, first_boot_id = nodes[0]
    return first_boot_id % ROUND_ROBIN_OFFSETS + names.index(name)


class ClusterLimits:
    """Shares the rate limits between this node and the other members of its cluster."""

    def __init__(self, mesh: Mesh, limits: ProcessLimits) -> None:
        """Count this node's clients together with those of the other members in `mesh`."""
        self._mesh = mesh
        self._limits = limits
        self._reported_at: dict[NodeName, float] = {}
        """When each member last reported admitted requests."""
        self._missing: frozenset[NodeName] = frozenset()
        """The unreachable members for which a share of the limits is reserved."""
        self._share = 1.0
        """The fraction of each limit that the reachable nodes may use together."""
        self._ready_at: dict[tuple[NodeName, BootId], float] = {}
        """When each member became ready for the totals; empty until this node is in sync, which
        means that it has the whole stick table.
        """
        self._connected: set[NodeName] = set()
        self._last_inputs: object = None
        """The state that the shares were last computed from; None forces a new computation."""
        mesh.broadcasts.handle(ADMITTED, self._on_admitted)
        mesh.broadcasts.handle(TOTALS, self._on_totals)
        mesh.best_effort.watch(opened=self._on_peer_connected, closed=self._connected.discard)

    async def run(self) -> None:
        """Broadcast the requests that this node has admitted, until cancelled."""
        await alarms.repeat(self._tick)

    def _tick(self) -> float:
        """Update the shares, broadcast admitted requests, and return the next call's period."""
        mesh = self._mesh
        limits = self._limits
        # These are the voters whose answer to a ping is overdue: the first sign of a partition.
        silent = mesh.silent_voters
        inputs = mesh.members(), silent, mesh.is_quorate, limits.accepting_processes
        is_stable = inputs == self._last_inputs and self._share == 1 and mesh.is_quorate
        # While members are missing, the share can change with time alone.
        if not is_stable or mesh.exited_members or silent:
            self._last_inputs = inputs
            self.update_share(trio.current_time())
            self.send_totals_to_new_members(trio.current_time())
        limits.report_admitted(self._broadcast)
        return TICK_S if is_stable and not limits.has_shared_limits else rate_limits.REPORT_EVERY_S

    def _on_peer_connected(self, peer: NodeName) -> None:
        self._connected.add(peer)
        # Forget the nodes that are no longer members.
        for former_member in self._reported_at.keys() - {
            member.name for member in self._mesh.members()
        }:
            del self._reported_at[former_member]
        self._last_inputs = None

    def update_share(self, now: float) -> None:
        """Determine this partition's share of the limits, and apply it."""
        all_members = self._mesh.members()
        # The first member is this node.
        if all_members[0].state is MemberState.LEFT:
            return  # This node has left the cluster, and admits no more clients.
        exited = self._mesh.exited_members
        silent = self._mesh.silent_voters
        # A witness only votes, and serves no clients.
        proxies = [member for member in all_members if not member.is_witness]
        reachable = [
            member
            for member in proxies
            if member.state is MemberState.ALIVE and member.name not in silent
        ]
        missing = frozenset(
            member.name
            for member in proxies
            if member not in reachable
            and member.name not in exited
            and self._may_be_admitting(member, now)
        )

        node_count = len(reachable) + len(missing)
        if not self._mesh.is_quorate:
            # A minority may not know all members, so it also uses the size of the cluster.
            exited_count = sum(member.name in exited and not member.is_live for member in proxies)
            witness_count = len(all_members) - len(proxies)
            node_count = max(node_count, self._mesh.member_count - witness_count - exited_count)
        previous_share = self._share
        self._share = len(reachable) / node_count

        # Members that have just gone missing have probably kept admitting requests since their
        # last report. Estimate those, as seconds at the full rate of each limit.
        lost_fraction = max(0.0, 1 - self._share / previous_share)
        newly_missing = missing - self._missing
        owed_s = lost_fraction * self._unreported_s(newly_missing, now)
        self._missing = missing
        self._limits.share_limits(
            part=self._share,
            nodes=len(reachable),
            owed_s=owed_s,
            offset=_round_robin_offset(self._mesh.name, reachable),
        )

    def _may_be_admitting(self, member: Member, now: float) -> bool:
        """Return whether a member that this node cannot reach may still be admitting clients."""
        if member.state is MemberState.SUSPECT:
            return True
        if member.is_live:  # It is not suspected yet, but its answer is overdue.
            is_sick = Duty.AWAITED in self._mesh.fitness.given_up(member.name)
            return not (is_sick and self._mesh.is_quorate)
        is_long_gone = self._mesh.is_quorate and now - member.since > RESERVE_SHARE_S
        return member.state is MemberState.DEAD and not is_long_gone

    def _unreported_s(self, missing: Collection[NodeName], now: float) -> float:
        """Return for how long the missing members have admitted clients without reporting it."""
        gaps_s = [now - self._reported_at.pop(name, -math.inf) for name in missing]
        return max((gap_s for gap_s in gaps_s if gap_s < REPORT_GAP_S_MAX), default=0.0)

    def inherit(self, totals: Iterable[bytes]) -> None:
        """Add the totals of the previous process, after an upgrade."""
        for payload in totals:
            self._limits.receive_admitted(Payload(payload), is_total=True)

    def send_totals_to_new_members(self, now: float) -> None:
        """Send the current counts to members that start after this node, once they can serve."""
        # A member that has restarted has a new boot id, and so counts as a new member.
        members_by_boot = {(member.name, member.boot_id): member for member in self._mesh.members()}
        ready = {
            boot: member
            for boot, member in members_by_boot.items()
            if member.is_live and member.synced
        }
        if not any(name == self._mesh.name for name, _ in ready):
            return  # This node is not in sync yet itself.

        # The members that are ready at the first call were there before this node.
        joined_at = self._ready_at or dict.fromkeys(ready, -math.inf)
        self._ready_at = {
            boot: ready_at for boot, ready_at in joined_at.items() if boot in members_by_boot
        }

        for boot, peer in ready.items():
            if boot not in self._ready_at and peer.name in self._connected:
                self._ready_at[boot] = now
                if self._must_send_totals(peer, ready.values(), now):
                    totals = self._limits.bucket_levels(is_exact=False)
                    self._mesh.best_effort.post(TOTALS, *totals, to=peer.name)

    def _must_send_totals(self, new_member: Member, ready: Iterable[Member], now: float) -> bool:
        """Return whether it is up to this node to send the totals to a new member.

        That is so if no member with a lower name can be relied on to do it.
        """
        mesh = self._mesh
        lower_named = [
            member for member in ready if member.name < mesh.name and member is not new_member
        ]
        unreachable = {*mesh.silent_voters, *mesh.exited_members}
        return all(
            member.name in unreachable
            or now - self._ready_at.get((member.name, member.boot_id), now) < NEW_MEMBER_S
            for member in lower_named
        )

    def _broadcast(self, payloads: Sequence[bytes]) -> None:
        self._mesh.best_effort.post(ADMITTED, *map(Payload, payloads))

    def _on_admitted(self, sender: NodeName, payload: Payload) -> None:
        # This only validates the payload: other nodes may report only whole requests.
        rate_limits.ADMITTED.unpack(payload)
        self._limits.receive_admitted(payload)
        self._reported_at[sender] = trio.current_time()

    def _on_totals(self, _sender: NodeName, payload: Payload) -> None:
        rate_limits.ADMITTED.unpack(payload)  # This only validates the payload.
        self._limits.receive_admitted(payload, is_total=True)
