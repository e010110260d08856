"""The command line of `meshlb drill`.

Owns the options and the exit code. `scenarios` and whatever it needs are imported only when a drill
runs, so that `--help` stays quick; the options are named like the fields of `DrillOptions`.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from meshlb.cli.client import AdminClient, show_json, the_pool, the_pool_for
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError, echo
from meshlb.cli.identifiers import is_name, the_backend
from meshlb.cli.inspect import show
from meshlb.cli.options import NumberRange, admins_options, pool_option
from meshlb.records import dataclass
from meshlb.text.host_port import in_ascii

if TYPE_CHECKING:
    from meshlb.cli.drill.report import Report

DOCUMENT: Final = click.Path(dir_okay=False, readable=False, path_type=Path)

OPTIONS_OF_MACHINE: Final = ("sessions", "rate", "hold_s", "timeout_s", "max_gap_s", "max_errors")
"""The options that the scenario `machine` uses."""


def _shell_command(ctx: click.Context, param: click.Parameter, given: str | None) -> str:
    """Refuse an empty command, which a script passes when its variable is not set."""
    if given is not None and not given.strip():
        raise click.BadParameter("expected a shell command, but it is empty")
    return given or ""


@click.command()
@admins_options
@pool_option
@click.option(
    "--url",
    "urls",
    metavar="URL",
    multiple=True,
    help="The URL at which clients reach a node; repeat it for each node. Default: the listeners"
    " that the nodes report.",
)
@click.option("--sessions", default=50, show_default=True, type=click.IntRange(1, 1_000))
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
    type=NumberRange(1.0),
    help="Stop after this many seconds. Default: when the scenario ends, or at Ctrl-C.",
)
@click.option(
    "--hold",
    "hold_s",
    default=10.0,
    show_default=True,
    type=NumberRange(1.0, 3_600.0),
    help="Seconds for which the fault lasts.",
)
@click.option(
    "--timeout",
    "timeout_s",
    default=5.0,
    show_default=True,
    type=NumberRange(0.1, 600.0),
    help="Seconds that a session waits for an answer.",
)
@click.option(
    "--max-gap",
    "max_gap_s",
    default=10.0,
    show_default=True,
    type=NumberRange(0.01, 86_400.0),
    help="Fail if a session waits more seconds than this for a good response.",
)
@click.option(
    "--max-errors",
    default=0,
    show_default=True,
    type=click.IntRange(0),
    help="Fail if more responses than this are server errors, or worse than before the fault.",
)
@click.option(
    "--fault",
    metavar="COMMAND",
    callback=_shell_command,
    help="A shell command that causes the fault, such as 'ssh lb-2 systemctl kill meshlb'.",
)
@click.option(
    "--repair",
    metavar="COMMAND",
    callback=_shell_command,
    help="A shell command that undoes the fault. It runs after --hold, or however the drill ends.",
)
@click.option(
    "--command-timeout",
    "command_timeout_s",
    default=60.0,
    show_default=True,
    type=NumberRange(0.1, 86_400.0),
    help="Seconds after which either command is stopped, and the drill fails.",
)
@click.option("--report", "html", type=DOCUMENT, help="Write a report as one HTML page to FILE.")
@click.option("--junit", type=DOCUMENT, help="Write the checks as JUnit XML to FILE.")
@click.option("--title", default="", help="The heading of the reports.")
@click.option(
    "--websocket",
    metavar="PATH",
    default="",
    help="Open WebSockets to PATH instead of sending HTTP requests.",
)
@click.option(
    "--host",
    metavar="NAME",
    type=in_ascii,
    default="",
    help="The host name to send if --url has IP addresses; certificates must match it.",
)
@click.option("--path", metavar="PATH", default="", help="The path to request if --url has none.")
@click.option(
    "--cookie",
    metavar="NAME",
    default="",
    help="The cookie that identifies a session. Default: the one that the pool pins by.",
)
@click.option("--header", metavar="NAME", default="", help="The header that identifies a session.")
@click.option(
    "--backend-header",
    metavar="NAME",
    default="",
    help="The response header in which backends give their name; the drill checks it too.",
)
@click.argument(
    "scenario",
    default="watch",
    type=click.Choice(["watch", "drain", "maintenance", "machine"]),
)
@click.argument("backend", default="", metavar="[BACKEND|FILE]")
def drill(
    clients: Sequence[AdminClient],
    as_json: bool,
    pool: str | None,
    urls: Sequence[str],
    path: str,
    html: Path | None,
    junit: Path | None,
    title: str,
    **options: Any,
) -> None:
    """Prove that users would not notice a fault.

    Opens test sessions, sends their requests through random nodes, and reports the results.

    The scenario `watch` runs your commands --fault and --repair; without them it changes nothing,
    and you kill nodes or pull cables meanwhile. `drain` and `maintenance` do to BACKEND what the
    commands of that name do, and always undo it afterwards.
    `machine` touches neither the running nodes nor the network: it reads the configuration FILE,
    starts three nodes with the floating addresses in network namespaces, and cuts one of them off.

    Exits with 0 only if no session lost its backend without cause, got a worse response than
    before, or waited too long.
    """
    from meshlb.cli.drill.documents import Documents
    from meshlb.cli.drill.report import concluded

    _check_commands(options["scenario"], options["fault"], options["repair"])
    documents = Documents(html, junit, admins=[client.address for client in clients])
    blank = _blank_report(pool, title, options)
    try:
        if options["scenario"] == "machine":
            run = _prepare_machine(pool, options)
        else:
            run = _prepare(clients, pool, urls, path, options)
        documents.urls = run.urls
        # So a path that cannot be written stops the drill before its fault, and a drill that is
        # killed does not leave the report of an earlier one.
        documents.reserve(concluded(blank, "the drill has not finished"))
        found, problem = run.conduct()
        if found is None and not problem:
            raise click.Abort
        if found is None:
            raise NodeRefusedError(problem)
    except NodeRefusedError as error:
        documents.write(concluded(blank, error.format_message()))
        raise
    warnings = [*run.remarks, *filter(None, [run.untested]), *found.warnings]
    report = concluded(replace(found, title=title, warnings=warnings), problem)
    try:
        documents.write(report)
    finally:
        _print(report, run, as_json=as_json)
    if problem:
        raise NodeRefusedError(problem)
    raise click.exceptions.Exit(0 if report.passed else 1)


@dataclass(frozen=True, slots=True, kw_only=True)
class PreparedDrill:
    """A drill whose options have been checked against the nodes, or against the file."""

    conduct: Callable[[], "tuple[Report | None, str]"]
    urls: Sequence[str] = ()
    remarks: Sequence[str] = ()
    """Notes on how a simulated cluster differs from the configuration."""
    untested: str = ""
    """A warning if the sessions reach only some of the nodes."""


def _check_commands(scenario: str, fault: str, repair: str) -> None:
    if repair and not fault:
        raise click.UsageError("--repair undoes a fault: give --fault too")
    if fault and scenario != "watch":
        raise click.UsageError(f"the scenario {scenario!r} causes its own fault: leave out --fault")


def _blank_report(pool: str | None, title: str, options: dict[str, Any]) -> "Report":
    """Return all that can be reported of a drill which does not get to open its sessions."""
    from meshlb.cli.drill.report import not_begun, scenario_name
    from meshlb.testbed.judgement import Limits

    return not_begun(
        scenario=scenario_name(options["scenario"], options["backend"], options["fault"]),
        pool=pool or "",
        title=title,
        started_at=datetime.now(UTC).isoformat(timespec="milliseconds"),
        limits=Limits(max_gap_s=options["max_gap_s"], max_errors=options["max_errors"]),
    )


def _prepare(
    clients: Sequence[AdminClient],
    pool: str | None,
    urls: Sequence[str],
    path: str,
    options: dict[str, Any],
) -> PreparedDrill:
    """Prepare a drill of the running cluster."""
    from meshlb.cli.drill.nodes import listener_urls, parse_urls, site, with_path
    from meshlb.cli.drill.report import partial_trial
    from meshlb.cli.drill.scenarios import DrillOptions, conduct

    if not is_name(options["backend"]):
        pool, options["backend"] = the_backend(clients[0], pool, options["backend"])
    plan = DrillOptions(urls=with_path(parse_urls(urls) or listener_urls(clients), path), **options)
    if len(clients[0].ask("/v1/pools")["pools"]) > 1:
        url = site(plan.urls[0], plan.host, plan.websocket)
        pool = _pool_for(clients[0], url, named=pool, backend=plan.backend)
    untested = partial_trial(len(plan.urls), _members(clients[0], plan.urls))
    if untested and not urls:
        echo(f"meshlb: {untested}", err=True)
    return PreparedDrill(
        conduct=partial(conduct, plan, clients, the_pool(clients[0], pool)),
        urls=[str(url) for url in plan.urls],
        untested=untested,
    )


def _pool_for(client: AdminClient, url: str, *, named: str | None, backend: str) -> str:
    """Return the pool to test, of a node that has several.

    Raises:
        CommandUsageError: it is not clear which, or new sessions for `url` go to several.
    """
    for route in client.ask("/v1/routes", url=url)["routes"]:
        versions = route["split"]["pools"] if route.get("split") else ()
        taking = [version["name"] for version in versions if version["share"]]
        if len(taking) > 1 and named in (None, *taking):
            raise CommandUsageError(
                f"a drill tests one pool, but this route splits its sessions: {', '.join(taking)};"
                " choose a route to one pool with --path or --host, or give one pool all weight"
            )
        if len(taking) == 1 and named is None:
            return str(taking[0])
    try:
        return named or the_pool_for(client, url)
    except CommandUsageError:
        if not backend:
            raise
        return the_pool(client, None, backend=backend)


def _prepare_machine(pool: str | None, options: dict[str, Any]) -> PreparedDrill:
    """Prepare the scenario `machine`, whose argument is a file."""
    from meshlb.cli.drill.machine_loss import conduct, read
    from meshlb.cli.drill.scenarios import DrillOptions

    if not options["backend"]:
        raise click.UsageError("the scenario 'machine' needs the configuration FILE of a node")
    trial = read(Path(options["backend"]), pool)
    plan = partial(DrillOptions, **{name: options[name] for name in OPTIONS_OF_MACHINE})
    return PreparedDrill(conduct=partial(conduct, trial, plan), remarks=trial.remarks)


def _print(report: "Report", run: PreparedDrill, *, as_json: bool) -> None:
    from meshlb.cli.drill.report import lines

    if as_json:
        show_json(asdict(report))
        return
    for line in lines(report, untested=run.untested):
        show.line(line)


def _members(client: AdminClient, urls: Sequence[Any]) -> int:
    """Return the number of live members; 0 if a URL has a host name, which may lead to all."""
    if not all(url.host.replace(".", "").isdigit() or ":" in url.host for url in urls):
        return 0
    members = client.ask("/v1/members")["members"]
    return sum(member["state"] in ("alive", "suspect") for member in members)
