"""`meshlb help` and `meshlb version`, which are like `--help` and `--version`."""

import sys
lazy import ssl

import click

from meshlb import __version__
from meshlb.native import is_compiled


def version_line() -> str:
    """Return the release of this program, and whether it has the compiled C extension."""
    return f"meshlb, version {__version__}" + (", compiled" if is_compiled() else "")


@click.command()
def version() -> None:
    """Show the version of this program."""
    click.echo(version_line())
    # `--version` stays one line, because a running node parses it before an upgrade.
    click.echo(f"Python {sys.version.split()[0]}, {ssl.OPENSSL_VERSION}")


@click.command("help")
@click.argument("names", metavar="[COMMAND]...", nargs=-1)
def help_(names: tuple[str, ...]) -> None:
    """Show the help of COMMAND, or list all commands."""
    context = click.get_current_context().find_root()
    # Descend to the command that `names` leads to, which may be a subcommand of a group.
    for name in names:
        if not isinstance(context.command, click.Group):
            break
        _, command, _ = context.command.resolve_command(context, [name])
        assert command is not None
        context = click.Context(command, context, name, **command.context_settings)
    click.echo(context.get_help())
