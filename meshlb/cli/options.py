"""Options that several commands have: the node to ask, the form of its answer, and the pool."""

import functools
import math
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import click
from click.core import ParameterSource

from meshlb.cli.client import AdminClient, ClientTls
from meshlb.cli.exit_codes import CommandUsageError, IncompleteChangeError, NodeUnreachableError
from meshlb.cli.json_result import json_option
from meshlb.cli.own_node import CERT_AND_KEY_VARIABLES, ENVIRONMENT_FILE_META_KEY, read_variables
from meshlb.cli.setup.new_node import advice_for_unreachable_node
from meshlb.cli.setup.node_files import CONFIG_FILE, DEFAULT_FOLDER
from meshlb.files.foreign_paths import open_to_read
from meshlb.net.admin_port import own_socket
from meshlb.text.saved_files import text_of
lazy from meshlb.config.kept_files import kept_path
lazy from meshlb.config.values.kinds import parse_duration
lazy from meshlb.model import Address
lazy from meshlb.net.sockets.tcp import can_bind, is_ip

DEFAULT_ADMIN: Final = f"http://{own_socket.DEFAULT_ADMIN_ADDRESS}"


def secret_argument(ctx: object, param: object, value: str | None) -> str | None:
    """Return an argument that may be secret, reading it from stdin if it is `-`.

    This is a callback for click. Stdin is safer, because all local users can read a process's
    arguments. Bytes that are not UTF-8 are accepted too.
    """
    if value != "-":
        return value
    return sys.stdin.buffer.readline().decode(errors="surrogateescape").rstrip("\r\n")


class NumberRange(click.FloatRange):
    """A float range that also refuses `nan`, which click's bounds check lets through."""

    name = "number"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return `value` as a number, or fail with a usage error."""
        number = super().convert(value, param, ctx)
        if math.isnan(number):
            self.fail("expected a number, not nan", param, ctx)
        return number


class SecondsRange(NumberRange):
    """A number of seconds, which may also be written as a duration such as `30s` or `5m`."""

    name = "seconds"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Return `value` in seconds, or fail with a usage error."""
        try:
            seconds = float(value)
        except ValueError:
            try:
                seconds = parse_duration(value)
            except ValueError as error:
                self.fail(str(error), param, ctx)
        return super().convert(seconds, param, ctx)


pool_option = click.option(
    "--pool", metavar="NAME", help="The pool; may be left out if only one is possible."
)


def duration_option[R](
    *names: str, help_text: str
) -> Callable[[Callable[..., R]], Callable[..., R]]:
    """Add an option for a duration such as `5m`, which the command receives in seconds."""

    def to_seconds(ctx: click.Context, param: click.Parameter, text: str | None) -> float | None:
        if text is None:
            return None
        try:
            return parse_duration(text)
        except ValueError as error:
            raise click.BadParameter(str(error)) from None

    return click.option(*names, metavar="DURATION", callback=to_seconds, help=help_text)


def admin_options[R](function: Callable[..., R]) -> Callable[..., R]:
    """Add `--admin`, `--token-file` and `--json`; the command gets a `client` and `as_json`."""
    return _with_admin_options(function, is_repeatable=False)


def multi_admin_options[R](function: Callable[..., R]) -> Callable[..., R]:
    """Like `admin_options`, but `--admin` may be repeated; the command gets `clients`."""
    return _with_admin_options(function, is_repeatable=True)


def read_token(file: Path) -> str:
    """Read the admin token from a file, the same way as the node does."""
    context = click.get_current_context()
    # A path from the local node's environment file (/etc/meshlb/environment) was chosen by whoever
    # can write to that file. `open_to_read` then checks that they may read the token too.
    is_from_command_line = context.get_parameter_source("token_file") is ParameterSource.COMMANDLINE
    try:
        with open_to_read(
            file,
            named_in=None if is_from_command_line else context.meta.get(ENVIRONMENT_FILE_META_KEY),
        ) as opened:
            token = text_of(file, opened.read()).strip()
    except OSError as error:
        raise CommandUsageError(f"{file}: {error.strerror or error}") from None
    except ValueError as error:
        raise CommandUsageError(str(error)) from None
    if not token.isprintable():
        raise CommandUsageError(f"{file}: expected one token of printable characters")
    return token


