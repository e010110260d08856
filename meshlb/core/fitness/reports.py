"""The report in which a member sends the others its health checks and the work that it gives up.

For example: "my disk is full" (a `Reading`), "so I have given up serving Redis clients" (a `Duty`);
see `checks`. Such changes are sent at once, but measured numbers only once they have drifted far.

Spec: protocol/spec/fitness.md, "Reports".
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from meshlb.core.fitness.checks import ALL_DUTIES, NO_DUTY, Check, Diagnosis, Duty, Reading
from meshlb.model import BootId, NodeName
from meshlb.wire.topics import Topic, pack

FAILING_BYTES_MAX: Final = 10_000
PASSING_BYTES_MAX: Final = 3_000
REASONS_BYTES_MAX: Final = 2_000
"""The size limits of a report's failing readings, passing readings and reasons.

Together they fit into a payload. That is enough for some 200 failing pools; further ones are left
out, and move no duty.
"""

DETAIL_CHARACTERS_MAX: Final = 160
"""The length to which a reading's detail is cut, to fit into a finding of `meshlb status`."""

DRIFT_FACTOR: Final = 1.4
DRIFT_STEP: Final = 5
"""A number is sent again once it has changed by this factor, and by this many of its units."""


class Load(NamedTuple):
    """How late a node's event loop runs (`lag_ms`).

    The other fields are unused, and only keep their places in the report.
    """

    cpu_percent: int = 100
    traffic_kb: int = 0
    lag_ms: int = 0
    has_cpu_surge: bool = False
    has_traffic_surge: bool = False


class Report(NamedTuple):
    """One member's report; the default stands for a member that has not reported."""

    offered: Duty = NO_DUTY
    """The duties that the member could perform if it were healthy."""
    given_up: Duty = NO_DUTY
    readings: tuple[Reading, ...] = ()
    reasons: tuple[Diagnosis, ...] = ()
    """The failing checks for which the member has given up duties."""
    load: Load | None = None
    """The member's lag; None unless some member has a failing check that load might explain."""

    def urgent_parts(self) -> object:
        """Return the parts whose changes are sent at once: all but numbers and details."""
        readings = [(r.member, r.check, r.subject, r.is_failing) for r in self.readings]
        reasons = [(r.members, r.check, r.subject) for r in self.reasons]
        return self.offered, self.given_up, readings, reasons, self.load is None

    def has_drifted_from(self, sent: Report) -> bool:
        """Return whether a number or a detail differs much from an otherwise equal report."""
        pairs = list(zip(self.readings, sent.readings, strict=True))
        numbers = [(new.amount, old.amount) for new, old in pairs]
        numbers += zip(self.load or (), sent.load or (), strict=True)
        return any(new.detail != old.detail for new, old in pairs) or any(
            max(pair) > DRIFT_FACTOR * min(pair) + DRIFT_STEP for pair in numbers
        )


def count_fitting(rows: Iterable[object], bytes_max: int) -> int:
    """Return how many of the first `rows` fit into `bytes_max` on the wire."""
    count = 0
    for row in rows:
        bytes_max -= len(pack(row))
        if bytes_max < 0:
            break
        count += 1
    return count


def bounded_readings(readings: Iterable[Reading]) -> tuple[Reading, ...]:
    """Return the readings that fit into a report, without duplicates.

    Failing readings come first. Readings about a whole machine have no subject, so they sort ahead
    of the others, and are the last to be left out.
    """
    unique = {
        (reading.member, reading.check, reading.subject): reading._replace(
            amount=max(0, round(reading.amount)), detail=_sanitised(reading.detail)
        )
        for reading in readings
    }
    rows = sorted(unique.values(), key=lambda reading: (reading.subject, reading))
    failing = [r for r in rows if r.is_failing]
    passing = [r for r in rows if not r.is_failing]
    del failing[count_fitting(failing, FAILING_BYTES_MAX) :]
    return (*failing, *passing[: count_fitting(passing, PASSING_BYTES_MAX)])


def _sanitised(detail: str) -> str:
    return "".join(filter(str.isprintable, detail[:DETAIL_CHARACTERS_MAX]))


class WireReport(NamedTuple):
    """A report on the wire, where checks and duties may be those of a later release."""

    author: NodeName
    """The member that made the report; another one may have passed it on."""
    boot_id: BootId
    """The id of the author's process, which changes with each restart."""
    serial: int
    """A number that grows with each change of the report."""
    offered: int
    given_up: int
    readings: tuple[tuple[NodeName, str, str, bool, int, str], ...]
    reasons: tuple[tuple[tuple[NodeName, ...], str, str, int, str, int, bool], ...]
    load: Load | None

    def to_report(self) -> Report:
        """Convert to a `Report`, without the checks and duties that this release does not know."""
        known_checks = set(Check)
        readings = [
            Reading(member, Check(check), subject, is_failing, amount, _sanitised(detail))
            for member, check, subject, is_failing, amount, detail in self.readings
            if check in known_checks
        ]
        reasons = [
            Diagnosis(
                members, Check(check), subject, amount, _sanitised(detail), _known_duties(duties)
            )
            for members, check, subject, amount, detail, duties, _ in self.reasons
            # A valid reason is about the author, or about a link between the author and one peer.
            if check in known_checks and self.author in members and len(members) <= 2
        ]
        offered = _known_duties(self.offered)
        given_up = _known_duties(self.given_up)
        return Report(offered, given_up, tuple(readings), tuple(reasons), self.load)

    def shortened(self, bytes_max: int) -> WireReport:
        """Return a copy whose readings and reasons have at most `bytes_max` each."""
        return self._replace(
            readings=self.readings[: count_fitting(self.readings, bytes_max)],
            reasons=self.reasons[: count_fitting(self.reasons, bytes_max)],
        )

    def replaces(self, known: WireReport) -> bool:
        """Return whether this report is newer than `known`, or a less shortened copy of it."""
        new, old = (
            (report.serial, len(report.readings) + len(report.reasons)) for report in (self, known)
        )
        return self.boot_id != known.boot_id or new > old


def _known_duties(bits: int) -> Duty:
    return Duty(bits & int(ALL_DUTIES))


FITNESS: Final = Topic("fitness", WireReport, in_lockdown=True)
"""The topic of these reports. It stays in use during a lockdown, when a secret may be stolen."""
