"""Chooses a side when members cannot reach each other, although a third one reaches both.

Suppose the link between two sites fails, and both still reach the witness. The witness relays their
probes and votes for both, so nobody is declared dead, and both sites have a majority. But two
members, its primary and its backup, have to agree on a session key's backend, and for most keys one
of them is out of reach. Such a partial partition is called a tie. Members then report which others
they cannot reach, and the witness relays the reports. From these, all members compute the same
winners and losers.

In the default mode both sides go on serving, and choose the backends of new keys by hash. With
`mode = "strict"` neither side could agree on pins, so the losers stand aside: they become a
minority for pins, and the winners take over their slots (ranges of keys). The losers still vote, so
replicated values can be written on both sides.

A member decides only about itself, and has left the majority before anybody goes on without it. So
a wrong or late report costs availability at worst, and the witness has nothing to remember.

Spec: protocol/spec/membership.md, "Ties".
"""

import math
from collections.abc import Collection
from typing import Final, NamedTuple, Protocol

from meshlb.core.membership.gossip import Outbox
from meshlb.core.membership.members import Member
from meshlb.core.membership.timings import Timings
from meshlb.hooks import LateBound
from meshlb.model import MemberState, NodeName
from meshlb.wire.messages import BEST_EFFORT_NUMBER, Broadcast, MemberUpdate
from meshlb.wire.topics import Topic
from meshlb.wire.versions import Feature

REPORT_EVERY_S: Final = 0.9
REPORT_VALID_S: Final = 4.0

SETTLE_S: Final = 2.0
"""The time allowed for a closed stream to be replaced, and for all reports of a fault to arrive."""

HOLD_DOWN_S: Final = 20.0
HOLD_DOWN_S_MAX: Final = 640.0
"""The first and the longest hold-down time, for which a link must work before the losers return.

The hold-down time doubles if this node stands aside again within `HOLD_DOWN_S_MAX`.
"""


class TieReport(NamedTuple):
    """The members that `author` cannot reach, and how well it could serve without them."""

    author: NodeName
    unreached: tuple[NodeName, ...]
    has_majority: bool
    pools: int
    """The number of pools in which the author can serve clients."""


UNREACHED: Final = Topic("unreached", TieReport, in_lockdown=True)
"""The topic of these reports. It stays in use during a lockdown, when a secret may be stolen."""


class Tie(NamedTuple):
    """The members at the two ends of a failed link; both sets are empty if there is no tie."""

    winners: frozenset[NodeName] = frozenset()
    losers: frozenset[NodeName] = frozenset()


NO_TIE: Final = Tie()


class _Absence(NamedTuple):
    """When a member was first and last out of reach."""

    since: float
    until: float


class ServingFacts(Protocol):
    """What a tie needs to know about the serving of clients."""

    def count_usable_pools(self) -> int:
        """Return `TieReport.pools` for this node, which helps to choose the winners."""

    def is_member_serving(self, member: NodeName) -> bool:
        """Return whether a reachable member accepts new clients."""


