"""A fair work queue for the Ingress translator: round-robin over namespaces, one step each.

Thus a change in one namespace does not wait for thousands of changes in another.
"""

from collections.abc import Callable, Hashable
from typing import Any

Step = Callable[[Any], float]
"""A function that works on one subject, such as a host, and returns its rough cost in routes."""


class FairQueue:
    """Queued calls `step(subject)`, grouped by the namespace whose change has caused them."""

    def __init__(self, *steps: Step) -> None:
        """Take all step functions, highest priority first; priorities apply within a namespace."""
        self._steps_by_priority = steps
        self._queues: dict[str, dict[Step, dict[Hashable, None]]] = {}
        """Namespace -> step function -> its subjects. The first namespace is served next."""

    def __bool__(self) -> bool:
        return bool(self._queues)

    def add[T: Hashable](self, namespace: str, step: Callable[[T], float], subject: T) -> None:
        """Queue `step(subject)`, unless it is already queued."""
        self._queues.setdefault(namespace, {}).setdefault(step, {})[subject] = None

    def run_next(self) -> float:
        """Run the next step, and return its cost; if it raises, it stays queued."""
        namespace, queue = next(iter(self._queues.items()))
        step = next(candidate for candidate in self._steps_by_priority if candidate in queue)
        subject, _ = queue[step].popitem()
        try:
            cost = step(subject)
        except Exception:
            queue[step][subject] = None
            raise
        if not queue[step]:
            del queue[step]

        # Move the namespace to the end of the round-robin order.
        del self._queues[namespace]
        if queue:
            self._queues[namespace] = queue
        return cost
