"""Keeps a client whose address is not known from evading a deny-list.

Such a client is in no list of networks, so an allow-list refuses it. But it may be one of those
that a deny-list names, and a deny-list has many forms: `from` with `refuse`, `not_from` on the only
route to a pool, a redirect to a notice, or a login for some networks. So the search for its route
is repeated with one address for each way in which the lists overlap. If one of them is kept from
the application, the unknown client is refused.

Spec: protocol/security.md, "Clients that are not known".
"""

from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from meshlb.bounded import BriefCache
from meshlb.core.networks import sample_addresses
from meshlb.core.protocols.tls.client_identity import TlsClient
from meshlb.proxy.routing.conditions import RouteConditions
from meshlb.proxy.routing.route import Route

ADDRESSES_TRIED_MAX: Final = 100
"""The most addresses that are tried for a request. If its lists need more, it is refused."""

CACHED_SAMPLES_MAX: Final = 1_024
"""The most sets of lists whose addresses a table caches; a full cache is emptied."""


class ReasonToSkip(Protocol):
    """Returns why the request skips a route, if it comes from `address`; empty if it does not."""

    def __call__(self, route: Route, path: bytes, address: bytes) -> str: ...


class UnknownClientRouting:
    """Selects the routes of one table for clients that are not known."""

    __slots__ = ("_samples",)

    def __init__(self) -> None:
        self._samples: BriefCache[tuple[RouteConditions, ...], list[bytes]] = BriefCache()
        """Caches the addresses to try, because a list may have thousands of networks."""

    def select_route(
        self,
        client: bytes,
        search: Callable[[Callable[[Route, bytes], str]], Route],
        reason_to_skip: ReasonToSkip,
        not_found_route: Route,
    ) -> Route | None:
        """Return an unlisted client's route, unless a listed one would be refused or must log in.

        Return None if a listed one would get a redirect or a fixed answer in place of the
        application, would need another login for it, or if there are too many lists to tell.

        Args:
            client: `UNKNOWN_CLIENT`, which may carry a certificate.
            search: returns the request's first route for which its argument returns no reason.
        """
        with_lists: dict[RouteConditions, None] = {}

        def record_lists(address: bytes, route: Route, path: bytes) -> str:
            conditions = route.conditions
            if conditions and (conditions.allowed_networks or conditions.excluded_networks):
                with_lists[conditions] = None
            return reason_to_skip(route, path, address)

        selected = search(partial(record_lists, client))
        if selected.action.refuses:
            return selected

        # A listed address may get further than an unlisted one, and meet more lists there.
        tried: set[bytes] = set()
        while untried := [each for each in self._samples_of(*with_lists) if each not in tried]:
            tried.update(untried)
            if len(tried) > ADDRESSES_TRIED_MAX:
                return None
            for listed in untried:
                address = client.with_address(listed) if type(client) is TlsClient else listed
                route = search(partial(record_lists, address))
                if route.action.refuses or route is not_found_route:
                    return route
                # That answer may be meant only for the listed clients, so it is not passed on.
                if selected.destination_names and not route.destination_names:
                    return None
                # A login that leads elsewhere is a privilege of the listed clients.
                if route.login and _share_destination(route, selected):
                    if selected.login is None:
                        selected = route
                    elif selected.login.key != route.login.key:
                        return None  # A request passes only one login.
        return selected

    def _samples_of(self, *with_lists: RouteConditions) -> list[bytes]:
        samples = self._samples.get(with_lists)
        if samples is None:
            lists = [
                networks
                for conditions in with_lists
                for networks in (conditions.allowed_networks, conditions.excluded_networks)
            ]
            samples = [str(address).encode() for address in sample_addresses(lists)]
            self._samples.keep(with_lists, samples, CACHED_SAMPLES_MAX)
        return samples


def _share_destination(one: Route, other: Route) -> bool:
    """Return whether two routes lead to one pool, or to one folder of files."""
    return not {*one.destination_names}.isdisjoint(other.destination_names)
