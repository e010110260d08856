"""SWIM's failure detector: it probes one member per interval, and declares suspects dead in time.

One probe takes these steps:

    0                 ping by datagram
    ping_timeout_s    ping requests through three other members, and a ping on the TCP stream
    probe_interval_s  no answer: the probe has failed, and the next probe begins

Members are probed in random order, each once per round, so the time until a crashed member is
probed is bounded. A suspect is probed next.

Small clusters probe less. There, a node pings all other members anyway, to renew the lease that
keeps it in the majority (see `majority`), and more often than it would probe each. While all of
them answer in time, these lease pings replace the first step, and a probe by datagram is rare. A
late answer, or any change of a member, ends this reduced probing.

Suspicions follow Lifeguard, HashiCorp's extension of SWIM. A suspicion begins with one accuser and
the long timeout. Every further accuser shortens it logarithmically, down to the short timeout: a
node whose own network is faulty accuses alone, and has to wait. A suspect that has sent a packet
meanwhile gets a second chance, with a new probe, before it is declared dead. It gets no third
chance, because it may be able to send but not to receive.

Local health is from Lifeguard too. This node's own slowness must not be blamed on others, so its
health score multiplies the times of all probes. A member that pings for this node (a helper) sends
a Nack if the target is silent, so missing Nacks indicate that this node is the one that is cut off.

Spec: protocol/spec/membership.md, "Probe" and "Suspicion and local health".
"""

__lazy_modules__ = ["random"]

import math
from collections.abc import Callable, Sequence
from dataclasses import field
from random import Random
from typing import Final

from meshlb.core.membership.gossip import Outbox, ReturnPath
from meshlb.core.membership.members import Member, View
from meshlb.core.membership.ties import TieBreaker
from meshlb.core.membership.timings import Timings
from meshlb.model import MemberState, NodeName
from meshlb.records import dataclass
from meshlb.wire.messages import Ack, Nack, Ping, PingRequest

# Local health ------------------------------------------------------------------------------


SCORE_MAX: Final = 8
"""The worst score of local health; probes then take nine times as long."""

LAG_THRESHOLD_S: Final = 0.05
"""The shortest delay considered a lag of the event loop; less is ordinary scheduler jitter."""


class LocalHealth:
    """The health of this node, as a score from 0 (healthy) to SCORE_MAX."""

    def __init__(self, *, unhealthy_lag_s: float) -> None:
        self.score = 0
        self._unhealthy_lag_s = unhealthy_lag_s
        """The lag that raises the score, because peers' pings go unanswered for this long."""
        self.lag_counted_until = float("-inf")
        """The end of the last lag that was counted."""

    @property
    def scale(self) -> int:
        """The factor for probe intervals and timeouts."""
        return 1 + self.score

    def on_probe_succeeded(self) -> None:
        self._add_to_score(-1)

    def on_probe_failed(self, *, nacks_missing: int, helpers: int) -> None:
        """Record a failed probe; if the helpers are silent too, this node is the likely culprit.

        Args:
            nacks_missing: how many helpers have sent neither an Ack nor a Nack.
            helpers: how many members were asked to ping the target.
        """
        self._add_to_score(nacks_missing if helpers else 1)

    def on_accused(self) -> None:
        """Record that another member suspected this node, which means that it answers slowly."""
        self._add_to_score(1)

    def record_lag(self, *, since: float, now: float) -> float:
        """Record that this node was late from `since` to `now`; return the seconds not yet counted.

        The event loop's periodic tick and a late timer may both report the same stall, which is
        counted only once.
        """
        lag_s = now - max(since, self.lag_counted_until)
        if now - since < LAG_THRESHOLD_S or lag_s <= 0:
            return 0.0
        self.lag_counted_until = now
        if lag_s >= self._unhealthy_lag_s:
            self._add_to_score(1)
        return lag_s

    def _add_to_score(self, amount: int) -> None:
        self.score = max(0, min(SCORE_MAX, self.score + amount))


# Probes ------------------------------------------------------------------------------------


