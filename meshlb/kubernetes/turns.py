"""A fair work queue for the Ingress translator: round-robin over namespaces, one step each.

Thus a change in one namespace does not wait for thousands of changes in another.
"""

from collections.abc import Callable, Hashable
from typing import Any, TypeVar

T = TypeVar("T", bound=Hashable)

Step = Callable[[Any], float]
"""A function that works on one subject, such as a host, and returns its rough cost in routes."""


class Turns:
    """Queued calls `step(subject)`, grouped by the namespace whose change has caused them."""

    def __init__(self, *steps: Step) -> None:
        """Take all step functions, highest priority first; priorities apply within a namespace."""
        self._steps = steps
        self._due: dict[str, dict[Step, dict[Hashable, None]]] = {}
        """Namespace -> step function -> its subjects. The first namespace is served next."""

    def __bool__(self) -> bool:
        return bool(self._due)

    def add(self, namespace: str, step: Callable[[T], float], subject: T) -> None:
        """Queue `step(subject)`, unless it is already queued."""
        self._due.setdefault(namespace, {}).setdefault(step, {})[subject] = None

    def take(self) -> float:
        """Run the next step, and return its cost; if it raises, it stays queued."""
        namespace, queue = next(iter(self._due.items()))
        step = next(candidate for candidate in self._steps if candidate in queue)
        subject, _ = queue[step].popitem()
        try:
            cost = step(subject)
        except Exception:
            queue[step][subject] = None
            raise
        if not queue[step]:
            del queue[step]

        # Move the namespace to the end of the round-robin order.
        del self._due[namespace]
        if queue:
            self._due[namespace] = queue
        return cost
