"""The command line of `meshlb drill`, which tests whether users would notice a fault.

The options are named like the fields of `DrillOptions`. Most of the drill's modules are imported
inside functions, so that `--help` stays quick.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from meshlb.cli import json_result, plain_text
from meshlb.cli.client import AdminClient, ClientTls
from meshlb.cli.drill.traffic_flags import SESSIONS_MAX, shell_command, traffic_flags
from meshlb.cli.exit_codes import NodeRefusedError, echo
from meshlb.cli.options import (
    NumberRange,
    SecondsRange,
    multi_admin_options,
    pool_option,
    read_token,
)
from meshlb.records import dataclass
lazy from meshlb.cli.drill.documents import ReportFiles
lazy from meshlb.cli.drill.installation import InstallationDrill
lazy from meshlb.cli.drill.options import DrillOptions
lazy from meshlb.cli.drill.preparation import (
    blank_report,
    check_commands,
    prepare_options,
    untested_nodes_warning,
)
lazy from meshlb.cli.drill.report import installation_lines, report_lines, with_steps_check
lazy from meshlb.cli.drill.scenarios import run_drill

if TYPE_CHECKING:
    from meshlb.cli.drill.scenarios import DrillOutcome

REPORT_PATH: Final = click.Path(dir_okay=False, readable=False, path_type=Path)

USED_BY_MACHINE: Final = (
    *("sessions", "rate", "hold_s", "timeout_s", "await_return"),
    *("max_gap_s", "max_gap_for", "max_errors"),
)
"""The options that the scenario `machine` (the loss of a simulated machine) uses."""

ALSO_FOR_MACHINE: Final = ("scenario", "backend", "pool", "as_json", "html", "junit", "title")
"""The other parameters that `machine` accepts."""


@click.command()
@multi_admin_options
@pool_option
@click.option(
    "--url",
    "urls",
    metavar="URL",
    multiple=True,
    help="The URL at which clients reach a node: http, https, tcp, tls, udp, redis or rediss."
    " Give one with the site's name, or one for each address. Default: the listeners that the nodes"
    " report.",
)
@click.option(
    "--sessions",
    default=50,
    show_default=True,
    type=click.IntRange(1, SESSIONS_MAX),
    help="The number of simulated sessions.",
)
@click.option(
    "--rate",
    default=20.0,
    show_default=True,
    type=NumberRange(0.1, 500.0),
    help="Requests per second, for all sessions together.",
)
@click.option(
    "--seconds",
    default=math.inf,
    type=SecondsRange(1.0),
    help="Stop after this many seconds. Default: when the scenario ends, or at Ctrl-C.",
)
@click.option(
    "--hold",
    "hold_s",
    default=10.0,
    show_default=True,
    type=SecondsRange(1.0, 3_600.0),
    help="Seconds for which the fault lasts.",
)
@click.option(
    "--timeout",
    "timeout_s",
    default=5.0,
    show_default=True,
    type=SecondsRange(0.1, 600.0),
    help="Seconds that a session waits for an answer.",
)
@click.option(
    "--max-gap",
    "max_gap_s",
    default=10.0,
    show_default=True,
    type=SecondsRange(0.01, 86_400.0),
    help="Fail if a session waits more seconds than this for a good response.",
)
@click.option(
    "--max-gap-for",
    default="sessions",
    show_default=True,
    type=click.Choice(["sessions", "next-address", "same-address"]),
    help="The kind of client to which --max-gap applies. The sessions are always checked, and try"
    " another node after any failure. A next-address client moves on only if it cannot connect."
    " A same-address client never does.",
)
@click.option(
    "--max-errors",
    default=0,
    show_default=True,
    type=click.IntRange(0),
    help="Fail if more responses than this are server errors, or worse than before the fault."
    " Worse are a refusal, a mismatch with --expect, a new 4xx, and a redirect after a 2xx.",
)
@click.option(
    "--fault",
    metavar="COMMAND",
    callback=shell_command,
    help="A shell command that causes the fault, such as 'ssh lb-2 systemctl kill meshlb'.",
)
@click.option(
    "--repair",
    metavar="COMMAND",
    callback=shell_command,
    help="A shell command that undoes the fault. It runs after --hold, or however the drill ends.",
)
@click.option(
    "--command-timeout",
    "command_timeout_s",
    default=60.0,
    show_default=True,
    type=SecondsRange(0.1, 86_400.0),
    help="Seconds after which either command is stopped, and the drill fails.",
)
@click.option(
    "--await-return",
    is_flag=True,
    help="After the repair, go on until floating addresses have moved back, for up to two minutes.",
)
@click.option("--report", "html", type=REPORT_PATH, help="Write a report as one HTML page to FILE.")
@click.option("--junit", type=REPORT_PATH, help="Write the checks as JUnit XML to FILE.")
@click.option("--title", default="", help="The heading of the reports.")
@traffic_flags
@click.argument(
    "scenario",
    default="watch",
    type=click.Choice(["watch", "drain", "maintenance", "machine", "file"]),
)
@click.argument("backend", default="", metavar="[BACKEND|FILE]")
def drill(clients: Sequence[AdminClient], as_json: bool, **options: Any) -> None:
    """Prove that users would not notice a fault.

    Opens test sessions, sends their requests through random nodes, and reports the results.

    The scenario `watch` runs your commands --fault and --repair; without them it changes nothing,
    and you kill nodes or pull cables meanwhile. `drain` and `maintenance` do to BACKEND what the
    commands of that name do, and always undo it afterwards.
    `machine` touches neither the running nodes nor the network: it reads the configuration FILE,
    starts three nodes with the floating addresses in network namespaces, and cuts one of them off.
    `file` reads several kinds of traffic and several faults from FILE, and gives one verdict.

    A [[fault]] of that file has `command`, `drain` or `maintenance`, and may have `repair`, `hold`,
    `seconds`, `command_timeout`, `await_return`, `max_gap` and `max_errors`; of two limits the
    higher applies. Relative paths begin at the file's folder, except in commands.

    The token needs the role `read`, or `steer` for `drain` and `maintenance`. At a Redis port, the
    drill writes keys that begin with meshlb:drill- and expire after two hours. --json has the
    verdict in `passed` and `checks`; for a file, `drills` has a report for each row.

    Exits with 0 only if no session lost its backend without cause, got a worse response than
    before, or waited too long.
    """
    run = _run_file if options["scenario"] == "file" else _run_one
    raise click.exceptions.Exit(0 if run(clients, options, as_json=as_json) else 1)


def _run_file(
    admin_clients: Sequence[AdminClient], options: dict[str, Any], *, as_json: bool
) -> bool:
    """Run the drills of a file, and return whether all have passed.

    An `InstallationDrill` runs one drill for each pair of a fault and a kind of traffic.
    """
    from meshlb.cli.drill.drill_file import ADMIN_KEYS, read

    # The positional argument `backend` holds the FILE in this scenario.
    if not options["backend"]:
        raise click.UsageError("the scenario 'file' needs the FILE that describes the drill")
    path = Path(options["backend"])
    ctx = click.get_current_context()
    drill_file = read(path, ctx)
    if drill_file.faults and (options["fault"] or options["repair"]):
        raise click.UsageError(f"{path} has its own faults: leave out --fault and --repair")

    # The options that all drills share. A [[fault]] table may set its own scenario and backend.
    common_options = {**options, **drill_file.common, "scenario": "watch", "backend": ""}
    admin_addresses, token_file, *tls_files = (
        common_options.pop(name, ctx.params[name]) for name in ADMIN_KEYS
    )
    report_files = ReportFiles(
        common_options.pop("html"), common_options.pop("junit"), admins=admin_addresses
    )
    title = common_options.pop("title") or path.name
    installation_drill = InstallationDrill(drill_file, common_options, title)
    report_files.write_provisional(installation_drill.report())

    try:
        # The clients were made before the file was read, so replace them if it has admin options.
        if drill_file.common.keys() & set(ADMIN_KEYS):
            token = None if token_file is None else read_token(token_file)
            tls = ClientTls(*tls_files)
            if not (tls.cert or tls.key):
                # Keep any client certificate that the local node's environment file has named.
                tls = admin_clients[0].tls._replace(ca=tls.ca)
            admin_clients = [
                AdminClient(address, token=token, tls=tls, for_programs=as_json)
                for address in admin_addresses
            ]
        report = installation_drill.run(admin_clients, report_files)
    except click.ClickException as error:
        report_files.write(installation_drill.report(error.format_message()))
        raise

    # Print the result even if a report file cannot be written.
    try:
        report_files.write(report)
    finally:
        _print(asdict(report), installation_lines(report_files.redacted(report)), as_json=as_json)
    return report.passed


def _run_one(
    admin_clients: Sequence[AdminClient], options: dict[str, Any], *, as_json: bool
) -> bool:
    """Run the drill of the command line, and return whether it has passed."""
    check_commands(options)
    html, junit, title = map(options.pop, ("html", "junit", "title"))
    report_files = ReportFiles(html, junit, admins=[client.address for client in admin_clients])
    empty_report = blank_report(title, options)

    try:
        is_simulated = options["scenario"] == "machine"
        prepared = _prepare_machine(options) if is_simulated else _prepare(admin_clients, options)
        report_files.urls = prepared.urls
        # Write a placeholder now: an unwritable path then stops the drill before its fault, and a
        # killed drill does not leave an earlier drill's report behind.
        report_files.write_provisional(with_steps_check(empty_report, "the drill has not finished"))
        outcome = prepared.run()
        if not outcome.reports:
            # The drill has ended before its sessions were open: it has failed, or was interrupted.
            raise NodeRefusedError(outcome.problem) if outcome.problem else click.Abort
    except NodeRefusedError as error:
        report_files.write(with_steps_check(empty_report, error.format_message()))
        raise

    (traffic_report,) = outcome.reports
    problem = outcome.problem
    warnings = [
        *prepared.remarks,
        *filter(None, [prepared.coverage_warning]),
        *traffic_report.warnings,
    ]
    # The last check, "steps", fails if the drill could not do or undo something.
    report = with_steps_check(replace(traffic_report, title=title, warnings=warnings), problem)
    # Print the result even if a report file cannot be written.
    try:
        report_files.write(report)
    finally:
        _print(
            asdict(report),
            report_lines(report, coverage_warning=prepared.coverage_warning),
            as_json=as_json,
        )
    if problem:
        raise NodeRefusedError(problem)
    return report.passed


@dataclass(frozen=True, slots=True, kw_only=True)
class PreparedDrill:
    """A drill whose options have been checked against the nodes, or against the file."""

    run: Callable[[], DrillOutcome]
    """Runs the drill."""
    urls: Sequence[str] = ()
    """The sessions' URLs, whose logins and queries must stay out of the report files."""
    remarks: Sequence[str] = ()
    """Notes on how a simulated cluster differs from the configuration."""
    coverage_warning: str = ""
    """A warning if the sessions reach only some of the nodes; otherwise empty."""


