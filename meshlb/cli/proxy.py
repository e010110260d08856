"""`meshlb proxy`: a sticky proxy in front of the user's own servers, with no configuration file.

It runs an ordinary node, with its configuration in memory. Its state folder belongs to the address
at which it listens, so clients keep their servers when it is restarted there.
"""

import contextlib
import ipaddress
import os
import shlex
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import click

from meshlb.cli import json_result
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.setup.starter_config import COOKIE_RULE, ROOM_RULE, listener_and_pool
from meshlb.records import dataclass
from meshlb.text.host_port import in_ascii, in_brackets, split_port, with_scheme
from meshlb.text.terminal import legible
lazy from meshlb.admin.parts import AdminParts
lazy from meshlb.cli.run import run_node
lazy from meshlb.config import Settings, paths
lazy from meshlb.config.file import ConfigFile
lazy from meshlb.config.state_folder import Origin, existing_folder
lazy from meshlb.demo.own_command import own_command
lazy from meshlb.demo.ports import Ports
lazy from meshlb.errors import ListenError
lazy from meshlb.files.memory_files import descriptor_path, memory_file
lazy from meshlb.lifecycle.directory_choice import NO_FOLDER_EVENT
lazy from meshlb.logs import log_output
lazy from meshlb.logs.recent_events import recent
lazy from meshlb.model import Address
lazy from meshlb.monitoring.monitor import Monitor
lazy from meshlb.net.sockets.tcp import bind_tcp, describe
lazy from meshlb.store.files import OVERRIDES_FILE
lazy from meshlb.store.state_folders import is_available, wait_until_idle

DEFAULT_LISTEN_PORT: Final = 8080
"""The default port for clients, if it is free."""

ADMIN_PORT: Final = 7900

PREDECESSOR_WAIT_S: Final = 6.0
"""How long to wait for a proxy that is stopping; it drains for its `shutdown_timeout` of 2 s."""

SCHEMES: Final = {"http": "http", "ws": "http", "https": "https", "wss": "https"}
"""The accepted URL schemes, and the protocol that the proxy uses for each."""

DEFAULT_PORTS: Final = {"http": 80, "https": 443}

WILDCARD_HOSTS: Final = ("0.0.0.0", "::", "*")
"""The hosts that servers print when they listen on all addresses; they stand for localhost."""

RUNTIME_ONLY_TOML: Final = """\
[node]
shutdown_timeout = "2s"

[admin]
bind = "127.0.0.1:{admin}"

"""
"""The TOML tables that the running proxy has in addition to those of `--print-config`."""

FILE_HEADER: Final = """\
# A sticky proxy, written by `meshlb proxy`. `meshlb run FILE` runs it, and `meshlb check FILE`
# lists its errors. For a cluster, use `meshlb init`, which writes the same tables.

"""


@dataclass(frozen=True, slots=True)
class OriginServer:
    """A backend, parsed from a SERVER argument."""

    argument: str
    scheme: str
    address: str
    """The address in the form that the configuration takes."""
    host: str
    """The host name or IP address; empty for a Unix socket."""
    port: int

    @property
    def is_local(self) -> bool:
        """Whether the server is on this machine, as far as its address says so."""
        if self.host in ("", "localhost") or self.host.endswith(".localhost"):
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False


