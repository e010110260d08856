"""`meshlb status --nagios`: a line and an exit code by the Monitoring Plugins' guidelines."""

from typing import Any, Final

import click

from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import NodeUnreachableError
from meshlb.cli.inspect import health
from meshlb.cli.queries import ask_status
from meshlb.monitoring.findings.finding import ERROR
from meshlb.text.terminal import legible

STATES: Final = ("OK", "WARNING", "CRITICAL", "UNKNOWN")
OK, WARNING, CRITICAL, UNKNOWN = range(4)

TEXT_BYTES_MAX: Final = 800
"""The longest text: NRPE 2 passes on 1,024 bytes, and the performance data come last."""


class PluginCommand(click.Command):
    """A command that, with `--nagios`, also reports its own errors as plugin results."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Report wrong arguments as UNKNOWN; their usual exit code would mean CRITICAL."""
        is_plugin = "--nagios" in args
        try:
            return super().parse_args(ctx, args)
        except click.ClickException as error:
            if not is_plugin:
                raise
            ctx.exit(_report(UNKNOWN, error.format_message()))

    def invoke(self, ctx: click.Context) -> Any:
        """Report a node that does not answer as CRITICAL, and a refusal as UNKNOWN."""
        try:
            return super().invoke(ctx)
        except click.ClickException as error:
            if not ctx.params["is_plugin"]:
                raise
            state = CRITICAL if isinstance(error, NodeUnreachableError) else UNKNOWN
            return _report(state, error.format_message())


def check(client: AdminClient) -> int:
    """Print the cluster's verdict, and return its exit code."""
    status = ask_status(client)
    found = health.findings(client, status)
    muted = health.muted(status)
    errors = sum(each.stands_for for each in found if each.severity == ERROR)
    figures = (
        f"errors={errors};;0;0",
        f"warnings={sum(each.stands_for for each in found) - errors};0;;0",
        f"muted={sum(each.stands_for for each in muted)};;;0",
        f"members_alive={status.members.get('alive', 0)};;;0",
        f"pins={status.pins};;;0",
    )
    state = CRITICAL if errors else WARNING if found else OK
    return _report(state, health.verdict(found, muted).plain, " ".join(figures))


def _report(state: int, text: str, figures: str = "") -> int:
    line = legible(" ".join(text.split())).replace("|", "/").replace(" · ", ", ")
    line = line.encode(errors="replace")[:TEXT_BYTES_MAX].decode(errors="ignore")
    click.echo(f"MESHLB {STATES[state]} - {line}" + (f" | {figures}" if figures else ""))
    return state
