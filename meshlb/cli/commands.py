"""The command `meshlb`: the list of its subcommands, and how a command line is parsed.

Owns the table of each command's module: only that module is imported. `exit_codes` decides how a
command ends.
"""

import functools
from difflib import get_close_matches
from importlib import import_module
from keyword import iskeyword
from typing import Any, Final, NoReturn

import click

from meshlb import __version__
from meshlb.cli import exit_codes, own_node
from meshlb.native import is_compiled

MODULES: Final = (
    ("run", ("run", "check")),
    ("setup.reference", ("options",)),
    ("setup.importing", ("import",)),
    ("proxy", ("proxy",)),
    ("demo", ("demo",)),
    ("setup.keygen", ("keygen",)),
    ("setup.authority", ("make-ca",)),
    ("setup.joining", ("init", "invite", "join")),
    ("inspect.read_commands", ("status", "members", "pools", "pins", "explain", "heals")),
    ("inspect.health", ("events",)),
    ("inspect.top", ("top",)),
    ("drill.command", ("drill",)),
    ("steer.change_commands", ("unpin",)),
    ("steer.backend_states", ("drain", "ready", "maintenance")),
    ("steer.weights", ("weight",)),
    ("steer.muting", ("mute", "unmute")),
    ("steer.webhook", ("webhook",)),
    ("steer.splitting", ("split",)),
    ("rollout.command", ("rollout",)),
    ("steer.rebalancing", ("rebalance",)),
    ("steer.keys", ("keys",)),
    ("inspect.doctor", ("doctor", "report")),
    ("steer.pushing", ("push",)),
    ("steer.change_commands", ("reload", "upgrade", "forget", "leave")),
)
"""All commands by their modules, in the order of the help."""


class CommandGroup(click.Group):
    """Shows the help, with exit code 2, if no command is given; suggests one after a typo."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Show the help here: how click does that depends on its release."""
        if not args and not ctx.resilient_parsing:
            click.echo(ctx.get_help(), err=True)
            ctx.exit(exit_codes.CommandUsageError.exit_code)
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Suggest the closest command after a typo; click does that only for options."""
        typed = args[0]
        if self.get_command(ctx, typed) is None:
            for meant in get_close_matches(typed, self.list_commands(ctx), n=1):
                ctx.fail(f"No such command '{typed}'. Did you mean '{meant}'?")
        return super().resolve_command(ctx, args)


class Commands(CommandGroup):
    """Finds commands in their modules, and ends every failure with one line."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the commands grouped by family, not alphabetically."""
        return [name for _, names in MODULES for name in names]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import the module of this command, and return the command."""
        for module, names in MODULES:
            if cmd_name in names:
                # A function cannot be called `import`, so it is `import_`.
                function = cmd_name.replace("-", "_") + "_" * iskeyword(cmd_name)
                found = getattr(import_module(f"meshlb.cli.{module}"), function)
                assert isinstance(found, click.Command)
                return found
        return None

    def main(self, *args: Any, **kwargs: Any) -> NoReturn:
        """Run the command line and exit."""
        kwargs["standalone_mode"] = False
        exit_codes.end_with(functools.partial(super().main, *args, **kwargs))


@click.group(cls=Commands, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(
    f"{__version__}, compiled" if is_compiled() else __version__, prog_name="meshlb"
)
def main() -> None:
    """A sticky-session proxy whose nodes agree, peer to peer, on every pin."""
    click.get_current_context().meta[own_node.NAMED_IN] = own_node.find_own_node()
