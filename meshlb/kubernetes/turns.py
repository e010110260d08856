"""A fair work queue for the translator: namespaces take turns, one step each.

So a change in one namespace does not wait for thousands of changes in another.
"""

from collections.abc import Callable, Hashable
from typing import Any, TypeVar

T = TypeVar("T", bound=Hashable)

Step = Callable[[Any], float]
"""Does some work on one subject, and returns about how many routes that has cost."""


class Turns:
    """The steps that are due, by the namespace that has caused them."""

    def __init__(self, *steps: Step) -> None:
        """Take the kinds of steps by priority: a namespace runs the earliest kind it has queued."""
        self._steps = steps
        self._due: dict[str, dict[Step, dict[Hashable, None]]] = {}

    def __bool__(self) -> bool:
        return bool(self._due)

    def add(self, namespace: str, step: Callable[[T], float], subject: T) -> None:
        """Queue `step(subject)`, unless it is already queued."""
        self._due.setdefault(namespace, {}).setdefault(step, {})[subject] = None

    def take(self) -> float:
        """Do the next step, and return its cost; if it raises, it stays due."""
        namespace, due = next(iter(self._due.items()))
        step = next(each for each in self._steps if each in due)
        subject, _ = due[step].popitem()
        try:
            cost = step(subject)
        except Exception:
            due[step][subject] = None
            raise
        if not due[step]:
            del due[step]
        del self._due[namespace]
        if due:
            self._due[namespace] = due
        return cost
