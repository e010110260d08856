"""Reads /etc/hosts, which the system's resolver usually prefers to DNS."""

from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Final

HOSTS: Final = Path("/etc/hosts")


def in_hosts_file(host: str) -> Iterator[str]:
    """Yield the addresses that /etc/hosts has for a name: the IPv4 ones, else the IPv6 ones."""
    try:
        lines = HOSTS.read_text(errors="replace").splitlines()
    except OSError:
        return
    # The addresses by IP version. The inner dictionaries serve as ordered sets.
    found: dict[int, dict[str, None]] = {4: {}, 6: {}}
    for line in lines:
        ip, *names = line.partition("#")[0].split() or [""]
        if host.lower() in map(str.lower, names):
            try:
                found[ip_address(ip).version][ip] = None
            except ValueError:
                continue
    yield from found[4] or found[6]
