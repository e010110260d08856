"""Reads addresses as other proxies write them: `*:80`, `:::80`, `80`, `localhost`."""

import re
from pathlib import Path
from typing import Final

from meshlb.config.values.kinds import HOST_PORT_OR_UNIX, ip_port
from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.notes import Notes
from meshlb.model import Address, UnixAddress
from meshlb.text.host_port import split_port

PORTS_MAX: Final = 100
"""The most ports in a range, as each becomes a listener. A longer one is left out with a note."""

_HIDDEN_FOLDERS: Final = re.compile(r"/(tmp|var/tmp|home|root|run/user)/")
"""Folders that systemd hides from a service with `PrivateTmp` or `ProtectHome`; see
systemd.exec(5)."""

_HOST_ALIASES: Final = {"": "0.0.0.0", "*": "0.0.0.0", "localhost": "127.0.0.1"}
"""The IP address that a listener binds for each shorthand of other proxies."""


def backend_address(text: str, port: int | None = None) -> Address | None:
    """Return the address of a backend, or None if `text` is not a valid address.

    `port` is used if the text has no port. As in HAProxy, IPv6 addresses need no brackets, and Unix
    sockets no `unix:`.
    """
    unix_match = re.fullmatch(r"(?:unix[:@])?(/.+?):?", text)
    host, port_text = split_port(text)
    if unix_match is None and not port_text and port is None:
        return None
    if unix_match is None and port_text.startswith("+"):
        return None  # HAProxy adds such an offset to the port to which the client has connected.
    try:
        if unix_match:
            address_text = f"unix:{unix_match[1]}"
        else:
            address_text = str(Address(host, int(port_text or port or 0)))
        address = HOST_PORT_OR_UNIX.read(address_text, Path())
    except ValueError:
        return None
    return address if isinstance(address, Address) else None


def note_hidden_socket(notes: Notes, source_line: SourceLine, address: Address) -> None:
    """Add a note if a node started by `docs/meshlb.service` cannot see this Unix socket."""
    if isinstance(address, UnixAddress) and _HIDDEN_FOLDERS.match(address.path):
        advice = (
            "a node that runs as a service cannot see this folder: have the application listen "
            "in /run"
        )
        notes.add(source_line, str(address), advice)


def invalid_address_advice(text: str) -> str:
    """Return the text of the note for an address that `backend_address` has rejected."""
    if re.match(r"unix[:@]|abnsz?@", text):
        return "expected an absolute path for the Unix socket; left out"
    return "expected a host and a port; left out"


def listener_addresses(text: str) -> list[Address]:
    """Return the addresses of `*:80`, `[::]:80` or a range `:8000-8010`; empty if invalid."""
    host, ports = split_port(text)
    match = re.fullmatch(r"(\d{1,5})(?:-(\d{1,5}))?", ports, re.ASCII)
    if match is None:
        return []
    first_port = int(match[1])
    last_port = int(match[2] or match[1])
    if not first_port <= last_port < first_port + PORTS_MAX:
        return []
    host = _HOST_ALIASES.get(host, host)
    try:
        return [
            ip_port().read(str(Address(host, port)), Path())
            for port in range(first_port, last_port + 1)
        ]
    except ValueError:
        return []
