"""Moves work away from members that are alive but sick.

A node with a starved CPU still answers SWIM's probes, but delays every node that waits for it. So
it gives up duties, such as being the primary of session keys, or holding a floating address.

Each member publishes a report. It contains the readings of the member's sensors (local health
checks, also of the network paths to its peers), the duties that the member offers to take over, and
those that it has given up. From all reports, `meshlb.core.fitness.judge` blames each failing check
on a member or on a path, and decides which duties this node gives up.

* `Fitness` reads the sensors, runs the judge, and notifies its watchers and the log when a duty
  moves. Its `tick` sends the pings that test paths, and calls `review`, which judges and publishes
  the report.
* `ReportExchange` gets the reports to all members, even if a network link is bad.

Fitness is a hint: members may disagree for a moment, and no guarantee depends on it. Nothing here
waits, so the simulator runs it too.

Spec: protocol/spec/fitness.md.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final, NamedTuple, Protocol

import structlog

from meshlb.cluster.membership.zones import MemberZones, UnknownZones
from meshlb.core.fitness.checks import (
    CLIENT_TRAFFIC_DUTIES,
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
from meshlb.core.fitness.peer_paths import (
    FIRST_TEST_SEQ,
    PathBaseline,
    PeerPathSensor,
    PingTransport,
)
from meshlb.core.fitness.reports import FITNESS, Load, Report, WireReport, bounded_readings
from meshlb.core.membership.members import Member
from meshlb.core.membership.membership import Membership
from meshlb.core.membership.ties import NO_TIE
from meshlb.hooks import LateBound
from meshlb.model import Address, NodeName
from meshlb.net.containment import call_each
from meshlb.wire.messages import (
    BEST_EFFORT_NUMBER,
    Ack,
    Broadcast,
    Message,
    Payload,
    Ping,
    TopicName,
)

_log = structlog.get_logger("meshlb.cluster")

PING_ROUND_S: Final = 0.4
"""The minimum interval between rounds of test pings: just under one tick of the node's timer."""

REVIEW_INTERVAL_S: Final = 0.85
"""The minimum interval between routine calls of `review`: just under two ticks."""

MINOR_UPDATE_INTERVAL_S: Final = 3.0
"""The least time between two reports that differ only in their numbers."""

RELAYS_MAX: Final = 3
"""The number of members that relay a report between two nodes that cannot reach each other."""

UDP_REPORT_BYTES_MAX: Final = 160
"""The size limit of a report's readings, and of its reasons, when it is sent by UDP.

Large packets may be lost on a bad path.
"""

INHERITED_READINGS_S: Final = 12.0
"""How long the previous process's readings stay in the report, while the sensors warm up."""

UPGRADE_GRACE_S: Final = 3.0
"""How long after an upgrade a node keeps its offers and decisions, while peers' reports arrive."""

PADDING: Final = Broadcast(BEST_EFFORT_NUMBER, TopicName("padding"), Payload(bytes(1_190)))
"""A dummy message that pads a ping to test large packets; the longest node name still fits."""

NO_REPORT: Final = Report()

Sensor = Callable[[], Iterable[Reading]]


class Transport(NamedTuple):
    """The functions that send to other members."""

    stream: Callable[[NodeName, tuple[Message, ...]], None]
    datagram: Callable[[Address, tuple[Message, ...]], None]
    is_linked: Callable[[NodeName], bool]


NO_TRANSPORT: Final = Transport(lambda *_: None, lambda *_: None, is_linked=lambda peer: False)
"""The transport of a node without a cluster, which sends nothing."""


class SicknessPolicy(Protocol):
    """The option `on_sickness` as it is in force."""

    def only_reports_sickness(self) -> bool:
        """Return whether a sick node is to keep all its duties."""


