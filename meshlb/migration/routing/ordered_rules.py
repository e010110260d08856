"""Converts an ordered list of rules into routes, of which the first that matches wins.

In other proxies several rules can apply to one request, but in meshlb it takes only one route.
Suppose one rule requires a login for `/admin`, and a later one sends everything to the pool `app`.
The later rule then becomes two routes: `/admin` to `app` with the login, then the rest to `app`.
`modify` records rules of the first kind, and `add` those of the second.

A condition is an OR of cases, each of which is an AND of criteria (see `criteria`). A target is
whatever the caller uses to describe what a route does with its requests.
"""

import re
import sys
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from meshlb.core.expressions import path_expression_of
from meshlb.core.protocols.http.path_patterns import is_pattern
from meshlb.migration.routing.criteria import (
    CASES_MAX,
    Case,
    Condition,
    Criterion,
    TooManyCasesError,
    intersect_cases,
)

type TargetChange[Target] = Callable[[Target], Target]

_HostPath = tuple[str, str, bool]
"""A host, a path, and whether the path is exact. An empty host or path stands for any."""

_HOST_PATH_OPTIONS: Final = frozenset(("host", "path"))


class CaseIndex[Value]:
    """A list of cases with their values, which quickly finds those that may overlap another case.

    Large files have a rule for each host or folder. Without an index, comparing them all with each
    other would take minutes.
    """

    def __init__(self, entries: Iterable[tuple[Case, Value]] = ()) -> None:
        self._entries: list[tuple[Case, Value]] = []
        self._paths: dict[str, list[tuple[str, int]]] = {}
        """By host, with "" for any: the sorted beginnings of paths, with indexes in `_entries`."""
        for case, value in entries:
            self.append(case, value)

    def append(self, case: Case, value: Value) -> None:
        """Add a case at the end of the list."""
        host, beginning = _index_keys(case)
        insort(self._paths.setdefault(host, []), (beginning, len(self._entries)))
        self._entries.append((case, value))

    def near(self, case: Case, start: int = 0) -> list[tuple[int, Case, Value]]:
        """Return the numbered entries, from the index `start` on, that may overlap `case`."""
        host, beginning = _index_keys(case)
        tables = [self._paths.get(key, []) for key in (host, "")] if host else self._paths.values()
        # Two paths can overlap only if the beginning of one is a prefix of the other's.
        ranges = [(beginning[:size], f"{beginning[:size]}\0") for size in range(len(beginning))]
        ranges.append((beginning, beginning + chr(sys.maxunicode)))
        numbers = (
            number
            for table in tables
            for low, high in ranges
            for _, number in table[bisect_left(table, (low,)) : bisect_left(table, (high,))]
            if number >= start
        )
        return [(number, *self._entries[number]) for number in sorted(numbers)]


def _index_keys(case: Case) -> tuple[str, str]:
    """Return the host of a case, or "" for several, and the lower-case beginning of its paths."""
    host, path, is_exact = _host_path_of(case)
    # With a final slash, `/a` is not taken for a prefix of `/ab`.
    path = f"{path.rstrip('/')}/" if is_exact or (path and "*" not in path) else path
    beginnings = [
        path_expression_of(criterion.value).beginning.decode(errors="ignore").rstrip("/")
        for criterion in case
        if criterion.option == "path_regex" and criterion.is_positive
    ]
    # Cut off wildcards, and whatever has other spellings.
    beginnings = [re.split(r"[^!-~]|[*%]|/[/.]", each.lower())[0] for each in (path, *beginnings)]
    return "" if "*" in host else host, max(beginnings, key=len)