HELPERS_MAX: Final = 3
"""The most members that are asked to ping the target of a probe on behalf of this node."""

STABLE_INTERVALS: Final = 6
"""How many probe intervals must pass without a late answer or a change before probing is reduced.
"""

INTERVALS_PER_REDUCED_PROBE: Final = 7
"""How many probe intervals pass between two probes while probing is reduced.

Lease pings travel on the TCP streams, so these probes are needed to show that datagrams pass.
"""


class ProbeRotation:
    """The order in which members are probed; each member of the view is in it at most once.

    From round to round, the two halves of the order are shuffled separately. A member then waits at
    most one and a half rounds for its next probe, instead of two if the whole order were shuffled.
    The longest wait matters, because it causes the slowest detection of a crash.
    """

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._expedited: dict[NodeName, None] = {}
        """The members to probe ahead of the regular order, as an ordered set."""
        self._order: list[NodeName] = []
        self._next_index = 0

    def expedite(self, name: NodeName) -> None:
        """Probe `name` next, after the members that were expedited before it."""
        self._expedited[name] = None

    def insert(self, name: NodeName) -> None:
        """Give a new member a random position in the remainder of this round."""
        if name not in self._order:
            self._order.insert(self._rng.randint(self._next_index, len(self._order)), name)

    def next(self, view: View) -> Member | None:
        """Return the live member to probe next, or None if there is no other live member."""
        while self._expedited:
            name = next(iter(self._expedited))
            del self._expedited[name]
            if (member := _live_peer(view, name)) is not None:
                return member

        # Search the remainder of this round, and then one new round.
        for _ in range(2):
            while self._next_index < len(self._order):
                self._next_index += 1
                if (member := _live_peer(view, self._order[self._next_index - 1])) is not None:
                    return member
            self._begin_round(view)
        return None

    def _begin_round(self, view: View) -> None:
        live = [name for name in self._order if _live_peer(view, name)]
        middle = len(live) // 2
        first_half, second_half = live[:middle], live[middle:]
        self._rng.shuffle(first_half)
        self._rng.shuffle(second_half)
        self._order = first_half + second_half
        self._next_index = 0


def _live_peer(view: View, name: NodeName) -> Member | None:
    """Return the member called `name` if it is live (ALIVE or SUSPECT), and is not this node."""
    member = view.get(name)
    return member if member is not None and member.is_live and member is not view.me else None


@dataclass(slots=True)
class _Probe:
    """A probe that has not been answered yet."""

    seq: int
    target: NodeName
    escalate_at: float
    """When the direct ping times out, and other members (the helpers) are asked to ping."""
    helpers: dict[NodeName, bool] = field(default_factory=dict)
    """The helpers that were asked, and whether each of them has sent a Nack."""
    is_escalated: bool = False
    has_sign_of_life: bool = False
    """Whether a packet other than the Ack has arrived from the target during the probe."""


