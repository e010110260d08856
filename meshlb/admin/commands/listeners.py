"""Describes the listeners of a node with their routes, for `GET /v1/listeners`.

A route's conditions and options are listed by name only, as their values may be secret.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from meshlb.config.redaction import redact
from meshlb.config.schema import ListenerSettings, RouteSettings
from meshlb.config.schema.declarations import keys_in_use
from meshlb.config.schema.route import CONDITIONS, FILTERS, METRICS_PAGE
from meshlb.views import ClientsView, ConfiguredRouteView, ListenerView

_NAMED_CONDITIONS: Final = tuple(key for key in CONDITIONS if key not in ("host", "path"))
"""The conditions that are shown without their values."""


def listener_view(
    settings: ListenerSettings,
    *,
    address: str,
    connections: int,
    match: str,
    limit: int | None,
    clients: Mapping[tuple[str, ...], ClientsView] = frozendict(),
) -> ListenerView | None:
    """Return a listener with its first `limit` routes that contain `match`; None if none does.

    All routes match if the listener's own name or address does. `clients` has the recent outcomes
    of clients, under the keys `(listener name,)` and `(listener name, host + path)`.
    """
    listener_matches = match in f"{settings.name}\n{address}".lower()
    matching = [
        (host, path, target, route)
        for host, path, target, route in _routes(settings)
        if listener_matches or match in f"{host}{path}\n{target}".lower()
    ]
    if not (listener_matches or matching):
        return None
    return ListenerView(
        name=settings.name,
        address=address,
        protocol=settings.protocol,
        tls=settings.tls is not None,
        connections=connections,
        clients=clients.get((settings.name,)),
        routes=tuple(
            ConfiguredRouteView(
                host=host,
                path=path,
                target=target,
                clients=clients.get((settings.name, host + path)),
                conditions=_options_in_use(route, _NAMED_CONDITIONS),
                options=_options_in_use(route, FILTERS),
            )
            for host, path, target, route in matching[:limit]
        ),
        matching=len(matching),
    )


def _routes(listener: ListenerSettings) -> Iterator[tuple[str, str, str, RouteSettings | None]]:
    """Yield the host, path, target and settings of each route, SNI rule and default pool."""
    for route in listener.routes:
        yield route.host or "", route.path or "", _describe_target(route), route
    for sni in listener.sni:
        yield ", ".join(sni.names), "", f"pool {' or '.join(sni.pools)}", None
    if listener.split is not None:
        yield "", "", f"pool {' or '.join(listener.split.pools)}", None
    if listener.pool is not None:
        yield "", "", f"pool {listener.pool}", None


def _describe_target(route: RouteSettings) -> str:
    if route.redirect is not None:
        return f"redirect to {redact(route.redirect)}"
    if route.refuse is not None:
        return f"refusal with {route.refuse}"
    if route.answer is not None:
        return f"answer with {route.answer.status}"
    if route.status_page:
        return "metrics" if route.status_page == METRICS_PAGE else "dashboard"
    files = [f"files in {route.files}"] if route.files is not None else []
    pools = [f"pool {' or '.join(route.pools)}"] if route.pools else []
    return ", then ".join(files + pools)


def _options_in_use(route: RouteSettings | None, keys: tuple[str, ...]) -> tuple[str, ...]:
    """Return those of the options `keys` that the route uses."""
    used = set() if route is None else keys_in_use(route)
    return tuple(key for key in keys if key in used)
