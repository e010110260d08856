"""Converts rules in their order into the routes of a listener with `first_route_wins`.

Suppose one rule requires a login for `/admin`, and a later one sends everything to the pool `app`.
A request takes only one route, so the later rule becomes two: `/admin` to `app` with the login,
then the rest to `app`. `modify` records rules of the first kind, and `add` those of the second.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Final, Generic, TypeVar

from meshlb.core.protocols.http.path_patterns import is_pattern
from meshlb.foreign_config.routing.criteria import (
    CASES_MAX,
    Case,
    Condition,
    Criterion,
    TooManyCasesError,
    joined,
)

Target = TypeVar("Target")
TargetChange = Callable[[Target], Target]

_Place = tuple[str, str, bool]

_PLACED: Final = frozenset(("host", "path"))


class OrderedRules(Generic[Target]):
    """The rules of one listener, and the routes for them so far.

    Attributes:
        routes: each has a case, and the target of its requests.
    """

    def __init__(self, cases_max: int = CASES_MAX) -> None:
        """Start without rules; more than `cases_max` routes are an error."""
        self._cases_max = cases_max
        self.routes: list[tuple[Case, Target]] = []
        self._changes: list[tuple[Case, TargetChange[Target]]] = []
        self._known: set[Case] = set()
        self._whole: set[_Place] = set()
        """The hosts and paths for which one route takes all requests."""

    def modify(self, condition: Condition, change: TargetChange[Target]) -> None:
        """Change the targets of later rules where `condition` holds."""
        self._changes += [(case, change) for case in condition]

    def add(
        self,
        condition: Condition,
        target: Target,
        changes: Sequence[tuple[Case, TargetChange[Target]]] = (),
    ) -> None:
        """Send requests for which `condition` holds to `target`, unless an earlier rule took them.

        `changes` apply to this rule only.

        Raises:
            TooManyCasesError: the rules need too many routes.
        """
        for case in condition:
            for own, led in _varied(case, target, [*self._changes, *changes]):
                if self._is_taken(own):
                    own = _in_capitals(own)
                if own in self._known or self._is_taken(own):
                    continue
                self._known.add(own)
                self.routes.append((own, led))
                if all(each.holds and each.option in _PLACED for each in own):
                    self._whole.add(_place_of(own))
                if len(self.routes) > self._cases_max:
                    raise TooManyCasesError

    def untaken(self, condition: Condition) -> Condition:
        """Return the cases of `condition` whose requests may get past the routes so far."""
        return tuple(each for each in condition if not self._is_taken(each))

    def _is_taken(self, case: Case) -> bool:
        """Return whether an earlier route takes all requests of a case."""
        host, path, is_exact = _place_of(case)
        return any(
            (each, *there) in self._whole
            for each in dict.fromkeys((host, *_hosts_around(host), ""))
            for there in _paths_around(path, is_exact=is_exact)
        )


def _in_capitals(case: Case) -> Case:
    """Swap the exact paths in `case` for their other spelling, such as `/ADMIN` for `/admin`."""
    return frozenset(
        replace(each, value=each.counterexample, counterexample=each.value)
        if each.holds and each.is_exact and each.counterexample
        else each
        for each in case
    )


def _place_of(case: Case) -> _Place:
    """Return the host and the path of a case, empty for any, and whether the path is exact."""
    asked: dict[str, Criterion] = {each.option: each for each in case if each.holds}
    host = asked.get("host")
    path = asked.get("path")
    return (
        "" if host is None else str(host.value),
        "" if path is None else str(path.value),
        path is not None and path.is_exact,
    )


def _paths_around(path: str, *, is_exact: bool) -> Iterator[tuple[str, bool]]:
    """Yield the paths of routes that match everything that `path` does."""
    yield path, is_exact
    yield "", False
    yield "/*", False
    begun = path.partition("*")[0]
    for end in range(1, len(begun) + 1):
        if begun[end : end + 1] == "/" or (is_exact and end == len(begun)):
            yield begun[:end], False
        if is_exact or not is_pattern(path):  # Patterns ignore case, and prefixes do not.
            yield f"{begun[:end]}*", False


def _varied(
    case: Case, target: Target, changes: Sequence[tuple[Case, TargetChange[Target]]]
) -> list[tuple[Case, Target]]:
    """Split `case` by the conditions of `changes`; return each part with its changed target."""
    found = [(case, target)]
    for where, change in changes:
        others = []
        for own, led in found:
            changed = change(led)
            both = joined(own, where) if changed != led else []
            others += [(each, changed) for each in both]
            if own not in both:
                others.append((own, led))
        found = others
        if len(found) > CASES_MAX:
            raise TooManyCasesError
    return found


def _hosts_around(host: str) -> Iterator[str]:
    """Yield the wildcards that cover `host`, the most specific first, and last "" for any host."""
    stars, dot, name = host.rpartition("*.")
    if dot:
        if not stars:
            yield f"**.{name}"
    elif name := host.partition(".")[2]:
        yield f"*.{name}"
        yield f"**.{name}"
    while name := name.partition(".")[2]:
        yield f"**.{name}"
    if host:
        yield ""
