"""Works out from the reports of all members which machine is at fault.

If A's pings to C are slow, that only shows a bad network path, and either end may be the cause. If
B's path to C is slow too, and the path between A and B is fine, C is blamed: it has the most bad
paths. One member's report alone never makes another member give up a duty (a job that can move).

A delay does not count against a path if the event loop at either end runs late (lags) enough to
explain it. The result is the failing checks that count against each member, on which `judge` acts.
It must not depend on time: the same reports give the same result on every node.

A reading is the result of one check, which its author has made of itself or of the path to another
member. Its subject is what was checked, such as a pool, and its amount says how bad the fault is.

Spec: protocol/spec/fitness.md, "Blame".
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from meshlb.core.fitness.checks import PEER_PATH_CHECKS, RULES, Check, Diagnosis, Reading
from meshlb.core.fitness.peer_paths import typical_reading
from meshlb.core.fitness.reports import Load, Report
from meshlb.model import NodeName

LAGS_PER_ROUND_TRIP: Final = 4
"""A slow round trip counts against a path only if it is this many times the lag at either end."""

STARVED_FACTOR: Final = 8
"""How many times the others' median lag a member needs to count as starved of CPU.

Nodes that share a starved machine differ by less.
"""

ACCUSERS_MAX: Final = 3
"""The number of members that keep testing their paths to one sick member."""

_POOR_NETWORK_CHECKS: Final = frozenset({Check.CLIENT_NETWORK_POOR, Check.BACKEND_NETWORK_POOR})
"""The checks that show which end of a single bad path is at fault.

