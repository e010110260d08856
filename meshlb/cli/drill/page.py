"""The report of a drill as one HTML page, for a reader who was not there.

The page has no script and loads nothing, so it can be mailed, archived and printed.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from importlib.resources import files
from typing import Final
from xml.etree.ElementTree import Element, tostring

from meshlb.cli.drill.chart import chart
from meshlb.cli.drill.markup import tag
from meshlb.cli.drill.report import CHECKS, KEPT, InstallationReport, Report, course, result_of
from meshlb.text.durations import duration

ROWS_MAX: Final = 100
"""The most rows of a table; a last row counts the others, which are in the JSON."""
VIOLATIONS_MAX: Final = 10
"""The most kinds of violations that are listed."""

POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"

Cell = Element | str


def page(report: Report | InstallationReport) -> str:
    """Return the page."""
    if isinstance(report, InstallationReport):
        return _installation_page(report)
    verdict = "Passed" if report.passed else "Failed"
    sections = _sections(report) if report.sessions else [_checks(report), _setup(report)]
    return document(
        *sections,
        title=f"{verdict}: {report.heading} – meshlb drill, {report.started_at[:10]}",
        kind="meshlb failover drill",
        heading=report.heading,
        circumstances=_circumstances(report),
        verdict=verdict,
        passed=report.passed,
        summary=_summary(report),
        warnings=report.warnings,
        is_doubtful=bool(report.dead_addresses),
    )


def _installation_page(report: InstallationReport) -> str:
    """Return the page of a drill file: one verdict, a row for each drill, and their details."""
    verdict = "Passed" if report.passed else "Failed"
    rows: list[Sequence[Cell]] = []
    details = []
    for number, each in enumerate(report.drills, start=1):
        link = tag("a", each.heading, href=f"#drill-{number}")
        rows.append((_result(passed=each.passed), link, result_of(each)))
        sections = _sections(each) if each.sessions else [_checks(each)]
        heading = tag("h1", each.heading)
        details.append(
            tag("article", heading, *_notes(each.warnings), *sections, id=f"drill-{number}")
        )
    failed = [f"{each.heading}: {result_of(each)}." for each in report.drills if not each.passed]
    dead = [f"{each.heading}: {result_of(each)}." for each in report.drills if each.dead_addresses]
    overview = table_of(("Result", "Drill", "Found"), rows, kind="checks", rows_max=len(rows))
    return document(
        section("Drills", overview),
        *details,
        title=f"{verdict}: {report.title} – meshlb drill, {report.started_at[:10]}",
        kind="meshlb failover drill",
        heading=report.title,
        circumstances=_circumstances(replace(report.drills[0], pool="")),
        verdict=verdict,
        passed=report.passed,
        summary=[f"{report.verdict}.", *(failed or dead)[:1]],
        is_doubtful=bool(dead),
        warnings=report.warnings,
    )


def _notes(warnings: Iterable[str]) -> list[Element]:
    return [tag("p", tag("b", "Warning: "), each, class_="warning") for each in warnings]


def _result(*, passed: bool) -> Element:
    return tag("b", "✓ passed", class_="good") if passed else tag("b", "✗ failed", class_="bad")


def document(
    *sections: Element,
    title: str,
    kind: str,
    heading: str,
    circumstances: Iterable[str],
    verdict: str,
    passed: bool,
    summary: Iterable[str],
    warnings: Iterable[str],
    is_doubtful: bool = False,
) -> str:
    """Return an HTML page with a verdict above its sections; rollouts use it too."""
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("meta", http_equiv="Content-Security-Policy", content=POLICY),
        tag("title", title),
        tag("link", rel="icon", href="data:,"),
        tag("style", files(__package__).joinpath("page.css").read_text(encoding="utf-8")),
    )
    header = tag(
        "header",
        tag("p", kind, class_="kind"),
        tag("h1", heading),
        tag("p", " · ".join(circumstances), class_="soft"),
    )
    outcome = tag(
        "div",
        tag("strong", verdict),
        tag("div", *(tag("p", sentence) for sentence in summary)),
        id="verdict",
        class_=("passed doubtful" if is_doubtful else "passed") if passed else "failed",
    )
    body = tag("body", tag("main", header, outcome, *_notes(warnings), *sections))
    html = tostring(tag("html", head, body, lang="en"), encoding="unicode", method="html")
    return f"<!doctype html>\n{html}\n"


def _sections(report: Report) -> Iterator[Element]:
    yield _figures(report)
    drawn = chart(report.timeline, max_gap_s=report.limits.max_gap_s)
    note = (
        "A node or backend is drawn in the worst state that any node reported. A request is drawn"
        " where it ended. A wait includes a session's failed attempts, and is drawn where it began."
    )
    yield section("Timeline", tag("figure", drawn, tabindex=0), tag("p", note, class_="note"))
    yield _checks(report)
    if report.violations:
        yield _violations(report)
    yield _events(report)
    if report.timeline.phases or report.errors:
        yield section("Requests", *_requests(report))
    yield _setup(report)
    yield _cluster(report)


def _circumstances(report: Report) -> Iterator[str]:
    yield f"{datetime.fromisoformat(report.started_at):%Y-%m-%d %H:%M:%S} UTC"
    if report.scenario == "machine":
        yield "simulated machines and backends"
    elif report.cluster.name:
        yield f"cluster {report.cluster.name}"
    if report.pool:
        yield f"pool {report.pool}"
    yield f"meshlb {report.version}"


def _summary(report: Report) -> list[str]:
    """Return the reasons for the verdict, as sentences."""
    failed = [check.found for check in report.checks if not check.passed]
    clauses = dict.fromkeys([*failed, *report.client_summary])
    sentences = [f"{found[0].upper()}{found[1:]}." for found in clauses]
    if not report.passed:
        return sentences
    worse = report.worse_responses
    responses = f"{worse:,} responses were" if worse > 1 else f"{worse or 'No'} response was"
    return [
        f"All {report.sessions:,} sessions were served, and {KEPT[report.keeps]}.",
        f"{responses} worse than before, and the longest wait was"
        f" {duration(report.longest_wait_s)} for a session.",
        *sentences,
    ]


def _figures(report: Report) -> Element:
    failed = {check.name for check in report.checks if not check.passed}
    figures = [
        ("sessions", f"{report.sessions:,}", ""),
        ("sessions moved", f"{report.moved:,}", "backend"),
        ("requests", f"{report.requests:,}", ""),
        ("unanswered", f"{max(0, sum(report.errors.values()) - report.worse_responses):,}", ""),
        ("worse responses", f"{report.worse_responses:,}", "responses"),
        ("sessions' wait", duration(report.longest_wait_s), "wait"),
    ]
    tiles = [
        tag("div", tag("dt", name), tag("dd", value), class_="bad" if check in failed else "fine")
        for name, value, check in figures
    ]
    return tag("dl", *tiles, class_="figures")


def _checks(report: Report) -> Element:
    rows: list[Sequence[Cell]] = [
        (
            _result(passed=check.passed),
            CHECKS[check.name],
            check.limit,
            check.found,
        )
        for check in report.checks
    ]
    return section("Checks", table_of(("Result", "Check", "Limit", "Found"), rows, kind="checks"))


def _violations(report: Report) -> Element:
    sessions: dict[str, list[int]] = {}
    for violation in report.violations:
        sessions.setdefault(violation.what, []).append(violation.session)
    kinds = sorted(sessions.items(), key=lambda kind: -len(kind[1]))
    rows = [(what, f"{len(numbers):,}") for what, numbers in kinds]
    table = table_of(("What happened", "#Sessions"), rows, rows_max=VIOLATIONS_MAX)
    return section("Violations", table)


def _events(report: Report) -> Element:
    started_at = datetime.fromisoformat(report.started_at)
    rows: list[Sequence[Cell]] = [
        (
            f"{at_s:.1f} s",
            f"{started_at + timedelta(seconds=at_s):%H:%M:%S}",
            what if seen_by else tag("b", what),
            seen_by,
        )
        for at_s, what, seen_by in course(report)
    ]
    if not rows:
        return section("Events", tag("p", "No node reported a change."))
    headings = ("#After", "UTC", "Event", "Reported by")
    table = table_of(headings, rows, kind="events", left_out=report.timeline.events_left_out)
    return section("Events", table)


def _requests(report: Report) -> Iterator[Element]:
    if report.timeline.phases:
        counts = ("#Served", "#No response", "#Worse")
        headings = ("Phase", *counts, "#Median", "#99th percentile", "#Longest wait")
        rows = [
            (
                f"{phase} the fault",
                *(f"{count:,}" for count in (each.served, each.unanswered, each.worse)),
                *map(duration, (each.p50_s, each.p99_s, each.longest_wait_s or None)),
            )
            for phase, each in report.timeline.phases.items()
        ]
        yield table_of(headings, rows)
    if report.errors:
        most = sorted(report.errors.items(), key=lambda error: -error[1])
        yield table_of(("Failure", "#Requests"), [(what, f"{count:,}") for what, count in most])


def _setup(report: Report) -> Element:
    load = report.load
    limits = report.limits
    facts = {"Scenario": report.scenario}
    if report.sessions:
        facts["Duration"] = duration(report.timeline.seconds)
        facts["Load"] = (
            f"{report.sessions:,} sessions, together {load.rate:g} {load.kind} per second"
        )
        facts["Sent to"] = ", ".join(load.urls)
        if load.destination:
            facts["Destination"] = load.destination
        facts["Time-out"] = f"{load.timeout_s:g} s, after which a session tries another node"
    facts["--max-gap"] = f"{limits.max_gap_s:g} s until a good response, with all attempts"
    facts["--max-errors"] = (
        f"{limits.max_errors:,} server errors, or statuses of a worse class than the session had"
    )
    for address, silent_s in report.addresses_silent_s.items():
        facts[address] = f"answered again after {silent_s:.1f} s, at another node"
    return section("Method", fact_list(facts))


def _cluster(report: Report) -> Element:
    members = [
        (member.name, member.address, member.version or "unknown", member.state)
        for member in report.cluster.members
    ]
    backends = [
        (name, address, next((c.state for c in report.timeline.backends.get(name, ())), "unknown"))
        for name, address in report.cluster.backends.items()
    ]
    return section(
        "Cluster at the start",
        table_of(("Node", "Address", "Version", "State"), members),
        *([table_of(("Backend", "Address", "State"), backends)] if backends else []),
    )


def section(title: str, *content: Element) -> Element:
    """Return a section with a heading."""
    return tag("section", tag("h2", title), *content)


def fact_list(facts: Mapping[str, str]) -> Element:
    """Return a list of names and their values."""
    pairs = ((tag("dt", name), tag("dd", value)) for name, value in facts.items())
    return tag("dl", *(each for pair in pairs for each in pair), class_="facts")


def table_of(
    headings: Sequence[str],
    rows: Sequence[Sequence[Cell]],
    *,
    kind: str = "plain",
    rows_max: int = ROWS_MAX,
    left_out: int = 0,
) -> Element:
    """Return a table; a heading that begins with `#` has numbers below it."""
    kinds = ["number" if heading.startswith("#") else "text" for heading in headings]

    def row(name: str, cells: Iterable[Cell]) -> Element:
        pairs = zip(cells, kinds, strict=True)
        return tag("tr", *(tag(name, cell, class_=kind) for cell, kind in pairs))

    body = [row("td", cells) for cells in rows[:rows_max]]
    if more := left_out + len(rows[rows_max:]):
        body.append(tag("tr", tag("td", f"and {more:,} more", colspan=len(kinds), class_="soft")))
    head = tag("thead", row("th", (heading.lstrip("#") for heading in headings)))
    return tag(
        "div", tag("table", head, tag("tbody", *body), class_=kind), class_="scrolls", tabindex=0
    )
