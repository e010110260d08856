"""The command `meshlb`: the list of its subcommands, and how a command line is parsed.

Only the module of the command that runs is imported, so that it starts quickly.
"""

import functools
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import Any, Final, NoReturn
lazy from difflib import get_close_matches

import click

from meshlb.cli import exit_codes, own_node
from meshlb.cli.about import version_line

SECTIONS: Final = {
    "Try and run": (("demo", ("demo",)), ("proxy", ("proxy",)), ("run", ("run",))),
    "Set up a cluster": (
        ("setup.joining", ("init", "invite", "join")),
        ("setup.keygen", ("keygen",)),
        ("setup.authority", ("make-ca",)),
    ),
    "Configure": (
        ("setup.reference", ("options",)),
        ("setup.importing", ("import",)),
        ("run", ("check",)),
        ("steer.change_commands", ("reload",)),
        ("steer.pushing", ("push", "history")),
    ),
    "Inspect": (
        ("inspect.read_commands", ("status", "members", "pools", "pins", "explain", "heals")),
        ("inspect.events", ("events",)),
        ("inspect.top", ("top",)),
    ),
    "Steer traffic": (
        ("steer.backend_states", ("drain", "ready", "maintenance")),
        ("steer.weights", ("weight",)),
        ("steer.splitting", ("split",)),
        ("rollout.command", ("rollout",)),
        ("steer.rebalancing", ("rebalance",)),
        ("steer.change_commands", ("unpin",)),
        ("steer.blocking", ("block", "unblock")),
    ),
    "Maintain nodes": (
        ("steer.change_commands", ("upgrade", "leave", "forget")),
        ("steer.keys", ("keys",)),
        ("backup.command", ("backup", "restore")),
    ),
    "Find and report faults": (
        ("inspect.doctor", ("doctor", "report")),
        ("drill.command", ("drill",)),
        ("steer.muting", ("mute", "unmute")),
        ("steer.webhook", ("webhook",)),
    ),
    "Help": (("about", ("help", "version")),),
}
"""The commands under each heading of the help, as pairs of a module and its commands' names."""

SUMMARIES: Final = {
    "demo": "Watch clients keep their backend while nodes die, and their session while"
    " backends die.",
    "proxy": "Put a sticky proxy in front of your servers, until Ctrl-C.",
    "run": "Run a node with the file CONFIG, until SIGTERM or Ctrl-C.",
    "init": "Set up the first node of a cluster on this machine.",
    "invite": "Print a token for `meshlb join`.",
    "join": "Join this machine to the cluster that issued TOKEN.",
    "keygen": "Print a new secret for a cluster, or an admin token.",
    "make-ca": "Make a CA for TLS at the admin API and the Redis port.",
    "options": "Explain the configuration options and their defaults.",
    "import": "Convert the configuration of another proxy for meshlb.",
    "check": "Check the configuration file CONFIG and list all its errors.",
    "reload": "Make the node apply its configuration file again.",
    "push": "Apply the configuration FILE on all nodes, or on none.",
    "history": "List the last ten pushes, and what each has changed.",
    "status": "Show whether all is well in the cluster, and the state of the node.",
    "members": "List the members of the cluster as this node sees them.",
    "pools": "List the pools and their backends, with the load of all nodes.",
    "pins": "List the live pins of this node, with hashed keys.",
    "explain": "Explain how the session KEY, or a URL, is routed.",
    "heals": "List healed partitions, and the pins that moved.",
    "events": "List what has happened lately, or between two times.",
    "top": "Show a live view of the node, until `q` or Ctrl-C.",
    "drain": "Send no new sessions to each BACKEND, on all nodes.",
    "ready": "Put each BACKEND back into service, on all nodes.",
    "maintenance": "Send no requests to BACKEND, on all nodes.",
    "weight": "Set the WEIGHT of BACKEND, on all nodes.",
    "split": "Show or change how routes split new sessions between pools.",
    "rollout": "Deploy a release step by step, and stop if it is bad.",
    "rebalance": "Spread connections over the nodes, or sessions over backends.",
    "unpin": "Remove the pin of the session KEY on all nodes.",
    "block": "Refuse the clients at each ADDRESS for a time, on all nodes.",
    "unblock": "Lift the block of each ADDRESS, on all nodes.",
    "upgrade": "Switch the node to the installed version of meshlb.",
    "leave": "Make the node drain, leave its cluster and exit.",
    "forget": "Remove the dead MEMBER from the cluster.",
    "keys": "Replace the cluster's secret or another credential.",
    "backup": "Save the cluster's sessions in a file, or copy them to Redis.",
    "restore": "Load sessions into the cluster, from a backup, Redis or HAProxy.",
    "doctor": "Check this machine and its node for common problems.",
    "report": "Write an archive for a support ticket, without secrets.",
    "drill": "Prove that users would not notice a fault.",
    "mute": "Mute a FINDING for a time, on all nodes.",
    "unmute": "End the mute of a FINDING or a kind, on all nodes.",
    "webhook": "Try out the webhook to which findings are posted.",
    "help": "Show the help of COMMAND, or list all commands.",
    "version": "Show the version of this program.",
}
"""The first sentence of each command's help.

The sentences are copied here, so that `--help` need not import every command. A test keeps them
equal to the originals.
"""

