"""Virtual time: a heap of calls, one seed, one trace.

Owns: time, order, the generators of chance, and the trace. Must not know: nodes, networks, faults.
All that is simulated here runs in a world.

Chance is split into streams by purpose, so that a fault which is left out (when a failing plan is
shrunk) does not change what the clients do.
"""

import hashlib
import heapq
import math
from collections.abc import Callable
from random import Random
from typing import Any

from tests.contained_bugs import none_contained

TRACE_LINES_MAX = 4_000
"""Of a detailed trace, the last lines are kept."""


class Storm(Exception):  # noqa: N818 - what is found, not an error
    """Too much happens."""


class World:
    """Runs calls in the order of their time; of one time, in the order of being asked for."""

    def __init__(
        self, seed: int = 0, *, is_detailed: bool = False, steps_max: float = math.inf
    ) -> None:
        """More than `steps_max` calls are a storm, in which nodes keep each other busy."""
        self.seed = seed
        self.now = 0.0
        self.steps = 0
        self.steps_max = steps_max
        self.is_detailed = is_detailed
        self.lines: list[str] = []
        self._digest = hashlib.blake2b(digest_size=16)
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._order = 0

    def chance(self, purpose: str) -> Random:
        """A generator of its own for one purpose."""
        return Random(f"{self.seed}/{purpose}")

    def at(self, when: float, call: Callable[..., object], *args: Any) -> None:
        """Call `call` at that time, or now if it has passed."""
        self._order += 1
        heapq.heappush(self._heap, (max(when, self.now), self._order, call, args))

    def after(self, delay_s: float, call: Callable[..., object], *args: Any) -> None:
        """Call `call` so long from now."""
        self.at(self.now + delay_s, call, *args)

    @none_contained()
    def run(self, until: float, is_over: Callable[[], bool] | None = None) -> bool:
        """Run to that time, or until `is_over`; whether it is."""
        heap = self._heap
        while heap and heap[0][0] <= until:
            if is_over is not None and is_over():
                return True
            self.now, _, call, args = heapq.heappop(heap)
            self.steps += 1
            if self.steps > self.steps_max:
                raise Storm
            call(*args)
        self.now = max(self.now, until)
        return is_over is not None and is_over()

    def pass_time(self, seconds: float, is_over: Callable[[], bool] | None = None) -> bool:
        """Run for so long, or until `is_over`; whether it is."""
        return self.run(self.now + seconds, is_over)

    # The trace.

    def note(self, who: str, what: str, *details: object) -> None:
        """An event, for the trace; `details` are turned into text only where somebody reads it."""
        self._digest.update(f"{self.now:.9f} {who} {what}\n".encode())
        if self.is_detailed:
            shown = " ".join(map(str, details))
            self.lines.append(f"{self.now:9.4f} {who:>4} {what} {shown}")
            del self.lines[:-TRACE_LINES_MAX]

    def trace_digest(self) -> str:
        """Equal for two runs that went alike."""
        return self._digest.hexdigest()


class Alarm:
    """Rings once, at the earliest of the times that it was set to since it last rang."""

    def __init__(self, world: World, ring: Callable[[], object]) -> None:
        self.at = math.inf
        self._world = world
        self._ring = ring

    def set(self, at: float) -> None:
        """Ring at that time at the latest."""
        if at < self.at:
            self.at = at
            self._world.at(at, self._due, at)

    def stop(self) -> None:
        """Do not ring until it is set again."""
        self.at = math.inf

    def _due(self, at: float) -> None:
        if self.at == at:
            self.at = math.inf
            self._ring()
