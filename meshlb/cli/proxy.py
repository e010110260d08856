"""`meshlb proxy`: a sticky proxy in front of one's own servers, without a file.

It runs an ordinary node, with its configuration in memory and its pins in a temporary directory.
"""

import contextlib
import ipaddress
import os
import shlex
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import click

from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.setup.starter_config import COOKIE_RULE, ROOM_RULE, listener_and_pool
from meshlb.records import dataclass
from meshlb.text.host_port import in_ascii, in_brackets
from meshlb.text.terminal import legible

if TYPE_CHECKING:
    from meshlb.admin.parts import AdminParts
    from meshlb.monitoring.monitor import Monitor

PORT: Final = 8080
"""The default port for clients, if it is free."""

ADMIN_PORT: Final = 7900

SCHEMES: Final = {"http": "http", "ws": "http", "https": "https", "wss": "https"}
"""The accepted URL schemes, and the protocol that the proxy uses for each."""

DEFAULT_PORTS: Final = {"http": 80, "https": 443}

THIS_MACHINE: Final = ("0.0.0.0", "::", "*")
"""What servers print as their address when they listen at all of them."""

RUN_TABLES: Final = """\
[node]
shutdown_timeout = "2s"

[admin]
bind = "127.0.0.1:{admin}"

"""

FILE_HEADER: Final = """\
# A sticky proxy, written by `meshlb proxy`. `meshlb run FILE` runs it, and `meshlb check FILE`
# lists its errors. For a cluster, use `meshlb init`, which writes the same tables.

"""


@dataclass(frozen=True, slots=True)
class OriginServer:
    """A backend, parsed from a SERVER argument."""

    typed: str
    scheme: str
    address: str
    """The address in the form that the configuration takes."""
    host: str
    """Empty for a Unix socket."""
    port: int

    @property
    def is_here(self) -> bool:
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
        """What to open in a browser on this machine."""
        address = ipaddress.ip_address(self.host)
        here = address.is_loopback or address.is_unspecified
        port = "" if self.port == DEFAULT_PORTS["http"] else f":{self.port}"
        return f"http://{'localhost' if here else in_brackets(self.host)}{port}/"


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
def proxy(servers: Sequence[str], listen: str | None, *, rooms: bool, print_config: bool) -> None:
    """Put a sticky proxy in front of your servers, until Ctrl-C.

    SERVER is a port of this machine, HOST:PORT or a URL:

        meshlb proxy localhost:3000 localhost:3001

    Each client keeps its server, WebSockets included. A server may be started later.
    """
    from meshlb.demo.ports import Ports
    from meshlb.errors import ListenError

    origins = [_read_server(each) for each in servers]
    _check_together(origins)
    host, port = _read_listen(listen)
    own_ports = {each.port for each in origins if each.is_here and each.port}
    if port in own_ports:
        raise CommandUsageError(f"{port} is the port of a server: choose another one for the proxy")
    with Ports() as ports:
        try:
            listen_at = ListenAddress(host, port or ports.allocate(PORT, avoided=own_ports))
            if print_config:
                rule = ROOM_RULE if rooms else COOKIE_RULE
                click.echo(FILE_HEADER + _tables(listen_at, origins, rule), nl=False)
                return
            admin = ports.allocate(ADMIN_PORT, avoided={*own_ports, listen_at.port})
        except ListenError as error:
            raise NodeRefusedError(str(error)) from None
        _serve(listen_at, admin, origins, servers, rooms=rooms)


def _serve(
    listen_at: ListenAddress,
    admin: int,
    origins: Sequence[OriginServer],
    typed: Sequence[str],
    *,
    rooms: bool,
) -> None:
    """Run the node until it is told to stop."""
    from meshlb.cli.run import run_node
    from meshlb.config.file import ConfigFile
    from meshlb.files.memory_files import memory_file, path_of
    from meshlb.logs import log_output

    # Browsers send a cookie to all ports of a host, and several proxies may run on this machine.
    rule = ROOM_RULE if rooms else f'{{ by = "cookie", name = "MESHLB-{listen_at.port}" }}'
    text = RUN_TABLES.format(admin=admin) + _tables(listen_at, origins, rule)
    descriptor = memory_file()
    os.write(descriptor, text.encode())
    file = ConfigFile(path_of(descriptor))
    settings = file.load()
    file.mark_applied()
    _check_port(listen_at)
    survives_terminal = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN  # nohup(1) has set that.

    def ready(parts: "AdminParts") -> None:
        # SIGHUP normally reloads. This node has no file, so it stops when its terminal closes.
        signal.signal(
            signal.SIGHUP,
            signal.SIG_IGN if survives_terminal else lambda *_: signal.raise_signal(signal.SIGTERM),
        )
        with contextlib.suppress(OSError):  # Nobody reads it any more.
            lines = _introduction(parts.monitor, listen_at, admin, origins, typed, rooms=rooms)
            click.echo("\n".join(lines))
        log_output.configure(level="info", form="text")

    log_output.unblock()
    log_output.configure(level="error", form="text")
    run_node(settings, file, ready)


