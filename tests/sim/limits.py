"""Nodes that let in the requests of one client, in virtual time: with cuts, deaths and delays."""

import random
from collections.abc import Collection, Sequence

from meshlb.core.load.rate_limits import REPORT_EVERY_S, Limits

STEP_S = 0.002


class Cluster:
    """Nodes that count together, and a client that asks each of them so many times a second."""

    def __init__(
        self,
        seed: int,
        offered_per_s: Sequence[float],
        *,
        rate: float,
        burst: int,
        delay_s: float = 0.005,
    ):
        self.random = random.Random(seed)
        self.delay_s = delay_s
        self.offered_per_s = list(offered_per_s)
        self.nodes = [Limits() for _ in offered_per_s]
        self.limits = [
            node.of(b"a route ", requests_per_s=rate, burst=burst) for node in self.nodes
        ]
        self.tells_at = [self.random.uniform(0, REPORT_EVERY_S) for _ in offered_per_s]
        self.mail: list[tuple[float, int, int, bytes]] = []
        self.now = 0.0
        self.let_in: list[tuple[float, int]] = []
        """When, and by which node."""
        self.refused = 0
        self.payloads = 0
        self.live = set(range(len(self.nodes)))
        self.divide(self.live)

    def divide(self, *sides: Collection[int]) -> None:
        """Cut the nodes that live into `sides`, which notice it at once."""
        self.sides = [set(side) for side in sides]
        for side in self.sides:
            for number in side:
                self.nodes[number].set_sharing(part=len(side) / len(self.live), processes=len(side))

    def kill(self, number: int) -> None:
        """The others notice some seconds later, which is for `divide`."""
        self.live.discard(number)

    def run(self, seconds: float) -> None:
        until = self.now + seconds
        while self.now < until:
            self.now += STEP_S
            self._deliver()
            for number in self.live:
                self._tell(number)
                self._ask(number)

    def _deliver(self) -> None:
        due = [each for each in self.mail if each[0] <= self.now]
        self.mail = [each for each in self.mail if each[0] > self.now]
        for _, sender, receiver, payload in due:
            if receiver in self.live and any({sender, receiver} <= side for side in self.sides):
                self.nodes[receiver].receive(payload, self.now)

    def _tell(self, number: int) -> None:
        if self.now >= self.tells_at[number]:
            self.tells_at[number] += REPORT_EVERY_S
            for payload in self.nodes[number].drain_reports():
                self.payloads += 1
                self.mail += [
                    (self.now + self.delay_s, number, other, payload)
                    for other in range(len(self.nodes))
                    if other != number
                ]

    def _ask(self, number: int) -> None:
        expected = self.offered_per_s[number] * STEP_S
        for _ in range(int(expected) + (self.random.random() < expected % 1)):
            if self.limits[number].admit(b"c", self.now):
                self.let_in.append((self.now, number))
            else:
                self.refused += 1

    def per_s(self, since: float, among: Collection[int] | None = None) -> float:
        """How many requests were let in a second since then, by some nodes or all."""
        found = sum(at > since and (among is None or by in among) for at, by in self.let_in)
        return found / (self.now - since)

    def most_in(self, seconds: float) -> int:
        """The most that were let in within so many seconds."""
        times = [at for at, _ in self.let_in]
        most = first = 0
        for last, at in enumerate(times):
            while times[first] <= at - seconds:
                first += 1
            most = max(most, last - first + 1)
        return most
