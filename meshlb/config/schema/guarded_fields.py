"""Finds the headers that clients must not freely send to the pools of some routes.

An application cannot tell by which route a request came. So if one route tells it the user in
`Remote-User`, or closes its `/admin`, no other route may pass on a client's `Remote-User` or
`X-Original-URL: /admin`. `proxy.routing.guarded_fields` joins the results for the whole node.
"""

from collections.abc import Iterator, Sequence

from meshlb.config.schema.route import HeaderSettings, RouteSettings
from meshlb.core.protocols.http.fields import hyphenated
from meshlb.core.protocols.http.overrides import (
    METHOD_OVERRIDES,
    URL_OVERRIDES,
    USUAL_USER_FIELDS,
    is_ordinary_field,
)
from meshlb.core.protocols.http.placeholders import USER, find_certificate_placeholder
from meshlb.model import PoolName

PoolFields = tuple[PoolName, frozenset[bytes]]
"""A pool and some of its guarded headers, named as in `core.protocols.http.overrides`."""


def fields_guarded_by(routes: Sequence[RouteSettings]) -> Iterator[PoolFields]:
    """Yield what the `routes` of one listener or site guard; a pool may come more than once."""
    closed_hosts = fields_by_closed_host(routes)
    for route in routes:
        names = {*_overrides_against(route), *fields_set_by(route.headers)}
        if route.auth is not None or route.users_file is not None:
            names |= USUAL_USER_FIELDS
        if route.auth is not None:
            listed = (hyphenated(n.encode()) for pair in route.auth.copied_headers for n in pair)
            names.update(name for name in listed if not is_ordinary_field(name))
            if certificate_names := frozenset(_certificate_fields(route.headers)):
                yield route.auth.pool, certificate_names  # The service may decide by them.
        host = _literal_host(route)
        for closed_host in ("", host) if host else closed_hosts:
            names.update(closed_hosts.get(closed_host, ()))
        if names:
            yield from ((pool, frozenset(names)) for pool in route.pools)


def fields_by_closed_host(routes: Sequence[RouteSettings]) -> dict[str, set[bytes]]:
    """Return the headers that would evade those `routes` that close a path without naming a pool.

    They concern every pool of the route's host. The host "" stands for several hosts.
    """
    by_host: dict[str, set[bytes]] = {}
    for route in routes:
        if not route.pools and _closes_path(route):
            by_host.setdefault(_literal_host(route), set()).update(_overrides_against(route))
    return by_host


def fields_set_by(headers: HeaderSettings) -> Iterator[bytes]:
    """Yield the headers that `headers` fills from `{user}` or from a client's certificate."""
    yield from _certificate_fields(headers)
    for name, value in (*headers.set_request, *headers.add_request, *headers.default_request):
        if USER in value and not is_ordinary_field(hyphenated(name.encode())):
            yield hyphenated(name.encode())


def _certificate_fields(headers: HeaderSettings) -> Iterator[bytes]:
    for name, value in headers.set_request:
        if find_certificate_placeholder(value):
            yield (normalised := hyphenated(name.encode()))
            # A backend that trusts `Client-Cert` may trust its companion too (RFC 9440 2.4).
            if normalised == b"client-cert":
                yield b"client-cert-chain"


def _overrides_against(route: RouteSettings) -> Iterator[bytes]:
    """Yield the headers by which a request could evade the restrictions of `route`."""
    if _closes_path(route):
        yield from URL_OVERRIDES
    if route.method or any(condition.method for condition in (*route.unless, *route.also)):
        yield from METHOD_OVERRIDES


def _closes_path(route: RouteSettings) -> bool:
    refuses = route.refuse is not None or (route.answer is not None and route.answer.status >= 400)
    needs_proof = route.auth or route.users_file or route.require_certificate
    has_certificate_rule = route.certificate or route.certificate_regex
    # The other requests for such a route's path may be left without any route.
    admits_some = route.from_ or route.not_from or route.unless or has_certificate_rule
    return bool(refuses or needs_proof or (admits_some and route.pools))


def _literal_host(route: RouteSettings) -> str:
    return "" if route.host is None or "*" in route.host else route.host.lower()
