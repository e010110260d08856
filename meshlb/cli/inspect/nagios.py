"""`meshlb status --nagios`: makes the command behave as a Nagios plugin.

It prints one line and sets the exit code as the Monitoring Plugins' guidelines say.
"""

from typing import Any, Final

import click

from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import NodeTimeoutError, NodeUnreachableError
from meshlb.cli.inspect import health
from meshlb.cli.queries import fetch_status
from meshlb.monitoring.findings.finding import ERROR
from meshlb.text.terminal import legible

STATES: Final = ("OK", "WARNING", "CRITICAL", "UNKNOWN")
OK, WARNING, CRITICAL, UNKNOWN = range(4)
"""The plugin's states, which are its exit codes and the indexes into `STATES`."""

TEXT_BYTES_MAX: Final = 800
"""The most bytes of text. NRPE 2 passes on 1,024 bytes, and the performance data come last."""


class PluginCommand(click.Command):
    """A command that, with `--nagios`, also reports its own errors as plugin results."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Report wrong arguments as UNKNOWN; their usual exit code would mean CRITICAL."""
        is_plugin = "--nagios" in args
        if is_plugin:  # The plugin's line is the only output.
            args = [argument for argument in args if argument != "--json"]
        try:
            return super().parse_args(ctx, args)
        except click.ClickException as error:
            if not is_plugin:
                raise
            ctx.exit(_print_result(UNKNOWN, error.format_message()))

    def invoke(self, ctx: click.Context) -> Any:
        """Report a node that does not answer as CRITICAL, and a refusal as UNKNOWN."""
        try:
            return super().invoke(ctx)
        except click.ClickException as error:
            if not ctx.params["is_plugin"]:
                raise
            is_silent = isinstance(error, NodeUnreachableError | NodeTimeoutError)
            state = CRITICAL if is_silent else UNKNOWN
            return _print_result(state, error.format_message())


def check(client: AdminClient) -> int:
    """Print whether all is well in the cluster, and return the plugin's exit code."""
    status = fetch_status(client)
    # Findings are the problems that the cluster reports. Those that an operator has muted do not
    # affect the state.
    findings = health.active_findings(status)
    muted = health.muted_findings(status)

    # One finding may stand for several, as "And 12 more" does.
    errors = sum(finding.stands_for for finding in findings if finding.severity == ERROR)
    # The format is `name=value;warning threshold;critical threshold;minimum`.
    performance_data = (
        f"errors={errors};;0;0",
        f"warnings={sum(finding.stands_for for finding in findings) - errors};0;;0",
        f"muted={sum(finding.stands_for for finding in muted)};;;0",
        f"members_alive={status.members.get('alive', 0)};;;0",
        f"pins={status.pins};;;0",
    )

    if errors:
        state = CRITICAL
    elif findings:
        state = WARNING
    else:
        state = OK
    return _print_result(
        state, health.summary_line(findings, muted).plain, " ".join(performance_data)
    )


def _print_result(state: int, text: str, performance_data: str = "") -> int:
    """Print the plugin's line, and return `state`."""
    # The text must be one line without `|`, which begins the performance data.
    line = legible(" ".join(text.split())).replace("|", "/").replace(" · ", ", ")
    line = line.encode(errors="replace")[:TEXT_BYTES_MAX].decode(errors="ignore")
    click.echo(
        f"MESHLB {STATES[state]} - {line}" + (f" | {performance_data}" if performance_data else "")
    )
    return state
