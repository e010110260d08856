"""The command `meshlb rollout`: its options, its report and its exit code."""

import signal
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import click

from meshlb.cli import json_result
from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError, echo, print_error
from meshlb.cli.options import NumberRange, duration_option, multi_admin_options, pool_option
from meshlb.text.digits import whole_number
lazy from meshlb.cli.drill.documents import open_report
lazy from meshlb.cli.drill.nodes import redact_url
lazy from meshlb.cli.rollout.assembly import run_rollout
lazy from meshlb.cli.rollout.report import (
    EXIT_CODES,
    Narrator,
    RolloutReport,
    RolloutStopError,
    html_page,
)

DEFAULTS: Final = {
    "steps": (5, 25, 50, 100),
    "drain": 60.0,
    "move": 10.0,
    "command_timeout": 1_800.0,
    "observe": 30.0,
    "timeout": 300.0,
}
"""The defaults of options; durations are in seconds.

They are not given to click, so that `_check_options` can tell which options the user has set.
"""

ONLY_ROLLING: Final = ("pool", "rollback", "drain", "move", "cut_after", "command_timeout")
"""The options that go with `--deploy`, but not with `--canary`."""


def _parse_percents(
    ctx: click.Context, param: click.Parameter, text: str | None
) -> list[int] | None:
    if text is None:
        return None
    # An invalid number becomes 0, which is refused below.
    percents = [
        whole_number(word.strip(), at_least=1, at_most=100) or 0 for word in text.split(",")
    ]
    if not all(percents) or percents != sorted(set(percents)):
        raise click.BadParameter("expected rising percentages from 1 to 100, such as 5,50,100")
    return percents


