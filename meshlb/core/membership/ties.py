"""Chooses a side when members cannot reach each other, although a third one reaches both.

Suppose the link between two sites fails, and both still reach the witness. The witness passes on
their probes and confirms both, so nobody dies, and most keys have a primary or backup that is out
of reach. This is a *tie*. Members then report which others they miss, and the witness relays the
reports. From these, all compute the same two sides.

In the default mode both sides go on serving, and choose the backends of new keys by hash. With
`mode = "strict"` neither could make pins, so the losers *stand aside*: they become a minority for
pins, and the others take their slots. They still vote, so values commit on both sides.

A member decides only about itself, and has left the majority before anybody goes on without it. So
a wrong or late report costs availability at worst, and the witness has nothing to remember.

Spec: protocol/spec/membership.md, "Ties".
"""

import math
from collections.abc import Callable, Collection
from typing import Final, NamedTuple

from meshlb.core.membership.gossip import Outbox
from meshlb.core.membership.members import Member
from meshlb.core.membership.timings import Timings
from meshlb.model import MemberState, NodeName
from meshlb.wire.messages import POSTED, Broadcast, MemberUpdate
from meshlb.wire.topics import Topic
from meshlb.wire.versions import Feature

REPORT_EVERY_S: Final = 0.9
REPORT_VALID_S: Final = 4.0

SETTLE_S: Final = 2.0
"""The time in which a stream is replaced, and in which all reports of one fault arrive."""

HOLD_DOWN_S: Final = 20.0
HOLD_DOWN_S_MAX: Final = 640.0
"""The first and the longest time for which the link must work before the losers return. A relapse
within the longest time doubles it."""


class TieReport(NamedTuple):
    """The members that `author` cannot reach, and what it could do without them."""

    author: NodeName
    unreached: tuple[NodeName, ...]
    has_majority: bool
    pools: int
    """The number of pools in which it can serve clients."""


UNREACHED: Final = Topic("unreached", TieReport, in_lockdown=True)


class Tie(NamedTuple):
    """The members at the two ends of a failed link; both sets are empty if there is no tie."""

    winners: frozenset[NodeName] = frozenset()
    losers: frozenset[NodeName] = frozenset()


NO_TIE: Final = Tie()


class _Absence(NamedTuple):
    """When a member was first and last out of reach."""

    since: float
    until: float


