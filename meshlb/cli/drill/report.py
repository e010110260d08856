"""What a drill has found, with its verdict, as JSON and as text. Pure.

How each session fared is judged in `meshlb.testbed.judgement`.

`build` makes a `Report` with a check for each promise to the sessions. The `with_…` functions and
`concluded` add further checks, and `lines` formats the result. A *violation* is a promise that was
broken for one session. *Model clients* retry as real clients would; see `clients`.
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
    "rooms": "A room's clients end up together",
    "effect": "The fault has an effect",
    "steps": "The drill completes its steps",
}
"""The name of each check in the JSON, and its title."""

KEPT: Final = {
    "backend": "no session lost its backend without cause",
    "values": "no confirmed value was lost",
    "": "stickiness was not tested",
}
"""The summary of a drill that has passed, for each value of `Report.keeps`."""

NEXT_ADDRESS: Final = "next-address"
SAME_ADDRESS: Final = "same-address"
CLIENTS: Final = {
    NEXT_ADDRESS: "a client that tries the next address if it cannot connect",
    SAME_ADDRESS: "a client that stays with its address",
}
"""The model clients, by their names in `--max-gap-for` and in the JSON."""


@dataclass(frozen=True, slots=True, kw_only=True, order=True)
class ClientWait:
    """The longest wait of a model client, or of all requests at an address; worse is greater."""

    outlasted_fault: bool
    """Whether it lasted until the repair or the drill's end, so that its true length is unknown."""
    seconds: float
    address: str

    def __str__(self) -> str:
        return f"{self.seconds:.1f} s{', as long as the fault lasted' * self.outlasted_fault}"

    def meets(self, max_gap_s: float) -> bool:
        """Return whether the wait has ended within the limit, without the repair."""
        return self.seconds <= max_gap_s and not self.outlasted_fault


@dataclass(frozen=True, slots=True, kw_only=True)
class DrillCheck:
    """One of the conditions that a drill must meet."""

    name: str
    passed: bool
    limit: str
    found: str


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandResult:
    """How the command of `--fault` or `--repair` has ended."""

    role: str
    program: str
    """The program's name, or "". Arguments and output are omitted, as they may hold secrets."""
    at_s: float
    seconds: float
    exit_code: int | None
    """None if the drill had to stop it."""
    outcome: str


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
    """The number of addresses that the sessions came through."""
    seconds: float
    sessions: int
    affected: int
    """Sessions with a failed request or a change of backend."""
    returned: int
    """Affected sessions that are back with their backend."""
    rehomed: int
    """Affected sessions that are with another backend."""
    unserved: int
    """Affected sessions whose last request has failed."""
    unchecked: int
    """Sessions that were served in the end while no node could be asked for their pin."""
    served_again_s: Mapping[str, float]
    """`p50`, `p99` and `max` of all interruptions; empty where there was none."""
    requests: int
    errors: Mapping[str, int]
    """How often a request has failed, by node and reason."""
    violations: Sequence[Violation]
    """At most one per session."""
    addresses_silent_s: Mapping[str, float] = field(default_factory=dict)
    """How long each floating address of the lost machine did not answer."""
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
    """Sessions that are with another backend, whether it serves them or not."""
    worse_responses: int = 0
    longest_wait_s: float = 0.0
    load: DrillLoad = field(default_factory=DrillLoad)
    cluster: DrilledCluster = field(default_factory=DrilledCluster)
    commands: Sequence[CommandResult] = ()
    timeline: Timeline = field(default_factory=Timeline)
    keeps: str = "backend"
    """The promise under test: "backend" (stickiness), "values" (Redis data), or "" for neither."""
    client_waits: Mapping[str, ClientWait] = field(default_factory=dict)
    """The worst wait for each of `CLIENTS`."""
    dead_addresses: Sequence[ClientWait] = ()

    @property
    def client_summary(self) -> list[str]:
        """What the model clients have met, as clauses for a headline."""
        waits = [f"{CLIENTS[kind]} waited {wait}" for kind, wait in self.client_waits.items()]
        return waits + [f"the address {each.address} stayed dead" for each in self.dead_addresses]

    @property
    def subject(self) -> str:
        """The scenario and its target, such as "drain web1, pool app"."""
        target = f"pool {self.pool}" if self.pool else self.load.destination or self.load.kind
        return f"{self.scenario}, {target}" if target else self.scenario

    @property
    def heading(self) -> str:
        """What the drill was, in a few words."""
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
        return f"{sum(each.passed for each in self.drills)} of {len(self.drills)} drills passed"


