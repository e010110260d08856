"""Detects network paths to other members that are bad although SWIM finds the members alive.

With a wrong MTU, for example, small pings pass while replication stalls. `blame` decides
which end of a path is at fault.

The sensor times the pings that the membership sends anyway, and adds an occasional large one. A
late or missing answer begins a test of the path: about twice a second, pings go to that member in
small datagrams, on the TCP stream, and now and then in a large datagram. Their answers tell delay,
loss, a blocked protocol and a wrong MTU apart. A test ends once the path has been good for a while.
A node tests only a few paths at a time, so its traffic does not grow with the cluster.

The caller reports pings to `PeerPathSensor.on_ping_sent` and `on_ack`, sends those that
`next_round` returns, and collects the faults from `readings`.

Spec: protocol/spec/fitness.md, "Sensors".
"""

import enum
import itertools
import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import field
from typing import Final, NamedTuple

from meshlb.bounded import keep_newest
from meshlb.core.fitness.checks import Check, Reading
from meshlb.core.majorities import majority_of
from meshlb.core.membership.members import MEMBERS_MAX, Member
from meshlb.core.membership.timings import Timings
from meshlb.model import Address, MemberState, NodeName
from meshlb.records import dataclass

FIRST_TEST_SEQ: Final = 1 << 40
"""The first sequence number of this sensor's pings; those of the membership never get this far."""

TESTS_MAX: Final = 4
"""The number of paths that are tested at a time; others wait for their next late answer."""

RECENT_MAX: Final = 9
"""How many of the most recently pinged paths serve as a sample of all, in a large cluster."""

SLOW_S_MIN: Final = 0.075
"""The shortest round trip that is slow. A busy but healthy machine causes shorter ones."""

BASELINE_VALID_S: Final = 86_400.0
"""How long a short round trip, or a delivered large datagram, serves as a path's baseline."""

WINDOW_S: Final = 15.0
"""How long a test remembers a ping."""

END_TEST_AFTER_S: Final = 6.0
"""How long a path has to be good for its test to end."""

FAULT_ROUNDS: Final = 7
"""How many rounds of a test it takes to show a fault."""

SMALL_PINGS: Final = 4
"""The number of small datagrams per round; enough to show a loss of a few percent in the window."""

LOSSES_MIN: Final = 4
LOSS_SPAN_S: Final = 3.0
"""A lossy path has lost pings this many separate times, over at least this long."""

LARGE_EVERY_S: Final = 5.0
"""How often a large ping goes to one member: the membership itself sends only small ones."""

CONNECT_GRACE_S: Final = 2.0
"""How long a new member may be without a stream before its path is tested."""


class PingTransport(enum.IntEnum):
    """The transport of a ping: a small datagram, the TCP stream, or a large datagram."""

    DATAGRAM = 0
    STREAM = 1
    LARGE = 2


class PathPing(NamedTuple):
    """A ping to send."""

    to: Member
    transport: PingTransport
    seq: int


class PathBaseline(NamedTuple):
    """The baseline of a path, as measured while it was healthy."""

    round_trip_s: float = math.inf
    seen_at: float = -math.inf
    """When a round trip about as short as `round_trip_s` was last measured."""
    large_at: float = -math.inf
    """When the path last carried a large datagram."""


@dataclass(slots=True)
class _Sample:
    """One ping; its round trip is infinite while it is unanswered."""

    transport: PingTransport
    seq: int
    sent_at: float
    round_trip_s: float = math.inf