def _introduction(
    monitor: "Monitor",
    listen_at: ListenAddress,
    admin: int,
    origins: Sequence[OriginServer],
    typed: Sequence[str],
    *,
    rooms: bool,
) -> Iterator[str]:
    """Yield the lines that a user reads first."""
    from meshlb.demo.own_command import own_command

    effect = "All clients of a path meet at one server" if rooms else "Each client keeps its server"
    yield f"{listen_at.url} is ready. {effect}:"
    yield ""
    (pool,) = monitor.pools.all()
    width = max(len(each.address) for each in origins)
    for backend, server in zip(pool.backends, origins, strict=True):
        state = "up"
        if backend.state != "up":
            reason = legible(backend.reason.rpartition(": ")[2])
            state = f"not up yet ({reason}); it gets clients as soon as it is"
        yield f"  {backend.name}  {server.address:<{width}}  {state}"
    yield ""
    yield "Try this:"
    command = own_command()
    url = f"http://127.0.0.1:{admin}"
    steps = [
        ("open it", listen_at.url),
        ("see the dashboard", f"{url}/"),
        ("drain a server", f"{command} drain --admin {url} {pool.backends[0].name}"),
    ]
    again = shlex.join([*typed, *["--rooms"] * rooms, f"--listen={listen_at}", "--print-config"])
    steps.append(("keep it as a file", f"{command} proxy {again} > meshlb.toml"))
    steps.append(("and run that", f"{command} run meshlb.toml"))
    for what, how in steps:
        yield f"  {what:<19}{how}"
    yield ""
    yield "Ctrl-C stops it."


def _tables(listen_at: ListenAddress, origins: Sequence[OriginServer], rule: str) -> str:
    """Return the configuration of the listener and of the pool."""
    listener = []
    pool = ['health = { interval = "1s", rise = 1 }']
    if rule == ROOM_RULE:
        pool.append('balance = "rendezvous"')
    if origins[0].scheme == "https":
        # Certificates for this machine are self-signed, and loopback cannot be intercepted.
        is_here = all(each.is_here for each in origins)
        pool.append("tls = { verify = false }" if is_here else "tls = {}")
        hosts = {each.host for each in origins}
        if not is_here and len(hosts) == 1:
            (host,) = hosts
            listener.append(f'headers = {{ set_request = {{ Host = "{in_brackets(host)}" }} }}')
    addresses = [each.address for each in origins]
    return listener_and_pool(
        str(listen_at), addresses, rule=rule, listener_lines=listener, pool_lines=pool
    )


def _read_server(typed: str) -> OriginServer:
    """Parse a SERVER argument, or raise a `CommandUsageError` that says what is expected."""
    if typed.startswith("unix:"):
        return OriginServer(typed, "http", _checked(typed, typed), "", 0)
    expected = "expected a port, HOST:PORT or a URL such as http://localhost:3000"
    text = f"localhost:{typed.removeprefix(':')}" if typed.removeprefix(":").isdigit() else typed
    try:
        url = urlsplit(text if "://" in text else f"http://{text}")
        host = in_ascii(url.hostname or "")
        port = url.port
    except ValueError:
        raise CommandUsageError(f"{typed}: {expected}") from None
    scheme = SCHEMES.get(url.scheme)
    if scheme is None:
        raise CommandUsageError(f"{typed}: {expected}; the proxy supports only http and https")
    if url.username is not None:
        raise CommandUsageError(f"{typed}: {expected}, without a user name")
    if url.path not in ("", "/") or url.query or url.fragment:
        raise CommandUsageError(
            f"{typed}: {expected}, without a path: the proxy passes paths on unchanged"
        )
    if host in THIS_MACHINE:
        host = "localhost"
    port = DEFAULT_PORTS[scheme] if port is None else port
    address = _checked(typed, f"{in_brackets(host)}:{port}")
    return OriginServer(typed, scheme, address, host, port)


def _checked(typed: str, address: str) -> str:
    """Return `address` if it is valid for a backend; otherwise raise `CommandUsageError`."""
    from meshlb.config import Settings, paths

    kind: Any = paths.at(Settings, ("pool", "app", "backend", 0, "address"))
    try:
        kind.read(address, Path())
    except ValueError:
        raise CommandUsageError(f"{typed}: expected {kind.allowed}") from None
    return address


def _check_together(origins: Sequence[OriginServer]) -> None:
    """Raise `CommandUsageError` if a server is named twice, or only some servers use TLS."""
    addresses = [each.address for each in origins]
    for each in origins:
        if addresses.count(each.address) > 1:
            raise CommandUsageError(f"{each.address} is named twice; name each server once")
    if len({each.scheme for each in origins}) > 1:
        raise CommandUsageError(
            "some servers use https and some http; all must use the same scheme"
        )


def _read_listen(typed: str | None) -> tuple[str, int]:
    """Return the host and the port in `--listen`; port 0 stands for the first free one.

    Raises `CommandUsageError` if the value is malformed.
    """
    if typed is None:
        return "127.0.0.1", 0
    text = typed.removeprefix("http://").removesuffix("/")
    host, colon, port = text.rpartition(":")
    if text.endswith("]") or (not colon and not text.isdigit()):
        host = text
        port = "0"
    host = host.strip("[]")
    host = {"": "127.0.0.1", "localhost": "127.0.0.1", "*": "0.0.0.0"}.get(host, host)
    try:
        address = ipaddress.ip_address(host)
        if not 0 <= int(port) <= 65_535:
            raise ValueError
    except ValueError:
        raise CommandUsageError(
            f"--listen {typed}: expected a port, or an IP address of this machine and a port, such"
            " as 0.0.0.0:8080 to accept clients from other machines too"
        ) from None
    return str(address), int(port)


def _check_port(listen_at: ListenAddress) -> None:
    """Raise `NodeRefusedError`, with a remedy, if the address cannot be bound."""
    from meshlb.errors import ListenError
    from meshlb.model import Address
    from meshlb.net.sockets.tcp import bind_tcp, describe

    try:
        with bind_tcp(Address(listen_at.host, listen_at.port)) as sock:
            sock.listen()
        return
    except ListenError as error:
        reason = str(error)
    except OSError as error:
        reason = f"cannot listen on {listen_at}: {describe(error)}"
    raise NodeRefusedError(f"{reason}. Without --port the proxy takes a free one")
