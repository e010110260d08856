"""Works out from the reports of all members which machine is at fault.

If A's pings to C are slow, that only shows a bad network path, and either
end may be the cause. If B's path to C is slow too, and that between A and B is fine, C is blamed:
it has the most bad paths. One member's report alone never costs another member a duty.

A delay that the *lag* of an event loop at either end explains does not count against the path. The
result is the failing checks that count against each member, on which `judge` acts.
It must not depend on time: the same reports give the same result on every node.

Spec: protocol/spec/fitness.md, "Blame".
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from meshlb.core.fitness.checks import PEER_PATH_CHECKS, RULES, Check, Diagnosis, Reading
from meshlb.core.fitness.peer_paths import typical
from meshlb.core.fitness.reports import Load, Report
from meshlb.model import NodeName

LAGS_PER_ROUND_TRIP: Final = 4
"""A slow round trip counts against a path only if it is this many times the lag at either end."""

STARVED_FACTOR: Final = 8
"""A starved member has at least this many times the others' median lag. Nodes that share a starved
machine differ by less."""

ACCUSERS_MAX: Final = 3
"""The number of members that keep testing their paths to one sick member."""

_OTHER_NETWORKS: Final = frozenset({Check.CLIENT_NETWORK_POOR, Check.BACKEND_NETWORK_POOR})
"""The checks that show which end of a single path is bad; most machines have only one cable."""

_Paths = dict[tuple[NodeName, ...], list[Reading]]


class Blame:
    """The failing checks of a cluster at one moment.

    Attributes:
        diagnoses: all of them.
        failing_checks: those that count against each member.
    """

    def __init__(self, reports: Mapping[NodeName, Report], witnesses: Collection[NodeName]) -> None:
        """`reports` has every live member, including this node."""
        self._reports = reports
        self._witnesses = witnesses
        self._own: defaultdict[NodeName, set[Check]] = defaultdict(set)
        self._accusers: defaultdict[NodeName, set[NodeName]] = defaultdict(set)
        self.diagnoses: list[Diagnosis] = []
        self.failing_checks: defaultdict[NodeName, list[Diagnosis]] = defaultdict(list)
        kinds: defaultdict[tuple[Check, str], _Paths] = defaultdict(dict)
        proven = {r[1:3] for each in reports.values() for r in each.readings if not r.is_failing}
        for author, reading in self._failing():
            if RULES[reading.check].needs_proof and reading[1:3] not in proven:
                if RULES[reading.check].is_shown_unproven:
                    self._add((author,), reading, against=None)
                continue  # It may well be the subject that is down.
            if reading.member == author:
                self._own[author].add(reading.check)
                if reading.check is not Check.CPU or self._lags_alone(author, reading.amount):
                    self._add((author,), reading, against=author)
                continue
            kind = Check.LINE_SLOW if reading.check in PEER_PATH_CHECKS else reading.check
            if kind is Check.LINE_SLOW:
                self._accusers[reading.member].add(author)
            ends = tuple(sorted((author, reading.member)))
            kinds[kind, reading.subject].setdefault(ends, []).append(reading)
        for (kind, _), paths in kinds.items():
            self._blame_ends(kind, paths)

    def _failing(self) -> Iterator[tuple[NodeName, Reading]]:
        for author in sorted(self._reports):
            for reading in self._reports[author].readings:
                if reading.is_failing and reading.member in self._reports:
                    yield author, reading

    def _add(self, members: tuple[NodeName, ...], seen: Reading, against: NodeName | None) -> None:
        diagnosis = Diagnosis(members, seen.check, seen.subject, seen.amount, seen.detail)
        self.diagnoses.append(diagnosis)
        if against is not None:
            self.failing_checks[against].append(diagnosis)

    def _blame_ends(self, kind: Check, bad: _Paths) -> None:
        """Blame the members with the most bad paths, until no member has more than one left."""
        paths = {ends: bad[ends] for ends in bad if not self._is_explained(kind, ends, bad[ends])}
        while (most := max((counts := _count_ends(paths)).values(), default=0)) > 1:
            worst = [member for member, count in counts.items() if count == most]
            for member in worst:
                seen = [each for ends in paths if member in ends for each in paths[ends]]
                self._add((member,), typical(seen), against=member)
            paths = {ends: paths[ends] for ends in paths if not any(end in worst for end in ends)}
        counts = _count_ends(bad)
        has_third = sum(report.load is not None for report in self._reports.values()) > 2
        for ends, readings in paths.items():
            suspects = [end for end in ends if self._own[end] & _OTHER_NETWORKS]
            if kind is Check.LINE_SLOW and len(suspects) == 1:
                self._add((suspects[0],), typical(readings), against=suspects[0])
                continue
            is_mutual = len({each.member for each in readings}) == 2
            is_one_cable = has_third and is_mutual and all(counts[end] == 1 for end in ends)
            yielding = max(ends, key=lambda end: (end in self._witnesses, end))
            must_yield = is_one_cable and kind is Check.LINE_SLOW
            self._add(ends, typical(readings), against=yielding if must_yield else None)

    def _is_explained(self, kind: Check, ends: tuple[NodeName, ...], seen: list[Reading]) -> bool:
        if any(
            self._own[end] & (PEER_PATH_CHECKS if kind in PEER_PATH_CHECKS else {kind})
            for end in ends
        ):
            return True
        if any(self._has_yielded_for(end, PEER_PATH_CHECKS) for end in ends):
            return False  # Lag hides whether the path has recovered.
        is_starved = any(
            each.check is Check.CPU for end in ends for each in self.failing_checks.get(end, ())
        )
        return is_starved or any(self._is_lag(end, seen) for end in ends)

    def _has_yielded_for(self, member: NodeName, checks: Collection[Check]) -> bool:
        return any(each.check in checks for each in self._reports[member].reasons)

    def _is_lag(self, end: NodeName, readings: Iterable[Reading]) -> bool:
        lag_ms = LAGS_PER_ROUND_TRIP * (self._reports[end].load or Load()).lag_ms
        is_late = Check.CPU in self._own[end]
        delays = (Check.LINE_SLOW, Check.LINE_NARROW)
        return all(each.check in delays and (is_late or each.amount < lag_ms) for each in readings)

    def _loads_but(self, member: NodeName) -> list[Load]:
        return [
            report.load
            for name, report in self._reports.items()
            if name != member and report.load is not None and name not in self._witnesses
        ]

    def _lags_alone(self, member: NodeName, lag_ms: int) -> bool:
        if self._has_yielded_for(member, {Check.CPU}):
            return True  # It has not recovered just because the others lag too.
        lags = sorted(load.lag_ms for load in self._loads_but(member))
        return bool(lags) and lag_ms >= STARVED_FACTOR * lags[len(lags) // 2]

    def known_without(self, me: NodeName) -> set[NodeName]:
        """Return the members whose bad paths are known without the readings of `me`."""
        causes = PEER_PATH_CHECKS | {Check.CPU}
        return {member for member, checks in self._own.items() if checks & causes} | {
            member
            for member, accusers in self._accusers.items()
            if sum(each < me for each in accusers) >= ACCUSERS_MAX
        }


def _count_ends(paths: _Paths) -> Counter[NodeName]:
    return Counter(end for ends in paths for end in ends)
