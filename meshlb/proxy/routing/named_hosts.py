"""Finds out which of the hosts and host patterns in a listener's routes match a given host.

This tells whether two host names belong to the same site. `core.protocols.http.public_host` uses it
to decide which host a login service is asked about, if a proxy in front reports another host than
the `Host` field.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.proxy.route_parts.host_path import EXPRESSION_MARK, host_matches, host_path_of
from meshlb.proxy.routing.route import Route

_UNRELATED_HOSTS: Final = (b"no-such-site.invalid", b"x1.y2.z3")
"""Two unrelated hosts. A pattern that matches both is a catch-all, such as the regex `.+`."""


class NamedHosts:
    """The hosts that some routes name, in `host`, `host_regex`, `also` or `unless`."""

    __slots__ = ("_exact", "_patterns")

    def __init__(self, routes: Iterable[Route]) -> None:
        hosts = {host for route in routes for host in _hosts_in(route)}
        patterns = {host for host in hosts if b"*" in host or host.startswith(EXPRESSION_MARK)}
        self._exact = frozenset(hosts - patterns - {b""})
        # A catch-all matches every host, so it tells no hosts apart.
        self._patterns = tuple(pattern for pattern in patterns if not _is_catch_all(pattern))

    def matching(self, host: bytes) -> set[bytes]:
        """Return the names and patterns that match `host`, which is a result of `host_of`."""
        found = {pattern for pattern in self._patterns if host_matches(pattern, host)}
        if host in self._exact:
            found.add(host)
        return found


def _is_catch_all(pattern: bytes) -> bool:
    return all(host_matches(pattern, host) for host in _UNRELATED_HOSTS)


def _hosts_in(route: Route) -> Iterator[bytes]:
    if route.settings is None:  # A built-in route, as for an ACME challenge, is only temporary.
        return
    yield route.host_path.host
    for condition in (*route.settings.also, *route.settings.unless):
        yield host_path_of(condition).host