def _prepare(admin_clients: Sequence[AdminClient], options: dict[str, Any]) -> PreparedDrill:
    """Prepare a drill of the running cluster."""
    drill_options = prepare_options(admin_clients, options)
    coverage_warning = untested_nodes_warning(admin_clients[0], drill_options)
    if coverage_warning and not options["urls"]:
        echo(f"meshlb: {coverage_warning}", err=True)
    urls = [str(url) for url in drill_options.urls]
    return PreparedDrill(
        run=partial(run_drill, [drill_options], admin_clients),
        urls=urls,
        coverage_warning=coverage_warning,
    )


def _prepare_machine(options: dict[str, Any]) -> PreparedDrill:
    """Prepare the scenario `machine`, whose argument `backend` names a configuration file."""
    from meshlb.cli.drill.machine_loss import read, run_machine_drill

    if not options["backend"]:
        raise click.UsageError("the scenario 'machine' needs the configuration FILE of a node")
    ctx = click.get_current_context()
    if unused := [
        param.opts[0]
        for param in ctx.command.params
        if param.name not in (*USED_BY_MACHINE, *ALSO_FOR_MACHINE)
        and ctx.get_parameter_source(str(param.name)) is click.core.ParameterSource.COMMANDLINE
    ]:
        raise click.UsageError(
            "the scenario 'machine' sends its own HTTP requests to its own backends, and causes its"
            f" own fault: leave out {', '.join(unused)}"
        )
    config = read(Path(options["backend"]), options["pool"])
    make_options = partial(DrillOptions, **{name: options[name] for name in USED_BY_MACHINE})
    return PreparedDrill(
        run=partial(run_machine_drill, config, make_options), remarks=config.remarks
    )


def _print(fields: dict[str, Any], lines: Sequence[str], *, as_json: bool) -> None:
    """Print a report: its `fields` as JSON, or else its `lines` of text."""
    if as_json:
        json_result.add_fields(fields)
        return
    for line in lines:
        plain_text.print_line(line)
