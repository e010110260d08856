"""Writes the report files of a drill: an HTML page for people, and JUnit XML for CI.

These files must hold no secret. A report has no cookies, no tokens, and neither the arguments nor
the output of commands. This module also removes logins and queries from the URLs in its errors.

A `Report` is the result of one drill, and an `InstallationReport` that of all drills of a file.
"""

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

from meshlb.cli import json_result
from meshlb.cli.drill.markup import tag
from meshlb.cli.drill.nodes import redact_url
from meshlb.cli.drill.page import page
from meshlb.cli.drill.report import CHECKS, InstallationReport, Report, report_lines
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.files.foreign_paths import target_to_write


class ReportFiles:
    """The files of `--report` and `--junit`.

    `urls` are the drill's URLs, which are redacted in errors; the caller sets them once known.
    """

    def __init__(self, html: Path | None, junit: Path | None, *, admins: Sequence[str]) -> None:
        """Prepare the files without writing them; `admins` are the addresses of `--admin`.

        Raises:
            CommandUsageError: both options name the same file.
        """
        if html and junit and html.resolve() == junit.resolve():
            raise CommandUsageError(
                f"--report and --junit both name {html}; give each its own file"
            )
        self.urls: Sequence[str] = ()
        self._admin_addresses = admins
        self._files = [
            (path, render) for path, render in ((html, page), (junit, junit_xml)) if path
        ]
        """The path of each requested file, with the function that renders a report for it."""

    def write_provisional(self, placeholder: Report | InstallationReport) -> None:
        """Write a provisional report. Pipes are skipped, as they cannot be overwritten later."""
        self._write(placeholder, skip_pipes=True)

    def write(self, report: Report | InstallationReport) -> None:
        """Write the final report to all files that can be written.

        Raises:
            CommandUsageError: one of the files cannot be written.
        """
        self._write(report, skip_pipes=False)

    def redacted(self, report: InstallationReport) -> InstallationReport:
        """Return the report of a drill file without its secrets."""
        addresses = [*self.urls, *self._admin_addresses]
        return replace(
            report, drills=[without_secrets(drill, addresses) for drill in report.drills]
        )

    def _write(self, report: Report | InstallationReport, *, skip_pipes: bool) -> None:
        failures = []
        if isinstance(report, Report):
            report = without_secrets(report, [*self.urls, *self._admin_addresses])
        else:
            report = self.redacted(report)
        for path, render in self._files:
            try:
                if not skip_pipes or path.is_file() or not path.exists():
                    with open(path, "w", encoding="utf-8", opener=open_report) as file:
                        json_result.note_change()
                        file.write(render(report))
            except OSError as error:
                failures.append(f"cannot write the report {path}: {error.strerror}")
        if failures:
            raise CommandUsageError("; ".join(failures))


def open_report(path: str, flags: int) -> int:
    """Open a report file and return its descriptor; this is an `opener` for `open`.

    The node's user may have planted a symlink at the path, for example in the log folder. So links
    are resolved and checked by `target_to_write`, except for paths such as /dev/stdout.
    """
    if not path.startswith(("/dev/std", "/dev/fd/", "/proc/")):
        target = target_to_write(Path(path))
        if not target.startswith("/proc/"):  # A link to a pipe has no target that can be opened.
            path = target
            flags = flags | os.O_NOFOLLOW
    return os.open(path, flags, 0o666)


def without_secrets(report: Report, addresses: Sequence[str]) -> Report:
    """Return the report without the logins and queries of `addresses` in its errors and checks."""

    # Replace longer addresses first, because they may contain shorter ones.
    def redact(text: str) -> str:
        for address in sorted(addresses, key=len, reverse=True):
            text = text.replace(address, redact_url(address))
        return text

    # Errors that differed only in a secret become one kind of error, so add up their counts.
    errors: dict[str, int] = {}
    for description, count in report.errors.items():
        errors[redact(description)] = errors.get(redact(description), 0) + count
    checks = [replace(check, found=redact(check.found)) for check in report.checks]
    return replace(report, errors=errors, checks=checks)


def junit_xml(report: Report | InstallationReport) -> str:
    """Return a test suite for each drill, with a test case for each check."""
    drills = [report] if isinstance(report, Report) else report.drills
    suites = tag("testsuites", *map(_suite, drills), name="meshlb drill", **_totals(drills))
    ElementTree.indent(suites)
    return f'<?xml version="1.0" encoding="utf-8"?>\n{ElementTree.tostring(suites, "unicode")}\n'


def _suite(report: Report) -> ElementTree.Element:
    """Return the `testsuite` element for one drill."""
    cases = []
    for check in report.checks:
        details = f"expected: {check.limit}\nfound: {check.found}"
        outcome = (
            tag("system-out", details)
            if check.passed
            else tag("failure", details, message=check.found, type=check.name)
        )
        suite_name = f"meshlb drill: {report.heading}"
        cases.append(
            tag("testcase", outcome, name=CHECKS[check.name], classname=suite_name, time=0)
        )

    properties = {
        "version": report.version,
        "cluster": report.cluster.name or "",
        "pool": report.pool,
        "max_gap_s": report.limits.max_gap_s,
        "max_errors": report.limits.max_errors,
        **{
            f"{kind.replace('-', '_')}_wait_s": wait.seconds
            for kind, wait in report.client_waits.items()
        },
        "dead_addresses": " ".join(dead_address.address for dead_address in report.dead_addresses),
    }
    return tag(
        "testsuite",
        tag(
            "properties",
            *(tag("property", name=name, value=value) for name, value in properties.items()),
        ),
        *cases,
        tag("system-out", "\n".join(report_lines(report)) if report.sessions else ""),
        name=report.heading,
        timestamp=report.started_at[: len("2000-01-01T00:00:00")],
        skipped=0,
        **_totals([report]),
    )


def _totals(drills: Sequence[Report]) -> dict[str, float]:
    """Return the attributes in which JUnit XML sums up a suite, or all suites."""
    checks = [check for drill in drills for check in drill.checks]
    return {
        "tests": len(checks),
        "failures": sum(not check.passed for check in checks),
        "errors": 0,
        # The drills of one fault run at the same time, so count each start time only once.
        "time": sum({drill.started_at: drill.timeline.seconds for drill in drills}.values()),
    }
