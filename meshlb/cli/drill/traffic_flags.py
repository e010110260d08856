"""The flags of `meshlb drill` that say what its sessions send, and the parsers of their values.

A `[[traffic]]` table of a drill file has the same options. The module `options` checks which of
them go together.
"""

import ipaddress
import re
import socket
from collections.abc import Callable, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any, BinaryIO, Final

import click

from meshlb.files.foreign_paths import open_to_read
from meshlb.text.host_port import in_ascii
from meshlb.text.saved_files import text_of

FOLDER_KEY: Final = "meshlb.drill.folder"
"""The key in click's `Context.meta` for the drill file's folder, the base of relative paths."""

SESSIONS_MAX: Final = 1_000
"""The most sessions of one kind of traffic, and so the most source addresses that are used."""

ROOM_SIZE_MAX: Final = 50
"""The most sessions that may share one key (a room). Their backends are compared in pairs."""

FILE_BYTES_MAX: Final = 16 * 2**20
"""The largest file that a drill reads; a longer one is refused, as each request holds a copy."""

ESCAPES: Final = {b"r": b"\r", b"n": b"\n", b"t": b"\t", b"\\": b"\\"}
TOKEN: Final = r"[A-Za-z0-9!#$%&'*+.^_`|~-]+"
"""The pattern of an HTTP token, such as a method or the name of a header."""


def shell_command(ctx: click.Context, param: click.Parameter, value: str | None) -> str:
    """Validate a shell command. An empty one is refused: it may be a script's unset variable."""
    if value is not None and not value.strip():
        raise click.BadParameter("expected a shell command, but it is empty")
    if value and "\0" in value:
        raise click.BadParameter("a shell command cannot contain a zero byte")
    return value or ""


def read_file_bytes(path: Path, opener: Callable[[Path], BinaryIO] = open_to_read) -> bytes:
    """Return the bytes of a file, or raise `click.BadParameter`."""
    try:
        with opener(path) as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise click.BadParameter(f"{path}: {error.strerror}") from None
    if len(content) > FILE_BYTES_MAX:
        raise click.BadParameter(f"{path} has more than {FILE_BYTES_MAX:,} bytes")
    return content


def _parse_bytes(ctx: click.Context, param: click.Parameter, value: str | None) -> bytes:
    """Parse bytes: the content of a file for `@FILE`, or else text with backslash escapes."""
    if value is None:
        return b""
    if value.startswith("@"):
        content = read_file_bytes(Path(ctx.meta.get(FOLDER_KEY, ""), value[1:]))
    else:
        content = re.sub(
            rb"\\(?:x([0-9a-fA-F]{2})|([rnt\\]))",
            lambda match: bytes([int(match[1], 16)]) if match[1] else ESCAPES[match[2]],
            value.encode(errors="surrogateescape"),
        )
    if not content:
        raise click.BadParameter("expected at least one byte, but it is empty")
    return content


def _parse_pattern(
    ctx: click.Context, param: click.Parameter, value: str | None
) -> re.Pattern[bytes] | None:
    try:
        return None if value is None else re.compile(value.encode(errors="surrogateescape"))
    except re.error as error:
        raise click.BadParameter(f"expected a regular expression: {error}") from None


def _check_token(ctx: click.Context, param: click.Parameter, value: str | None) -> str:
    if value and not re.fullmatch(TOKEN, value):
        raise click.BadParameter("expected one word, without spaces or a colon")
    return value or ""


def _check_path(ctx: click.Context, param: click.Parameter, value: str | None) -> str:
    if value and not value.isprintable():
        raise click.BadParameter("expected a path of printable characters")
    return value or ""


def _parse_headers(
    ctx: click.Context, param: click.Parameter, value: Sequence[str]
) -> list[tuple[str, str]]:
    """Parse the values of `--field` into pairs of a header's name and value."""
    fields = []
    for text in value:
        match = re.fullmatch(rf"({TOKEN}):(.*)", text)
        if match is None or not text.isprintable():
            raise click.BadParameter("expected 'NAME: VALUE' on one line")
        if match[1].lower() in ("host", "content-length", "transfer-encoding"):
            raise click.BadParameter(f"the drill sets {match[1]} itself, from --host or --send")
        fields.append((match[1], match[2].strip()))
    return fields


def _parse_sources(ctx: click.Context, param: click.Parameter, value: Sequence[str]) -> list[str]:
    """Expand the values of `--source` to single addresses, which must be this machine's."""
    try:
        networks = [ipaddress.ip_network(text) for text in value]
    except ValueError as error:
        raise click.BadParameter(f"expected an address or a network: {error}") from None
    hosts = chain.from_iterable(map(str, network.hosts()) for network in networks)
    addresses = list(islice(hosts, SESSIONS_MAX))
    for address in addresses:
        try:
            with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as sock:
                sock.bind((address, 0))
        except OSError:
            raise click.BadParameter(f"{address} is not an address of this machine") from None
    return addresses