class TieBreaker:
    """Decides whether this node stands aside.

    Attributes:
        tie: the result of the latest reports.
        relays: the member that has last passed on each author's report, and so can probe it.
        count_pools: returns `TieReport.pools` for this node.
        is_serving: returns whether a member within reach takes new clients.
    """

    def __init__(self, outbox: Outbox, timings: Timings, *, is_strict: bool) -> None:
        self._outbox = outbox
        self._view = outbox.view
        self._is_strict = is_strict
        self._dial_s = timings.contact_max_s + SETTLE_S
        """The time in which members that can reach each other have a stream."""
        self._reports: dict[NodeName, tuple[TieReport, float]] = {}
        self._absences: dict[NodeName, _Absence] = {}
        self._report_at = self._aside_at = self._mended_at = -math.inf
        self._losing_since = self._majority_since = math.inf
        self._hold_down_s = HOLD_DOWN_S
        self.tie = NO_TIE
        self.relays: dict[NodeName, NodeName] = {}
        self.count_pools: Callable[[], int] = lambda: 0
        self.is_serving: Callable[[NodeName], bool] = lambda member: True

    def receive(self, sender: NodeName, report: TieReport, now: float) -> None:
        """Keep a report, and pass it on to the members that its author cannot reach."""
        self._keep(report, now)
        if sender != report.author:
            self.relays[report.author] = sender
        elif author := self._view.get(sender):
            # Gossip through a single member loses refutations, and the author would be given up.
            self._post(report, report.unreached, author.update())

    def _keep(self, report: TieReport, now: float) -> None:
        earlier, _ = self._reports.get(report.author, (report, now))
        if self._reports.keys() & ({*earlier.unreached} - {*report.unreached}):
            self._mended_at = now
        self._reports[report.author] = report, now

    def _post(self, report: TieReport, peers: Collection[NodeName], *news: MemberUpdate) -> None:
        message = Broadcast(POSTED, UNREACHED.name, UNREACHED.pack(report))
        for peer in peers:
            self._outbox.stream(peer, *news, message)

    def joins_losers(self) -> bool:
        """Return whether this node, which gets in sync now, has started on the losing side."""
        if not self._is_strict:
            return False
        others = [each for each in self._view.all()[1:] if each.is_live and each.synced]
        linked = self._outbox.streams
        return any(each.stands_aside and each.name in linked for each in others) and any(
            not each.stands_aside and each.name not in linked for each in others
        )

    def review(self, cut: Collection[NodeName], now: float, *, has_majority: bool) -> bool:
        """Return whether to stand aside; `cut` are peers that are silent in spite of a stream."""
        me = self._view.me
        live = self._view.others(MemberState.ALIVE, MemberState.SUSPECT)
        self._majority_since = min(self._majority_since, now) if has_majority else math.inf
        keepers = {each.name: each for each in (me, *live) if each.synced}
        unreached = self._note_absences(keepers, cut, now) if me.synced else ()
        self._reports = {
            name: (report, at)
            for name, (report, at) in self._reports.items()
            if name in keepers and now < at + REPORT_VALID_S
        }
        self.relays = {name: by for name, by in self.relays.items() if name in self._reports}
        is_idle = not (unreached or self._reports or me.stands_aside)
        # Members with SITES pass reports on, whatever their mode.
        needed = Feature.TIES if self._is_strict else Feature.SITES
        if is_idle or any(needed not in each.versions.features for each in (me, *live)):
            self.tie = NO_TIE
            self._losing_since = math.inf
            return False
        if unreached and now >= self._report_at:
            report = TieReport(me.name, unreached, has_majority, self.count_pools())
            self._report_at = now + REPORT_EVERY_S
            self._keep(report, now)
            self._post(report, self._outbox.streams)
        self.tie = self._choose(keepers)
        if not self._is_strict:
            return False
        is_losing = me.name in self.tie.losers
        self._losing_since = min(self._losing_since, now) if is_losing else math.inf
        if me.stands_aside:
            self._aside_at = now
            return is_losing or not self._may_return(keepers, now)
        if not (is_losing and self._must_yield(keepers, now)):
            return False
        is_relapse = now < self._aside_at + HOLD_DOWN_S_MAX
        self._hold_down_s = (
            min(2 * self._hold_down_s, HOLD_DOWN_S_MAX) if is_relapse else HOLD_DOWN_S
        )
        return True

    def _note_absences(
        self, keepers: Collection[NodeName], cut: Collection[NodeName], now: float
    ) -> tuple[NodeName, ...]:
        """Return the members to report; keep absences for the hold-down time, as links flap."""
        me = self._view.me.name
        unreached = []
        self._absences = {
            name: absence
            for name, absence in self._absences.items()
            if name in keepers and now < absence.until + self._hold_down_s
        }
        for name in keepers:
            if name != me and (name in cut or name not in self._outbox.streams):
                since = self._absences[name].since if name in self._absences else now
                self._absences[name] = _Absence(since, now)
                if name in cut or now >= since + SETTLE_S:
                    unreached.append(name)
        return tuple(unreached)

    def _choose(self, keepers: dict[NodeName, Member]) -> Tie:
        """Go through the members, best first; one loses if it is cut off from an earlier winner."""
        reports = {name: report for name, (report, _) in self._reports.items()}
        missed = {name: reports.keys() & report.unreached for name, report in reports.items()}
        rivals = {name: {it for it in missed[name] if name in missed[it]} for name in missed}

        def rank(name: NodeName) -> tuple[bool, bool, bool, int, int, NodeName]:
            _, _, has_majority, pools = reports[name]
            has_lost = keepers[name].stands_aside  # Only the first two reasons reverse a decision.
            return not has_majority, not pools, has_lost, -pools, len(rivals[name]), name

        winners = set[NodeName]()
        losers = set[NodeName]()
        for name in sorted(filter(rivals.get, rivals), key=rank):
            if rivals[name] & winners:
                losers.add(name)
            elif reports[name].has_majority:
                winners.add(name)
        # A single member that still reaches an owner resigns instead, and claims through that one.
        if len(losers) == 1 and len(winners) + 1 < len(keepers) and not self._is_strict:
            return NO_TIE
        return Tie(frozenset(winners), frozenset(losers))

    def _must_yield(self, keepers: dict[NodeName, Member], now: float) -> bool:
        """Return whether this loser has waited long enough for the link to some winner."""
        if now < self._mended_at + self._dial_s:
            return False  # The link may be back, and its streams return one by one.
        for name in self.tie.winners - self._outbox.streams.keys():
            wait_s = self._dial_s if keepers[name].stands_aside else SETTLE_S
            if now >= max(self._absences[name].since + self._dial_s, self._losing_since + wait_s):
                return True
        return False

    def _may_return(self, keepers: dict[NodeName, Member], now: float) -> bool:
        """Return whether all winners are within reach: for the hold-down time, if one serves."""
        if now < self._majority_since + self._dial_s:
            return False  # The witness may be just back, so not all members have been met.
        winners = [name for name, each in keepers.items() if not each.stands_aside]
        absences = [self._absences[name] for name in winners if name in self._absences]
        if any(map(self.is_serving, winners)):
            return not absences
        return all(each.until < now for each in absences)
