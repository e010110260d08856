"""The report of a drill: its results and its verdict, as JSON fields and as text.

`meshlb.testbed.judgement` checks the promises to each session, such as that it keeps its backend
and does not wait too long. A violation is a promise that was broken for one session.

`build_report` makes a `Report` with a check for each promise. The `with_…` functions add further
checks, and `report_lines` formats the result. This module does no I/O.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from typing import Any, Final

from meshlb import __version__
from meshlb.cli.drill.timeline import DrillEvent, Timeline
from meshlb.records import dataclass
from meshlb.testbed.judgement import (
    Limits,
    Outages,
    Promise,
    SessionRecord,
    Violation,
    broken_promises,
)

SHOWN_MAX: Final = 10
"""The most violations, events, and kinds of errors that are printed; `--json` has all."""

CHECKS: Final = {
    "backend": "Sessions keep their backend",
    "values": "No confirmed value is lost",
    "served": "Every session is served in the end",
    "responses": "No response is worse than before",
    "wait": "No session waits too long",
    "client_wait": "No client waits too long",
    "rooms": "A room's clients end up together",  # A room is the sessions that share a key.
    "effect": "The fault has an effect",
    "steps": "The drill completes its steps",
}
"""The name of each check in the JSON, and its title."""

PASSED_SUMMARIES: Final = {
    "backend": "no session lost its backend without cause",
    "values": "no confirmed value was lost",
    "": "stickiness was not tested",
}
"""The summary of a drill that has passed, for each value of `Report.keeps`."""

NEXT_ADDRESS: Final = "next-address"
SAME_ADDRESS: Final = "same-address"
CLIENT_KINDS: Final = {
    NEXT_ADDRESS: "a client that tries the next address if it cannot connect",
    SAME_ADDRESS: "a client that stays with its address",
}
"""The descriptions of the realistic clients, by their names in `--max-gap-for` and in the JSON.
Unlike the drill's sessions, which try another node after any failure, they retry as browsers or
curl do.
"""


@dataclass(frozen=True, slots=True, kw_only=True, order=True)
class ClientWait:
    """The longest wait of a realistic client, or the longest downtime of an address.

    The fields are in such an order that a worse wait compares as greater.
    """

    outlasted_fault: bool
    """Whether the wait lasted until the repair or the drill's end, which hides its length."""
    seconds: float
    address: str

    def __str__(self) -> str:
        suffix = ", as long as the fault lasted" if self.outlasted_fault else ""
        return f"{self.seconds:.1f} s{suffix}"

    def is_within(self, max_gap_s: float) -> bool:
        """Return whether the wait has ended within `max_gap_s`, without needing the repair."""
        return self.seconds <= max_gap_s and not self.outlasted_fault


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillCheck:
    """One of the conditions that a drill must meet."""

    name: str
    """A key of `CHECKS`."""
    passed: bool
    limit: str
    """What the check expects, in words."""
    found: str
    """What the drill has observed, in words."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandResult:
    """How the command of `--fault` or `--repair` has ended."""

    role: str
    """Which command it is: "fault" or "repair"."""
    program: str
    """The program's name, or "". Arguments and output are omitted, as they may hold secrets."""
    at_s: float
    """When the command began, in seconds since the drill started."""
    seconds: float
    exit_code: int | None
    """The exit status, negative for a signal; None if the drill had to stop the command."""
    outcome: str
    """How the command has ended, in words, such as "exited with 0"."""


@dataclass(frozen=True, slots=True)
class DrilledMember:
    """A member of the cluster when the drill started."""

    name: str
    address: str
    version: str | None
    state: str


