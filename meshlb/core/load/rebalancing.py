"""Decides how many connections each node closes, until all nodes have about equally many.

Suppose a node restarts: its WebSockets move to the other nodes, and stay there. Those nodes can
close some, but cannot tell a client where to go. It comes back to a random node, and only one in N
reaches a particular one. So a rebalance works in rounds:

    close    the nodes above the mean close a part of their surplus, at the rate
    wait     until those clients are back, or for `RETURN_S_MAX`
    judge    the nodes are even, or the clients do not come back, or do not spread; else repeat
"""

import enum
import math
from collections.abc import Collection, Mapping
from typing import Final, Literal, NamedTuple

from meshlb.model import BootId, NodeName

TOLERANCE: Final = 0.1
"""Nodes are even if each is within this part of the mean, or within one connection of it."""

RATE_MAX: Final = 2_000
"""The most connections to close in a second; more would cause a reconnect storm like a crash."""

STEP_S: Final = 0.5
"""How often the nodes report their numbers and learn how many connections to close."""

ROUND_MIN: Final = 20
FIRST_ROUND_FRACTION: Final = 0.01
ROUND_FRACTION_MAX: Final = 0.05
"""Each round closes twice as many as the last, from 1 % up to 5 % of all connections, but it may
always close `ROUND_MIN`. If clients do not reconnect, only one round's worth is lost."""

CLOSING_S_MAX: Final = 4.0
"""How long a round waits for the end of the connections that it has ordered to be closed."""

RETURN_S_MAX: Final = 15.0
"""How long a round waits for its clients. Common libraries first reconnect within five seconds."""

RETURNED_MOST: Final = 0.9
RETURNED_MIN: Final = 2 / 3
"""The next round begins early once `RETURNED_MOST` of the clients are back. With less than
`RETURNED_MIN`, the rebalance fails."""

JUDGED_MIN: Final = 5
"""Fewer clients than this may be missing by chance, so they are judged with the next round."""

TRIES_PER_NODE: Final = 15
GAIN_MIN: Final = 0.2
"""After `TRIES_PER_NODE` reconnects for each node, the spread must have improved by `GAIN_MIN` of
what random choices would give. Chance alone fails that once in 25,000 times."""

CLOSES_PER_WEBSOCKET_MAX: Final = 2
"""The most closes per connection, plus `TRIES_PER_NODE`. Filling an empty node takes 0.9."""

ATTEMPTS_MAX: Final = 3
"""The most automatic rebalances after a node has become ready, if they all fail."""

RETRY_FACTOR: Final = 4
"""Each further attempt waits this many times as long as the one before."""


Counts = Mapping[NodeName, int]


class ConnectionKind(enum.StrEnum):
    """The connections that one rebalance spreads. Only WebSockets can be asked to reconnect."""

    WEBSOCKETS = enum.auto()
    TCP = enum.auto()
    """TCP tunnels, including TLS passthrough and upgrades to protocols other than WebSocket."""
    FORWARD = enum.auto()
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
    # What one node lacks is spread over many others, as less than one connection at each.
    fullest = sorted(counts, key=counts.__getitem__, reverse=True)
    return dict.fromkeys(fullest[: math.floor(_distance(counts))], 1)


def expected_closes(counts: Counts) -> int:
    """Return about how many connections have to be closed if clients choose nodes at random."""
    mean = sum(counts.values()) / len(counts)
    lacking = mean - _tolerance(mean) - min(counts.values())
    return max(sum(surplus_of(counts).values()), round(len(counts) * lacking))


def _tolerance(mean: float) -> float:
    return max(1.0, TOLERANCE * mean)


def _distance(counts: Counts) -> float:
    """Return how many connections would have to move for all nodes to have equally many."""
    mean = sum(counts.values()) / len(counts)
    return sum(max(0.0, mean - count) for count in counts.values())


def _shares(wanted: Counts, total: int) -> dict[NodeName, int]:
    """Return `wanted`, reduced in proportion so that its sum is at most `total`."""
    shares: dict[NodeName, int] = {}
    rest = sum(wanted.values())
    total = min(total, rest)
    for name in sorted(wanted, key=wanted.__getitem__, reverse=True):
        if total:
            shares[name] = math.ceil(total * wanted[name] / rest)
            total = total - shares[name]
            rest = rest - wanted[name]
    return shares