@dataclass(frozen=True, slots=True)
class ListenAddress:
    """The address at which the proxy accepts clients."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{in_brackets(self.host)}:{self.port}"

    @property
    def url(self) -> str:
        """The URL to open in a browser on this machine."""
        is_localhost = self.host in ("127.0.0.1", "::1", *WILDCARD_HOSTS)
        port = "" if self.port == DEFAULT_PORTS["http"] else f":{self.port}"
        return f"http://{'localhost' if is_localhost else in_brackets(self.host)}{port}/"


@click.command()
@click.argument("servers", nargs=-1, required=True, metavar="SERVER...")
@click.option(
    "--listen",
    "--port",
    "listen",
    metavar="[HOST:]PORT",
    help="The address for clients.  [default: the first free port from 8080, on localhost only]",
)
@click.option(
    "--rooms", is_flag=True, help="Keep all clients of a path at one server, as y-websocket needs."
)
@click.option(
    "--print-config", is_flag=True, help="Print the equivalent configuration file and exit."
)
@json_result.json_option
def proxy(servers: Sequence[str], listen: str | None, *, rooms: bool, print_config: bool) -> None:
    """Put a sticky proxy in front of your servers, until Ctrl-C.

    SERVER is a port of this machine, HOST:PORT or a URL:

        meshlb proxy localhost:3000 localhost:3001

    Each client keeps its server, WebSockets included. A server may be started later.
    """
    origins = [_parse_server(server) for server in servers]
    _check_servers_are_compatible(origins)
    host, port = _parse_listen_option(listen)
    # The proxy has to avoid these ports even if they are free, as a server may be started later.
    local_server_ports = {origin.port for origin in origins if origin.is_local and origin.port}
    if port in local_server_ports:
        raise CommandUsageError(f"{port} is the port of a server: choose another one for the proxy")

    with Ports() as ports:
        try:
            listen_at = ListenAddress(
                host, port or ports.allocate(DEFAULT_LISTEN_PORT, avoided=local_server_ports)
            )
            if print_config:
                sticky_rule = ROOM_RULE if rooms else COOKIE_RULE
                text = FILE_HEADER + _listener_and_pool_toml(listen_at, origins, sticky_rule)
                json_result.print_or_add(text, text=text)
                return
            admin_port = ports.allocate(ADMIN_PORT, avoided={*local_server_ports, listen_at.port})
        except ListenError as error:
            raise NodeRefusedError(str(error)) from None
        _serve(listen_at, admin_port, origins, servers, rooms=rooms)


def _serve(
    listen_at: ListenAddress,
    admin_port: int,
    origins: Sequence[OriginServer],
    server_arguments: Sequence[str],
    *,
    rooms: bool,
) -> None:
    """Run the node until it is stopped.

    `server_arguments` are the SERVER arguments as the user typed them. With `rooms`, all clients of
    a URL path share one server; otherwise each client sticks to its server by a cookie.
    """
    # Browsers send a cookie to all ports of a host, and several proxies may run on this machine. So
    # the cookie's name has the port in it.
    sticky_rule = ROOM_RULE if rooms else f'{{ by = "cookie", name = "MESHLB-{listen_at.port}" }}'
    config_text = RUNTIME_ONLY_TOML.format(admin=admin_port) + _listener_and_pool_toml(
        listen_at, origins, sticky_rule
    )

    descriptor = memory_file()
    os.write(descriptor, config_text.encode())
    file = ConfigFile(descriptor_path(descriptor))
    settings = file.load()
    # Record these settings as the ones in force.
    file.mark_applied()
    _check_can_listen(listen_at)
    _prepare_state_folder(settings, file.path)

    ignores_sighup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN  # As under nohup(1).

    def on_ready(parts: AdminParts) -> None:
        # SIGHUP normally reloads. This node has no file, so it stops when its terminal closes.
        signal.signal(
            signal.SIGHUP,
            signal.SIG_IGN if ignores_sighup else lambda *_: signal.raise_signal(signal.SIGTERM),
        )
        with contextlib.suppress(OSError):  # The reader of stdout may be gone.
            lines = _welcome_lines(
                parts.monitor, listen_at, admin_port, origins, server_arguments, rooms=rooms
            )
            click.echo("\n".join(lines))
        log_output.configure(level="info", form="text")

    log_output.make_stderr_non_blocking()
    # Log only errors during the start; the level is changed after the welcome text.
    log_output.configure(level="error", form="text")
    run_node(settings, file, on_ready)


def _prepare_state_folder(settings: Settings, config: Path) -> None:
    """Wait until the previous proxy at this address has left its folder, and end its drains."""
    if (folder := existing_folder(Origin.of(settings, config))) is None:
        return
    # A proxy that stops frees its address at once, but keeps its folder while it drains.
    wait_until_idle(folder, PREDECESSOR_WAIT_S)
    if is_available(folder):
        # The servers that an earlier run has drained may have been others.
        with contextlib.suppress(OSError):
            (folder / OVERRIDES_FILE).unlink()


def _welcome_lines(
    monitor: Monitor,
    listen_at: ListenAddress,
    admin_port: int,
    origins: Sequence[OriginServer],
    server_arguments: Sequence[str],
    *,
    rooms: bool,
) -> Iterator[str]:
    """Yield the text that is printed once the proxy is ready: its servers, and what to try."""
    effect = "All clients of a path meet at one server" if rooms else "Each client keeps its server"
    yield f"{listen_at.url} is ready. {effect}:"
    yield ""

    # The node's monitor has the current state of each backend.
    (pool,) = monitor.pools.all()
    width = max(len(origin.address) for origin in origins)
    for backend, server in zip(pool.backends, origins, strict=True):
        state = "up"
        if backend.state != "up":
            reason = legible(backend.reason.rpartition(": ")[2])
            state = f"not up yet ({reason}); it gets clients as soon as it is"
        yield f"  {backend.name}  {server.address:<{width}}  {state}"
    yield ""

    # The log shows no warnings during the start.
    for logged in recent.all():
        if logged.event == NO_FOLDER_EVENT:
            reason = legible(logged.fields["reason"])
            yield f"It cannot use a state folder, so a restart moves its clients: {reason}."
            yield ""

    yield "Try this:"
    command = own_command()
    admin_url = f"http://127.0.0.1:{admin_port}"
    steps = [
        ("open it", listen_at.url),
        ("see the dashboard", f"{admin_url}/"),
        ("drain a server", f"{command} drain --admin {admin_url} {pool.backends[0].name}"),
    ]
    rooms_flag = ["--rooms"] if rooms else []
    print_config_arguments = shlex.join(
        [*server_arguments, *rooms_flag, f"--listen={listen_at}", "--print-config"]
    )
    steps.append(("keep it as a file", f"{command} proxy {print_config_arguments} > meshlb.toml"))
    steps.append(("and run that", f"{command} run meshlb.toml"))
    for description, command_or_url in steps:
        yield f"  {description:<19}{command_or_url}"
    yield ""
    yield "Ctrl-C stops it."


def _listener_and_pool_toml(
    listen_at: ListenAddress, origins: Sequence[OriginServer], sticky_rule: str
) -> str:
    """Return the TOML of the listener and of the pool; `sticky_rule` is the pool's sticky rule."""
    listener_lines = []
    pool_lines = ['health = { interval = "1s", rise = 1 }']
    if sticky_rule == ROOM_RULE:
        # Unlike the default, this also finds a path's server again if a redirect has led there.
        pool_lines.append('balance = "rendezvous"')
    if origins[0].scheme == "https":
        # Local servers have self-signed certificates, and loopback cannot be intercepted.
        are_all_local = all(origin.is_local for origin in origins)
        pool_lines.append("tls = { verify = false }" if are_all_local else "tls = {}")
        hosts = {origin.host for origin in origins}
        # If all servers are on one remote host, send them that name instead of the proxy's.
        if not are_all_local and len(hosts) == 1:
            (host,) = hosts
            # Servers build the URLs of redirects from it, so it needs an unusual port too.
            has_unusual_port = len(origins) == 1 and origins[0].port != DEFAULT_PORTS["https"]
            authority = origins[0].address if has_unusual_port else in_brackets(host)
            listener_lines.append(f'headers = {{ set_request = {{ Host = "{authority}" }} }}')
    addresses = [origin.address for origin in origins]
    return listener_and_pool(
        str(listen_at),
        addresses,
        rule=sticky_rule,
        listener_lines=listener_lines,
        pool_lines=pool_lines,
    )