class Fitness:
    """The sensors of this node, and the duties that members have given up.

    Attributes:
        zones: the zones of the members.
        policy: what the operator wants of a sick node.
        duty_changes: how often this process has given up each duty, or has taken it back.
        tie: the two sides of a partial partition, which both reach a third member but not each
            other (see `meshlb.core.membership.ties`).
    """

    def __init__(
        self, membership: Membership, now: Callable[[], float], transport: Transport
    ) -> None:
        self._membership = membership
        self._now = now
        self._transport = transport
        self._name = name = membership.me.name
        self._live = {name: membership.me}
        """The live members by name, including this node."""
        self._judge = Judge(name)
        self._load_meter = LoadMeter()
        self._peer_paths = PeerPathSensor(name, membership.timings, self._is_distant)
        """Tests the network paths to the peers with pings."""
        self._exchange = ReportExchange(membership.me, transport)
        self._sensors: list[Sensor] = [self._peer_paths.readings, self._cpu_readings]
        self._offers: dict[Duty, Callable[[], bool]] = {MEMBER_DUTIES: lambda: membership.me.synced}
        """For each duty, a function that returns whether this node could perform it now."""
        self._watchers: list[Callable[[], object]] = []
        self._given_up: dict[NodeName, Duty] = {}
        self.tie = NO_TIE
        self.duty_changes = dict.fromkeys(Duty, 0)
        self._next_round_at = self._next_review_at = -math.inf
        self._tested_by_peer_at = self._inherited_at = -math.inf
        self._inherited = NO_REPORT
        """The last report of the previous process, after an upgrade at `_inherited_at`."""
        self._lag_s = 0.0
        """The greatest lag of the event loop since the last round of `tick`."""
        self._is_frozen = False
        self.zones: LateBound[MemberZones] = LateBound(stand_in=UnknownZones())
        self.policy: LateBound[SicknessPolicy] = LateBound()

    # For the components that have duties -------------------------------------------------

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
        """Return whether a member is ready for clients, and fails no check that sends them away.

        `Duty.DNS` is being listed in DNS answers, and `Duty.ADDRESS` is holding floating addresses.
        The `costs` of a diagnosis are the duties that a healthier node takes over.
        """
        report = self._exchange.reports.get(member, NO_REPORT)
        if Duty.DNS not in report.offered or report.given_up & CLIENT_TRAFFIC_DUTIES:
            return False
        return not any(
            Duty.ADDRESS in diagnosis.costs
            for diagnosis in self._judge.blame.failing_checks[member]
        )

    def failing_elsewhere(self, check: Check) -> Collection[str]:
        """Return the subjects, such as pools or backends, that fail `check` at other members.

        Sensors report on these even if they are healthy here, so that the judge can compare.
        """
        return {reading.subject for reading in self._failures_elsewhere() if reading.check is check}

    def diagnoses(self) -> list[Diagnosis]:
        """Return the failing checks of all live members."""
        return self._judge.diagnoses

    def strained_members(self) -> set[NodeName]:
        """Return the members that are slow, out of descriptors, or fail a check that most pass."""
        return {
            diagnosis.members[0]
            for diagnosis in self._judge.diagnoses
            # A diagnosis with two members blames the path between them.
            if len(diagnosis.members) == 1
            # `SLOTS` is the duty of agreeing on the backends of session keys.
            if Duty.SLOTS in diagnosis.costs
            or diagnosis.check is Check.DESCRIPTORS
            or (
                # Such a check moves clients away only if they are affected.
                RULES[diagnosis.check].needs_demand
                and self.fails_at_minority(diagnosis.check, diagnosis.subject)
            )
        }

    def fails_at_minority(self, check: Check, subject: str) -> bool:
        """Return whether some, but fewer than half, of the members serving clients fail a check."""
        # Items 1 and 2 of a diagnosis are its check and its subject.
        failing_count = sum(each[1:3] == (check, subject) for each in self._judge.diagnoses)
        return 0 < 2 * failing_count < sum(not each.is_witness for each in self._live.values())

    def own_failing_checks(self) -> list[Diagnosis]:
        """Return the latest failing checks of this node, even those too recent to cost a duty."""
        return self._judge.blame.failing_checks.get(self._name, [])

    def own_reasons(self) -> tuple[Diagnosis, ...]:
        """Return the failing checks for which this node has given up duties."""
        return self._judge.reasons

    def review(self) -> None:
        """Read the sensors, judge, and publish the report now, without waiting for a tick."""
        if self._is_frozen:
            return
        now = self._now()
        judge = self._judge
        self._next_review_at = now + REVIEW_INTERVAL_S

        # After an upgrade, the previous process's offers and decisions stand until the peers'
        # reports have had time to arrive. That time only starts once this node is in sync.
        is_just_upgraded = now < self._inherited_at + UPGRADE_GRACE_S
        if is_just_upgraded and not (self._membership.me.synced or self._membership.me.is_witness):
            self._inherited_at = now

        own_report = self._own_report(now, self._inherited.offered if is_just_upgraded else NO_DUTY)
        reports = {name: self._exchange.reports.get(name, NO_REPORT) for name in self._live}
        reports[self._name] = own_report
        if self.tie.losers:
            self._disregard_tie(reports)
        judge.review(
            self._live,
            reports,
            now,
            may_decide=not is_just_upgraded,
            keeps_all_duties=self.policy.get().only_reports_sickness(),
        )

        own_report = Report(
            own_report.offered, judge.given_up, own_report.readings, judge.reasons, own_report.load
        )
        self._exchange.publish(own_report, self._live, now)
        # A report only has a load while some member fails a check of a path, or one that load can
        # cause. Then, or while paths are being tested, TCP may not deliver the report.
        if own_report.load is not None or self._peer_paths.is_busy:
            # Stop testing the paths to members whose fault is known without this node's readings.
            self._peer_paths.leave_to_others(judge.blame.diagnosed_without(self._name))
            self._exchange.send_around_bad_paths(self._live, self._peer_paths.tests, now)
        if judge.given_up != self.given_up(self._name):
            self._update_given_up()

    def _disregard_tie(self, reports: dict[NodeName, Report]) -> None:
        """Edit `reports` so that neither side of a tie is blamed for the link between the two.

        A member that stands aside, because its side has lost the tie, is treated as offering no
        duty, unless this node stands aside too.
        """
        tied_members = self.tie.winners | self.tie.losers
        # `LINE_CUT`: nothing passes in at least one direction. `NO_STREAM`: only datagrams pass.
        link_down_checks = (Check.LINE_CUT, Check.NO_STREAM)
        for name in tied_members & reports.keys():
            report = reports[name]
            other_readings = (
                reading
                for reading in report.readings
                if reading.check not in link_down_checks or reading.member not in tied_members
            )
            has_lost = self._live[name].stands_aside and not self._membership.me.stands_aside
            offered = NO_DUTY if has_lost else report.offered
            reports[name] = report._replace(offered=offered, readings=tuple(other_readings))

        # Also drop such checks from the reasons for which this node has already given up duties.
        reasons = tuple(
            reason for reason in self._judge.reasons if reason.check not in link_down_checks
        )
        if self._name in tied_members and reasons != self._judge.reasons:
            self._judge.restore(Report(reasons=reasons), self._judge.timers())

    def _own_report(self, now: float, offered: Duty) -> Report:
        """Build a report of failing readings, and of healthy ones whose check fails at a peer.

        It offers the duties in `offered`, and all that this node is able to perform now.
        """
        for duty, is_able in self._offers.items():
            if is_able():
                offered |= duty

        readings = [reading for sensor in self._sensors for reading in sensor()]
        if now < self._inherited_at + INHERITED_READINGS_S:
            readings[:0] = self._inherited.readings
        failing_elsewhere = {(each.check, each.subject) for each in self._failures_elsewhere()}
        readings = [
            each
            for each in readings
            if each.is_failing or (each.check, each.subject) in failing_elsewhere
        ]
        if not (readings or failing_elsewhere):
            return Report(offered)

        # The judge compares the members' lags for the checks that load can affect.
        checks = {check for check, _ in failing_elsewhere} | {each.check for each in readings}
        lag_ms = round(1_000 * self._load_meter.mean_lag_s)
        load = Load(lag_ms=lag_ms) if any(map(depends_on_load, checks)) else None
        return Report(offered, readings=bounded_readings(readings), load=load)

    def _failures_elsewhere(self) -> list[Reading]:
        return [
            reading
            for name, report in self._exchange.reports.items()
            for reading in report.readings
            if reading.is_failing and name != self._name and name in self._live
        ]

    def _cpu_readings(self) -> list[Reading]:
        if not self._load_meter.is_starved(self._now()):
            return []
        return [Reading(self._name, Check.CPU, amount=round(1_000 * self._load_meter.mean_lag_s))]

    def _is_distant(self, member: Member) -> bool:
        """Return whether a long round trip is normal: one end is a witness, or zones differ."""
        has_witness = member.is_witness or self._membership.me.is_witness
        zones = self.zones.get()
        return has_witness or (zones.of(member.name) or "") != (zones.of(self._name) or "")

    def _update_given_up(self, *, should_log: bool = True) -> None:
        """Update `given_up` from the reports, and notify the watchers of any change.

        The change is also logged and counted if `should_log` is true.
        """
        reports = self._exchange.reports
        before = self._given_up
        self._given_up = {
            name: report.given_up
            for name, report in reports.items()
            if report.given_up and name in self._live
        }
        if self._given_up == before:
            return

        if should_log:
            for name in self._live:
                given_up_before = before.get(name, NO_DUTY)
                given_up_now = self.given_up(name)
                if name == self._name:
                    for duty in given_up_before ^ given_up_now:
                        self.duty_changes[duty] += 1
                if lost := given_up_now & ~given_up_before:
                    failing_checks = [
                        f"{r.check} {r.subject}".strip() for r in reports[name].reasons
                    ]
                    reason = ", ".join(failing_checks)
                    _log.warning(
                        "node gave up duties", member=name, duties=_duty_names(lost), reason=reason
                    )
                if regained := given_up_before & ~given_up_now:
                    _log.info("node took duties back", member=name, duties=_duty_names(regained))
        call_each("fitness checks", self._watchers)

    # Events and timers, which `cluster/dispatcher.py` passes on --------------------------

    def tick(self) -> None:
        """Send the test pings, and call `review`, when due; call this at least twice a second."""
        if (now := self._now()) < self._next_round_at or self._is_frozen:
            return
        self._next_round_at = now + PING_ROUND_S
        transport = self._transport
        self._load_meter.note_lag(self._lag_s, now)
        self._lag_s = 0.0
        for member, way, seq in self._peer_paths.next_round(transport.is_linked, now):
            ping = Ping(seq, member.name)
            if way is PingTransport.STREAM:
                transport.stream(member.name, (ping,))
            else:
                transport.datagram(
                    member.address, (ping, PADDING) if way is PingTransport.LARGE else (ping,)
                )
        if now >= self._next_review_at:
            self.review()

    def unreachable_peers(self) -> list[NodeName]:
        """Return the live members that answer no ping of this node."""
        return [
            name for name, test in self._peer_paths.tests.items() if test.fault is Check.LINE_CUT
        ]

    def on_lag(self, lag_s: float) -> None:
        """Note that a timer of this process was late by `lag_s`."""
        self._lag_s = max(self._lag_s, lag_s)

    @property
    def is_path_under_test(self) -> bool:
        """Whether a network path of this node is being tested, by this node or by a peer.

        This node's lag is then measured more often, as periodic stalls can fall between its ticks.
        """
        return (
            bool(self._peer_paths.tests)
            or self._next_round_at < self._tested_by_peer_at + MINOR_UPDATE_INTERVAL_S
        )

    def on_sent(self, peer: NodeName, way: PingTransport, messages: Iterable[Message]) -> None:
        """Start timing the pings among the `messages` that the membership has sent to `peer`."""
        for message in messages:
            if type(message) is Ping:
                self._peer_paths.on_ping_sent(peer, way, message.seq, self._now())

    def on_received(self, peer: NodeName, way: PingTransport, messages: Iterable[Message]) -> None:
        """Note the acks among `messages`, and whether `peer` is testing its path to this node."""
        for message in messages:
            if type(message) is Ack:
                self._peer_paths.on_ack(peer, way, message.seq, self._now())
            elif (
                way is PingTransport.STREAM
                and type(message) is Ping
                and message.seq >= FIRST_TEST_SEQ
            ):
                self._tested_by_peer_at = self._now()

    def consume_path_test(
        self, peer: NodeName, source: Address, messages: tuple[Message, ...]
    ) -> bool:
        """Handle a datagram; return True if it only tests a path, and is not for the membership.

        Such a test is a single ping or ack with a sequence number from `FIRST_TEST_SEQ` up.
        """
        self.on_received(peer, PingTransport.DATAGRAM, messages)
        first = messages[0]
        if len(messages) > 1 or not isinstance(first, Ping | Ack) or first.seq < FIRST_TEST_SEQ:
            return False
        if isinstance(first, Ping) and first.target == self._name:
            self._transport.datagram(source, (Ack(first.seq),))
        return True

    def on_view_changed(self) -> None:
        """Update the live members, and send this node's report to new or restarted ones.

        The next tick judges again, so that this node takes duties back if a fitter node is gone.
        """
        members = self._membership.members()
        peers = {each.name: each for each in members[1:] if each.is_live}
        new_peers = [
            peer for name, peer in peers.items() if not _is_same_boot(peer, self._live.get(name))
        ]
        self._live = {self._name: members[0], **peers}
        self._next_review_at = -math.inf
        self._peer_paths.set_peers(peers)
        self._exchange.keep_only(members)
        for member in new_peers:
            self._exchange.send_own_to(member)
        self._update_given_up()

    def on_link_opened(self, peer: NodeName) -> None:
        """Send the report on a new stream, as the previous one may have lost it."""
        if peer in self._live:
            self._exchange.send_own_to(self._live[peer])

    def receive(self, _sender: NodeName, wire_report: WireReport) -> None:
        """Store a report from its author or a relay, and judge again at the next tick."""
        if self._exchange.store_if_newer(wire_report):
            self._next_review_at = -math.inf
            # The reports that arrive right after an upgrade are only new to this process.
            self._update_given_up(should_log=self._now() >= self._inherited_at + UPGRADE_GRACE_S)

    # Upgrades ----------------------------------------------------------------------------

    def freeze_for_upgrade(self) -> None:
        """Keep the report unchanged from now on, as this process is about to stop or hand over."""
        self._is_frozen = True

    def pack(self) -> dict[str, Any]:
        """Return the state that the next process needs after an upgrade; see `restore`."""
        now = self._now()
        baselines = self._peer_paths.baselines
        return {
            "report": FITNESS.pack(self._exchange.own),
            "timers": self._judge.timers(),
            # For each peer: the usual round trip, its age, and the time since a large datagram
            # passed.
            "lines": [
                (name, round_trip_s, now - seen_at, now - large_at)
                for name, (round_trip_s, seen_at, large_at) in baselines.items()
            ],
        }

    def restore(self, packed: Mapping[str, Any] | None) -> None:
        """Continue from the state that the previous process has returned from `pack`.

        `packed` is None after a fresh start.
        """
        if packed is None:
            return
        self._inherited_at = now = self._now()
        self._inherited = report = FITNESS.unpack(packed["report"]).to_report()
        self._judge.restore(report, packed["timers"])
        for name, round_trip_s, age_s, large_age_s in packed["lines"]:
            self._peer_paths.baselines[name] = PathBaseline(
                round_trip_s, now - age_s, now - large_age_s
            )
        self._exchange.publish(report, self._live, now)
        self._update_given_up(should_log=False)