Most machines have only one cable, so the path to their clients or backends is then poor as well.
"""

_Paths = dict[tuple[NodeName, ...], list[Reading]]
"""The failing readings of each path, by the sorted names of its two ends."""


class Blame:
    """The failing checks of a cluster at one moment, and which member is to blame for each.

    Attributes:
        diagnoses: all failing checks, whether they count against a member or not.
        failing_checks: the failing checks that count against each member.
    """

    def __init__(self, reports: Mapping[NodeName, Report], witnesses: Collection[NodeName]) -> None:
        """Evaluate the `reports` of all live members, including this node.

        `witnesses` are the members that only vote, and serve no clients.
        """
        self._reports = reports
        self._witnesses = witnesses
        self._self_reported: defaultdict[NodeName, set[Check]] = defaultdict(set)
        """The checks that each member reports as failing at itself."""
        self._accusers: defaultdict[NodeName, set[NodeName]] = defaultdict(set)
        """The members that report a bad path to each member."""
        self.diagnoses: list[Diagnosis] = []
        self.failing_checks: defaultdict[NodeName, list[Diagnosis]] = defaultdict(list)

        paths_by_kind: defaultdict[tuple[Check, str], _Paths] = defaultdict(dict)
        passed_somewhere = {
            (reading.check, reading.subject)
            for report in reports.values()
            for reading in report.readings
            if not reading.is_failing
        }
        for author, reading in self._failing_readings():
            # A check that needs proof counts only if some member passes it for the same subject.
            if (
                RULES[reading.check].needs_proof
                and (reading.check, reading.subject) not in passed_somewhere
            ):
                if RULES[reading.check].is_shown_without_proof:
                    self._add_diagnosis((author,), reading, against=None)
                continue  # No member passes the check, so its subject (a pool, say) may be down.
            if reading.member == author:
                self._self_reported[author].add(reading.check)
                # Lag counts against a member only if the others lag much less.
                if reading.check is not Check.CPU or self._lags_alone(author, reading.amount):
                    self._add_diagnosis((author,), reading, against=author)
                continue

            # The reading is about a path. `LINE_SLOW` stands for all of `PEER_PATH_CHECKS` here.
            kind = Check.LINE_SLOW if reading.check in PEER_PATH_CHECKS else reading.check
            if kind is Check.LINE_SLOW:
                self._accusers[reading.member].add(author)
            ends = tuple(sorted((author, reading.member)))
            paths_by_kind[kind, reading.subject].setdefault(ends, []).append(reading)

        for (kind, _), paths in paths_by_kind.items():
            self._blame_ends(kind, paths)

    def _failing_readings(self) -> Iterator[tuple[NodeName, Reading]]:
        """Yield (author, reading) for each failing reading about a live member."""
        for author in sorted(self._reports):
            for reading in self._reports[author].readings:
                if reading.is_failing and reading.member in self._reports:
                    yield author, reading

    def _add_diagnosis(
        self, members: tuple[NodeName, ...], reading: Reading, against: NodeName | None
    ) -> None:
        """Record a diagnosis about `members`; it counts `against` one of them, or nobody."""
        diagnosis = Diagnosis(
            members, reading.check, reading.subject, reading.amount, reading.detail
        )
        self.diagnoses.append(diagnosis)
        if against is not None:
            self.failing_checks[against].append(diagnosis)

    def _blame_ends(self, kind: Check, bad_paths: _Paths) -> None:
        """Blame the members with the most bad paths, until no member has more than one left."""
        paths = {
            ends: bad_paths[ends]
            for ends in bad_paths
            if not self._is_explained(kind, ends, bad_paths[ends])
        }
        while True:
            counts = _count_ends(paths)
            highest_count = max(counts.values(), default=0)
            if highest_count <= 1:
                break
            worst = [member for member, count in counts.items() if count == highest_count]
            for member in worst:
                member_readings = [
                    reading for ends in paths if member in ends for reading in paths[ends]
                ]
                self._add_diagnosis((member,), typical_reading(member_readings), against=member)
            paths = {ends: paths[ends] for ends in paths if not any(end in worst for end in ends)}

        # The remaining paths have no end in common, so counting cannot tell which end is at fault.
        counts = _count_ends(bad_paths)
        # While a path fails, each member that sends reports includes its `load`.
        has_third_member = sum(report.load is not None for report in self._reports.values()) > 2
        for ends, readings in paths.items():
            suspects = [end for end in ends if self._self_reported[end] & _POOR_NETWORK_CHECKS]
            if kind is Check.LINE_SLOW and len(suspects) == 1:
                self._add_diagnosis((suspects[0],), typical_reading(readings), against=suspects[0])
                continue

            # If both ends report this path and no other, and there is a third member, one end
            # gives way: a witness (which only votes) if there is one, or else the higher name.
            is_mutual = len({reading.member for reading in readings}) == 2
            is_single_bad_link = (
                has_third_member and is_mutual and all(counts[end] == 1 for end in ends)
            )
            yielding_end = max(ends, key=lambda end: (end in self._witnesses, end))
            must_yield = is_single_bad_link and kind is Check.LINE_SLOW
            self._add_diagnosis(
                ends, typical_reading(readings), against=yielding_end if must_yield else None
            )

    def _is_explained(
        self, kind: Check, ends: tuple[NodeName, ...], readings: list[Reading]
    ) -> bool:
        """Return whether a fault at one of the `ends` already explains the path's readings."""
        # An end may report the same kind of fault about itself.
        if any(
            self._self_reported[end] & (PEER_PATH_CHECKS if kind in PEER_PATH_CHECKS else {kind})
            for end in ends
        ):
            return True
        if any(self._has_given_up_for(end, PEER_PATH_CHECKS) for end in ends):
            return False  # An end has had a bad path, and lag hides whether that has recovered.
        is_starved = any(
            diagnosis.check is Check.CPU
            for end in ends
            for diagnosis in self.failing_checks.get(end, ())
        )
        return is_starved or any(self._is_explained_by_lag(end, readings) for end in ends)

    def _has_given_up_for(self, member: NodeName, checks: Collection[Check]) -> bool:
        """Return whether `member` has given up a duty because of one of `checks`."""
        return any(reason.check in checks for reason in self._reports[member].reasons)

    def _is_explained_by_lag(self, end: NodeName, readings: Iterable[Reading]) -> bool:
        """Return whether all `readings` are delays that the event loop's lag at `end` explains."""
        explained_ms = LAGS_PER_ROUND_TRIP * (self._reports[end].load or Load()).lag_ms
        is_starved = Check.CPU in self._self_reported[end]
        # `LINE_NARROW` means that only the TCP stream is delayed, and datagrams are prompt.
        delay_checks = (Check.LINE_SLOW, Check.LINE_NARROW)
        return all(
            reading.check in delay_checks and (is_starved or reading.amount < explained_ms)
            for reading in readings
        )

    def _loads_of_others(self, member: NodeName) -> list[Load]:
        return [
            report.load
            for name, report in self._reports.items()
            if name != member and report.load is not None and name not in self._witnesses
        ]

    def _lags_alone(self, member: NodeName, lag_ms: int) -> bool:
        """Return whether `member` lags far more than the median of the other members."""
        if self._has_given_up_for(member, {Check.CPU}):
            return True  # It has not recovered just because the others lag too.
        lags = sorted(load.lag_ms for load in self._loads_of_others(member))
        return bool(lags) and lag_ms >= STARVED_FACTOR * lags[len(lags) // 2]

    def diagnosed_without(self, me: NodeName) -> set[NodeName]:
        """Return the members whose bad paths are known without the readings of `me`.

        Such a member reports a cause itself, or enough members with lower names than `me` report a
        bad path to it.
        """
        causes = PEER_PATH_CHECKS | {Check.CPU}
        return {member for member, checks in self._self_reported.items() if checks & causes} | {
            member
            for member, accusers in self._accusers.items()
            if sum(accuser < me for accuser in accusers) >= ACCUSERS_MAX
        }


def _count_ends(paths: _Paths) -> Counter[NodeName]:
    """Return how many of `paths` end at each member."""
    return Counter(end for ends in paths for end in ends)
