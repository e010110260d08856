"""Decides how many connections each node closes, until all nodes have about equally many.

Suppose a node restarts: its WebSockets move to the other nodes, and stay there. Those nodes can
close some, but cannot tell a client where to go. Each client reconnects to a random node, so only
one in N reaches the empty one. A rebalance therefore works in rounds:

    close    the nodes above the mean close a part of their surplus, at a limited rate
    wait     until those clients have reconnected, or at most for `RECONNECT_S_MAX`
    judge    succeed if the nodes are even; fail if the clients do not reconnect, or do not spread
             over the nodes; otherwise begin the next round

`cluster.rebalancing` collects the counts, and has the nodes close the connections.
"""

import enum
import math
from collections.abc import Collection, Mapping
from typing import Final, Literal, NamedTuple

from meshlb.model import BootId, NodeName

TOLERANCE: Final = 0.1
"""Nodes are even if each is within this fraction of the mean, or within one connection of it."""

RATE_MAX: Final = 2_000
"""The most connections to close in a second; more would cause a reconnect storm like a crash."""

STEP_S: Final = 0.5
"""How often the nodes report their numbers and learn how many connections to close."""

ROUND_MIN: Final = 20
FIRST_ROUND_FRACTION: Final = 0.01
ROUND_FRACTION_MAX: Final = 0.05
"""The limits on how many connections one round closes.

Each round closes twice as many as the last, from 1 % up to 5 % of all connections, but may always
close `ROUND_MIN`. If clients do not reconnect, only one round's worth is lost.
"""

CLOSING_S_MAX: Final = 4.0
"""How long a round waits for the nodes to close the connections that they were asked to close."""

RECONNECT_S_MAX: Final = 15.0
"""How long a round waits for its clients to reconnect; common libraries first try within 5 s."""

RECONNECTED_ENOUGH: Final = 0.9
RECONNECTED_MIN: Final = 2 / 3
"""The fractions of the disconnected clients that have to reconnect.

The next round can begin early once `RECONNECTED_ENOUGH` of them are back. With less than
`RECONNECTED_MIN`, the rebalance fails.
"""

SAMPLE_SIZE_MIN: Final = 5
"""The fewest closes to judge by; fewer may be chance, so they count with the next round."""

RECONNECTS_PER_NODE: Final = 15
GAIN_MIN: Final = 0.2
"""The test of whether reconnecting clients spread over the nodes.

After `RECONNECTS_PER_NODE` reconnects for each node, the imbalance must have shrunk by `GAIN_MIN`
of what random choices of a node would give. Chance alone fails this test once in 25,000 times.
"""

CLOSES_PER_WEBSOCKET_MAX: Final = 2
"""The most closes of a whole rebalance, for each connection that was open at its start.

`RECONNECTS_PER_NODE` more are allowed for each node. Filling an empty node takes 0.9 closes for
each connection.
"""

ATTEMPTS_MAX: Final = 3
"""The most automatic rebalances after a node has become ready, if they all fail."""

RETRY_FACTOR: Final = 4
"""Each further automatic attempt waits this many times as long as the one before."""


Counts = Mapping[NodeName, int]
"""A number of connections for each node."""


class ConnectionKind(enum.StrEnum):
    """The connections that one rebalance spreads. Only WebSockets can be asked to reconnect."""

    WEBSOCKETS = enum.auto()
    TCP = enum.auto()
    """TCP tunnels, including TLS passthrough and upgrades to protocols other than WebSocket."""
    FORWARD = enum.auto()
    """The CONNECT tunnels of a forward proxy."""
    REDIS = enum.auto()


NOUNS: Final[Mapping[str, str]] = {
    ConnectionKind.WEBSOCKETS: "WebSockets",
    ConnectionKind.TCP: "TCP tunnels",
    ConnectionKind.FORWARD: "CONNECT tunnels",
    ConnectionKind.REDIS: "Redis connections",
    "http": "HTTP connections",
    "udp": "UDP flows",
}
"""The name of each kind of connection in messages. HTTP and UDP are counted, but never closed."""

_BACKEND_LOST: Final = "their backends are down or in maintenance"
_WHY_THEY_STAY: Final = {
    ConnectionKind.WEBSOCKETS: f"{_BACKEND_LOST}, or never pause between messages",
    ConnectionKind.TCP: f"{_BACKEND_LOST}, or they never pause",
    ConnectionKind.FORWARD: "they never pause",
    ConnectionKind.REDIS: "they have subscriptions, or are in transactions",
}
"""For each kind, why a node may find no connection that it can close."""


class Ending(NamedTuple):
    """How a rebalance has ended."""

    outcome: Literal["even", "stopped", "failed"]
    reason: str = ""