class MemberProber:
    """Probes one member at a time, and schedules the next probe.

    In a small, stable cluster it probes less often, because the pings that renew this node's lease
    of the majority (the lease pings) already show that all members are alive.
    """

    def __init__(
        self,
        outbox: Outbox,
        health: LocalHealth,
        ties: TieBreaker,
        timings: Timings,
        rng: Random,
        now: float,
    ) -> None:
        self._outbox = outbox
        self._view = outbox.view
        """This node's list of members, with the state that it believes each to be in."""
        self._health = health
        self._timings = timings
        self._rng = rng
        self._probe: _Probe | None = None
        self._next_probe_at = now + timings.probe_interval_s * rng.random()
        self._last_probe_at = self._disturbed_at = now
        """When the last probe began, and when there was last a late answer or a change."""
        self.rotation = ProbeRotation(rng)
        self.lease_ping_deadline = math.inf
        """When the lease pings that replace probes time out; infinity during normal probing."""
        self._ties = ties
        """In a tie, a member that reaches both sides is the one to ask for an indirect probe."""

    def reduce_probing(self, now: float, *, next_lease_ping_at: float) -> None:
        """Let the next lease pings replace the probes, unless there has been recent trouble.

        Call this once all members have answered the latest lease pings. The next lease pings are
        sent at `next_lease_ping_at`.
        """
        interval_s = self._timings.probe_interval_s
        is_stable = now >= self._disturbed_at + STABLE_INTERVALS * interval_s
        if is_stable and self._probe is None and not self._health.score:
            self.lease_ping_deadline = next_lease_ping_at + self._timings.ping_timeout_s
            is_probe_due = (
                next_lease_ping_at >= self._last_probe_at + INTERVALS_PER_REDUCED_PROBE * interval_s
            )
            # If no probe is due, none begins before the lease pings have timed out.
            self._next_probe_at = next_lease_ping_at if is_probe_due else self.lease_ping_deadline

    def resume_normal_probing(self, now: float, silent: Sequence[NodeName] = ()) -> None:
        """Probe in every interval again, because of a late answer or a change.

        Args:
            silent: the members whose lease ping has just timed out; they are probed first.
        """
        self._disturbed_at = now
        if self.lease_ping_deadline == math.inf:
            return  # Probing was not reduced.
        self.lease_ping_deadline = math.inf
        timings = self._timings
        for name in silent:
            if self._probe is None or self._probe.target != name:
                self.rotation.expedite(name)
        if self._probe is None and silent:
            # Backdate the probe: the lease ping that has timed out was its first step.
            self._start_probe(now - timings.ping_timeout_s)
        elif self._probe is None:
            self._next_probe_at = min(
                self._next_probe_at, now + timings.probe_interval_s * self._rng.random()
            )

    def next_deadline(self) -> float:
        if self._probe is not None and not self._probe.is_escalated:
            return min(self._probe.escalate_at, self._next_probe_at, self.lease_ping_deadline)
        return min(self._next_probe_at, self.lease_ping_deadline)

    def advance(self, now: float) -> NodeName | None:
        """Escalate the probe or begin the next, if due; return the target of a failed probe."""
        failed: NodeName | None = None
        if now >= self._next_probe_at:
            failed = self._finish_probe()
            self._start_probe(now)
        elif self._probe and not self._probe.is_escalated and now >= self._probe.escalate_at:
            self._disturbed_at = now
            self._escalate(self._probe)
        return failed

    def on_ack(self, seq: int, sender: NodeName) -> bool:
        """Handle an Ack; return whether it has completed the current probe."""
        probe = self._probe
        if probe is None or probe.seq != seq:
            return False
        if sender != probe.target and sender not in probe.helpers:
            return False
        self._probe = None
        self._health.on_probe_succeeded()
        return True

    def on_nack(self, seq: int, sender: NodeName) -> None:
        """Record that a helper got no answer from the target either, but does reach this node."""
        if self._probe and self._probe.seq == seq and sender in self._probe.helpers:
            self._probe.helpers[sender] = True

    def on_packet_from(self, name: NodeName) -> None:
        """Record a packet from `name` that does not answer a probe, but shows that it is alive."""
        if self._probe and self._probe.target == name:
            self._probe.has_sign_of_life = True

    def postpone(self, lag_s: float) -> None:
        """Postpone the probe, because this node was late and the answer may be in a queue."""
        self._next_probe_at += lag_s
        if self._probe:
            self._probe.escalate_at += lag_s

    def start_over(self, now: float) -> None:
        """Drop the current probe, which proves nothing because this process was paused."""
        self._probe = None
        self._next_probe_at = now

    def _start_probe(self, now: float) -> None:
        self._last_probe_at = now
        self._next_probe_at = now + self._timings.probe_interval_s * self._health.scale
        target = self.rotation.next(self._view)
        if target is None:
            return
        escalate_at = now + self._timings.ping_timeout_s * self._health.scale
        seq = self._outbox.ping(target.address, target.name)
        self._probe = _Probe(seq, target.name, escalate_at)

    def _escalate(self, probe: _Probe) -> None:
        """Ping the target of `probe` through helpers and on the stream, as no Ack has come."""
        probe.is_escalated = True
        target = self._view.get(probe.target)
        if target is None:
            return

        candidates = [m for m in self._view.others(MemberState.ALIVE) if m.name != target.name]
        # A member that is known to reach the target is the only helper.
        relay = self._ties.relays.get(target.name)
        candidates = [m for m in candidates if m.name == relay] or candidates
        for helper in self._rng.sample(candidates, min(HELPERS_MAX, len(candidates))):
            probe.helpers[helper.name] = False
            request = PingRequest(probe.seq, target.name, target.address)
            self._outbox.send_datagram(helper.address, helper.name, request)
        self._outbox.send_on_stream(target.name, Ping(probe.seq, target.name))

    def _finish_probe(self) -> NodeName | None:
        """End the current probe; return its target if no packet has arrived from that member."""
        probe = self._probe
        self._probe = None
        if probe is None or probe.has_sign_of_life:
            return None
        self._health.on_probe_failed(
            nacks_missing=sum(not nacked for nacked in probe.helpers.values()),
            helpers=len(probe.helpers),
        )
        return probe.target