def with_local_node_certificate(tls: ClientTls) -> ClientTls:
    """Add the client certificate that the local node's environment file names, if none is given.

    `systemctl reload` and the upgrade of a package have no other way to get a certificate.
    """
    environment_file = click.get_current_context().meta.get(ENVIRONMENT_FILE_META_KEY)
    if environment_file is None or tls.cert or tls.key:
        return tls
    variables = read_variables(str(environment_file), CERT_AND_KEY_VARIABLES)
    if not variables:
        return tls

    def read(path: str) -> Path:
        """Read a file, unless those who can write the environment file may not read it.

        The returned path carries the content, so later reads of it give these checked bytes.
        """
        try:
            with open_to_read(Path(path), named_in=environment_file) as opened:
                return kept_path(path, opened.read())
        except OSError as error:
            raise CommandUsageError(f"{path}: {error.strerror or error}") from None

    cert, key = (
        read(variables[name]) if variables.get(name) else None for name in CERT_AND_KEY_VARIABLES
    )
    return tls._replace(cert=cert, key=key)


def _tls_option[R](name: str, help_text: str) -> Callable[[Callable[..., R]], Callable[..., R]]:
    return click.option(
        f"--admin-{name}",
        metavar="PATH",
        envvar=f"MESHLB_ADMIN_{name.upper()}",
        show_envvar=True,
        type=click.Path(readable=False, path_type=Path),
        help=help_text,
    )


def _with_admin_options[R](function: Callable[..., R], *, is_repeatable: bool) -> Callable[..., R]:
    """Wrap a command, so that it gets `client` or `clients` in place of the raw options."""

    @click.option(
        "--admin",
        metavar="URL",
        default=[DEFAULT_ADMIN] if is_repeatable else DEFAULT_ADMIN,
        show_default=True,
        envvar="MESHLB_ADMIN",
        show_envvar=True,
        multiple=is_repeatable,
        help="The node's admin API: http://HOST:PORT, https://HOST:PORT or unix:/PATH."
        + (" Repeat it for each node." if is_repeatable else ""),
    )
    @click.option(
        "--token-file",
        metavar="PATH",
        envvar="MESHLB_TOKEN_FILE",
        show_envvar=True,
        type=click.Path(exists=True, dir_okay=False, path_type=Path),
        help="The file with the admin token, if the node requires one.",
    )
    @_tls_option("ca", "The CA of the admin API's certificate. Default: the public CAs.")
    @_tls_option("cert", "A client certificate, if the admin API requires one.")
    @_tls_option("key", "The key of that certificate, unless it is in the same file.")
    @functools.partial(json_option, passes_flag=True)
    @functools.wraps(function)
    def wrapper(*args: Any, admin: Any, token_file: Path | None, **kwargs: Any) -> R:
        token = None if token_file is None else read_token(token_file)
        tls = ClientTls(*(kwargs.pop(f"admin_{name}") for name in ClientTls._fields))
        tls = with_local_node_certificate(tls)
        if tls.key and not tls.cert:
            raise CommandUsageError("--admin-key needs --admin-cert")

        new_client = functools.partial(
            AdminClient, token=token, tls=tls, for_programs=kwargs["as_json"]
        )
        try:
            if is_repeatable:
                kwargs["clients"] = [new_client(url) for url in admin]
            else:
                kwargs["client"] = new_client(admin)
            result = function(*args, **kwargs)
            # A command that waits for its change has newer information than the client, and
            # returns an exit code of its own instead of None.
            if result is None and not is_repeatable and kwargs["client"].is_change_incomplete:
                raise IncompleteChangeError(
                    "the change is stored, but not in force everywhere yet; see `meshlb status`"
                )
            return result
        except NodeUnreachableError as error:
            # The advice is about this machine's node, so omit it if the user has named another one.
            source = click.get_current_context().get_parameter_source("admin")
            if is_repeatable and len(admin) == 1:
                admin = admin[0]
            if source is not ParameterSource.DEFAULT and admin != read_variables().get(
                "MESHLB_ADMIN"
            ):
                raise
            raise type(error)(
                f"{error}; {_missing_address_advice(admin) or advice_for_unreachable_node()}"
            ) from None

    return wrapper


def _missing_address_advice(admin: object) -> str:
    """Return advice if this machine lacks the address of its own node's admin API, else ""."""
    host = urlsplit(str(admin)).hostname or ""
    if not (is_ip(host) and os.path.exists(DEFAULT_FOLDER / CONFIG_FILE)) or can_bind(
        Address(host, 0)
    ):
        return ""
    return (
        f"this machine does not have the address {host}, but its node may still serve clients;"
        " see `systemctl status meshlb`"
    )


take_addresses_option = click.option(
    "--take-addresses",
    is_flag=True,
    help="Take new floating addresses even if other machines answer for them, as under proxy ARP.",
)
"""The option for commands that add floating addresses: virtual IPs that move to a live node."""