def surplus_of(counts: Counts) -> dict[NodeName, int]:
    """Return how many connections each node has too many; empty if the nodes are even."""
    mean = sum(counts.values()) / len(counts)
    if all(abs(count - mean) <= _tolerance(mean) for count in counts.values()):
        return {}
    above = {name: count - math.ceil(mean) for name, count in counts.items()}
    if surplus := {name: extra for name, extra in above.items() if extra > 0}:
        return surplus
    # No node is above the rounded mean, yet one lacks connections: its deficit is spread over many
    # others, as less than one connection at each. Take one from each of the fullest.
    fullest = sorted(counts, key=counts.__getitem__, reverse=True)
    return dict.fromkeys(fullest[: math.floor(_imbalance(counts))], 1)


def expected_closes(counts: Counts) -> int:
    """Return about how many connections have to be closed if clients choose nodes at random."""
    mean = sum(counts.values()) / len(counts)
    deficit = mean - _tolerance(mean) - min(counts.values())
    # Only one in N reconnects reaches the emptiest node.
    return max(sum(surplus_of(counts).values()), round(len(counts) * deficit))


def _tolerance(mean: float) -> float:
    return max(1.0, TOLERANCE * mean)


def _imbalance(counts: Counts) -> float:
    """Return how many connections would have to move for all nodes to have equally many."""
    mean = sum(counts.values()) / len(counts)
    return sum(max(0.0, mean - count) for count in counts.values())


def _scale_down(wanted: Counts, total: int) -> dict[NodeName, int]:
    """Scale the counts of `wanted` down in proportion, so that their sum is at most `total`."""
    shares: dict[NodeName, int] = {}
    remaining_wanted = sum(wanted.values())
    total = min(total, remaining_wanted)
    for name in sorted(wanted, key=wanted.__getitem__, reverse=True):
        if total:
            shares[name] = math.ceil(total * wanted[name] / remaining_wanted)
            total = total - shares[name]
            remaining_wanted = remaining_wanted - wanted[name]
    return shares


