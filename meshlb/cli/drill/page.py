"""Renders the report of a drill as one HTML page, for a reader who was not there.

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
from meshlb.cli.drill.report import (
    CHECKS,
    PASSED_SUMMARIES,
    InstallationReport,
    Report,
    chronology,
    result_line,
)
from meshlb.text.durations import duration

ROWS_MAX: Final = 100
"""The most rows of a table. One more row says how many are left out; `--json` has them all."""
VIOLATIONS_MAX: Final = 10
"""The most kinds of violations that are listed."""

CONTENT_SECURITY_POLICY: Final = "default-src 'none'; style-src 'unsafe-inline'; img-src data:"
"""The Content-Security-Policy, which lets the page load nothing from elsewhere."""

Cell = Element | str


def page(report: Report | InstallationReport) -> str:
    """Return the HTML of the report of one drill, or of all drills of a file."""
    if isinstance(report, InstallationReport):
        return _installation_page(report)
    verdict = "Passed" if report.passed else "Failed"
    # A drill that ended before its sessions were open has no figures and no timeline.
    sections = _sections(report) if report.sessions else [_checks(report), _method_section(report)]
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
        # An address of the site that stayed dead for too long turns a good verdict amber.
        is_doubtful=bool(report.dead_addresses),
    )


def _installation_page(report: InstallationReport) -> str:
    """Return the page of a drill file: one verdict, a row for each drill, and their details."""
    verdict = "Passed" if report.passed else "Failed"
    rows: list[Sequence[Cell]] = []
    details = []
    for number, drill in enumerate(report.drills, start=1):
        link = tag("a", drill.heading, href=f"#drill-{number}")
        rows.append((_result_label(passed=drill.passed), link, result_line(drill)))
        sections = _sections(drill) if drill.sessions else [_checks(drill)]
        heading = tag("h1", drill.heading)
        details.append(
            tag(
                "article", heading, *_warning_boxes(drill.warnings), *sections, id=f"drill-{number}"
            )
        )

    failure_lines = [
        f"{drill.heading}: {result_line(drill)}." for drill in report.drills if not drill.passed
    ]
    dead_address_lines = [
        f"{drill.heading}: {result_line(drill)}." for drill in report.drills if drill.dead_addresses
    ]
    overview = table_of(("Result", "Drill", "Found"), rows, kind="checks", rows_max=len(rows))
    return document(
        section("Drills", overview),
        *details,
        title=f"{verdict}: {report.title} – meshlb drill, {report.started_at[:10]}",
        kind="meshlb failover drill",
        heading=report.title,
        # The header is that of the first drill, without its pool, as the others may test other
        # pools.
        circumstances=_circumstances(replace(report.drills[0], pool="")),
        verdict=verdict,
        passed=report.passed,
        # Quote the first drill that failed, or else the first in which an address stayed dead.
        summary=[f"{report.verdict}.", *(failure_lines or dead_address_lines)[:1]],
        is_doubtful=bool(dead_address_lines),
        warnings=report.warnings,
    )


def _warning_boxes(warnings: Iterable[str]) -> list[Element]:
    return [tag("p", tag("b", "Warning: "), warning, class_="warning") for warning in warnings]


def _result_label(*, passed: bool) -> Element:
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
    """Return an HTML page with a verdict above its sections. `meshlb rollout` uses it too.

    Args:
        sections: the content below the verdict and the warnings.
        title: the title of the browser's tab.
        kind: a small label above the heading, such as "meshlb failover drill".
        heading: the main heading.
        circumstances: short details for the line below the heading, such as the date.
        verdict: the verdict in a word, such as "Passed".
        passed: whether the verdict is green rather than red.
        summary: the sentences next to the verdict.
        warnings: texts for boxes below the verdict.
        is_doubtful: whether a good verdict is amber instead of green.
    """
    head = tag(
        "head",
        tag("meta", charset="utf-8"),
        tag("meta", name="viewport", content="width=device-width, initial-scale=1"),
        tag("meta", http_equiv="Content-Security-Policy", content=CONTENT_SECURITY_POLICY),
        tag("title", title),
        # An empty icon keeps browsers from requesting one.
        tag("link", rel="icon", href="data:,"),
        tag("style", files(__package__).joinpath("page.css").read_text(encoding="utf-8")),
    )
    header = tag(
        "header",
        tag("p", kind, class_="kind"),
        tag("h1", heading),
        tag("p", " · ".join(circumstances), class_="soft"),
    )
    class_if_passed = "passed doubtful" if is_doubtful else "passed"
    verdict_box = tag(
        "div",
        tag("strong", verdict),
        tag("div", *(tag("p", sentence) for sentence in summary)),
        id="verdict",
        class_=class_if_passed if passed else "failed",
    )
    body = tag("body", tag("main", header, verdict_box, *_warning_boxes(warnings), *sections))
    html = tostring(tag("html", head, body, lang="en"), encoding="unicode", method="html")
    return f"<!doctype html>\n{html}\n"


def _sections(report: Report) -> Iterator[Element]:
    """Yield the sections of one drill's report, from top to bottom."""
    yield _key_figures(report)
    svg = chart(report.timeline, max_gap_s=report.limits.max_gap_s)
    note = (
        "A node or backend is drawn in the worst state that any node reported. A request is drawn"
        " where it ended. A wait includes a session's failed attempts, and is drawn where it began."
    )
    yield section("Timeline", tag("figure", svg, tabindex=0), tag("p", note, class_="note"))
    yield _checks(report)
    if report.violations:
        yield _violations(report)
    yield _events(report)
    if report.timeline.phases or report.errors:
        yield section("Requests", *_requests(report))
    yield _method_section(report)
    yield _cluster(report)