def scenario_name(scenario: str, backend: str, fault: str) -> str:
    """Return the `scenario` of a report, from the command line."""
    if fault:
        return "fault"
    return scenario if scenario == "machine" else f"{scenario} {backend}".rstrip()


def not_begun(**facts: Any) -> Report:
    """Return the report of a drill without sessions; `facts` are its scenario and the like."""
    return build([], Outages(), nodes=0, seconds=0.0, requests=0, errors={}, **facts)


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the percentile of `values` by the nearest rank: always one of the values."""
    return sorted(values)[max(0, math.ceil(len(values) * percent / 100) - 1)]


def build(
    records: Sequence[SessionRecord], outages: Outages, limits: Limits, **facts: Any
) -> Report:
    """Return the report on all sessions; `facts` are further fields of `Report`."""
    affected = [record for record in records if record.affected]
    unserved = sum(record.failing for record in affected)
    rehomed = sum(record.rehomed and not record.failing for record in affected)
    waits_s = [wait_s for record in records for wait_s in record.interruptions_s]
    worse = sum(record.worse for record in records)
    broken = [
        broken_promises(
            record, outages, max_gap_s=limits.max_gap_s, tolerates_errors=worse <= limits.max_errors
        )
        for record in records
    ]
    report = Report(
        sessions=len(records),
        affected=len(affected),
        returned=len(affected) - rehomed - unserved,
        rehomed=rehomed,
        unserved=unserved,
        unchecked=sum(not record.checked for record in records),
        served_again_s={
            "p50": round(percentile(waits_s, 50), 3),
            "p99": round(percentile(waits_s, 99), 3),
            "max": round(max(waits_s), 3),
        }
        if waits_s
        else {},
        violations=[
            Violation(number, next(iter(promises.values())))
            for number, promises in enumerate(broken, start=1)
            if promises
        ],
        limits=limits,
        moved=sum(record.rehomed for record in records),
        worse_responses=worse,
        longest_wait_s=round(max((record.longest_wait_s for record in records), default=0.0), 3),
        **facts,
    )
    checks = [
        _check(report, promise, [each[promise] for each in broken if promise in each])
        for promise in Promise
        if report.keeps or promise is not Promise.BACKEND
    ]
    return _with_checks(report, *checks) if records else report


def _check(report: Report, promise: Promise, violations: Sequence[str]) -> DrillCheck:
    """Return the check of one promise; `violations` has a text for each affected session."""
    some = f"{len(violations):,} of {report.sessions:,} sessions"
    match promise:
        case Promise.BACKEND if report.keeps == "values":
            found = f"{some} lost a value ({violations[0]})" if violations else "none was lost"
            return DrillCheck(name="values", passed=not violations, limit="none lost", found=found)
        case Promise.BACKEND if violations:
            limit = "no move without cause"
            found = f"{some} lost their backend ({violations[0]})"
        case Promise.BACKEND:
            limit = "no move without cause"
            found = f"{report.moved:,} moved with cause" if report.moved else "all kept it"
        case Promise.SERVED:
            limit = "all sessions"
            found = f"{some} were not served again" if violations else "all were"
        case Promise.RESPONSES:
            limit = f"at most {report.limits.max_errors:,}"
            found = (
                f"{report.worse_responses:,} of {report.requests:,} requests got a worse response"
            )
            found += f" ({violations[0].removeprefix('got ')})" if violations else ""
        case Promise.WAIT:
            limit = f"at most {report.limits.max_gap_s:g} s"
            found = f"the longest wait was {report.longest_wait_s:.2f} s"
            found += f"; {some} waited too long" if violations else ""
    return DrillCheck(name=promise.name.lower(), passed=not violations, limit=limit, found=found)


def _with_checks(report: Report, *more: DrillCheck) -> Report:
    checks = [*report.checks, *more]
    return replace(report, checks=checks, passed=all(check.passed for check in checks))


def with_clients(report: Report, waits: Mapping[str, ClientWait], checked: str) -> Report:
    """Add the waits of the model clients, and a check if `checked` names one of them."""
    report, limit_s = replace(report, client_waits=waits), report.limits.max_gap_s
    if checked not in waits:
        return report
    check = DrillCheck(
        name="client_wait",
        passed=waits[checked].meets(limit_s),
        limit=f"at most {limit_s:g} s, before the repair",
        found=f"{CLIENTS[checked]} waited {waits[checked]}",
    )
    return _with_checks(report, check)


def with_rooms(report: Report, splits: Sequence[str]) -> Report:
    """Add the check of the rooms; `splits` has the `DrilledRoom.split` of each."""
    split = list(filter(None, splits))
    found = f"{len(split):,} of {len(splits):,} rooms ended up at several backends"
    found += f" ({split[0]})" if split else ""
    return _with_checks(
        report, DrillCheck(name="rooms", passed=not split, limit="no split room", found=found)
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


def concluded(report: Report, problem: str) -> Report:
    """Add the last check; `problem` is what the drill failed to do or to undo, if anything."""
    found = problem or "none failed"
    return _with_checks(
        report, DrillCheck(name="steps", passed=not problem, limit="no step fails", found=found)
    )


def grouped(events: Sequence[DrillEvent]) -> list[tuple[DrillEvent, list[str]]]:
    """Return each event once, at its first report, with all nodes that have reported it."""
    groups: list[tuple[DrillEvent, list[str]]] = []
    latest: dict[tuple[str, str, str], list[str]] = {}
    for event in events:
        seen_by = event.seen_by or "the drill"
        same = (event.kind, event.name, event.state)
        if same not in latest or seen_by in latest[same]:
            latest[same] = []
            groups.append((event, latest[same]))
        latest[same].append(seen_by)
    return groups


def course(report: Report) -> list[tuple[float, str, str]]:
    """Return the drill's own steps and the nodes' events in order: when, what, and who saw it."""
    timeline = report.timeline
    steps = [(event.at_s, event.text, ", ".join(by)) for event, by in grouped(timeline.events)]
    for command in report.commands:
        program = f" ({command.program})" if command.program else ""
        ending = f"{command.outcome} after {command.seconds:.2f} s"
        steps.append((command.at_s, f"the {command.role} command{program} {ending}", ""))
    if not report.commands and timeline.fault_from_s is not None:
        steps.append((timeline.fault_from_s, f"the drill began its fault: {report.scenario}", ""))
        steps.append((timeline.fault_until_s or 0.0, "the drill began to undo its fault", ""))
    return sorted(steps)


def lines(report: Report, *, untested: str = "") -> list[str]:
    """Return the report as lines of text; the last ones are the verdict.

    `untested` is the result of `partial_trial`, which qualifies a good verdict.
    """
    failed = sum(report.errors.values())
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
    rows.append(("requests", report.requests, f"{failed:,} failed" if failed else "none failed"))
    most = sorted(report.errors.items(), key=lambda error: -error[1])[:SHOWN_MAX]
    rows += [("", count, what) for what, count in most]
    told = [f"{name:<12}{count:>8,}   {what}".rstrip() for name, count, what in rows]
    if report.served_again_s:
        waits = [f"{name} {wait_s:.2f} s" for name, wait_s in report.served_again_s.items()]
        told.append(f"{'served again after':<23}{', '.join(waits)}")
    limit_s = report.limits.max_gap_s
    told.append(f"{'longest wait':<23}{report.longest_wait_s:.2f} s, limit {limit_s:g} s")
    told += [
        f"{address} answered again after {silent_s:.1f} s, at another node"
        for address, silent_s in report.addresses_silent_s.items()
    ]
    through = f"{report.nodes} node{'' if report.nodes == 1 else 's'}"
    title = f"{report.subject}: {report.seconds:.0f} s through {through}"
    warnings = [f"warning: {warning}" for warning in report.warnings if warning != untested]
    waited = [f"{CLIENTS[kind]} waited {wait}" for kind, wait in report.client_waits.items()]
    return [title, "", *told, "", *_course(report), *waited, *warnings, *_verdict(report, untested)]


def result_of(report: Report) -> str:
    """Return why a drill has failed, or what it has shown, in one line."""
    failed = [check.found for check in report.checks if not check.passed]
    found = failed or [KEPT[report.keeps], f"the longest wait was {report.longest_wait_s:.2f} s"]
    return "; ".join(dict.fromkeys([*found, *report.client_summary]))


def installation_lines(report: InstallationReport) -> list[str]:
    """Return the report of a drill file as lines of text; the last one is the verdict."""
    told = [report.title, ""]
    for each in report.drills:
        told.append(f"{'passed' if each.passed else 'FAILED'}  {each.heading}: {result_of(each)}")
        told += [f"        warning: {warning}" for warning in each.warnings]
    warnings = [f"warning: {warning}" for warning in report.warnings]
    return [*told, "", *warnings, f"{'PASSED' if report.passed else 'FAILED'}: {report.verdict}"]


def _course(report: Report) -> list[str]:
    steps = course(report)
    told = [f"{at_s:6.1f} s  {what}" for at_s, what, _ in steps[:SHOWN_MAX]]
    if len(steps) > SHOWN_MAX:
        told.append(f"{'':10}and {len(steps) - SHOWN_MAX:,} more events")
    return [*told, ""] if told else []


def partial_trial(tried: int, members: int) -> str:
    """Return a warning if the drill reaches only some of the nodes; else an empty string."""
    if tried >= members:
        return ""
    are_tested = "is tested" if tried == 1 else "are tested"
    return (
        f"only {tried} of {members} nodes {are_tested}, which proves nothing about the others: name"
        " each node with --url, and two admin APIs with --admin"
    )


def _verdict(report: Report, untested: str) -> list[str]:
    violations = report.violations
    if report.passed and untested:
        return [f"no violations, but {untested}"]
    if report.passed:
        dead = ", ".join(each.address for each in report.dead_addresses)
        return [f"no violations: {KEPT[report.keeps]}{dead and f', but {dead} stayed dead'}"]
    failed = [
        f"FAILED  {CHECKS[check.name]}: {check.found}"
        for check in report.checks
        if not check.passed
    ]
    if not violations:
        return failed
    more = len(violations) - SHOWN_MAX
    return [
        *failed,
        f"{len(violations):,} VIOLATION{'' if len(violations) == 1 else 'S'}",
        *(f"  session {found.session}: {found.what}" for found in violations[:SHOWN_MAX]),
        *([f"  and {more:,} more"] if more > 0 else []),
    ]


def progress(*reports: Report) -> str:
    """Return a line of progress for a running drill, with all its kinds of traffic."""
    failed = sum(sum(report.errors.values()) for report in reports)
    counts = [(each.sessions, each.affected, each.unserved, each.requests) for each in reports]
    sessions, affected, unserved, requests = map(sum, zip(*counts, strict=True))
    return (
        f"{reports[0].scenario}, {reports[0].seconds:.0f} s: {sessions} sessions,"
        f" {affected} affected, {unserved} waiting to be served;"
        f" {requests:,} requests, {failed:,} failed"
    )