class OrderedRules[Target]:
    """The rules of one listener, and the routes that they have produced so far.

    Attributes:
        routes: the routes in order, each as the case that it matches and its target.
    """

    def __init__(self, cases_max: int = CASES_MAX) -> None:
        """Start without rules; more than `cases_max` routes are an error."""
        self._cases_max = cases_max
        self.routes: list[tuple[Case, Target]] = []
        self._changes = CaseIndex[TargetChange[Target]]()
        """The changes that `modify` has recorded, each with a case in which it applies."""
        self._routed_cases: set[Case] = set()
        self._fully_routed: set[_HostPath] = set()
        """The hosts and paths that have a route without further conditions, which shadows later
        ones.
        """

    def modify(self, condition: Condition, change: TargetChange[Target]) -> None:
        """Apply `change` to the targets of later rules, for the requests that meet `condition`."""
        for case in condition:
            self._changes.append(case, change)

    def add(
        self,
        condition: Condition,
        target: Target,
        changes: Sequence[tuple[Case, TargetChange[Target]]] = (),
    ) -> None:
        """Route the requests that meet `condition` to `target`, unless an earlier route gets them.

        `changes` are like those of `modify`, but apply to this rule only.

        Raises:
            TooManyCasesError: the rules need too many routes.
        """
        own_changes = CaseIndex(changes)
        for case in condition:
            parts = _split_by_changes([(case, target)], self._changes)
            for route_case, route_target in _split_by_changes(parts, own_changes):
                if self._is_shadowed(route_case):
                    # If the old rule ignored capitals, another spelling of the path may still get
                    # here.
                    route_case = _with_other_spelling(route_case)
                if route_case in self._routed_cases or self._is_shadowed(route_case):
                    continue
                self._routed_cases.add(route_case)
                self.routes.append((route_case, route_target))
                if all(
                    criterion.is_positive and criterion.option in _HOST_PATH_OPTIONS
                    for criterion in route_case
                ):
                    self._fully_routed.add(_host_path_of(route_case))
                if len(self.routes) > self._cases_max:
                    raise TooManyCasesError

    def reachable_cases(self, condition: Condition) -> Condition:
        """Return the cases of `condition` whose requests may get past the routes so far."""
        return tuple(case for case in condition if not self._is_shadowed(case))

    def _is_shadowed(self, case: Case) -> bool:
        """Return whether an earlier route, by host and path alone, gets all requests of `case`."""
        host, path, is_exact = _host_path_of(case)
        return any(
            (covering_host, *covering_path) in self._fully_routed
            for covering_host in dict.fromkeys((host, *_covering_hosts(host), ""))
            for covering_path in _covering_paths(path, is_exact=is_exact)
        )


def _with_other_spelling(case: Case) -> Case:
    """Swap the exact paths in `case` for their other spelling, such as `/ADMIN` for `/admin`.

    That spelling is the criterion's `counterexample`. It is set if only one of the old rule and the
    route ignores capitals.
    """
    return frozenset(
        replace(criterion, value=criterion.counterexample, counterexample=criterion.value)
        if criterion.is_positive and criterion.is_exact and criterion.counterexample
        else criterion
        for criterion in case
    )


def _host_path_of(case: Case) -> _HostPath:
    """Return the host and the path of a case, empty for any, and whether the path is exact."""
    by_option: dict[str, Criterion] = {
        criterion.option: criterion for criterion in case if criterion.is_positive
    }
    host = by_option.get("host")
    path = by_option.get("path")
    return (
        "" if host is None else str(host.value),
        "" if path is None else str(path.value),
        path is not None and path.is_exact,
    )


def _covering_paths(path: str, *, is_exact: bool) -> Iterator[tuple[str, bool]]:
    """Yield (path, is_exact) for the routes that would match everything that `path` does."""
    yield path, is_exact
    yield "", False
    yield "/*", False
    literal_start = path.partition("*")[0]
    for end in range(1, len(literal_start) + 1):
        # A prefix without `*` matches only whole segments.
        if literal_start[end : end + 1] == "/" or (is_exact and end == len(literal_start)):
            yield literal_start[:end], False
        if is_exact or not is_pattern(path):  # Patterns ignore case, and prefixes do not.
            yield f"{literal_start[:end]}*", False


def _split_by_changes[Target](
    routes: Sequence[tuple[Case, Target]], changes: CaseIndex[TargetChange[Target]]
) -> list[tuple[Case, Target]]:
    """Split `routes` by the conditions of `changes`; return each part with its changed target.

    The parts overlap, and the narrower ones come first, so that the first match is the right one.
    """
    parts = []
    # The unfinished parts, the next one last, each with the changes that it has yet to pass.
    stack = [(case, target, iter(changes.near(case))) for case, target in reversed(routes)]
    while stack:
        part, target, pending = stack.pop()
        for number, change_case, change in pending:
            changed_target = change(target)
            if changed_target != target and (overlaps := intersect_cases(part, change_case)):
                if part not in overlaps:  # Some of its requests keep the unchanged target.
                    stack.append((part, target, pending))
                stack += [
                    (overlap, changed_target, iter(changes.near(overlap, number + 1)))
                    for overlap in reversed(overlaps)
                ]
                break
        else:
            parts.append((part, target))
        if len(parts) > CASES_MAX:
            raise TooManyCasesError
    return parts


def _covering_hosts(host: str) -> Iterator[str]:
    """Yield the wildcards that cover `host`, the most specific first, and last "" for any host.

    `*.` stands for one label, and `**.` for one or more. For `a.b.c` the wildcards are `*.b.c`,
    `**.b.c` and `**.c`.
    """
    before_wildcard, wildcard, domain = host.rpartition("*.")
    if wildcard:
        if not before_wildcard:  # The host is `*.name`, not `**.name`.
            yield f"**.{domain}"
    elif domain := host.partition(".")[2]:
        yield f"*.{domain}"
        yield f"**.{domain}"
    while domain := domain.partition(".")[2]:
        yield f"**.{domain}"
    if host:
        yield ""