SYNONYMS: Final = {
    **dict.fromkeys(("undrain", "enable", "resume", "uncordon"), "ready"),
    **dict.fromkeys(("start", "serve"), "run"),
    **dict.fromkeys(("validate", "test"), "check"),
    **dict.fromkeys(("ban", "deny", "blocks"), "block"),
    "unban": "unblock",
    "stop": "leave",
    "restart": "upgrade",
    "disable": "maintenance",
    "nodes": "members",
    "backends": "pools",
}
"""The command to suggest for a word that other tools use.

The command with the closest spelling may do the opposite, as `drain` does for `undrain`.
"""

MODULES: Final = tuple(row for rows in SECTIONS.values() for row in rows)
"""The pairs of a module and its commands' names, from all sections."""


class CommandGroup(click.Group):
    """A group that suggests a command after a typo, and prints its help if none is given."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Without arguments, print the help and exit with 2; click's releases differ in this."""
        if not args and not ctx.resilient_parsing:
            click.echo(ctx.get_help(), err=True)
            ctx.exit(exit_codes.CommandUsageError.exit_code)
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Suggest the closest command after a typo; click does that only for options."""
        typed_name = args[0]
        if self.get_command(ctx, typed_name) is None:
            names = self.list_commands(ctx)
            search_term = SYNONYMS[typed_name] if SYNONYMS.get(typed_name) in names else typed_name
            for suggestion in get_close_matches(search_term, names, n=1):
                ctx.fail(f"No such command '{typed_name}'. Did you mean '{suggestion}'?")
        return super().resolve_command(ctx, args)


class RootCommandGroup(CommandGroup):
    """The top-level group, which imports commands lazily and prints errors in a uniform way."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the commands in the order of `SECTIONS`, not alphabetically."""
        return [name for _, names in MODULES for name in names]

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands under their headings, each with its whole first sentence."""
        width = max(map(len, self.list_commands(ctx)))
        for heading, modules in SECTIONS.items():
            rows = [(name.ljust(width), SUMMARIES[name]) for _, names in modules for name in names]
            with formatter.section(heading):
                formatter.write_dl(rows)

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the exit codes, and end with an example."""
        with formatter.section("Exit codes"):
            formatter.write_dl(exit_codes.MEANINGS)
        with formatter.section("Example, a sticky proxy for two servers"):
            formatter.write_text("meshlb proxy localhost:3000 localhost:3001")

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import the module of this command, and return the command."""
        for module, names in MODULES:
            if cmd_name in names:
                function_name = cmd_name.replace("-", "_")
                # Python reserves these names, so the functions are `import_` and `help_`.
                if cmd_name in ("import", "help"):
                    function_name += "_"
                command = getattr(import_module(f"meshlb.cli.{module}"), function_name)
                assert isinstance(command, click.Command)
                return command
        return None

    def main(self, args: Sequence[str] | None = None, *more: Any, **kwargs: Any) -> NoReturn:
        """Run the command line and exit."""
        # Have click raise its errors instead of printing them and exiting.
        kwargs["standalone_mode"] = False
        command = functools.partial(super().main, args, *more, **kwargs)
        exit_codes.run_and_exit(command, sys.argv[1:] if args is None else args)


@click.group(cls=RootCommandGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(version_line(), message="%(version)s")
def main() -> None:
    """A sticky-session proxy whose nodes agree, peer to peer, on every pin."""
    # Export the local node's admin address and token file as the defaults of all commands, and
    # remember which file has named them.
    click.get_current_context().meta[own_node.ENVIRONMENT_FILE_META_KEY] = own_node.find_own_node()