# Pings for others --------------------------------------------------------------------------


RELAYS_MAX: Final = 256
"""The most pings relayed at a time; a further request is dropped, as the network may do too."""


@dataclass(frozen=True, slots=True)
class _RelayedPing:
    request: PingRequest
    requester: ReturnPath
    expires_at: float


class PingRelay:
    """The helper's side of indirect probes: it pings a target on behalf of another member."""

    def __init__(self, outbox: Outbox, timings: Timings) -> None:
        self._outbox = outbox
        self._timings = timings
        self._relayed: dict[int, _RelayedPing] = {}
        """The unanswered pings by the sequence number that this node gave them, oldest first."""

    def __len__(self) -> int:
        return len(self._relayed)

    def on_ping_request(self, request: PingRequest, requester: ReturnPath, now: float) -> None:
        """Ping `request.target` on behalf of `requester`."""
        if len(self._relayed) >= RELAYS_MAX:
            return
        seq = self._outbox.ping(request.address, request.target)
        self._relayed[seq] = _RelayedPing(request, requester, now + self._timings.ping_timeout_s)

    def on_ack(self, seq: int, sender: NodeName) -> None:
        """Forward an Ack to the member that requested the ping, if it answers a relayed ping."""
        relayed = self._relayed.get(seq)
        if relayed is not None and relayed.request.target == sender:
            del self._relayed[seq]
            self._outbox.answer(relayed.requester, Ack(relayed.request.seq))

    def next_deadline(self) -> float:
        return next(iter(self._relayed.values())).expires_at if self._relayed else math.inf

    def expire(self, now: float) -> None:
        """Send a Nack to each requester whose target has not answered in time."""
        for seq, relayed in list(self._relayed.items()):
            if relayed.expires_at > now:
                break
            del self._relayed[seq]
            self._outbox.answer(relayed.requester, Nack(relayed.request.seq))

    def clear(self) -> None:
        """Drop all pings: this process was paused, and nobody waits for the answers any more."""
        self._relayed.clear()


# Suspicions --------------------------------------------------------------------------------


CONFIRMATIONS_MAX: Final = 3
"""The most accusers beyond the first that shorten a suspicion; others are not kept or reported."""


@dataclass(slots=True)
class _Suspicion:
    started_at: float
    accusers: dict[NodeName, None] = field(default_factory=dict)
    """The members that have reported the suspect, as an ordered set."""
    has_sign_of_life: bool = False
    """Whether a packet has arrived from the suspect since `started_at`."""
    had_second_chance: bool = False
    """Whether the suspicion has already expired once, and was restarted."""


