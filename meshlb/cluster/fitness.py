"""Moves work away from members that are alive but sick.

A node with a starved CPU still answers probes, but delays all that wait for it. So it gives up
*duties*, such as being the primary of session keys. Each member reports the *readings* of its
sensors, also about the network paths to its peers.

`Fitness` reads the sensors, lets `meshlb.core.fitness` judge, and tells its watchers and the log
when a duty moves. `ReportExchange` gets the reports to all members, even if a network link is bad.
Nothing here waits, so the simulator runs it too.

Fitness is a hint: members may disagree for a moment, and no promise depends on it.

A member's *report* has its readings, the duties that it *offers* to take over, and those that it
has given up. The judge blames each failing check on a member or a path. In a
*tie*, two sides reach a third member but not each other (see `meshlb.core.membership.ties`). `tick`
sends the pings that test paths, and calls `review`, which judges and publishes the report.

Spec: protocol/spec/fitness.md.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final, NamedTuple

import structlog

from meshlb.core.fitness.checks import (
    ENTRY_DUTIES,
    MEMBER_DUTIES,
    NO_DUTY,
    RULES,
    Check,
    Diagnosis,
    Duty,
    Reading,
    depends_on_load,
)
from meshlb.core.fitness.judge import Judge
from meshlb.core.fitness.load import LoadMeter
from meshlb.core.fitness.peer_paths import FIRST_TEST_PING, PeerPathSensor, UsualPath, Way
from meshlb.core.fitness.reports import FITNESS, Load, Report, WireReport, bounded
from meshlb.core.membership.members import Member
from meshlb.core.membership.membership import Membership
from meshlb.core.membership.ties import NO_TIE
from meshlb.model import Address, NodeName
from meshlb.net.containment import call_each
from meshlb.wire.messages import POSTED, Ack, Broadcast, Message, Payload, Ping, TopicName
from meshlb.wire.versions import Feature

_log = structlog.get_logger("meshlb.cluster")

ROUND_S: Final = 0.4
REVIEW_S: Final = 0.85
"""The minimum intervals of path tests (one tick) and of calls of `review` (two ticks)."""

DRIFT_S: Final = 3.0
"""The least time between two reports that differ only in their numbers."""

RELAYS_MAX: Final = 3
"""The number of members that relay a report between two nodes that cannot reach each other."""

SHORT_BYTES_MAX: Final = 160
"""The size limit for a report's readings, and for its reasons, by UDP: large packets may be lost.
"""

INHERITED_S: Final = 12.0
"""How long the previous process's readings stay in the report, until the sensors have their own."""

JOINING_S: Final = 3.0
"""How long after an upgrade a node keeps its offers and decisions, while the reports arrive."""

PADDING: Final = Broadcast(POSTED, TopicName("padding"), Payload(bytes(1_190)))
"""Pads a ping to test large packets; it leaves room for the longest node name."""

NO_REPORT: Final = Report()

Sensor = Callable[[], Iterable[Reading]]


class Transport(NamedTuple):
    """The functions that send to other members; the defaults send nothing."""

    stream: Callable[[NodeName, tuple[Message, ...]], None] = lambda peer, messages: None
    datagram: Callable[[Address, tuple[Message, ...]], None] = lambda address, messages: None
    is_linked: Callable[[NodeName], bool] = lambda peer: False


