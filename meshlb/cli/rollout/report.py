"""Reports what a rollout has done and found: as lines of progress, as JSON, and as an HTML page.

None of them has the arguments or the output of the user's commands, which may hold secrets.
"""

import time
from contextlib import suppress
from dataclasses import field
from typing import Final

from meshlb import __version__
from meshlb.cli.drill.markup import tag
from meshlb.cli.drill.page import definition_list, document, section, table_of
from meshlb.cli.exit_codes import INTERRUPTED_EXIT_CODE, echo
from meshlb.records import dataclass
from meshlb.views import iso_time

EXIT_CODES: Final = {
    "passed": 0,
    "planned": 0,
    "failed": 1,
    "stopped": 1,
    "inconclusive": 3,
    "timeout": 3,
    "unknown": 4,
    "interrupted": INTERRUPTED_EXIT_CODE,
}
"""The exit code for each outcome; "unknown" means that a node has not answered."""

PRINT_EVERY_S: Final = 5.0
"""How often to print what the rollout is waiting for."""


class RolloutStopError(Exception):
    """The rollout cannot go on; `outcome` is one of `EXIT_CODES`."""

    def __init__(self, outcome: str, reason: str) -> None:
        super().__init__(reason)
        self.outcome = outcome


class BadReleaseError(RolloutStopError):
    """The release has not passed, and has to be taken out of service."""

    def __init__(self, outcome: str, reason: str, *, backend: str = "") -> None:
        """Name in `backend` the one at fault, if known; it may have passed an earlier step."""
        super().__init__(outcome, reason)
        self.backend = backend


class ScarceTrafficError(BadReleaseError):
    """A step has shown no fault, but had too little traffic to pass.

    Sessions that are already on the new release are not moved back for this.
    """


@dataclass(frozen=True, slots=True)
class RolloutStep:
    """The result for one backend, or for one share of a canary."""

    name: str
    result: str
    found: str
    """The figures or the reason behind the result, as a sentence."""


@dataclass(slots=True, kw_only=True)
class RolloutReport:
    """The result of a rollout; `--json` prints these fields."""

    title: str
    options: dict[str, str]
    outcome: str = "interrupted"
    reason: str = "the rollout has not finished"
    steps: list[RolloutStep] = field(default_factory=list)
    moved: int = 0
    """The number of sessions that have moved to other backends."""
    warnings: list[str] = field(default_factory=list)
    events: list[dict[str, str]] = field(default_factory=list)
    started_at: str = field(default_factory=lambda: iso_time(time.time()))
    version: str = __version__


class Narrator:
    """Prints the progress of a rollout, and records it in `report`."""

    def __init__(self, report: RolloutReport, *, to_stderr: bool) -> None:
        self.report = report
        self._to_stderr = to_stderr
        self._printed_at = time.monotonic()

    def record_event(self, text: str) -> None:
        """Record an event."""
        self.report.events.append({"at": iso_time(time.time()), "text": text})
        self._print(text)

    def record_step(self, name: str, result: str, detail: str) -> None:
        """Record the result of a step."""
        self.report.steps.append(RolloutStep(name, result, detail))
        self.record_event(f"{name}: {result}: {detail}")

    def warn(self, text: str) -> None:
        """Record a warning, once."""
        if text not in self.report.warnings:
            self.report.warnings.append(text)
            self._print(f"warning: {text}")

    def waiting(self, text: str) -> None:
        """Print the state of a wait, unless a line has just been printed."""
        if time.monotonic() >= self._printed_at + PRINT_EVERY_S:
            self._print(text)

    def _print(self, text: str) -> None:
        self._printed_at = time.monotonic()
        with suppress(OSError):  # A lost terminal must not stop a rollback.
            echo(text, err=self._to_stderr)


def html_page(report: RolloutReport) -> str:
    """Return the report as one HTML page."""
    colours = {"passed": "good", "failed": "bad", "inconclusive": "bad"}
    steps = [
        (tag("b", step.result, class_=colours.get(step.result, "soft")), step.name, step.found)
        for step in report.steps
    ]
    # The timestamps are ISO 8601: [:10] is the date, and [11:19] the time of day.
    events = [(event["at"][11:19], event["text"]) for event in report.events]
    verdict = report.outcome.capitalize()
    started = report.started_at[:19].replace("T", " ")
    return document(
        section("Steps", table_of(("Result", "Step", "Found"), steps, rows_max=len(steps))),
        section("Events", table_of(("UTC", "Event"), events, rows_max=len(events))),
        section("Method", definition_list(report.options)),
        title=f"{verdict}: {report.title} – meshlb rollout, {started[:10]}",
        kind="meshlb rollout",
        heading=report.title,
        circumstances=(f"{started} UTC", f"meshlb {report.version}"),
        verdict=verdict,
        passed=not EXIT_CODES[report.outcome],
        summary=(f"Result: {report.reason}.", f"Sessions moved: {report.moved:,}."),
        warnings=report.warnings,
    )