def _parse_server(argument: str) -> OriginServer:
    """Parse a SERVER argument, or raise a `CommandUsageError` that says what is expected."""
    if argument.startswith("unix:"):
        return OriginServer(argument, "http", _validated_address(argument, argument), "", 0)

    expected = "expected a port, HOST:PORT or a URL such as http://localhost:3000"
    is_bare_port = argument.removeprefix(":").isdigit()  # Such as `3000` or `:3000`.
    text = f"localhost:{argument.removeprefix(':')}" if is_bare_port else argument
    try:
        url = urlsplit(with_scheme(text, "http"))
        host = in_ascii(url.hostname or "")
        port = url.port
    except ValueError:
        raise CommandUsageError(f"{argument}: {expected}") from None

    scheme = SCHEMES.get(url.scheme)
    if scheme is None:
        raise CommandUsageError(f"{argument}: {expected}; the proxy supports only http and https")
    if url.username is not None:
        raise CommandUsageError(f"{argument}: {expected}, without a user name")
    if url.path not in ("", "/") or url.query or url.fragment:
        raise CommandUsageError(
            f"{argument}: {expected}, without a path: the proxy passes paths on unchanged"
        )

    if host in WILDCARD_HOSTS:
        host = "localhost"
    port = DEFAULT_PORTS[scheme] if port is None else port
    address = _validated_address(argument, f"{in_brackets(host)}:{port}")
    return OriginServer(argument, scheme, address, host, port)