def _duty_names(duties: Duty) -> str:
    return ", ".join(str(duty.name).lower() for duty in duties)


def _is_same_boot(member: Member, known: Member | None) -> bool:
    return known is not None and known.boot_id == member.boot_id


class ReportExchange:
    """Stores the latest report of each member, including this node, and sends this node's.

    Unlike the reports of `meshlb.cluster.reports`, these have to arrive even when TCP does not
    work.

    Attributes:
        own: this node's latest report, in its wire format.
        reports: the latest report of each member.
    """

    def __init__(self, me: Member, transport: Transport) -> None:
        self._transport = transport
        self._sent_at = -math.inf
        self._peers: dict[NodeName, Member] = {}
        self._wire_reports: dict[NodeName, WireReport] = {}
        """The peers' reports as they have arrived, for comparing and relaying them."""
        self.own = WireReport(me.name, me.boot_id, 0, *NO_REPORT)
        self.reports = {me.name: NO_REPORT}

    def keep_only(self, members: tuple[Member, ...]) -> None:
        """Drop the reports of members that are forgotten."""
        self._peers = {m.name: m for m in members[1:]}
        for name in self._wire_reports.keys() - self._peers.keys():
            del self._wire_reports[name], self.reports[name]

    def store_if_newer(self, wire_report: WireReport) -> bool:
        """Store a peer's report, and return True.

        Return False if it is not newer than the stored one, or not from the peer's current process.
        """
        author = self._peers.get(wire_report.author)
        known = self._wire_reports.get(wire_report.author)
        if author is None or author.boot_id != wire_report.boot_id:
            return False
        if known is not None and not wire_report.replaces(known):
            return False
        self._wire_reports[author.name] = wire_report
        self.reports[author.name] = wire_report.to_report()
        return True

    def publish(self, report: Report, live: Collection[NodeName], now: float) -> None:
        """Send this node's report to all members if it has changed enough."""
        me = self.own.author
        last_sent = self.reports[self.own.author]
        # A change of only numbers or details is sent if it is large, and at most every
        # `MINOR_UPDATE_INTERVAL_S`.
        if report == last_sent or (
            report.urgent_parts() == last_sent.urgent_parts()
            and (
                now < self._sent_at + MINOR_UPDATE_INTERVAL_S
                or not report.has_drifted_from(last_sent)
            )
        ):
            return

        self.own = WireReport(me, self.own.boot_id, self.own.serial + 1, *report)
        self.reports[me] = report
        self._sent_at = now
        messages = _as_broadcast(self.own)
        for name in self._peers:
            if name in live:
                self._transport.stream(name, messages)

    def send_own_to(self, member: Member) -> None:
        """Send this node's report to a member that may not have it."""
        if member.name in self._peers:
            self._transport.stream(member.name, _as_broadcast(self.own))

    def send_around_bad_paths(
        self, live: Collection[NodeName], under_test: Collection[NodeName], now: float
    ) -> None:
        """Repeat this node's report by UDP where TCP may fail, and relay reports around cut paths.

        `under_test` are the peers whose paths this node is testing.
        """
        me = self.own.author
        short_report = _as_broadcast(self.own.shortened(UDP_REPORT_BYTES_MAX))
        peers = [name for name in self._peers if name in live]
        # If it tests paths and has given up duties, this node sends a new report to all by UDP.
        sends_to_all = (
            bool(under_test and self.own.given_up) and now < self._sent_at + MINOR_UPDATE_INTERVAL_S
        )
        for name in peers:
            readings = self.reports.get(name, NO_REPORT).readings
            # The path is also in doubt if the peer's report has a reading about this node.
            is_under_test = name in under_test or any(reading.member == me for reading in readings)
            if sends_to_all or is_under_test or not self._transport.is_linked(name):
                self._transport.datagram(self._peers[name].address, short_report)

            unreachable = {
                reading.member for reading in readings if reading.check is Check.LINE_CUT
            }
            # Of the members that `name` still reaches, the first few by name relay its report.
            if unreachable and me in sorted({me, *peers} - unreachable - {name})[:RELAYS_MAX]:
                for other in sorted(unreachable.intersection(peers) - {name}):
                    self._transport.stream(other, _as_broadcast(self._wire_reports[name]))


def _as_broadcast(wire_report: WireReport) -> tuple[Message, ...]:
    return (Broadcast(BEST_EFFORT_NUMBER, FITNESS.name, FITNESS.pack(wire_report)),)
