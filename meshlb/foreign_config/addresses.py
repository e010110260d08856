"""Reads addresses as other proxies write them: `*:80`, `:::80`, `80`, `localhost`."""

import re
from pathlib import Path
from typing import Final

from meshlb.config.values.kinds import HOST_PORT_OR_UNIX, ip_port
from meshlb.foreign_config.notes import Notes
from meshlb.foreign_config.source import SourceLine
from meshlb.model import Address, UnixAddress
from meshlb.text.host_port import split_port

PORTS_MAX: Final = 100
"""The most ports in a range, as each becomes a listener. A longer one is left out with a note."""

_HIDDEN: Final = re.compile(r"/(tmp|var/tmp|home|root|run/user)/")
"""Folders that systemd hides from a service with `PrivateTmp` or `ProtectHome`; see
systemd.exec(5)."""

_WILDCARDS: Final = {"": "0.0.0.0", "*": "0.0.0.0", "localhost": "127.0.0.1"}


def backend_address(text: str, port: int | None = None) -> Address | None:
    """Return the address of a backend, or None if `text` is not one.

    `port` is used if the text has none. As in HAProxy, IPv6 addresses need no brackets, and Unix
    sockets no `unix:`.
    """
    path = re.fullmatch(r"(?:unix[:@])?(/.+?):?", text)
    host, given = split_port(text)
    if path is None and not given and port is None:
        return None
    try:
        address = f"unix:{path[1]}" if path else str(Address(host, int(given or port or 0)))
        found = HOST_PORT_OR_UNIX.read(address, Path())
    except ValueError:
        return None
    return found if isinstance(found, Address) else None


def note_hidden_socket(notes: Notes, place: SourceLine, address: Address) -> None:
    """Add a note if a node started by `docs/meshlb.service` cannot see this Unix socket."""
    if isinstance(address, UnixAddress) and _HIDDEN.match(address.path):
        instead = (
            "a node that runs as a service cannot see this folder: have the application listen "
            "in /run"
        )
        notes.add(place, str(address), instead)


def address_fault(text: str) -> str:
    """Return why `backend_address` found no address in `text`, and what happens to it."""
    if re.match(r"unix[:@]|abnsz?@", text):
        return "expected an absolute path for the Unix socket; left out"
    return "expected a host and a port; left out"


def listener_addresses(text: str) -> list[Address]:
    """Return the addresses of `*:80`, `[::]:80` or a range `:8000-8010`; empty if invalid."""
    host, ports = split_port(text)
    match = re.fullmatch(r"(\d{1,5})(?:-(\d{1,5}))?", ports, re.ASCII)
    if match is None:
        return []
    first = int(match[1])
    last = int(match[2] or match[1])
    if not first <= last < first + PORTS_MAX:
        return []
    host = _WILDCARDS.get(host, host)
    try:
        return [ip_port().read(str(Address(host, port)), Path()) for port in range(first, last + 1)]
    except ValueError:
        return []