class Rebalance:
    """One rebalance among a fixed set of nodes.

    Attributes:
        ending: how it has ended; None while it runs.
    """

    def __init__(
        self,
        counts: Counts,
        *,
        rate: int,
        outsiders: int,
        now: float,
        kind: ConnectionKind = ConnectionKind.WEBSOCKETS,
    ) -> None:
        """Plan the first round.

        Args:
            counts: the open connections of each node.
            rate: the most connections that all nodes together close in a second.
            outsiders: the number of further nodes to which clients may go without being counted.
        """
        total = sum(counts.values())
        tries = TRIES_PER_NODE * (len(counts) + outsiders)
        self.ending: Ending | None = None
        self._kind = kind
        self._noun = NOUNS[kind]
        self._rate = rate
        self._allowance = 0.0
        self._stepped_at = now - STEP_S
        self._doors = len(counts) + outsiders
        self._budget = CLOSES_PER_WEBSOCKET_MAX * total + tries
        self._size = max(ROUND_MIN, round(FIRST_ROUND_FRACTION * total))
        self._size_max = max(ROUND_MIN, round(ROUND_FRACTION_MAX * total))
        self._tries = max(tries, self._size_max)
        self._left_to_close: dict[NodeName, int] = {}
        self._ordered_at = now
        self._closed_before = 0
        self._closed_after = 0
        self._latest_total = total
        self._return_mark = 0, total
        """How many were closed, and how many open, when the return of clients was judged last."""
        self._spread_mark = 0, _distance(counts)
        """How many were closed, and the distance from even, when the spread was judged last."""
        self._begin_round(counts, closed=0)

    def step(self, counts: Counts, *, closed: int, now: float) -> dict[NodeName, int]:
        """Return how many connections each node is to close now; call this every `STEP_S`.

        Args:
            counts: the open connections of each node.
            closed: how many the nodes have closed since the start.
        """
        if not (self.ending or self._left_to_close) and self._is_round_over(counts, closed, now):
            self.ending = self._judge_return(counts, closed) or self._judge_spread(counts, closed)
            if self.ending is None:
                self._size = min(2 * self._size, self._size_max)
                self._begin_round(counts, closed=closed)
        self._latest_total = sum(counts.values())
        passed_s = min(STEP_S, now - self._stepped_at)
        self._stepped_at = now
        if not self._left_to_close:
            return {}
        whole, self._allowance = divmod(self._allowance + self._rate * passed_s, 1)
        to_close = _shares(self._left_to_close, int(whole))
        left = {name: count - to_close.get(name, 0) for name, count in self._left_to_close.items()}
        self._left_to_close = {name: count for name, count in left.items() if count}
        self._ordered_at = now
        return to_close

    def _begin_round(self, counts: Counts, *, closed: int) -> None:
        self._left_to_close = _shares(surplus_of(counts), self._size)
        self._closed_before, self._closed_after = closed, closed + sum(self._left_to_close.values())
        if not self._left_to_close:
            self.ending = Ending("even")

    def _is_round_over(self, counts: Counts, closed: int, now: float) -> bool:
        waited_s = now - self._ordered_at
        if closed < self._closed_after and waited_s < CLOSING_S_MAX:
            return False
        asked, returned, expected = self._returns(counts, closed)
        are_arriving = returned < asked and sum(counts.values()) > self._latest_total
        return waited_s >= RETURN_S_MAX or (
            returned >= RETURNED_MOST * expected and not are_arriving
        )

    def _returns(self, counts: Counts, closed: int) -> tuple[int, int, float]:
        """Return how many clients were asked to come back, how many have, and how many should."""
        closed_then, total_then = self._return_mark
        asked = closed - closed_then
        seen = len(counts) / self._doors
        by_chance = 2 * math.sqrt(asked * seen * (1 - seen))  # More than usual go to outsiders.
        return asked, max(0, sum(counts.values()) - total_then + asked), asked * seen - by_chance

    def _judge_return(self, counts: Counts, closed: int) -> Ending | None:
        asked, returned, expected = self._returns(counts, closed)
        if asked < JUDGED_MIN:
            return None
        self._return_mark = closed, sum(counts.values())
        if returned >= RETURNED_MIN * expected:
            return None
        is_asked = self._kind is ConnectionKind.WEBSOCKETS
        when = "after a Close with code 1012" if is_asked else "when their connection is closed"
        return Ending(
            "failed",
            f"clients do not come back: {asked:,} {self._noun} were closed, and only {returned:,}"
            f" were opened within {RETURN_S_MAX:g} s. Check that clients reconnect {when}",
        )

    def _judge_spread(self, counts: Counts, closed: int) -> Ending | None:
        if not surplus_of(counts):
            return None
        emptiest = min(counts, key=counts.__getitem__)
        fullest = max(counts, key=counts.__getitem__)
        if closed == self._closed_before:
            one = self._noun.removesuffix("s")
            why = _WHY_THEY_STAY[self._kind]
            return Ending("failed", f"{fullest} found no {one} to close: {why}")
        closed_then, distance_then = self._spread_mark
        asked = closed - closed_then
        distance = _distance(counts)
        is_gaining = True
        if asked >= self._tries:
            self._spread_mark = closed, distance
            is_gaining = distance_then - distance >= GAIN_MIN * asked / self._doors
        if is_gaining and closed < self._budget:
            return None
        return Ending(
            "failed",
            f"clients do not spread: after {closed:,} {self._noun} were closed, {fullest} has"
            f" {counts[fullest]:,} and {emptiest} has {counts[emptiest]:,}. Check that DNS, or the"
            f" balancer in front, lists {emptiest}, and that clients choose a node again when they"
            " reconnect",
        )


class RebalanceSchedule:
    """When an automatic rebalance is due: only after a node has become ready, and a few times."""

    def __init__(self) -> None:
        self._ready: dict[NodeName, BootId] = {}
        self._attempts = ATTEMPTS_MAX
        self._since = 0.0

    def note_nodes(
        self, ready: Mapping[NodeName, BootId], *, silent: Collection[NodeName], now: float
    ) -> None:
        """Note which nodes are ready; the `silent` ones keep their previous state."""
        if ready.items() - self._ready.items():
            self._attempts = 0
            self._since = now
        self._ready = {name: boot for name, boot in self._ready.items() if name in silent}
        self._ready.update(ready)

    def note_ending(self, *, has_failed: bool, now: float) -> None:
        """Note that a rebalance has ended, whoever began it."""
        self._attempts = self._attempts + 1 if has_failed else ATTEMPTS_MAX
        self._since = now

    def is_due(self, now: float, *, delay_s: float) -> bool:
        """Return whether to begin a rebalance; the first one comes `delay_s` after the change."""
        return self._attempts < ATTEMPTS_MAX and (
            now >= self._since + delay_s * RETRY_FACTOR**self._attempts
        )