@dataclass(frozen=True, slots=True, kw_only=True)
class DrilledCluster:
    """The cluster when the drill started."""

    name: str | None = None
    members: Sequence[DrilledMember] = ()
    backends: Mapping[str, str] = field(default_factory=dict)
    """The address of each backend of the pool."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillLoad:
    """What the sessions have sent."""

    urls: Sequence[str] = ()
    """The URLs without their logins and queries."""
    kind: str = ""
    """The value of the `TrafficKind`, such as "HTTP requests"."""
    destination: str = ""
    """The host and port that the sessions asked a forward proxy for."""
    websocket: bool = False
    rate: float = 0.0
    timeout_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The result of one drill; `--json` prints these fields."""

    scenario: str
    pool: str
    nodes: int
    """The number of URLs, normally one for each node, to which the sessions sent requests."""
    seconds: float
    sessions: int
    affected: int
    """The number of sessions with a failed request, a change of backend, or lost data."""
    returned: int
    """The number of affected sessions that are served by their first backend."""
    rehomed: int
    """The number of affected sessions that are served by another backend."""
    unserved: int
    """The number of affected sessions whose last request has failed."""
    unchecked: int
    """The number of sessions that were served in the end, but whose backend is unknown because no
    node could be asked.
    """
    served_again_s: Mapping[str, float]
    """The `p50`, `p99` and `max` of the sessions' interruptions; empty if there were none."""
    requests: int
    errors: Mapping[str, int]
    """How often a request has failed, by node and reason."""
    violations: Sequence[Violation]
    """The most important broken promise of each session that has one."""
    addresses_silent_s: Mapping[str, float] = field(default_factory=dict)
    """How long each floating address of the lost machine was down, in the scenario `machine`."""
    passed: bool = False
    """Whether all checks have passed, so that the exit code is 0."""
    checks: Sequence[DrillCheck] = ()
    warnings: Sequence[str] = ()
    """Caveats about the result, and problems that need attention after the drill."""
    title: str = ""
    started_at: str = ""
    version: str = __version__
    """The version of the command; the nodes' versions are in `cluster`."""
    limits: Limits = field(default_factory=Limits)
    moved: int = 0
    """The number of sessions that are at another backend, whether it serves them or not."""
    worse_responses: int = 0
    """The number of responses that were server errors, or worse than the session's earlier ones."""
    longest_wait_s: float = 0.0
    load: DrillLoad = field(default_factory=DrillLoad)
    cluster: DrilledCluster = field(default_factory=DrilledCluster)
    commands: Sequence[CommandResult] = ()
    timeline: Timeline = field(default_factory=Timeline)
    keeps: str = "backend"
    """What sessions must keep: "backend" (stickiness), "values" (Redis data), or "" (nothing)."""
    client_waits: Mapping[str, ClientWait] = field(default_factory=dict)
    """The worst wait for each of `CLIENT_KINDS`."""
    dead_addresses: Sequence[ClientWait] = ()
    """The downtime of each address that stayed dead for too long."""

    @property
    def client_summary(self) -> list[str]:
        """The waits of the realistic clients and the dead addresses, as clauses for a headline."""
        waits = [f"{CLIENT_KINDS[kind]} waited {wait}" for kind, wait in self.client_waits.items()]
        return waits + [
            f"the address {downtime.address} stayed dead" for downtime in self.dead_addresses
        ]

    @property
    def subject(self) -> str:
        """The scenario and its target, such as "drain web1, pool app"."""
        target = f"pool {self.pool}" if self.pool else (self.load.destination or self.load.kind)
        return f"{self.scenario}, {target}" if target else self.scenario

    @property
    def heading(self) -> str:
        """The title that the operator has given, or else `subject`."""
        return self.title or self.subject


@dataclass(frozen=True, slots=True, kw_only=True)
class InstallationReport:
    """The results of a drill file; the fields are those of `--json`."""

    title: str
    started_at: str
    passed: bool
    """Whether every one of `drills` has passed."""
    drills: Sequence[Report]
    """A report for each fault and each kind of traffic."""
    warnings: Sequence[str] = ()
    version: str = __version__

    @property
    def verdict(self) -> str:
        """The verdict as a sentence."""
        return f"{sum(drill.passed for drill in self.drills)} of {len(self.drills)} drills passed"


def scenario_name(scenario: str, backend: str, fault: str) -> str:
    """Return the `scenario` of a report, such as "drain web1"; `fault` is the flag `--fault`."""
    if fault:
        return "fault"
    # The argument of `machine` is a file rather than a backend.
    return scenario if scenario == "machine" else f"{scenario} {backend}".rstrip()


