"""The command `meshlb import`, which converts the configuration of another proxy.

`meshlb.migration` does the conversion; this module writes the result and prints the notes.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import click

from meshlb.cli import json_result
from meshlb.cli.exit_codes import (
    CommandUsageError,
    IncompleteChangeError,
    NodeRefusedError,
    echo,
    print_error,
)
from meshlb.cli.setup.node_files import PUBLIC_MODE, PUSHED_MODE, SECRET_MODE, write_files
from meshlb.files.foreign_paths import target_to_write
lazy from meshlb.config import json_schema
lazy from meshlb.foreign_syntax.source import SourceKind, UnreadableError
lazy from meshlb.migration.convert import Conversion, convert

KINDS: Final = ("haproxy", "nginx", "ingress", "keepalived", "squid")


NAMED_LISTENERS_MAX: Final = 5
"""The most listeners that a message names; further ones become "and others"."""


@click.command("import")
@click.argument("file", type=click.Path(path_type=Path))
@click.argument("more", type=click.Path(path_type=Path), nargs=-1)
@click.option(
    "--from",
    "kind",
    type=click.Choice(KINDS),
    help="The format of FILE, if it cannot be detected.",
)
@click.option(
    "--output",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="PATH",
    help="The file to write, which only you and its group can read. Default: standard output.",
)
@click.option("--force", is_flag=True, help="Overwrite existing files.")
@click.option(
    "--secrets",
    type=click.Path(path_type=Path),
    default="/etc/meshlb/tls",
    show_default=True,
    metavar="DIR",
    help="Where the TLS Secrets of an Ingress are mounted, each in a folder named after it.",
)
@click.option(
    "--strict",
    is_flag=True,
    help="Exit with 4 if a line was not carried over, unless its note says that this is harmless. "
    "The file is still written.",
)
@click.option(
    "--leave-open",
    is_flag=True,
    help="Do not close the routes and listeners whose access rules could not be carried over.",
)
@click.option(
    "--ingress-class",
    default="",
    metavar="NAME",
    help="The class of Ingress objects that the nodes take over. Other classes are closed.",
)
@json_result.json_option
def import_(
    file: Path,
    more: tuple[Path, ...],
    kind: str | None,
    output: Path | None,
    force: bool,
    secrets: Path,
    strict: bool,
    leave_open: bool,
    ingress_class: str,
) -> None:
    """Convert the configuration of another proxy for meshlb.

    FILE is a haproxy.cfg, an nginx configuration, a squid.conf, a keepalived.conf, or Ingress
    objects in YAML or JSON; `-` is stdin. MORE are further files and folders for HAProxy, in the
    order of its -f options, and a keepalived.conf that goes with any of these.
    What could not be carried over is listed on stderr, with its line and what to do instead.
    If such a line may have refused clients, its route or listener refuses everybody.

    Run it with HAProxy's environment variables. With Ingress objects, include their Services;
    sessions stick to pods only through headless ones.
    """
    if output is not None and os.path.exists(output) and not force:
        raise CommandUsageError(f"{output} exists; --force overwrites it")
    directory = (Path() if output is None else output.parent).absolute()
    try:
        converted = convert(
            file,
            None if kind is None else SourceKind(kind),
            directory=directory,
            secrets=secrets,
            more=more,
            has_files=output is not None,
            leave_open=leave_open,
            ingress_class=ingress_class,
        )
    except UnreadableError as error:
        raise CommandUsageError(str(error)) from None
    if output is None:
        # TOML is UTF-8, whatever the terminal is.
        json_result.print_or_add(converted.text.encode(), text=converted.text)
    else:
        companion_paths = [directory / name for name in converted.files]
        if existing := [path for path in companion_paths if os.path.exists(path) and not force]:
            raise CommandUsageError(f"{existing[0]} exists; --force overwrites it")
        _write(output, converted.text, converted.files)
    _print_notes(converted)
    json_result.add_fields(
        {"notes": [*converted.notes.lines()], "has_losses": converted.notes.has_losses}
    )
    if strict and converted.notes.has_losses:
        raise IncompleteChangeError("some lines were not carried over; see the notes above")


def _print_notes(converted: Conversion) -> None:
    if converted.notes:
        print_error("not carried over:")
        for line in converted.notes.lines():
            echo(line, err=True)
    if converted.defaults:
        print_error("defaults of the old proxy that differ here:")
        for default, advice in converted.defaults.items():
            echo(f"{default}: {advice}", err=True)
    # These listeners would mistake a proxy in front of them for the client.
    if converted.listeners_without_trusted_proxies:
        names = ", ".join(converted.listeners_without_trusted_proxies[:NAMED_LISTENERS_MAX])
        and_others = (
            " and others"
            if converted.listeners_without_trusted_proxies[NAMED_LISTENERS_MAX:]
            else ""
        )
        print_error(
            f"is there a proxy in front of {names}{and_others}? Add it to"
            " `trusted_proxies`: otherwise applications see it as the client, and see the scheme"
            " `http` even if it terminates TLS"
        )


def _write(output: Path, text: str, companions: Mapping[str, str]) -> None:
    """Write the new configuration and its companion files: all of them, or none.

    `companions` maps the name of each file that the configuration needs in its folder to its text.
    """
    try:
        if os.path.exists(output) and not output.is_file():  # Such as a pipe.
            if companions:
                raise CommandUsageError(
                    f"{output}: expected a regular file, as {', '.join(companions)} must be written"
                    " next to it; nothing was written"
                )
            target_to_write(output)  # As root, this refuses a link that may have been planted.
            output.write_text(text, encoding="utf-8")
            json_result.note_change()
            return
        files = {name: (SECRET_MODE, content.encode()) for name, content in companions.items()}
        # Editors validate the configuration with this JSON Schema, to which its first line links.
        if not os.path.lexists(output.with_name(json_schema.FILE_NAME)):
            files[json_schema.FILE_NAME] = PUBLIC_MODE, json_schema.render().encode()
        files[output.name] = PUSHED_MODE, (json_schema.SCHEMA_DIRECTIVE + text).encode()
        write_files(output.parent, files)
    except NodeRefusedError as error:
        raise CommandUsageError(error.message) from None
    except OSError as error:
        raise CommandUsageError(
            f"{error.filename or output}: {error.strerror or error}; nothing was written"
        ) from None
    for name in files:
        folder = (output.absolute() if name in companions else output).parent
        click.echo(f"{folder / name}: written")
