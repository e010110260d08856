"""Finds the pins of a forward proxy's clients, and what the proxy does with a URL."""

from collections.abc import Iterable, Iterator

from meshlb.core.access.destinations import destination_of
from meshlb.core.access.networks import Networks
from meshlb.core.pins.pin import endpoint_key
from meshlb.core.protocols.http.forwarded import as_ip, unmapped
from meshlb.errors import DownstreamError
from meshlb.model import SessionKey
from meshlb.proxy.listeners.forward_proxy import ForwardRoutes
from meshlb.proxy.listeners.listener_set import Listener
from meshlb.views import RouteView


def forward_keys(text: str, listeners: Iterable[Listener]) -> Iterator[SessionKey]:
    """Yield the keys that `CLIENT HOST:PORT` may have; CLIENT is an address or a user's name."""
    who, _, place = text.rpartition(" ")
    if not who or not text.isprintable() or (destination := destination_of(place.encode())) is None:
        return
    ip = as_ip(who)
    for listener in listeners:
        if isinstance(routes := listener.pools.routes, ForwardRoutes):
            keys = routes.hops.keys_of(b"", who, destination)
            if ip is not None:
                keys += routes.hops.keys_of(str(unmapped(ip)).encode(), "", destination)
            yield from map(endpoint_key, keys)


def forward_route(
    listener: Listener, place: str, path: str, *, client: str, user: str
) -> RouteView:
    """Explain a GET of `path` at `place` (HOST:PORT), or a CONNECT if `path` is empty."""
    try:
        status, action = 200, _action(listener, place, path, client, user)
    except DownstreamError as error:
        status = error.status
        action = f"refuses it: {error}"
    return RouteView(
        listener=listener.name,
        route=place,
        pool=None,
        status=status,
        location="",
        action=action,
        protocol="forward",
    )


def _action(listener: Listener, place: str, path: str, client: str, user: str) -> str:
    settings = listener.settings
    routes = listener.pools.routes
    ip = as_ip(client)
    assert isinstance(routes, ForwardRoutes)
    if ip is not None and settings.from_ and not Networks.of(settings.from_).has(ip):
        raise DownstreamError(403, "the client is not in `from`, so it is disconnected")
    if ip is not None and Networks.of(settings.not_from).has(ip):
        raise DownstreamError(403, "the client is in `not_from`, so it is disconnected")
    line = f"GET http://{place}{path}" if path else f"CONNECT {place}"
    request = listener.context.heads.parser.parse(f"{line} HTTP/1.0\r\n\r\n".encode())
    if (destination := destination_of(place.encode())) is None:
        raise DownstreamError(400, "the request names no host and port")
    try:
        routes.rights.clear(request, destination, client.encode(), user)
    except DownstreamError as error:
        if routes.users is not None and not user:
            raise DownstreamError(407, "it needs a login; try USER@HOST in the URL") from error
        raise
    if parents := routes.hops.parents_for(destination):
        return "connects through the parent " + ", or else ".join(each.name for each in parents)
    if as_ip(destination.host) is not None:
        return "connects directly"
    return "connects directly, if the name has an allowed address; each client keeps its address"