@dataclass(slots=True)
class _PathTest:
    """The test of one path. It counts rounds, not seconds, because this process may be paused."""

    looked_bad_at: float
    """When the path last looked bad; the test ends `END_TEST_AFTER_S` later."""
    samples: dict[int, _Sample] = field(default_factory=dict)
    """The pings of the last `WINDOW_S`, by sequence number."""
    unanswered: list[int] = field(default_factory=lambda: [0] * len(PingTransport))
    """For each transport, the rounds since its last answer in which another one was answered."""
    silent_rounds: int = 0
    """The rounds since the last answer by any transport."""
    rounds: int = 0
    fault: Check | None = None
    amount: int = 0
    """The size of `fault`: a loss in percent, a delay in milliseconds, or else 0."""

    def next_round(self, now: float) -> list[PingTransport]:
        """Return the transport of each ping of this round."""
        self.samples = {
            sample.seq: sample
            for sample in self.samples.values()
            if sample.sent_at > now - WINDOW_S
        }
        transports = [*[PingTransport.DATAGRAM] * SMALL_PINGS, PingTransport.STREAM]
        # A large ping goes out every `FAULT_ROUNDS` rounds, and in every round until it is
        # answered.
        if self.unanswered[PingTransport.LARGE] or not self.rounds % FAULT_ROUNDS:
            transports.append(PingTransport.LARGE)

        # Count this round as unanswered in advance; an answer resets the counters.
        if not self.silent_rounds:
            for transport in set(transports):
                self.unanswered[transport] += 1
        self.rounds += 1
        self.silent_rounds += 1
        return transports

    def delay_ms(self, transport: PingTransport, slow_s: float) -> int:
        """Return the median of the latest round trips if most of them are slow; otherwise 0."""
        count = FAULT_ROUNDS * (SMALL_PINGS if transport is PingTransport.DATAGRAM else 1)
        round_trips = [
            sample.round_trip_s for sample in self.samples.values() if sample.transport is transport
        ]
        round_trips = sorted([trip_s for trip_s in round_trips if trip_s < math.inf][-count:])
        # Hysteresis: three quarters must be slow to begin a fault, and half to keep it.
        if len(round_trips) < count or round_trips[count // (2 if self.fault else 4)] < slow_s:
            return 0
        return round(1_000 * round_trips[count // 2])

    def losses(self) -> tuple[list[float], int]:
        """Return when each run of lost datagrams began, and the percentage of lost datagrams.

        A ping counts as lost only once a ping of a later round is answered, so a member that is
        merely late loses none.
        """
        small = [s for s in self.samples.values() if s.transport is PingTransport.DATAGRAM]
        last_answered_at = max(
            [s.sent_at for s in small if s.round_trip_s < math.inf], default=-math.inf
        )
        small = [s for s in small if s.sent_at < last_answered_at]
        groups = itertools.groupby(small, lambda sample: sample.round_trip_s == math.inf)
        runs = [list(run) for is_lost, run in groups if is_lost]
        return [run[0].sent_at for run in runs], 100 * sum(map(len, runs)) // max(1, len(small))


class PeerPathSensor:
    """Measures the network paths from this node to all other live members.

    Attributes:
        baselines: the baseline of the path to each member.
        tests: the paths that are being tested.
    """

    def __init__(self, me: NodeName, timings: Timings, is_far: Callable[[Member], bool]) -> None:
        """`is_far` says whether a member may be distant, so that a steady delay is not a fault."""
        self._me = me
        self._is_far = is_far
        self._slow_s = max(SLOW_S_MIN, timings.ping_timeout_s / 2)
        self._stream_timeout_rounds = max(FAULT_ROUNDS, round(2 * timings.contact_max_s))
        """For how many rounds a stream may be silent: at least the longest wait between dials."""
        self._peers: Mapping[NodeName, Member] = {}
        self._routine_pings: dict[tuple[NodeName, PingTransport], _Sample] = {}
        """The oldest unanswered ping by member and transport, apart from those of tests."""
        self._was_late: dict[NodeName, bool] = {}
        """Whether the last routine ping was late, for a sample of recently pinged members."""
        self._large_ping_sent_at: dict[NodeName, float] = {}
        """When each member was last sent a routine large ping; -inf if its first one is due."""
        self._next_large_at = -math.inf
        self._left_to_others: Collection[NodeName] = ()
        """The members whose paths are not tested; see `leave_to_others`."""
        self._sequence = itertools.count(FIRST_TEST_SEQ)
        self._addresses: dict[NodeName, Address] = {}
        """The latest address of each member, to which its baseline belongs."""
        self.baselines: dict[NodeName, PathBaseline] = {}
        self.tests: dict[NodeName, _PathTest] = {}

    def set_peers(self, peers: Mapping[NodeName, Member]) -> None:
        """Watch these live members, and forget the pings to processes that are gone."""
        for name, known in self._peers.items():
            # The boot id changes when the member's process restarts.
            if name not in peers or peers[name].boot_id != known.boot_id:
                self.tests.pop(name, None)
                self._was_late.pop(name, None)
                self._large_ping_sent_at.pop(name, None)
                for transport in PingTransport:
                    self._routine_pings.pop((name, transport), None)
        for name, member in peers.items():
            # A member that has moved to another address may be further away, or behind a tunnel.
            if self._addresses.get(name, member.address) != member.address:
                self.baselines.pop(name, None)
            keep_newest(self._addresses, name, member.address, MEMBERS_MAX)
        self._peers = peers

    @property
    def is_busy(self) -> bool:
        """Whether any path is being tested, or its test is left to other members."""
        return bool(self.tests or self._left_to_others)

    def leave_to_others(self, members: Collection[NodeName]) -> None:
        """Do not test the paths to `members`, whose fault is known without this node."""
        # This node tests them anyway in a small cluster, or if the fault may be its own.
        must_test_anyway = len(self._peers) <= TESTS_MAX or self._are_most_late()
        self._left_to_others = () if must_test_anyway else members
        for name in self._left_to_others:
            self.tests.pop(name, None)

    def on_ping_sent(self, peer: NodeName, transport: PingTransport, seq: int, now: float) -> None:
        """Start timing a routine ping, that is, one that is not part of a test."""
        if (peer, transport) not in self._routine_pings and peer in self._peers:
            self._routine_pings[peer, transport] = _Sample(transport, seq, now)

    def on_ack(self, peer: NodeName, transport: PingTransport, seq: int, now: float) -> None:
        """Record an Ack that came by `transport`; the Ack of a large ping is a small datagram."""
        test = self.tests.get(peer)
        sample = None if test is None else test.samples.get(seq)
        is_routine = sample is None
        if sample is None:
            # The only routine pings with this sensor's own sequence numbers are the large ones.
            key = (peer, PingTransport.LARGE if seq >= FIRST_TEST_SEQ else transport)
            if key in self._routine_pings and self._routine_pings[key].seq == seq:
                sample = self._routine_pings.pop(key)
        if test is not None:
            test.silent_rounds = 0
            test.unanswered[transport if sample is None else sample.transport] = 0
        if sample is None or sample.round_trip_s < math.inf:
            return  # The ping is not being timed, or was answered before.

        sample.round_trip_s = now - sample.sent_at
        self._update_baseline(peer, sample, now)
        is_late = self._is_slow(peer, sample.round_trip_s)
        if is_routine and len(self._peers) > TESTS_MAX:
            keep_newest(self._was_late, peer, is_late, RECENT_MAX)
        if is_late:
            self._keep_testing(peer, now)

    def _update_baseline(self, peer: NodeName, sample: _Sample, now: float) -> None:
        """Update the path's baseline, and schedule the first large ping to a new peer."""
        previous = baseline = self.baselines.get(peer) or PathBaseline()
        trip_s = sample.round_trip_s
        age_s = now - baseline.seen_at
        if trip_s < baseline.round_trip_s or age_s > BASELINE_VALID_S:
            baseline = PathBaseline(trip_s, now, baseline.large_at)
        elif age_s > WINDOW_S and trip_s < baseline.round_trip_s + self._slow_s:
            # The baseline still holds, so it does not expire.
            baseline = baseline._replace(seen_at=now)
        if sample.transport is PingTransport.LARGE:
            baseline = baseline._replace(large_at=now)
        if baseline is not previous:
            keep_newest(self.baselines, peer, baseline, MEMBERS_MAX)
        if sample.transport is PingTransport.DATAGRAM and peer not in self._large_ping_sent_at:
            self._large_ping_sent_at[peer] = self._next_large_at = -math.inf

    def _is_slow(self, peer: NodeName, round_trip_s: float) -> bool:
        # Most round trips are below the lowest threshold, which is cheaper to check.
        return round_trip_s >= self._slow_s and round_trip_s >= self._slow_threshold_s(peer)

    def _slow_threshold_s(self, peer: NodeName) -> float:
        """Return the round-trip time from which the path to `peer` counts as slow."""
        # A distant member is allowed twice its shortest known round trip on top.
        is_far = self._is_far(self._peers[peer]) and peer in self.baselines
        return self._slow_s + (2 * self.baselines[peer].round_trip_s if is_far else 0.0)

    def _carried_large(self, peer: NodeName, now: float) -> bool:
        """Return whether the path to `peer` has carried a large datagram within the last day."""
        return peer in self.baselines and now < self.baselines[peer].large_at + BASELINE_VALID_S

    def _keep_testing(self, peer: NodeName, now: float) -> None:
        """Prolong the test of the path to `peer`, or begin one if that is allowed."""
        if peer in self.tests:
            self.tests[peer].looked_bad_at = now
        elif len(self.tests) < TESTS_MAX and peer not in self._left_to_others:
            self.tests[peer] = _PathTest(now)

    def _are_most_late(self) -> bool:
        return sum(self._was_late.values()) >= majority_of(len(self._was_late))

    def next_round(self, has_stream: Callable[[NodeName], bool], now: float) -> Sequence[PathPing]:
        """Judge the paths, and return the pings to send; call it about twice a second."""
        # An overdue routine ping starts a test.
        for (peer, transport), sample in list(self._routine_pings.items()):
            if self._is_slow(peer, now - sample.sent_at):
                del self._routine_pings[peer, transport]
                # A lost large ping is no news on a path that does not usually carry any.
                if transport is not PingTransport.LARGE or self._carried_large(peer, now):
                    keep_newest(self._was_late, peer, True, RECENT_MAX)
                    self._keep_testing(peer, now)

        # So does a missing TCP stream.
        for member in self._peers.values():
            # `member.since` is when this node learned of the member's present state.
            if not has_stream(member.name) and now >= member.since + CONNECT_GRACE_S:
                self._keep_testing(member.name, now)

        pings = self._large_ping(now) if now >= self._next_large_at else []
        for peer, test in list(self.tests.items()):
            had_fault = test.fault is not None
            test.fault, test.amount = self._diagnose(peer, test, now)
            if test.fault is not None:
                test.looked_bad_at = now
                if not had_fault:  # The other paths show whether the fault is at this end.
                    for other in itertools.islice(self._peers, TESTS_MAX):
                        self._keep_testing(other, now)
            if now > test.looked_bad_at + END_TEST_AFTER_S:
                del self.tests[peer]
            else:
                for transport in test.next_round(now):
                    seq = next(self._sequence)
                    test.samples[seq] = _Sample(transport, seq, now)
                    pings.append(PathPing(self._peers[peer], transport, seq))
        return pings

    def _large_ping(self, now: float) -> list[PathPing]:
        """Return a large ping for the member whose last one is longest ago; empty without any."""
        if not self._large_ping_sent_at:
            return []
        peer = min(self._large_ping_sent_at, key=self._large_ping_sent_at.__getitem__)
        seq = next(self._sequence)
        self._large_ping_sent_at[peer] = now
        # Members that have never had a large ping get theirs without waiting, one per round.
        if -math.inf not in self._large_ping_sent_at.values():
            self._next_large_at = now + LARGE_EVERY_S
        self.on_ping_sent(peer, PingTransport.LARGE, seq, now)
        return [PathPing(self._peers[peer], PingTransport.LARGE, seq)]

    def _diagnose(self, peer: NodeName, test: _PathTest, now: float) -> tuple[Check | None, int]:
        """Return the fault that explains a test's answers best (or None), and its amount."""
        if test.silent_rounds > FAULT_ROUNDS:  # A suspect may simply have died.
            is_alive = self._peers[peer].state is MemberState.ALIVE
            return (Check.LINE_CUT, 0) if is_alive else (test.fault, test.amount)

        lost_at, loss_percent = test.losses()
        test.looked_bad_at = max([test.looked_bad_at, *lost_at])
        is_lossy = len(lost_at) >= LOSSES_MIN and lost_at[-1] - lost_at[0] >= LOSS_SPAN_S
        has_datagrams = test.unanswered[PingTransport.DATAGRAM] <= FAULT_ROUNDS
        has_stream = test.unanswered[PingTransport.STREAM] <= self._stream_timeout_rounds
        # Hysteresis: two runs of losses are enough to keep the fault.
        if has_datagrams and (is_lossy or (test.fault is Check.LINE_LOSS and len(lost_at) > 1)):
            return Check.LINE_LOSS, loss_percent

        # Some tunnels have never carried large datagrams, while TCP adapts to them. So their loss
        # is a fault only if it is new, or if the stream stalls too.
        lacks_large = (
            test.unanswered[PingTransport.LARGE] - test.unanswered[PingTransport.DATAGRAM]
            >= FAULT_ROUNDS
        )
        if lacks_large and (self._carried_large(peer, now) or not has_stream):
            return Check.LARGE_PACKETS, 0
        if not has_stream:
            return Check.NO_STREAM, 0

        slow_s = self._slow_threshold_s(peer)
        if delay_ms := test.delay_ms(
            PingTransport.DATAGRAM if has_datagrams else PingTransport.STREAM, slow_s
        ):
            return Check.LINE_SLOW, delay_ms
        if delay_ms := test.delay_ms(PingTransport.STREAM, 2 * slow_s):
            return Check.LINE_NARROW, delay_ms  # Only the stream is slow.
        if not has_datagrams:
            return Check.NO_DATAGRAMS, 0
        return None, 0

    def readings(self) -> list[Reading]:
        """Return the bad paths. In a large cluster, also blame this node if most paths are late."""
        bad = [
            Reading(peer, test.fault, amount=test.amount)
            for peer, test in self.tests.items()
            if test.fault is not None
        ]
        if len(bad) > 1 and len(self._peers) > TESTS_MAX and self._are_most_late():
            bad.append(typical_reading(bad)._replace(member=self._me))
        # A test has only one fault, so a slow path that also passes no datagrams gets a second
        # reading.
        return bad + [
            Reading(peer, Check.NO_DATAGRAMS)
            for peer, test in self.tests.items()
            if test.fault is Check.LINE_SLOW
            and test.unanswered[PingTransport.DATAGRAM] > FAULT_ROUNDS
        ]


def typical_reading(readings: Sequence[Reading]) -> Reading:
    """Return the reading with the most frequent check, and the median amount of that check."""
    counts = Counter(reading.check for reading in readings)
    check = max(Check, key=counts.__getitem__)
    same_check = sorted((reading.amount, reading) for reading in readings if reading.check is check)
    return same_check[len(same_check) // 2][1]