class Rebalance:
    """The state machine of one rebalance among a fixed set of nodes.

    Attributes:
        ending: the outcome; None while the rebalance runs.
    """

    def __init__(
        self,
        counts: Counts,
        *,
        rate: int,
        now: float,
        kind: ConnectionKind = ConnectionKind.WEBSOCKETS,
    ) -> None:
        """Plan the first round.

        Args:
            counts: the open connections of each node.
            rate: the most connections that all nodes together close in a second.
        """
        total = sum(counts.values())
        reconnects_to_judge = RECONNECTS_PER_NODE * len(counts)
        self.ending: Ending | None = None
        self._kind = kind
        self._noun = NOUNS[kind]
        self._rate = rate
        self._allowance = 0.0
        """The fraction of a close that the rate allowed, but that the last step could not use."""
        self._stepped_at = now - STEP_S
        self._reachable_nodes = len(counts)
        """The number of nodes to which a client may reconnect."""
        self._closes_max = CLOSES_PER_WEBSOCKET_MAX * total + reconnects_to_judge
        self._round_size = max(ROUND_MIN, round(FIRST_ROUND_FRACTION * total))
        self._round_size_max = max(ROUND_MIN, round(ROUND_FRACTION_MAX * total))
        self._closes_per_spread_check = max(reconnects_to_judge, self._round_size_max)
        self._left_to_close: dict[NodeName, int] = {}
        self._close_requested_at = now
        """When `step` last had connections left to close."""
        self._closed_at_round_start = 0
        self._closed_target = 0
        """The total number of closes that the current round is to reach."""
        self._latest_total = total
        self._reconnect_mark = 0, total
        """(total closes, open connections) when reconnects were last judged."""
        self._spread_mark = 0, _imbalance(counts)
        """(total closes, `_imbalance`) when the spread was last judged."""
        self._begin_round(counts, closed=0)

    def step(self, counts: Counts, *, closed: int, now: float) -> dict[NodeName, int]:
        """Return how many connections each node is to close now; call this every `STEP_S`.

        Args:
            counts: the open connections of each node.
            closed: how many the nodes have closed since the start.
        """
        if not (self.ending or self._left_to_close) and self._is_round_over(counts, closed, now):
            self.ending = self._judge_reconnects(counts, closed) or self._judge_spread(
                counts, closed
            )
            if self.ending is None:
                self._round_size = min(2 * self._round_size, self._round_size_max)
                self._begin_round(counts, closed=closed)
        self._latest_total = sum(counts.values())
        elapsed_s = min(STEP_S, now - self._stepped_at)
        self._stepped_at = now
        if not self._left_to_close:
            return {}

        # Close as much of this round's remainder as the rate allows.
        allowed_closes, self._allowance = divmod(self._allowance + self._rate * elapsed_s, 1)
        to_close = _scale_down(self._left_to_close, int(allowed_closes))
        remaining = {
            name: count - to_close.get(name, 0) for name, count in self._left_to_close.items()
        }
        self._left_to_close = {name: count for name, count in remaining.items() if count}
        self._close_requested_at = now
        return to_close

    def _begin_round(self, counts: Counts, *, closed: int) -> None:
        self._left_to_close = _scale_down(surplus_of(counts), self._round_size)
        self._closed_at_round_start = closed
        self._closed_target = closed + sum(self._left_to_close.values())
        if not self._left_to_close:
            self.ending = Ending("even")

    def _is_round_over(self, counts: Counts, closed: int, now: float) -> bool:
        waited_s = now - self._close_requested_at
        if closed < self._closed_target and waited_s < CLOSING_S_MAX:
            return False  # The nodes are still closing connections.
        disconnected, reconnected, expected = self._reconnect_counts(counts, closed)
        are_arriving = reconnected < disconnected and sum(counts.values()) > self._latest_total
        return waited_s >= RECONNECT_S_MAX or (
            reconnected >= RECONNECTED_ENOUGH * expected and not are_arriving
        )

    def _reconnect_counts(self, counts: Counts, closed: int) -> tuple[int, int, float]:
        """Return how many clients were disconnected, have reconnected, and are expected to.

        All three count from when reconnects were last judged. The expected number is lower than the
        first if clients can also go to nodes that are not counted.
        """
        closed_at_mark, open_at_mark = self._reconnect_mark
        disconnected = closed - closed_at_mark
        counted_share = len(counts) / self._reachable_nodes
        # Allow for two standard deviations more than usual to go to the uncounted nodes.
        by_chance = 2 * math.sqrt(disconnected * counted_share * (1 - counted_share))
        reconnected = max(0, sum(counts.values()) - open_at_mark + disconnected)
        return disconnected, reconnected, disconnected * counted_share - by_chance

    def _judge_reconnects(self, counts: Counts, closed: int) -> Ending | None:
        """Return a failure if too few clients have reconnected; None to continue."""
        disconnected, reconnected, expected = self._reconnect_counts(counts, closed)
        if disconnected < SAMPLE_SIZE_MIN:
            return None
        self._reconnect_mark = closed, sum(counts.values())
        if reconnected >= RECONNECTED_MIN * expected:
            return None
        is_websocket = self._kind is ConnectionKind.WEBSOCKETS
        when = "after a Close with code 1012" if is_websocket else "when their connection is closed"
        return Ending(
            "failed",
            f"clients do not come back: {disconnected:,} {self._noun} were closed, and only"
            f" {reconnected:,} were opened within {RECONNECT_S_MAX:g} s. Check that clients"
            f" reconnect {when}",
        )

    def _judge_spread(self, counts: Counts, closed: int) -> Ending | None:
        """Return a failure if the rounds do not even out the nodes; None to continue."""
        if not surplus_of(counts):
            return None
        emptiest = min(counts, key=counts.__getitem__)
        fullest = max(counts, key=counts.__getitem__)
        if closed == self._closed_at_round_start:
            singular = self._noun.removesuffix("s")
            why = _WHY_THEY_STAY[self._kind]
            return Ending("failed", f"{fullest} found no {singular} to close: {why}")

        closed_at_mark, imbalance_at_mark = self._spread_mark
        disconnected = closed - closed_at_mark
        imbalance = _imbalance(counts)
        is_improving = True
        if disconnected >= self._closes_per_spread_check:
            self._spread_mark = closed, imbalance
            is_improving = (
                imbalance_at_mark - imbalance >= GAIN_MIN * disconnected / self._reachable_nodes
            )
        if is_improving and closed < self._closes_max:
            return None
        return Ending(
            "failed",
            f"clients do not spread: after {closed:,} {self._noun} were closed, {fullest} has"
            f" {counts[fullest]:,} and {emptiest} has {counts[emptiest]:,}. Check that DNS, or the"
            f" balancer in front, lists {emptiest}, and that clients choose a node again when they"
            " reconnect",
        )


class RebalanceSchedule:
    """Decides when an automatic rebalance is due.

    One is due only after a node has become ready. If it fails, it is retried with a growing delay,
    up to `ATTEMPTS_MAX` attempts in all.
    """

    def __init__(self) -> None:
        self._ready: dict[NodeName, BootId] = {}
        """The nodes that are ready, each with the random id of its process's start."""
        self._attempts = ATTEMPTS_MAX
        """The failed attempts so far; `ATTEMPTS_MAX` also means that no rebalance is needed."""
        self._waiting_since = 0.0

    def note_nodes(
        self, ready: Mapping[NodeName, BootId], *, silent: Collection[NodeName], now: float
    ) -> None:
        """Note which nodes are ready; `silent` nodes have not responded, and keep their state."""
        if ready.items() - self._ready.items():  # A node has become ready, or has restarted.
            self._attempts = 0
            self._waiting_since = now
        self._ready = {name: boot for name, boot in self._ready.items() if name in silent}
        self._ready.update(ready)

    def note_ending(self, *, has_failed: bool, now: float) -> None:
        """Note that a rebalance has ended, whoever began it."""
        self._attempts = self._attempts + 1 if has_failed else ATTEMPTS_MAX
        self._waiting_since = now

    def is_due(self, now: float, *, delay_s: float) -> bool:
        """Return whether to begin a rebalance; the first is due `delay_s` after a node is ready."""
        return self._attempts < ATTEMPTS_MAX and (
            now >= self._waiting_since + delay_s * RETRY_FACTOR**self._attempts
        )