class TieBreaker:
    """Decides whether this node stands aside, that is, leaves the majority to the other side.

    Attributes:
        tie: the winners and losers according to the latest reports.
        relays: for each author of a report, the member that last forwarded it, and so can probe
            that author.
        serving: bound by the node, which knows its pools.
    """

    def __init__(self, outbox: Outbox, timings: Timings, *, is_strict: bool) -> None:
        self._outbox = outbox
        self._view = outbox.view
        self._is_strict = is_strict
        self._connect_time_s = timings.contact_max_s + SETTLE_S
        """The time within which two members that can reach each other open a stream."""
        self._reports: dict[NodeName, tuple[TieReport, float]] = {}
        """The latest report of each author, and when it arrived."""
        self._absences: dict[NodeName, _Absence] = {}
        self._next_report_at = -math.inf
        self._last_stood_aside_at = -math.inf
        self._link_restored_at = -math.inf
        """When a report last showed that one side reaches a member of the other side again."""
        self._losing_since = self._majority_since = math.inf
        """Since when this node has been a loser, and in the majority; infinity while it is not."""
        self._hold_down_s = HOLD_DOWN_S
        self.tie = NO_TIE
        self.relays: dict[NodeName, NodeName] = {}
        self.serving: LateBound[ServingFacts] = LateBound()

    def receive(self, sender: NodeName, report: TieReport, now: float) -> None:
        """Store a report; if it comes from its author, forward it to the members that it names."""
        self._store_report(report, now)
        if sender != report.author:
            self.relays[report.author] = sender
        elif author := self._view.get(sender):
            # Add the author's membership state. Gossip through a single member loses refutations,
            # so the author would otherwise be declared dead.
            self._send_report(report, report.unreached, author.to_update())

    def _store_report(self, report: TieReport, now: float) -> None:
        previous, _ = self._reports.get(report.author, (report, now))
        reached_again = {*previous.unreached} - {*report.unreached}
        if self._reports.keys() & reached_again:
            self._link_restored_at = now
        self._reports[report.author] = report, now

    def _send_report(
        self, report: TieReport, peers: Collection[NodeName], *updates: MemberUpdate
    ) -> None:
        message = Broadcast(BEST_EFFORT_NUMBER, UNREACHED.name, UNREACHED.pack(report))
        for peer in peers:
            self._outbox.send_on_stream(peer, *updates, message)

    def is_on_losing_side(self) -> bool:
        """Return whether this node, having just got the whole stick table, is on the losing side.

        It has if it is connected to a member that stands aside, but not to one of the others.
        """
        if not self._is_strict:
            return False
        synced_peers = [peer for peer in self._view.all()[1:] if peer.is_live and peer.synced]
        connected = self._outbox.streams
        return any(peer.stands_aside and peer.name in connected for peer in synced_peers) and any(
            not peer.stands_aside and peer.name not in connected for peer in synced_peers
        )

    def review(self, silent_peers: Collection[NodeName], now: float, *, has_majority: bool) -> bool:
        """Update the tie, send this node's report if due, and return whether to stand aside.

        Args:
            silent_peers: the peers that do not answer although they have a stream.
            has_majority: whether most voters acknowledge this node's pings.
        """
        me = self._view.me
        live = self._view.others(MemberState.ALIVE, MemberState.SUSPECT)
        self._majority_since = min(self._majority_since, now) if has_majority else math.inf
        # Only the members that have the whole stick table take part in a tie.
        synced_members = {member.name: member for member in (me, *live) if member.synced}
        unreached = self._update_absences(synced_members, silent_peers, now) if me.synced else ()

        self._reports = {
            name: (report, received_at)
            for name, (report, received_at) in self._reports.items()
            if name in synced_members and now < received_at + REPORT_VALID_S
        }
        self.relays = {name: relay for name, relay in self.relays.items() if name in self._reports}

        is_all_well = not (unreached or self._reports or me.stands_aside)
        # A strict member may stand aside, which needs the role TIES at all members.
        if is_all_well or (
            self._is_strict
            and any(Feature.TIES not in member.versions.features for member in (me, *live))
        ):
            self.tie = NO_TIE
            self._losing_since = math.inf
            return False

        if unreached and now >= self._next_report_at:
            report = TieReport(
                me.name, unreached, has_majority, self.serving.get().count_usable_pools()
            )
            self._next_report_at = now + REPORT_EVERY_S
            self._store_report(report, now)
            self._send_report(report, self._outbox.streams)
        self.tie = self._choose_sides(synced_members)
        if not self._is_strict:
            return False  # In the default mode both sides go on serving.

        is_losing = me.name in self.tie.losers
        self._losing_since = min(self._losing_since, now) if is_losing else math.inf
        if me.stands_aside:
            self._last_stood_aside_at = now
            return is_losing or not self._may_return(synced_members, now)
        if not (is_losing and self._should_stand_aside(synced_members, now)):
            return False

        # This node begins to stand aside. If the link flaps, it stays aside for longer each time.
        is_relapse = now < self._last_stood_aside_at + HOLD_DOWN_S_MAX
        self._hold_down_s = (
            min(2 * self._hold_down_s, HOLD_DOWN_S_MAX) if is_relapse else HOLD_DOWN_S
        )
        return True

    def _update_absences(
        self, synced_members: Collection[NodeName], silent_peers: Collection[NodeName], now: float
    ) -> tuple[NodeName, ...]:
        """Record which members are out of reach, and return those to name in this node's report.

        An absence is remembered for the hold-down time after its end, because links flap.
        """
        me = self._view.me.name
        unreached = []
        self._absences = {
            name: absence
            for name, absence in self._absences.items()
            if name in synced_members and now < absence.until + self._hold_down_s
        }
        for name in synced_members:
            if name != me and (name in silent_peers or name not in self._outbox.streams):
                since = self._absences[name].since if name in self._absences else now
                self._absences[name] = _Absence(since, now)
                # A stream that has only just closed may be about to be replaced.
                if name in silent_peers or now >= since + SETTLE_S:
                    unreached.append(name)
        return tuple(unreached)

    def _choose_sides(self, synced_members: dict[NodeName, Member]) -> Tie:
        """Divide the members that cannot reach each other into winners and losers.

        Members are taken in order of rank, best first. A member loses if it is cut off from an
        earlier winner; otherwise it wins if it has the majority.
        """
        reports = {name: report for name, (report, _) in self._reports.items()}
        unreached_by = {name: reports.keys() & report.unreached for name, report in reports.items()}
        # Two members are rivals if the report of each names the other.
        rivals = {
            name: {other for other in unreached_by[name] if name in unreached_by[other]}
            for name in unreached_by
        }

        def rank(name: NodeName) -> tuple[bool, bool, bool, int, int, NodeName]:
            """Return a sort key that puts the member with the best claim to win first."""
            _, _, has_majority, pools = reports[name]
            # A member that already stands aside ranks behind a rival that does not, unless that
            # rival has no majority or can serve no pool at all.
            has_lost = synced_members[name].stands_aside
            return not has_majority, not pools, has_lost, -pools, len(rivals[name]), name

        winners = set[NodeName]()
        losers = set[NodeName]()
        for name in sorted(filter(rivals.get, rivals), key=rank):
            if rivals[name] & winners:
                losers.add(name)
            elif reports[name].has_majority:
                winners.add(name)

        # In the default mode, a single loser that still reaches a member outside the tie gives up
        # its slots instead, and has its pins agreed through that member.
        if len(losers) == 1 and len(winners) + 1 < len(synced_members) and not self._is_strict:
            return NO_TIE
        return Tie(frozenset(winners), frozenset(losers))

    def _should_stand_aside(self, synced_members: dict[NodeName, Member], now: float) -> bool:
        """Return whether this losing node has waited long enough for a stream to some winner."""
        if now < self._link_restored_at + self._connect_time_s:
            return False  # The link may be back, and its streams return one by one.
        for name in self.tie.winners - self._outbox.streams.keys():
            # A winner that still stands aside itself gets the full time to open a stream.
            wait_s = self._connect_time_s if synced_members[name].stands_aside else SETTLE_S
            if now >= max(
                self._absences[name].since + self._connect_time_s, self._losing_since + wait_s
            ):
                return True
        return False

    def _may_return(self, synced_members: dict[NodeName, Member], now: float) -> bool:
        """Return whether this node may stop standing aside, because it reaches all winners again.

        If a winner accepts clients, they must all have been reachable for the hold-down time.
        """
        if now < self._majority_since + self._connect_time_s:
            return False  # The witness may be just back, so not all members have been met.
        winners = [name for name, member in synced_members.items() if not member.stands_aside]
        absences = [self._absences[name] for name in winners if name in self._absences]
        if any(map(self.serving.get().is_member_serving, winners)):
            # An absence is only forgotten once the hold-down time has passed.
            return not absences
        return all(absence.until < now for absence in absences)