def _circumstances(report: Report) -> Iterator[str]:
    """Yield the details for the line below the heading: when and where the drill ran."""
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
    failures = [check.found for check in report.checks if not check.passed]
    clauses = dict.fromkeys([*failures, *report.client_summary])
    sentences = [f"{clause[0].upper()}{clause[1:]}." for clause in clauses]
    if not report.passed:
        return sentences
    # A worse response is a server error, or worse than the session's earlier ones.
    worse_count = report.worse_responses
    responses = (
        f"{worse_count:,} responses were"
        if worse_count > 1
        else f"{worse_count or 'No'} response was"
    )
    return [
        f"All {report.sessions:,} sessions were served, and {PASSED_SUMMARIES[report.keeps]}.",
        f"{responses} worse than before, and the longest wait was"
        f" {duration(report.longest_wait_s)} for a session.",
        *sentences,
    ]


def _key_figures(report: Report) -> Element:
    """Return the row of key figures; a figure is red if its check has failed."""
    failed_checks = {check.name for check in report.checks if not check.passed}
    # Each figure has a label, a value, and the name of its check, if any.
    figures = [
        ("sessions", f"{report.sessions:,}", ""),
        ("sessions moved", f"{report.moved:,}", "backend"),
        ("requests", f"{report.requests:,}", ""),
        # `errors` counts all failed requests, including those with a worse response.
        ("unanswered", f"{max(0, sum(report.errors.values()) - report.worse_responses):,}", ""),
        ("worse responses", f"{report.worse_responses:,}", "responses"),
        ("sessions' wait", duration(report.longest_wait_s), "wait"),
    ]
    tiles = [
        tag(
            "div",
            tag("dt", name),
            tag("dd", value),
            class_="bad" if check in failed_checks else "fine",
        )
        for name, value, check in figures
    ]
    return tag("dl", *tiles, class_="figures")


def _checks(report: Report) -> Element:
    rows: list[Sequence[Cell]] = [
        (
            _result_label(passed=check.passed),
            CHECKS[check.name],
            check.limit,
            check.found,
        )
        for check in report.checks
    ]
    return section("Checks", table_of(("Result", "Check", "Limit", "Found"), rows, kind="checks"))


def _violations(report: Report) -> Element:
    """Return the section that counts the sessions for each way in which they failed a check."""
    sessions_by_description: dict[str, list[int]] = {}
    for violation in report.violations:
        sessions_by_description.setdefault(violation.what, []).append(violation.session)
    most_common = sorted(sessions_by_description.items(), key=lambda item: -len(item[1]))
    rows = [
        (description, f"{len(session_numbers):,}") for description, session_numbers in most_common
    ]
    table = table_of(("What happened", "#Sessions"), rows, rows_max=VIOLATIONS_MAX)
    return section("Violations", table)