class Suspicions:
    """The members that this node suspects, with one suspicion for each."""

    def __init__(self, timings: Timings, count_live_members: Callable[[], int]) -> None:
        self._timings = timings
        self._count_live_members = count_live_members
        """A callback that counts the live members, including this node and the suspects."""
        self._by_suspect: dict[NodeName, _Suspicion] = {}

    def __contains__(self, name: NodeName) -> bool:
        return name in self._by_suspect

    def accuse(self, suspect: NodeName, accuser: NodeName, now: float) -> bool:
        """Begin or confirm a suspicion; return whether to spread the accusation to others."""
        suspicion = self._by_suspect.get(suspect)
        if suspicion is None:
            self._by_suspect[suspect] = _Suspicion(now, {accuser: None})
            return True
        if accuser in suspicion.accusers or len(suspicion.accusers) > CONFIRMATIONS_MAX:
            return False
        suspicion.accusers[accuser] = None
        return True

    def restart(self, suspect: NodeName, accuser: NodeName, now: float) -> None:
        """Start a new suspicion, in place of any from before `suspect` refuted or restarted."""
        self._by_suspect[suspect] = _Suspicion(now, {accuser: None})

    def clear(self, suspect: NodeName) -> None:
        """End the suspicion, because the suspect has refuted it, died or left."""
        self._by_suspect.pop(suspect, None)

    def on_packet_from(self, suspect: NodeName) -> None:
        if suspicion := self._by_suspect.get(suspect):
            suspicion.has_sign_of_life = True

    def is_silent(self, suspect: NodeName, now: float) -> bool:
        """Return whether `suspect` has had time to answer a suspicion, but has sent no packet.

        That time is half the shortest suspicion, so it is over before a real death is reported.
        """
        suspicion = self._by_suspect.get(suspect)
        if suspicion is None or suspicion.has_sign_of_life:
            return False
        return now >= suspicion.started_at + self._timings.suspicion_s / 2

    def next_deadline(self) -> float:
        return min(map(self._deadline, self._by_suspect.values())) if self._by_suspect else math.inf

    def pop_expired(self, now: float) -> tuple[list[NodeName], list[NodeName]]:
        """End the expired suspicions, or restart them once if the suspect has sent a packet.

        Return two lists: the suspects to declare dead, whose suspicions are removed, and the
        suspects to probe once more.
        """
        dead: list[NodeName] = []
        to_probe_again: list[NodeName] = []
        for name, suspicion in self._by_suspect.items():
            if self._deadline(suspicion) > now:
                continue
            if suspicion.has_sign_of_life and not suspicion.had_second_chance:
                suspicion.started_at = now
                suspicion.has_sign_of_life = False
                suspicion.had_second_chance = True
                to_probe_again.append(name)
            else:
                dead.append(name)
        for name in dead:
            del self._by_suspect[name]
        return dead, to_probe_again

    def postpone(self, lag_s: float) -> None:
        """Extend all suspicions, because this node was late and refutations may be in a queue."""
        for suspicion in self._by_suspect.values():
            suspicion.started_at += lag_s

    def start_over(self, me: NodeName, now: float) -> list[NodeName]:
        """Restart every suspicion after a pause of this process, and return the suspects.

        This node, `me`, becomes the only accuser.
        """
        for name in self._by_suspect:
            self._by_suspect[name] = _Suspicion(now, {me: None})
        return list(self._by_suspect)

    def _deadline(self, suspicion: _Suspicion) -> float:
        """Return when `suspicion` expires; the more members confirm it, the sooner that is."""
        live_count = self._count_live_members()
        shortest_s = self._timings.suspicion_for(live_count)
        longest_s = shortest_s * self._timings.suspicion_stretch

        # The members that could confirm are the live ones, except this node and its suspects.
        confirmations_needed = min(
            CONFIRMATIONS_MAX, max(0, live_count - 1 - len(self._by_suspect))
        )
        confirmations = min(len(suspicion.accusers) - 1, confirmations_needed)
        progress = (
            math.log(confirmations + 1) / math.log(confirmations_needed + 1)
            if confirmations_needed
            else 1.0
        )
        return suspicion.started_at + longest_s - (longest_s - shortest_s) * progress
