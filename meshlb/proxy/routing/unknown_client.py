"""Keeps a client whose address is not known from evading a deny-list.

Such a client is in no list of networks, so an allow-list refuses it. But it may be one of those
that a deny-list names, and a deny-list has many forms: `from` with `refuse`, `not_from` on the only
route to a pool, or a login for some networks. So the search for its route is repeated with
addresses from each list on its way. If one of them is refused, so is the unknown client.

Spec: protocol/security.md, "Clients that are not known".
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from ipaddress import ip_network
from typing import Final, Protocol

from meshlb.core.protocols.tls.client_identity import TlsClient
from meshlb.proxy.routing.conditions import RouteConditions
from meshlb.proxy.routing.route import Route

NETWORKS_TRIED_MAX: Final = 4
"""How many networks of each list are tried. A list may have thousands, mostly for one purpose."""


class ReasonToSkip(Protocol):
    """Returns why the request skips a route, if it comes from `address`; empty if it does not."""

    def __call__(self, route: Route, path: bytes, address: bytes) -> str: ...


def route_for_unknown_client(
    client: bytes,
    search: Callable[[Callable[[Route, bytes], str]], Route],
    reason_to_skip: ReasonToSkip,
    not_found_route: Route,
) -> Route:
    """Return the route of an unlisted client, unless a listed one would be refused or must log in.

    Args:
        client: `UNKNOWN_CLIENT`, which may carry a certificate.
        search: returns the first route of the request for which its argument returns no reason.
    """
    conditions_tried: dict[RouteConditions, None] = {}

    def record_conditions(route: Route, path: bytes) -> str:
        if route.conditions is not None:
            conditions_tried[route.conditions] = None
        return reason_to_skip(route, path, client)

    selected = search(record_conditions)
    if selected.action.refuses:
        return selected
    for listed in dict.fromkeys(_listed_addresses(conditions_tried)):
        address = client.with_address(listed) if type(client) is TlsClient else listed
        route = search(partial(reason_to_skip, address=address))
        if route.action.refuses or route is not_found_route:
            return route
        # A login that leads elsewhere is a privilege of the listed clients, not a restriction.
        if route.login and not selected.login and route.pools and route.pools == selected.pools:
            selected = route
    return selected


def _listed_addresses(all_conditions: Iterable[RouteConditions]) -> Iterator[bytes]:
    """Yield both ends of some networks of each list; another list may exempt one of the ends."""
    for conditions in all_conditions:
        for networks in (conditions.allowed_networks, conditions.excluded_networks):
            for network in map(ip_network, networks[:NETWORKS_TRIED_MAX]):
                yield str(network[0]).encode()
                yield str(network[-1]).encode()