@click.command()
@multi_admin_options
@pool_option
@click.option(
    "--deploy",
    metavar="COMMAND",
    help="Install the release at $MESHLB_BACKEND."
    " The shell also has MESHLB_POOL, and MESHLB_BACKEND_ADDRESS, _HOST and _PORT. The"
    " output is shown only after a failure.",
)
@click.option(
    "--rollback",
    metavar="COMMAND",
    help="Install the old release there again."
    " After a failure this runs for each backend that got the release, the latest first.",
)
@duration_option("--drain", help_text="How long a backend keeps its sessions; 1m by default.")
@duration_option("--move", help_text="The time over which they move after that; 10s by default.")
@duration_option(
    "--cut-after",
    help_text="After the move, let event streams and other requests run this long, and then cut"
    " those that are left. By default, event streams end with the move, and no request is cut.",
)
@duration_option("--command-timeout", help_text="How long a command may take; 30m by default.")
@click.option("--canary", metavar="POOL", help="Raise this pool's share of its split.")
@click.option(
    "--steps",
    metavar="PERCENTS",
    callback=_parse_percents,
    help="Its shares; 5,25,50,100 by default.",
)
@duration_option("--observe", help_text="Watch each step at least this long; 30s by default.")
@duration_option(
    "--timeout",
    help_text="How long to wait for last requests, health checks or traffic; 5m by default.",
)
@click.option(
    "--min-requests",
    default=50,
    show_default=True,
    type=click.IntRange(0),
    help="The requests, connections or flows that a step must serve."
    " An open connection counts again for each second in which the backend sends something."
    " A backend with too few gets up to half of the next one's sessions. The last backend"
    " and backups may end as `unjudged` once the release has passed elsewhere. With 0, a release"
    " can pass by its health checks alone, as a quiet site needs.",
)
@click.option(
    "--max-errors",
    default=1.0,
    show_default=True,
    type=NumberRange(0, 100),
    help="By how many percentage points failures may exceed those of the old release.",
)
@click.option(
    "--max-refusals",
    default=5.0,
    show_default=True,
    type=NumberRange(0, 100),
    help="By how many percentage points 4xx statuses may exceed those of the old release."
    " 401 and 403 may grow by 50, redirects by 40, and WebSockets that the backend ends by 20."
    " Raise it if the 404s of scanners stop a good release.",
)
@click.option(
    "--max-slowdown",
    default=2.0,
    show_default=True,
    type=NumberRange(1),
    help="How many times as long as the old release's its responses may take."
    " TCP and UDP have no response times.",
)
@click.option("--ignore", metavar="NODE", multiple=True, help="Do not wait for this node.")
@click.option("--dry-run", is_flag=True, help="Show the steps, and change nothing.")
@click.option(
    "--restart",
    is_flag=True,
    help="Do not continue an interrupted rollout."
    " Use this if the same command line now installs another release.",
)
@click.option(
    "--report",
    "html",
    type=click.Path(dir_okay=False, readable=False, path_type=Path),
    help="Write a report as one HTML page to FILE.",
)
@click.argument("backends", metavar="[BACKEND]...", nargs=-1)
def rollout(clients: Sequence[AdminClient], as_json: bool, html: Path | None, **flags: Any) -> int:
    """Deploy a release step by step, and stop if it is bad.

    With --deploy './deploy "$MESHLB_BACKEND"', each backend of the pool, or each BACKEND, is
    drained, gets the release, and returns to service. With --canary, a pool that has the release
    gets more and more of the new sessions.

    Each step compares errors and response times with those of the old release. One that is worse
    (exit code 1) is taken out of service. So is one with too little traffic (3), unless it has
    users. After an interruption, repeat the command to go on.

    Both releases are also compared with the pool before the rollout, as a migration may break what
    they share. If only the old one has got worse, the rollout stops with the new one in service.
    The last backend that serves is never drained, and one that you have taken out of service is
    skipped. The exit code is 4 if a node has not answered; with --admin for several nodes, the
    rollout survives the loss of one.

    --json prints `outcome`, `reason`, `steps`, `moved`, `warnings` and `events`. The outcome is
    `passed` or `planned` (exit code 0), `failed` or `stopped` (1), `inconclusive` or `timeout` (3),
    `unknown` (4) or `interrupted` (130).
    """
    _check_options(flags)
    options = flags | {name: value for name, value in DEFAULTS.items() if flags[name] is None}
    report = RolloutReport(title="Rollout", options=_options_for_report(options))
    # Write a first report now, so that a rollout that is killed does not leave the report of an
    # earlier one behind. That does not apply to a pipe or a device.
    if html is not None and (html.is_file() or not html.exists()):
        _write_report(html, report)
    # Treat these signals like Ctrl-C, unless they are ignored, as under nohup.
    for signal_number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signal_number) is not signal.SIG_IGN:
            signal.signal(signal_number, signal.default_int_handler)

    refusal_code = ""
    try:
        report.reason = run_rollout(clients, Narrator(report, to_stderr=as_json), options)
        report.outcome = "planned" if options["dry_run"] else "passed"
    except RolloutStopError as stop:
        report.outcome = stop.outcome
        report.reason = str(stop)
    except NodeRefusedError as refusal:
        report.outcome = "stopped"
        report.reason = refusal.message
        refusal_code = refusal.code or refusal.default_code
    except KeyboardInterrupt:
        report.outcome = "interrupted"

    # An admin address may contain a password, which must not end up in the report.
    for client in clients:
        report.reason = report.reason.replace(client.address, redact_url(client.address))
    exit_code = EXIT_CODES[report.outcome]
    try:
        if html is not None:
            _write_report(html, report)
    finally:
        if as_json:
            json_result.add_fields(asdict(report))
        if exit_code and not refusal_code:
            print_error(f"{report.outcome}: {report.reason}")
        elif not (exit_code or as_json):
            echo(f"{report.outcome}: {report.reason}")
    if refusal_code:
        raise NodeRefusedError(f"{report.outcome}: {report.reason}", code=refusal_code)
    return exit_code


def _check_options(flags: dict[str, Any]) -> None:
    """Refuse options that do not go together."""
    if bool((flags["deploy"] or "").strip()) == bool(flags["canary"]):
        raise CommandUsageError("give either --deploy COMMAND or --canary POOL")
    if flags["canary"] and flags["backends"]:
        raise CommandUsageError("--canary is for a whole pool; name no BACKEND")
    misplaced: tuple[str, ...]
    if flags["canary"]:
        other_form = "--deploy"
        misplaced = ONLY_ROLLING
    else:
        other_form = "--canary"
        misplaced = ("steps",)
    for name in misplaced:
        if flags[name] is not None:
            raise CommandUsageError(f"--{name.replace('_', '-')} is only of use with {other_form}")


def _options_for_report(options: dict[str, Any]) -> dict[str, str]:
    """Return the thresholds and times in use, as text by option, for the report."""
    units = {"min_requests": "", "max_errors": " %", "max_refusals": " %", "max_slowdown": " times"}
    durations = ("observe", "timeout", *(() if options["canary"] else ("drain", "move")))
    units |= dict.fromkeys(durations, " s")
    if options["cut_after"] is not None:
        units["cut_after"] = " s"
    return {
        f"--{name.replace('_', '-')}": f"{options[name]:g}{unit}" for name, unit in units.items()
    }


def _write_report(path: Path, report: RolloutReport) -> None:
    try:
        with open(path, "w", encoding="utf-8", opener=open_report) as file:
            json_result.note_change()
            file.write(html_page(report))
    except OSError as error:
        raise CommandUsageError(f"cannot write the report {path}: {error.strerror}") from None
