"""Finds the host patterns of routes that match a host, to tell a listener's sites apart.

`core.protocols.http.public_host` uses them to decide which host a login service judges.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from meshlb.proxy.route_parts.place import EXPRESSION_MARK, is_for, place_in
from meshlb.proxy.routing.route import Route

_UNLIKE_HOSTS: Final = (b"no-such-site.invalid", b"x1.y2.z3")
"""A pattern that matches both of these is a catch-all, such as the regex `.+`."""


class NamedHosts:
    """The hosts that some routes name, in `host`, `host_regex`, `also` or `unless`."""

    __slots__ = ("_exact", "_patterns")

    def __init__(self, routes: Iterable[Route]) -> None:
        hosts = {host for route in routes for host in _hosts_in(route)}
        patterns = {host for host in hosts if b"*" in host or host.startswith(EXPRESSION_MARK)}
        self._exact = frozenset(hosts - patterns - {b""})
        self._patterns = tuple(each for each in patterns if not _is_catch_all(each))

    def matching(self, host: bytes) -> set[bytes]:
        """Return the names and patterns that match `host`, which is a result of `host_of`."""
        found = {each for each in self._patterns if is_for(each, host)}
        if host in self._exact:
            found.add(host)
        return found


def _is_catch_all(pattern: bytes) -> bool:
    return all(is_for(pattern, host) for host in _UNLIKE_HOSTS)


def _hosts_in(route: Route) -> Iterator[bytes]:
    if route.settings is None:  # A route for an ACME challenge comes and goes.
        return
    yield route.place.host
    for condition in (*route.settings.also, *route.settings.unless):
        yield place_in(condition).host