class Fitness:
    """The sensors of this node, and the duties that members have given up.

    Attributes:
        zone_of: returns the zone of a member, or None while that is not known.
        only_reports: returns whether the operator wants this node to keep all its duties.
        moves: how often this process has given up each duty, or has taken it back.
        tie: the two sides of a failed link, as the membership has found them.
    """

    def __init__(
        self, membership: Membership, now: Callable[[], float], transport: Transport
    ) -> None:
        self._membership = membership
        self._now = now
        self._transport = transport
        self._name = name = membership.me.name
        self._live = {name: membership.me}
        self._judge = Judge(name)
        self._meter = LoadMeter()
        self._peer_paths = PeerPathSensor(name, membership.timings, self._is_far)
        self._exchange = ReportExchange(membership.me, transport)
        self._sensors: list[Sensor] = [self._peer_paths.readings, self._cpu_readings]
        self._offers: dict[Duty, Callable[[], bool]] = {MEMBER_DUTIES: lambda: membership.me.synced}
        self._watchers: list[Callable[[], object]] = []
        self._given_up: dict[NodeName, Duty] = {}
        self.tie = NO_TIE
        self.moves = dict.fromkeys(Duty, 0)
        self._round_at = self._review_at = self._tested_at = self._inherited_at = -math.inf
        self._inherited = NO_REPORT
        self._lag_s = 0.0
        self._is_resting = False
        self.zone_of: Callable[[NodeName], str | None] = lambda member: None
        self.only_reports: Callable[[], bool] = lambda: False

    # For the parts that have duties ------------------------------------------------------

    def add_sensor(self, sensor: Sensor) -> None:
        """Call `sensor` about once a second for all its present readings; it must be cheap."""
        self._sensors.append(sensor)

    def offer(self, duty: Duty, is_able: Callable[[], bool]) -> None:
        """Offer to take over `duty` while `is_able()`; peers judge this node's fitness as well."""
        self._offers[duty] = is_able

    def watch(self, on_change: Callable[[], object]) -> None:
        """Call `on_change` after any member has given up a duty, or has taken one back."""
        self._watchers.append(on_change)

    def given_up(self, member: NodeName) -> Duty:
        """Return the duties that a live member, or this node, has given up."""
        return self._given_up.get(member, NO_DUTY)

    def is_serving(self, member: NodeName) -> bool:
        """Return whether a member is ready, and fails no check that leads its clients away."""
        report = self._exchange.reports.get(member, NO_REPORT)
        if Duty.DNS not in report.offered or report.given_up & ENTRY_DUTIES:
            return False
        return not any(
            Duty.ADDRESS in each.costs for each in self._judge.blame.failing_checks[member]
        )

    def failing_elsewhere(self, check: Check) -> Collection[str]:
        """Return the subjects that fail `check` elsewhere; sensors report these even if healthy."""
        return {each.subject for each in self._failures_elsewhere() if each.check is check}

    def diagnoses(self) -> list[Diagnosis]:
        """Return the failing checks of all live members."""
        return self._judge.diagnoses

    def strained(self) -> set[NodeName]:
        """Return the members that are slow, out of descriptors, or fail a check that most pass."""
        return {
            each.members[0]
            for each in self._judge.diagnoses
            if len(each.members) == 1
            if Duty.SLOTS in each.costs
            or each.check is Check.DESCRIPTORS
            or (RULES[each.check].needs_demand and self.is_rare(each.check, each.subject))
        }

    def is_rare(self, check: Check, subject: str) -> bool:
        """Return whether fewer than half of the members that serve clients fail this check."""
        sick = sum(each[1:3] == (check, subject) for each in self._judge.diagnoses)
        return 0 < 2 * sick < sum(not each.is_witness for each in self._live.values())

    def own_failing_checks(self) -> list[Diagnosis]:
        """Return the latest failing checks of this node, lasting or not."""
        return self._judge.blame.failing_checks.get(self._name, [])

    def own_reasons(self) -> tuple[Diagnosis, ...]:
        """Return the failing checks for which this node has given up duties."""
        return self._judge.reasons

    def review(self) -> None:
        """Read the sensors and judge now, ahead of the next tick."""
        if self._is_resting:
            return
        now = self._now()
        judge = self._judge
        self._review_at = now + REVIEW_S
        is_joining = now < self._inherited_at + JOINING_S
        if is_joining and not (self._membership.me.synced or self._membership.me.is_witness):
            self._inherited_at = now
        own = self._own_report(now, self._inherited.offered if is_joining else NO_DUTY)
        reports = {name: self._exchange.reports.get(name, NO_REPORT) for name in self._live}
        reports[self._name] = own
        if self.tie.losers:
            self._disregard_tie(reports)
        judge.review(
            self._live, reports, now, may_decide=not is_joining, only_reports=self.only_reports()
        )
        own = Report(own.offered, judge.given_up, own.readings, judge.reasons, own.load)
        self._exchange.publish(own, self._live, now)
        if own.load is not None or self._peer_paths.is_busy:
            self._peer_paths.leave_to_others(judge.blame.known_without(self._name))
            self._exchange.bypass(self._live, self._peer_paths.tests, now)
        if judge.given_up != self.given_up(self._name):
            self._follow_reports()

    def _disregard_tie(self, reports: dict[NodeName, Report]) -> None:
        """Blame neither side of a tie for its link; leave no duty to members that stand aside."""
        ends = self.tie.winners | self.tie.losers
        cuts = (Check.LINE_CUT, Check.NO_STREAM)
        for name in ends & reports.keys():
            report = reports[name]
            others = (it for it in report.readings if it.check not in cuts or it.member not in ends)
            has_lost = self._live[name].stands_aside and not self._membership.me.stands_aside
            offered = NO_DUTY if has_lost else report.offered
            reports[name] = report._replace(offered=offered, readings=tuple(others))
        reasons = tuple(each for each in self._judge.reasons if each.check not in cuts)
        if self._name in ends and reasons != self._judge.reasons:
            self._judge.restore(Report(reasons=reasons), self._judge.timers())

    def _own_report(self, now: float, offered: Duty) -> Report:
        """Build a report of failing readings, and of healthy ones whose check fails at a peer."""
        for duty, is_able in self._offers.items():
            if is_able():
                offered |= duty
        found = [reading for sensor in self._sensors for reading in sensor()]
        if now < self._inherited_at + INHERITED_S:
            found[:0] = self._inherited.readings
        failing_elsewhere = {(each.check, each.subject) for each in self._failures_elsewhere()}
        found = [
            each
            for each in found
            if each.is_failing or (each.check, each.subject) in failing_elsewhere
        ]
        if not (found or failing_elsewhere):
            return Report(offered)
        checks = {check for check, _ in failing_elsewhere} | {each.check for each in found}
        lag_ms = round(1_000 * self._meter.lag_s)
        load = Load(lag_ms=lag_ms) if any(map(depends_on_load, checks)) else None
        return Report(offered, readings=bounded(found), load=load)

    def _failures_elsewhere(self) -> list[Reading]:
        return [
            reading
            for name, report in self._exchange.reports.items()
            for reading in report.readings
            if reading.is_failing and name != self._name and name in self._live
        ]

    def _cpu_readings(self) -> list[Reading]:
        if not self._meter.is_starved(self._now()):
            return []
        return [Reading(self._name, Check.CPU, amount=round(1_000 * self._meter.lag_s))]

    def _is_far(self, member: Member) -> bool:
        has_witness = member.is_witness or self._membership.me.is_witness
        return has_witness or (self.zone_of(member.name) or "") != (self.zone_of(self._name) or "")

    def _follow_reports(self, *, is_news: bool = True) -> None:
        """Bring `given_up` up to date, and tell the log and the watchers of any change."""
        reports = self._exchange.reports
        before = self._given_up
        self._given_up = {
            name: report.given_up
            for name, report in reports.items()
            if report.given_up and name in self._live
        }
        if self._given_up == before:
            return
        for name in self._live if is_news else ():
            old = before.get(name, NO_DUTY)
            new = self.given_up(name)
            for duty in old ^ new if name == self._name else ():
                self.moves[duty] += 1
            if lost := new & ~old:
                why = [f"{r.check} {r.subject}".strip() for r in reports[name].reasons]
                reason = ", ".join(why)
                _log.warning("node gave up duties", member=name, duties=_named(lost), reason=reason)
            if regained := old & ~new:
                _log.info("node took duties back", member=name, duties=_named(regained))
        call_each("fitness checks", self._watchers)

    # For the dispatcher ------------------------------------------------------------------

    def tick(self) -> None:
        """Do what is due; call it at least twice a second."""
        if (now := self._now()) < self._round_at or self._is_resting:
            return
        self._round_at = now + ROUND_S
        transport = self._transport
        self._meter.note_lag(self._lag_s, now)
        self._lag_s = 0.0
        for member, way, seq in self._peer_paths.next_round(transport.is_linked, now):
            ping = Ping(seq, member.name)
            if way is Way.STREAM:
                transport.stream(member.name, (ping,))
            else:
                transport.datagram(member.address, (ping, PADDING) if way is Way.LARGE else (ping,))
        if now >= self._review_at:
            self.review()

    def cut_peers(self) -> list[NodeName]:
        """Return the live members that answer no ping of this node."""
        return [
            name for name, test in self._peer_paths.tests.items() if test.fault is Check.LINE_CUT
        ]

    def lagged(self, lag_s: float) -> None:
        """Note that a timer of this process was late by `lag_s`."""
        self._lag_s = max(self._lag_s, lag_s)

    @property
    def is_tested(self) -> bool:
        """Whether a path of this node is being tested.

        Its lag is then measured more often, as regular stalls can fall between regular ticks.
        """
        return bool(self._peer_paths.tests) or self._round_at < self._tested_at + DRIFT_S

    def sent(self, peer: NodeName, way: Way, messages: Iterable[Message]) -> None:
        """Time the pings among the membership's `messages`."""
        for message in messages:
            if type(message) is Ping:
                self._peer_paths.pinged(peer, way, message.seq, self._now())

    def heard(self, peer: NodeName, way: Way, messages: Iterable[Message]) -> None:
        """Note the answers to pings among `messages`."""
        for message in messages:
            if type(message) is Ack:
                self._peer_paths.answered(peer, way, message.seq, self._now())
            elif way is Way.STREAM and type(message) is Ping and message.seq >= FIRST_TEST_PING:
                self._tested_at = self._now()

    def takes_datagram(
        self, peer: NodeName, source: Address, messages: tuple[Message, ...]
    ) -> bool:
        """Note a datagram; return whether it only tests a path, and is not for the membership."""
        self.heard(peer, Way.DATAGRAM, messages)
        first = messages[0]
        if len(messages) > 1 or not isinstance(first, Ping | Ack) or first.seq < FIRST_TEST_PING:
            return False
        if isinstance(first, Ping) and first.target == self._name:
            self._transport.datagram(source, (Ack(first.seq),))
        return True

    def view_changed(self) -> None:
        """Follow the membership; if a fitter node is gone, its duties return with the next tick."""
        members = self._membership.members()
        peers = {each.name: each for each in members[1:] if each.is_live}
        arrived = [it for name, it in peers.items() if not _is_same(it, self._live.get(name))]
        self._live = {self._name: members[0], **peers}
        self._review_at = -math.inf
        self._peer_paths.set_peers(peers)
        self._exchange.keep_only(members)
        for member in arrived:
            self._exchange.greet(member)
        self._follow_reports()

    def linked(self, peer: NodeName) -> None:
        """Send the report on a new stream, as the previous one may have lost it."""
        if peer in self._live:
            self._exchange.greet(self._live[peer])

    def receive(self, _sender: NodeName, posting: WireReport) -> None:
        """Keep a report, which its author or a relay has sent."""
        if self._exchange.keep(posting):
            self._review_at = -math.inf
            self._follow_reports(is_news=self._now() >= self._inherited_at + JOINING_S)

    # Upgrades ----------------------------------------------------------------------------

    def freeze_for_upgrade(self) -> None:
        """Keep the report as it is: this node pauses only until another process takes over."""
        self._is_resting = True

    def pack(self) -> dict[str, Any]:
        """Return what the next process needs to continue."""
        now = self._now()
        usual = self._peer_paths.usual
        return {
            "report": FITNESS.pack(self._exchange.own),
            "timers": self._judge.timers(),
            "lines": [
                (name, trip_s, now - at, now - large) for name, (trip_s, at, large) in usual.items()
            ],
            "load": (0.0, 0.0, 0.0),  # Releases up to 0.5.0 need it.
        }

    def restore(self, packed: Mapping[str, Any] | None) -> None:
        """Continue from `pack`; a new start and releases up to 0.4.1 leave nothing."""
        if packed is None:
            return
        self._inherited_at = now = self._now()
        self._inherited = report = FITNESS.unpack(packed["report"]).report()
        self._judge.restore(report, packed["timers"])
        for name, trip_s, age_s, large_age_s in packed["lines"]:
            self._peer_paths.usual[name] = UsualPath(trip_s, now - age_s, now - large_age_s)
        self._exchange.publish(report, self._live, now)
        self._follow_reports(is_news=False)