def report_without_sessions(**report_fields: Any) -> Report:
    """Return the report of a drill without sessions, with the given fields of `Report`."""
    return build_report([], Outages(), nodes=0, seconds=0.0, requests=0, errors={}, **report_fields)


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the percentile of `values` by the nearest rank: always one of the values."""
    return sorted(values)[max(0, math.ceil(len(values) * percent / 100) - 1)]


def build_report(
    records: Sequence[SessionRecord], outages: Outages, limits: Limits, **report_fields: Any
) -> Report:
    """Return the report on all sessions, with a check for each promise to them.

    `outages` has the periods in which backends were out of service, which excuse a session's move.
    `report_fields` are further fields of `Report`.
    """
    affected = [record for record in records if record.is_affected]
    unserved = sum(record.is_failing for record in affected)
    rehomed = sum(record.has_moved and not record.is_failing for record in affected)
    interruptions_s = [wait_s for record in records for wait_s in record.interruptions_s]
    worse_responses = sum(record.bad_response_count for record in records)

    # For each session, its broken promises with their descriptions, the most important first.
    broken_per_session = [
        broken_promises(
            record,
            outages,
            max_gap_s=limits.max_gap_s,
            tolerates_errors=worse_responses <= limits.max_errors,
        )
        for record in records
    ]

    report = Report(
        sessions=len(records),
        affected=len(affected),
        returned=len(affected) - rehomed - unserved,
        rehomed=rehomed,
        unserved=unserved,
        unchecked=sum(not record.was_pin_checked for record in records),
        served_again_s={
            "p50": round(percentile(interruptions_s, 50), 3),
            "p99": round(percentile(interruptions_s, 99), 3),
            "max": round(max(interruptions_s), 3),
        }
        if interruptions_s
        else {},
        violations=[
            Violation(number, next(iter(promises.values())))
            for number, promises in enumerate(broken_per_session, start=1)
            if promises
        ],
        limits=limits,
        moved=sum(record.has_moved for record in records),
        worse_responses=worse_responses,
        longest_wait_s=round(max((record.longest_wait_s for record in records), default=0.0), 3),
        **report_fields,
    )

    # Leave out the check of stickiness if the sessions have nothing to keep.
    checks = [
        _check(
            report,
            promise,
            [promises[promise] for promises in broken_per_session if promise in promises],
        )
        for promise in Promise
        if report.keeps or promise is not Promise.BACKEND
    ]
    return _with_checks(report, *checks) if records else report


def _check(report: Report, promise: Promise, violations: Sequence[str]) -> DrillCheck:
    """Return the check of one promise.

    `violations` has a description for each session for which the promise was broken.
    """
    n_of_all = f"{len(violations):,} of {report.sessions:,} sessions"
    match promise:
        # At the Redis port, the same promise means that no value is lost.
        case Promise.BACKEND if report.keeps == "values":
            found = f"{n_of_all} lost a value ({violations[0]})" if violations else "none was lost"
            return DrillCheck(name="values", passed=not violations, limit="none lost", found=found)
        case Promise.BACKEND if violations:
            limit = "no move without cause"
            found = f"{n_of_all} lost their backend ({violations[0]})"
        case Promise.BACKEND:
            limit = "no move without cause"
            found = f"{report.moved:,} moved with cause" if report.moved else "all kept it"
        case Promise.SERVED:
            limit = "all sessions"
            found = f"{n_of_all} were not served again" if violations else "all were"
        case Promise.RESPONSES:
            limit = f"at most {report.limits.max_errors:,}"
            found = (
                f"{report.worse_responses:,} of {report.requests:,} requests got a worse response"
            )
            found += f" ({violations[0].removeprefix('got ')})" if violations else ""
        case Promise.WAIT:
            limit = f"at most {report.limits.max_gap_s:g} s"
            found = f"the longest wait was {report.longest_wait_s:.2f} s"
            found += f"; {n_of_all} waited too long" if violations else ""
    return DrillCheck(name=promise.name.lower(), passed=not violations, limit=limit, found=found)


def _with_checks(report: Report, *new_checks: DrillCheck) -> Report:
    """Return the report with further checks, and with its verdict updated."""
    checks = [*report.checks, *new_checks]
    return replace(report, checks=checks, passed=all(check.passed for check in checks))


def with_clients(report: Report, waits: Mapping[str, ClientWait], checked_kind: str) -> Report:
    """Add the waits of the realistic clients, by their kind.

    Also add a check if `checked_kind`, the value of `--max-gap-for`, names one of those kinds.
    """
    limit_s = report.limits.max_gap_s
    report = replace(report, client_waits=waits)
    if checked_kind not in waits:
        return report
    check = DrillCheck(
        name="client_wait",
        passed=waits[checked_kind].is_within(limit_s),
        limit=f"at most {limit_s:g} s, before the repair",
        found=f"{CLIENT_KINDS[checked_kind]} waited {waits[checked_kind]}",
    )
    return _with_checks(report, check)


def with_rooms(report: Report, backends_per_room: Sequence[str]) -> Report:
    """Add the check that the sessions of each room (those with one key) are at one backend.

    `backends_per_room` has an item for each room: two backends that it is split between, or "".
    """
    split_rooms = list(filter(None, backends_per_room))
    found = f"{len(split_rooms):,} of {len(backends_per_room):,} rooms ended up at several backends"
    found += f" ({split_rooms[0]})" if split_rooms else ""
    return _with_checks(
        report, DrillCheck(name="rooms", passed=not split_rooms, limit="no split room", found=found)
    )


def with_effect(report: Report, effect: str) -> Report:
    """Add the check that the fault had an effect; `effect` is the first sign of one, or ""."""
    found = effect or (
        "the fault had no effect on the cluster: no node noticed a change, and no request failed or"
        " was slow. Check the command, or give it more time with --hold"
    )
    limit = "nodes or sessions notice it"
    return _with_checks(
        report, DrillCheck(name="effect", passed=bool(effect), limit=limit, found=found)
    )


def with_steps_check(report: Report, problem: str) -> Report:
    """Add the last check; `problem` is what the drill failed to do or to undo, if anything."""
    found = problem or "none failed"
    return _with_checks(
        report, DrillCheck(name="steps", passed=not problem, limit="no step fails", found=found)
    )


def group_events(events: Sequence[DrillEvent]) -> list[tuple[DrillEvent, list[str]]]:
    """Return each event once, at its first report, with the names of all who have reported it."""
    groups: list[tuple[DrillEvent, list[str]]] = []
    # For each kind, name and state of an event, the reporters of its latest occurrence.
    reporters: dict[tuple[str, str, str], list[str]] = {}
    for event in events:
        seen_by = event.seen_by or "the drill"
        event_key = (event.kind, event.name, event.state)
        # If a node reports the same event again, it has happened again, so begin a new group.
        if event_key not in reporters or seen_by in reporters[event_key]:
            reporters[event_key] = []
            groups.append((event, reporters[event_key]))
        reporters[event_key].append(seen_by)
    return groups


def chronology(report: Report) -> list[tuple[float, str, str]]:
    """Return the drill's own steps and the nodes' events, sorted by time.

    Each item has the seconds since the start, a description, and who has reported it (empty for a
    step).
    """
    timeline = report.timeline
    steps = [
        (event.at_s, event.text, ", ".join(reporters))
        for event, reporters in group_events(timeline.events)
    ]
    for command in report.commands:
        program = f" ({command.program})" if command.program else ""
        outcome = f"{command.outcome} after {command.seconds:.2f} s"
        steps.append((command.at_s, f"the {command.role} command{program} {outcome}", ""))
    # Without commands, the drill has caused the fault itself, for example by a drain.
    if not report.commands and timeline.fault_from_s is not None:
        steps.append((timeline.fault_from_s, f"the drill began its fault: {report.scenario}", ""))
        steps.append((timeline.fault_until_s or 0.0, "the drill began to undo its fault", ""))
    return sorted(steps)


def report_lines(report: Report, *, coverage_warning: str = "") -> list[str]:
    """Return the report as lines of text; the last ones are the verdict.

    `coverage_warning` is the warning that the drill has reached only some nodes, if any. It is
    shown as part of a good verdict, and not among the other warnings.
    """
    failed_requests = sum(report.errors.values())
    # Each row has a label, a count and a remark.
    rows = [
        ("sessions", report.sessions, ""),
        ("affected", report.affected, "a request has failed, or the backend has changed"),
    ]
    if report.affected:
        rows += [
            (
                "  returned",
                report.returned,
                "to their backend" if report.keeps == "backend" else "",
            ),
            ("  reassigned", report.rehomed, "with another backend now"),
            ("  not served", report.unserved, "the last request has failed"),
        ]
    rows.append(
        (
            "requests",
            report.requests,
            f"{failed_requests:,} failed" if failed_requests else "none failed",
        )
    )
    top_errors = sorted(report.errors.items(), key=lambda error: -error[1])[:SHOWN_MAX]
    rows += [("", count, remark) for remark, count in top_errors]

    table = [f"{name:<12}{count:>8,}   {remark}".rstrip() for name, count, remark in rows]
    if report.served_again_s:
        waits = [f"{name} {wait_s:.2f} s" for name, wait_s in report.served_again_s.items()]
        table.append(f"{'served again after':<23}{', '.join(waits)}")
    limit_s = report.limits.max_gap_s
    table.append(f"{'longest wait':<23}{report.longest_wait_s:.2f} s, limit {limit_s:g} s")
    table += [
        f"{address} answered again after {silent_s:.1f} s, at another node"
        for address, silent_s in report.addresses_silent_s.items()
    ]

    node_count = f"{report.nodes} node{'' if report.nodes == 1 else 's'}"
    title = f"{report.subject}: {report.seconds:.0f} s through {node_count}"
    warnings = [f"warning: {warning}" for warning in report.warnings if warning != coverage_warning]
    client_lines = [
        f"{CLIENT_KINDS[kind]} waited {wait}" for kind, wait in report.client_waits.items()
    ]
    return [
        title,
        "",
        *table,
        "",
        *_chronology_lines(report),
        *client_lines,
        *warnings,
        *_verdict(report, coverage_warning),
    ]


def result_line(report: Report) -> str:
    """Return why a drill has failed, or what it has shown, in one line."""
    failures = [check.found for check in report.checks if not check.passed]
    clauses = failures or [
        PASSED_SUMMARIES[report.keeps],
        f"the longest wait was {report.longest_wait_s:.2f} s",
    ]
    return "; ".join(dict.fromkeys([*clauses, *report.client_summary]))


def installation_lines(report: InstallationReport) -> list[str]:
    """Return the report of a drill file as lines of text; the last one is the verdict."""
    output = [report.title, ""]
    for drill in report.drills:
        output.append(
            f"{'passed' if drill.passed else 'FAILED'}  {drill.heading}: {result_line(drill)}"
        )
        output += [f"        warning: {warning}" for warning in drill.warnings]
    warnings = [f"warning: {warning}" for warning in report.warnings]
    return [*output, "", *warnings, f"{'PASSED' if report.passed else 'FAILED'}: {report.verdict}"]


def _chronology_lines(report: Report) -> list[str]:
    """Return the first steps and events of the drill as lines of text."""
    steps = chronology(report)
    output = [f"{at_s:6.1f} s  {description}" for at_s, description, _ in steps[:SHOWN_MAX]]
    if len(steps) > SHOWN_MAX:
        output.append(f"{'':10}and {len(steps) - SHOWN_MAX:,} more events")
    return [*output, ""] if output else []


def coverage_warning_for(tried: int, members: int) -> str:
    """Return a warning if the drill reaches only some of the nodes; else an empty string."""
    if tried >= members:
        return ""
    are_tested = "is tested" if tried == 1 else "are tested"
    return (
        f"only {tried} of {members} nodes {are_tested}, which proves nothing about the others: name"
        " each node with --url, and two admin APIs with --admin"
    )


def _verdict(report: Report, coverage_warning: str) -> list[str]:
    """Return the verdict as lines of text, with the failed checks and the first violations."""
    violations = report.violations
    if report.passed and coverage_warning:
        return [f"no violations, but {coverage_warning}"]
    if report.passed:
        dead_addresses = ", ".join(downtime.address for downtime in report.dead_addresses)
        caveat = f", but {dead_addresses} stayed dead" if dead_addresses else ""
        return [f"no violations: {PASSED_SUMMARIES[report.keeps]}{caveat}"]
    failure_lines = [
        f"FAILED  {CHECKS[check.name]}: {check.found}"
        for check in report.checks
        if not check.passed
    ]
    if not violations:
        return failure_lines
    not_shown = len(violations) - SHOWN_MAX
    return [
        *failure_lines,
        f"{len(violations):,} VIOLATION{'' if len(violations) == 1 else 'S'}",
        *(
            f"  session {violation.session}: {violation.what}"
            for violation in violations[:SHOWN_MAX]
        ),
        *([f"  and {not_shown:,} more"] if not_shown > 0 else []),
    ]


def progress_line(*reports: Report) -> str:
    """Return a line of progress for a running drill, with all its kinds of traffic."""
    failed = sum(sum(report.errors.values()) for report in reports)
    counts = [
        (report.sessions, report.affected, report.unserved, report.requests) for report in reports
    ]
    sessions, affected, unserved, requests = map(sum, zip(*counts, strict=True))
    return (
        f"{reports[0].scenario}, {reports[0].seconds:.0f} s: {sessions} sessions,"
        f" {affected} affected, {unserved} waiting to be served;"
        f" {requests:,} requests, {failed:,} failed"
    )
