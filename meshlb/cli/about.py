"""`meshlb help` and `meshlb version`, which are like `--help` and `--version`."""

import sys
lazy import ssl

import click

from meshlb import __version__
from meshlb.cli import json_result
from meshlb.native import is_compiled


def version_line() -> str:
    """Return the release of this program, and whether it has the compiled C extension."""
    return f"meshlb, version {__version__}" + (", compiled" if is_compiled() else "")


@click.command()
@json_result.json_option
def version() -> None:
    """Show the version of this program."""
    python = sys.version.split()[0]
    # `--version` stays one line, because a running node parses it before an upgrade.
    json_result.print_or_add(
        f"{version_line()}\nPython {python}, {ssl.OPENSSL_VERSION}\n",
        version=__version__,
        compiled=is_compiled(),
        python=python,
        openssl=ssl.OPENSSL_VERSION,
    )


@click.command("help")
@click.argument("names", metavar="[COMMAND]...", nargs=-1)
@json_result.json_option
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
    text = f"{context.get_help()}\n"
    json_result.print_or_add(text, text=text)
