"""The rule for findings about addresses that a node binds, but that its machine lacks."""

from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.config import Settings
from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, Trouble
from meshlb.net.sockets.binds import binds_of

ABSENT: Final = Trouble(
    "address_absent",
    ERROR,
    "{host}",
    text="The machine does not have the address {host}",
    detail="nobody can reach {binds} until it appears; check the network port, or correct `bind`",
)


def of_absent_addresses(hosts: Iterable[str], settings: Settings) -> Iterator[Finding]:
    """Yield a finding for each absent address; a warning if only the admin API is there."""
    for host in hosts:
        if binds := {address for address, _ in binds_of(settings) if address.host == host}:
            severity = WARNING if binds == {settings.admin.bind} else ERROR
            yield ABSENT(severity=severity, host=host, binds=sorted(map(str, binds)))
