"""Cluster-wide request limits: the counts that nodes exchange, and each partition's share.

Each node broadcasts the requests that it has admitted, and `core.load.rate_limits` counts them.

A silent member may still be running where this node cannot reach it, and admit clients there. So
each side of a partition uses only its share of the limits, as soon as a member is late with an
answer. No share is reserved for a member whose machine reports that it has ended; nor does the
majority reserve one for a member that has been silent for `AWAY_S`, or is too sick to be awaited.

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
from meshlb.node.process_limits import OFFSETS, ProcessLimits
from meshlb.wire.messages import Payload
from meshlb.wire.topics import Topic
from meshlb.wire.versions import Feature

ADMITTED: Final = Topic("admitted", Payload, in_lockdown=True)
TOTALS: Final = Topic("admitted-totals", Payload, in_lockdown=True)

NEWCOMER_S: Final = 10.0
"""For this long after its start, a member is not relied on to pass the counts to newcomers."""

AWAY_S: Final = 60.0
"""How long the majority reserves a silent member's share of each limit. Most partitions are
shorter; a machine without power admits no clients, and its clients go to other nodes."""

REPORT_GAP_S_MAX: Final = 2.0
"""A member that has reported nothing for this long has admitted no client that is at a limit. A
member that is cut off is suspected sooner."""


def _round_robin_offset(name: NodeName, reachable: Collection[Member]) -> int:
    """Return where the node `name` starts its round robin, among the `reachable` nodes.

    All nodes count from the same number. It changes when the first node restarts, so that a cluster
    that is restarted often does not start with the same backend each time.
    """
    nodes = sorted((member.name, member.boot_id) for member in reachable)
    names = [each for each, _ in nodes]
    return nodes[0][1] % OFFSETS + names.index(name) if name in names else 0


class ClusterLimits:
    """The cluster-wide limits of a node, during one membership."""

    def __init__(self, mesh: Mesh, limits: ProcessLimits) -> None:
        """Count this node's clients together with those of the other members in `mesh`."""
        self._mesh = mesh
        self._limits = limits
        self._reported_at: dict[NodeName, float] = {}
        self._missing: frozenset[NodeName] = frozenset()
        self._share = 1.0
        self._joined_at: dict[tuple[NodeName, BootId], float] = {}
        """When each member became ready for the counts; empty until this node is in sync."""
        self._connected: set[NodeName] = set()
        self._last_inputs: object = None
        """The facts that the shares were last computed from."""
        mesh.broadcasts.handle(ADMITTED, self._receive)
        mesh.broadcasts.handle(TOTALS, self._receive_totals)
        mesh.best_effort.watch(opened=self._note_stream, closed=self._connected.discard)

    async def run(self) -> None:
        """Broadcast the requests that this node has admitted, until cancelled."""
        await alarms.repeat(self._tick)

    def _tick(self) -> float:
        """Follow the members, report requests, and return the period until the next call."""
        mesh = self._mesh
        limits = self._limits
        silent = mesh.silent
        inputs = mesh.members(), silent, mesh.is_quorate, limits.accepting_processes
        is_stable = inputs == self._last_inputs and self._share == 1 and mesh.is_quorate
        if not is_stable or mesh.ended or silent:
            self._last_inputs = inputs
            self.count_nodes(trio.current_time())
            self.inform_newcomers(trio.current_time())
        limits.report_admitted(self._broadcast)
        return TICK_S if is_stable and not limits.has_shared_limits else rate_limits.REPORT_EVERY_S

    def _note_stream(self, peer: NodeName) -> None:
        self._connected.add(peer)
        for former in self._reported_at.keys() - {member.name for member in self._mesh.members()}:
            del self._reported_at[former]
        self._last_inputs = None

    def count_nodes(self, now: float) -> None:
        """Determine this partition's share of the limits, and apply it."""
        all_members = self._mesh.members()
        ended = self._mesh.ended
        silent = self._mesh.silent
        members = [member for member in all_members if not member.is_witness]
        reachable = [
            member
            for member in members
            if member.state is MemberState.ALIVE and member.name not in silent
        ]
        missing = frozenset(
            member.name
            for member in members
            if member not in reachable
            and member.name not in ended
            and self._may_be_admitting(member, now)
        )
        count = len(reachable) + len(missing)
        if not self._mesh.is_quorate:  # A minority may not know all members.
            gone = sum(member.name in ended and not member.is_live for member in members)
            witnesses = len(all_members) - len(members)
            count = max(count, self._mesh.count - witnesses - gone)
        before = self._share
        self._share = len(reachable) / count
        owed_s = max(0.0, 1 - self._share / before) * self._unreported_s(
            missing - self._missing, now
        )
        self._missing = missing
        self._limits.share_limits(
            part=self._share,
            nodes=len(reachable),
            owed_s=owed_s,
            offset=_round_robin_offset(self._mesh.name, reachable),
        )

    def _may_be_admitting(self, member: Member, now: float) -> bool:
        """Return whether a member that this node does not hear may still be admitting clients."""
        if member.state is MemberState.SUSPECT:
            return True
        if member.is_live:
            is_sick = Duty.AWAITED in self._mesh.fitness.given_up(member.name)
            return not (is_sick and self._mesh.is_quorate)
        is_away = self._mesh.is_quorate and now - member.since > AWAY_S
        return member.state is MemberState.DEAD and not is_away

    def _unreported_s(self, missing: Collection[NodeName], now: float) -> float:
        """Return for how long the missing members have admitted clients without reporting it."""
        times_s = [now - self._reported_at.pop(name, -math.inf) for name in missing]
        return max((each for each in times_s if each < REPORT_GAP_S_MAX), default=0.0)

    def inherit(self, totals: Iterable[bytes]) -> None:
        """Add the previous process's counts, unless a member up to 0.4.1 may send them again."""
        if not self._mesh.lacking(Feature.TOTALS):
            for payload in totals:
                self._limits.receive_admitted(Payload(payload), is_total=True)

    def inform_newcomers(self, now: float) -> None:
        """Send the current counts to members that start after this node, once they can serve."""
        starts = {(each.name, each.boot_id): each for each in self._mesh.members()}
        ready = {start: each for start, each in starts.items() if each.is_live and each.synced}
        if not any(name == self._mesh.name for name, _ in ready):
            return
        joined_at = self._joined_at or dict.fromkeys(ready, -math.inf)
        self._joined_at = {start: at for start, at in joined_at.items() if start in starts}
        for start, peer in ready.items():
            if start not in self._joined_at and peer.name in self._connected:
                self._joined_at[start] = now
                if self._must_inform(peer, ready.values(), now):
                    topic = TOTALS if Feature.TOTALS in peer.versions.features else ADMITTED
                    known = self._limits.known_admitted(is_exact=False)
                    self._mesh.best_effort.post(topic, *known, to=peer.name)

    def _must_inform(self, newcomer: Member, ready: Iterable[Member], now: float) -> bool:
        """Return whether no member with a lower name can be relied on to inform `newcomer`."""
        mesh = self._mesh
        lower = [each for each in ready if each.name < mesh.name and each is not newcomer]
        if mesh.lacking(Feature.TOTALS):  # Up to 0.4.1 totals add up, so only one member sends.
            return not lower
        unreachable = {*mesh.silent, *mesh.ended}
        return all(
            each.name in unreachable
            or now - self._joined_at.get((each.name, each.boot_id), now) < NEWCOMER_S
            for each in lower
        )

    def _broadcast(self, payloads: Sequence[bytes]) -> None:
        self._mesh.best_effort.post(ADMITTED, *map(Payload, payloads))

    def _receive(self, sender: NodeName, payload: Payload) -> None:
        rate_limits.ADMITTED.unpack(payload)  # Other nodes may report only whole requests.
        self._limits.receive_admitted(payload)
        self._reported_at[sender] = trio.current_time()

    def _receive_totals(self, _sender: NodeName, payload: Payload) -> None:
        rate_limits.ADMITTED.unpack(payload)
        self._limits.receive_admitted(payload, is_total=True)