def _named(duties: Duty) -> str:
    return ", ".join(str(duty.name).lower() for duty in duties)


def _is_same(member: Member, known: Member | None) -> bool:
    return known is not None and known.boot_id == member.boot_id


class ReportExchange:
    """The latest report of each member, including this node.

    Unlike those of `meshlb.cluster.reports`, they have to arrive when streams do not work.
    """

    def __init__(self, me: Member, transport: Transport) -> None:
        self._transport = transport
        self._sent_at = -math.inf
        self._authors: dict[NodeName, Member] = {}
        self._postings: dict[NodeName, WireReport] = {}
        self.own = WireReport(me.name, me.boot_id, 0, *NO_REPORT)
        self.reports = {me.name: NO_REPORT}

    def keep_only(self, members: tuple[Member, ...]) -> None:
        """Drop the reports of members that are forgotten, or now run a release without reports."""
        self._authors = {m.name: m for m in members[1:] if Feature.FITNESS in m.versions.features}
        for name in self._postings.keys() - self._authors.keys():
            del self._postings[name], self.reports[name]

    def keep(self, posting: WireReport) -> bool:
        """Keep `posting` if it is news from its author's present process; return whether it is."""
        author = self._authors.get(posting.author)
        known = self._postings.get(posting.author)
        if author is None or author.boot_id != posting.boot_id:
            return False
        if known is not None and not posting.replaces(known):
            return False
        self._postings[author.name], self.reports[author.name] = posting, posting.report()
        return True

    def publish(self, report: Report, live: Collection[NodeName], now: float) -> None:
        """Send this node's report to all members if it has changed enough."""
        me = self.own.author
        sent = self.reports[self.own.author]
        if report == sent or (
            report.urgent_parts() == sent.urgent_parts()
            and (now < self._sent_at + DRIFT_S or not report.has_drifted_from(sent))
        ):
            return
        self.own = WireReport(me, self.own.boot_id, self.own.serial + 1, *report)
        self.reports[me], self._sent_at, messages = report, now, _posted(self.own)
        for name in self._authors:
            if name in live:
                self._transport.stream(name, messages)

    def greet(self, member: Member) -> None:
        """Send this node's report to a member that may not have it."""
        if member.name in self._authors:
            self._transport.stream(member.name, _posted(self.own))

    def bypass(
        self, live: Collection[NodeName], under_test: Collection[NodeName], now: float
    ) -> None:
        """Repeat this node's report by UDP where TCP may fail; relay reports of cut-off peers."""
        me = self.own.author
        short = _posted(self.own.shortened(SHORT_BYTES_MAX))
        peers = [name for name in self._authors if name in live]
        is_for_all = bool(under_test and self.own.given_up) and now < self._sent_at + DRIFT_S
        for name in peers:
            readings = self.reports.get(name, NO_REPORT).readings
            is_under_test = name in under_test or any(each.member == me for each in readings)
            if is_for_all or is_under_test or not self._transport.is_linked(name):
                self._transport.datagram(self._authors[name].address, short)
            cut = {each.member for each in readings if each.check is Check.LINE_CUT}
            # Of the members that `name` still reaches, the first few by name relay its report.
            if cut and me in sorted({me, *peers} - cut - {name})[:RELAYS_MAX]:
                for other in sorted(cut.intersection(peers) - {name}):
                    self._transport.stream(other, _posted(self._postings[name]))


def _posted(posting: WireReport) -> tuple[Message, ...]:
    return (Broadcast(POSTED, FITNESS.name, FITNESS.pack(posting)),)