def _validated_address(argument: str, address: str) -> str:
    """Return `address` if it is valid for a backend; otherwise raise `CommandUsageError`."""
    # Use the schema's parser of a backend's address. The pool's name and the index are arbitrary.
    value_kind: Any = paths.at(Settings, ("pool", "app", "backend", 0, "address"))
    try:
        value_kind.read(address, Path())
    except ValueError:
        raise CommandUsageError(f"{argument}: expected {value_kind.allowed}") from None
    return address


def _check_servers_are_compatible(origins: Sequence[OriginServer]) -> None:
    """Raise `CommandUsageError` if a server is named twice, or only some servers use TLS."""
    addresses = [origin.address for origin in origins]
    for origin in origins:
        if addresses.count(origin.address) > 1:
            raise CommandUsageError(f"{origin.address} is named twice; name each server once")
    if len({origin.scheme for origin in origins}) > 1:
        raise CommandUsageError(
            "some servers use https and some http; all must use the same scheme"
        )


def _parse_listen_option(value: str | None) -> tuple[str, int]:
    """Return the host and the port in `--listen`; port 0 stands for the first free one.

    Raises `CommandUsageError` if the value is malformed.
    """
    if value is None:
        return "127.0.0.1", 0

    text = value.removeprefix("http://").removesuffix("/")
    host, port = ("", text) if text.isdigit() else split_port(text)
    if not port and not text.endswith(":"):
        port = "0"
    host = {"": "127.0.0.1", "localhost": "127.0.0.1", "*": "0.0.0.0"}.get(host, host)

    try:
        address = ipaddress.ip_address(host)
        if not 0 <= int(port) <= 65_535:
            raise ValueError
    except ValueError:
        raise CommandUsageError(
            f"--listen {value}: expected a port, or an IP address of this machine and a port, such"
            " as 0.0.0.0:8080 to accept clients from other machines too"
        ) from None
    return str(address), int(port)


def _check_can_listen(listen_at: ListenAddress) -> None:
    """Raise `NodeRefusedError`, with a remedy, if the address cannot be bound."""
    try:
        with bind_tcp(Address(listen_at.host, listen_at.port)) as sock:
            sock.listen()
        return
    except ListenError as error:
        reason = str(error)
    except OSError as error:
        reason = f"cannot listen on {listen_at}: {describe(error)}"
    raise NodeRefusedError(f"{reason}. Without --port the proxy takes a free one")
