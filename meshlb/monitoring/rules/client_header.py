"""The monitoring rule for proxies that write `Forwarded` to a listener without `client_header`."""

from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType

CLIENT_HEADER_UNSET: Final = FindingType(
    "client_header_unset",
    WARNING,
    "Listener {listener} does not know the clients of the proxy {proxy}; set `client_header`",
    detail="The proxy has sent `Forwarded` alone. If it writes that header, add `client_header ="
    ' "Forwarded"` to the listener; otherwise add `client_header = "X-Forwarded-For"`',
)


def client_header_findings(proxies: Iterable[tuple[str, str]]) -> Iterator[Finding]:
    """Yield one finding for each listener among `proxies`: pairs of a listener and an address."""
    for listener, proxy in dict(proxies).items():
        yield CLIENT_HEADER_UNSET(listener=listener, proxy=proxy)