def _read_password(ctx: click.Context, param: click.Parameter, value: Path | None) -> str:
    """Read the password from the file of `--password-file`; "" without that flag."""
    try:
        return "" if value is None else text_of(value, read_file_bytes(value)).strip()
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


FLAGS: Final = (
    click.option(
        "--listener",
        metavar="NAME",
        default="",
        help="Instead of --url: this listener of each node at --admin.",
    ),
    click.option(
        "--websocket",
        metavar="PATH",
        callback=_check_path,
        help="Open WebSockets to PATH instead of sending HTTP requests.",
    ),
    click.option(
        "--host",
        metavar="NAME",
        type=in_ascii,
        default="",
        help="The host name to send if --url has IP addresses; certificates must match it.",
    ),
    click.option(
        "--path",
        metavar="PATH",
        callback=_check_path,
        help="The path to request if --url has none.",
    ),
    click.option(
        "--cookie",
        metavar="NAME",
        default="",
        help="The cookie that identifies a session. Default: the one that the pool pins by.",
    ),
    click.option(
        "--header",
        metavar="NAME",
        callback=_check_token,
        help="The header that identifies a session.",
    ),
    click.option(
        "--backend-header",
        metavar="NAME",
        default="",
        help="The response header in which backends give their name; the drill checks it too.",
    ),
    click.option(
        "--send",
        metavar="BYTES",
        callback=_parse_bytes,
        help=r"The body, message or datagram to send: text with \r, \n and \xFF, or @FILE."
        " {session} stands for the session's key."
        " It also does in --path and --field.",
    ),
    click.option(
        "--send-first",
        metavar="BYTES",
        callback=_parse_bytes,
        help="What a session sends instead the first time, such as a login.",
    ),
    click.option(
        "--expect", metavar="BYTES", callback=_parse_bytes, help="What a good response contains."
    ),
    click.option(
        "--backend-pattern",
        metavar="REGEX",
        callback=_parse_pattern,
        help="Finds the backend's name in a response; the drill checks it too."
        " The first group is the name. Over TCP, also match what follows it, as a response may"
        " arrive in pieces.",
    ),
    click.option(
        "--key-pattern",
        metavar="REGEX",
        callback=_parse_pattern,
        help="Finds the session key that a response issues.",
    ),
    click.option(
        "--method", metavar="NAME", callback=_check_token, help="Default: GET, or POST with --send."
    ),
    click.option(
        "--field",
        "fields",
        metavar="'NAME: VALUE'",
        multiple=True,
        callback=_parse_headers,
        help="A header to send; repeat it for more.",
    ),
    click.option(
        "--socket-io",
        metavar="PATH",
        callback=_check_path,
        help="Connect to Socket.IO at PATH, which is usually /socket.io."
        " --send '42[\"ping\"]' emits an event, and --send-first is the packet that connects.",
    ),
    click.option(
        "--connect",
        metavar="[tls://]HOST:PORT",
        help="Open tunnels to this destination; --url names forward proxies."
        " A session must keep the destination's address.",
    ),
    click.option(
        "--probe",
        metavar="COMMAND",
        callback=shell_command,
        help="Run this client for each request; it gets $DRILL_HOST, $DRILL_PORT,"
        " $DRILL_SESSION, and $DRILL_SOURCE to connect from. After a failure the next node is"
        " tried, which can hide a wrong backend: so print the result, and check it with"
        " --expect.",
    ),
    click.option(
        "--keep-open",
        is_flag=True,
        help="Keep a TCP connection or tunnel open until the session's next turn."
        " Without --send, it cannot notice a frozen node.",
    ),
    click.option(
        "--source",
        "sources",
        metavar="ADDRESS",
        multiple=True,
        callback=_parse_sources,
        help="An address or network of this machine for sessions to come from; repeat it for more.",
    ),
    click.option(
        "--room-size",
        type=click.IntRange(2, ROOM_SIZE_MAX),
        help="Let this many sessions share each {session}; they must end up at one backend.",
    ),
    click.option(
        "--client-cert",
        type=click.Path(dir_okay=False, path_type=Path),
        help="The certificate that the sessions present to the listener.",
    ),
    click.option(
        "--client-key",
        type=click.Path(dir_okay=False, path_type=Path),
        help="The key of --client-cert, if it is in another file.",
    ),
    click.option(
        "--no-sticky",
        is_flag=True,
        help="The sessions have no pins: check only that they are served.",
    ),
    click.option(
        "--password-file",
        "password",
        type=click.Path(dir_okay=False, path_type=Path),
        callback=_read_password,
        help="The file with the password of the Redis port, or of the user in --url.",
    ),
)


def traffic_flags[F: Callable[..., Any]](function: F) -> F:
    """Add all of `FLAGS` to a command."""
    # Decorators apply from the bottom up, so this keeps the order of `FLAGS` in the help.
    for flag in reversed(FLAGS):
        function = flag(function)
    return function