def _events(report: Report) -> Element:
    started_at = datetime.fromisoformat(report.started_at)
    rows: list[Sequence[Cell]] = [
        (
            f"{at_s:.1f} s",
            f"{started_at + timedelta(seconds=at_s):%H:%M:%S}",
            # The drill's own steps, which no node has reported, are bold.
            description if seen_by else tag("b", description),
            seen_by,
        )
        for at_s, description, seen_by in chronology(report)
    ]
    if not rows:
        return section("Events", tag("p", "No node reported a change."))
    headings = ("#After", "UTC", "Event", "Reported by")
    table = table_of(headings, rows, kind="events", left_out=report.timeline.events_left_out)
    return section("Events", table)


def _requests(report: Report) -> Iterator[Element]:
    """Yield two tables: the requests before, during and after the fault, and the errors."""
    if report.timeline.phases:
        count_headings = ("#Served", "#No response", "#Worse")
        headings = ("Phase", *count_headings, "#Median", "#99th percentile", "#Longest wait")
        rows = [
            (
                f"{phase} the fault",
                *(f"{count:,}" for count in (figures.served, figures.unanswered, figures.worse)),
                *map(duration, (figures.p50_s, figures.p99_s, figures.longest_wait_s or None)),
            )
            for phase, figures in report.timeline.phases.items()
        ]
        yield table_of(headings, rows)
    if report.errors:
        most_common = sorted(report.errors.items(), key=lambda error: -error[1])
        yield table_of(
            ("Failure", "#Requests"),
            [(description, f"{count:,}") for description, count in most_common],
        )


def _method_section(report: Report) -> Element:
    """Return the section "Method", which describes the load and the limits of the drill."""
    load = report.load
    limits = report.limits
    details = {"Scenario": report.scenario}
    if report.sessions:
        details["Duration"] = duration(report.timeline.seconds)
        details["Load"] = (
            f"{report.sessions:,} sessions, together {load.rate:g} {load.kind} per second"
        )
        details["Sent to"] = ", ".join(load.urls)
        if load.destination:
            details["Destination"] = load.destination
        details["Time-out"] = f"{load.timeout_s:g} s, after which a session tries another node"
    details["--max-gap"] = f"{limits.max_gap_s:g} s until a good response, with all attempts"
    details["--max-errors"] = (
        f"{limits.max_errors:,} server errors, or statuses of a worse class than the session had"
    )
    for address, silent_s in report.addresses_silent_s.items():
        details[address] = f"answered again after {silent_s:.1f} s, at another node"
    return section("Method", definition_list(details))


def _cluster(report: Report) -> Element:
    members = [
        (member.name, member.address, member.version or "unknown", member.state)
        for member in report.cluster.members
    ]
    backends = [
        # The state at the start is the first one in the backend's timeline.
        (
            name,
            address,
            next((change.state for change in report.timeline.backends.get(name, ())), "unknown"),
        )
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


def definition_list(facts: Mapping[str, str]) -> Element:
    """Return a definition list of names and their values."""
    pairs = ((tag("dt", name), tag("dd", value)) for name, value in facts.items())
    return tag("dl", *(element for pair in pairs for element in pair), class_="facts")


def table_of(
    headings: Sequence[str],
    rows: Sequence[Sequence[Cell]],
    *,
    kind: str = "plain",
    rows_max: int = ROWS_MAX,
    left_out: int = 0,
) -> Element:
    """Return a table that scrolls sideways if it is too wide.

    Args:
        headings: the column headings. A leading `#` marks a column of numbers, and is not shown.
        rows: the cells of each row.
        kind: the table's CSS class.
        rows_max: the most rows to show; a last row counts the others.
        left_out: the number of further rows that the caller has already dropped.
    """
    column_classes = ["number" if heading.startswith("#") else "text" for heading in headings]

    def row(cell_tag: str, cells: Iterable[Cell]) -> Element:
        pairs = zip(cells, column_classes, strict=True)
        return tag("tr", *(tag(cell_tag, cell, class_=css_class) for cell, css_class in pairs))

    body = [row("td", cells) for cells in rows[:rows_max]]
    if hidden_rows := left_out + len(rows[rows_max:]):
        body.append(
            tag(
                "tr",
                tag("td", f"and {hidden_rows:,} more", colspan=len(column_classes), class_="soft"),
            )
        )
    head = tag("thead", row("th", (heading.lstrip("#") for heading in headings)))
    return tag(
        "div", tag("table", head, tag("tbody", *body), class_=kind), class_="scrolls", tabindex=0
    )
