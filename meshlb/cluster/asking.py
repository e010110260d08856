"""Collects the answers of members to this node's questions, and waits for them."""

import math
import random
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, Generic, TypeVar

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.model import NodeName
from meshlb.net import own_time
from meshlb.wire.topics import Topic

ANSWER_S_MAX: Final = 1.0
"""How long a node may take to answer a broadcast; then it is missing from the result."""

FAULTS_BYTES_MAX: Final = 12_000
FAULT_CHARACTERS_MAX: Final = 1_000
"""Limits for the reported faults of a file, so that they fit a payload."""

Q = TypeVar("Q")
A = TypeVar("A")


def question_number() -> int:
    """Return a random number, so that a late answer to this node's previous process is ignored."""
    return random.getrandbits(62)


def shortened(
    faults: Iterable[str], more: str = "… and more; `meshlb check` on that node lists all errors"
) -> tuple[str, ...]:
    """Return as many of the faults as fit a payload, and `more` in place of the rest."""
    told: list[str] = []
    room = FAULTS_BYTES_MAX
    for fault in (each[:FAULT_CHARACTERS_MAX] for each in faults):
        size = len(fault.encode(errors="replace")) + 8
        if size > room:
            return (*told, more)
        told.append(fault)
        room -= size
    return tuple(told)


class Survey(Generic[A]):
    """The `open` questions of one kind, each under a key that its answers repeat."""

    def __init__(self) -> None:
        self.open: dict[Hashable, dict[NodeName, A]] = {}

    @contextmanager
    def collecting(self, key: Hashable) -> Iterator[dict[NodeName, A]]:
        """Open a question, and yield the map in which its answers arrive."""
        try:
            yield self.open.setdefault(key, {})
        finally:
            del self.open[key]

    def answers_to(self, key: Hashable) -> dict[NodeName, A]:
        """Return the map for the answers to a question; nobody reads it if they are late."""
        return self.open.get(key, {})

    async def ask(
        self, mesh: Mesh, topic: Topic[Q], numbered: Callable[[int], Q]
    ) -> dict[NodeName, A]:
        """Broadcast a question that the other nodes answer before they acknowledge it."""
        with self.collecting(number := question_number()) as answers:
            await mesh.broadcasts.broadcast(topic, numbered(number), timeout_s=ANSWER_S_MAX)
        return answers


class Waiter:
    """Waits for a condition that depends on other members."""

    def __init__(self) -> None:
        self._woken = trio.Event()

    def wake(self) -> None:
        """Make the waiting tasks check their conditions."""
        self._woken.set()
        self._woken = trio.Event()

    async def until(
        self, is_done: Callable[[], bool], *, timeout_s: float = math.inf, poll_s: float = math.inf
    ) -> bool:
        """Check `is_done` after each `wake` and each `poll_s`; return whether it held in time.

        This node's own delays do not use up `timeout_s`.
        """
        with own_time.move_on_after(timeout_s):
            while True:
                woken = self._woken  # `is_done` itself may cause a `wake`.
                if is_done():
                    return True
                with trio.move_on_after(poll_s):
                    await woken.wait()
        return is_done()
