"""Serves `meshlb explain` for listeners that are forward proxies.

Such a listener pins each pair of a client and a destination to one IP address. This module finds
the session keys of those pins, and says what the listener would do with a URL.
"""

from collections.abc import Iterable, Iterator

from meshlb.core.access.destinations import parse_authority
from meshlb.core.networks import Networks
from meshlb.core.pins.pin import endpoint_key
from meshlb.core.protocols.http.forwarded import as_ip, unmapped
from meshlb.errors import DownstreamError
from meshlb.model import SessionKey
from meshlb.proxy.listeners.forward_proxy import ForwardRoutes
from meshlb.proxy.listeners.listener_set import Listener
from meshlb.views import RouteView


def forward_keys(text: str, listeners: Iterable[Listener]) -> Iterator[SessionKey]:
    """Yield the session keys that `text`, in the form `CLIENT HOST:PORT`, may stand for.

    CLIENT is an IP address or a user's name. A malformed text has no keys.
    """
    client, _, host_port = text.rpartition(" ")
    if (
        not client
        or not text.isprintable()
        or (destination := parse_authority(host_port.encode())) is None
    ):
        return
    ip = as_ip(client)
    for listener in listeners:
        if isinstance(routes := listener.pools.routes, ForwardRoutes):
            # The client may be known by its user name or, if `text` has an IP address, by that.
            keys = routes.hops.keys_of(b"", client, destination)
            if ip is not None:
                keys += routes.hops.keys_of(str(unmapped(ip)).encode(), "", destination)
            # The chosen address is pinned under a key that is derived from the session's key.
            yield from map(endpoint_key, keys)


def forward_route(
    listener: Listener, host_port: str, path: str, *, client: str, user: str
) -> RouteView:
    """Explain a GET of `path` at `host_port` (HOST:PORT), or a CONNECT if `path` is empty."""
    try:
        status, action = 200, _describe_action(listener, host_port, path, client, user)
    except DownstreamError as error:
        status = error.status
        action = f"refuses it: {error}"
    return RouteView(
        listener=listener.name,
        route=host_port,
        pool=None,
        status=status,
        location="",
        action=action,
        protocol="forward",
    )


def _describe_action(listener: Listener, host_port: str, path: str, client: str, user: str) -> str:
    """Say how the proxy would connect; raise `DownstreamError` if it would refuse the request."""
    settings = listener.settings
    routes = listener.pools.routes
    ip = as_ip(client)
    assert isinstance(routes, ForwardRoutes)
    if ip is not None and settings.from_ and not Networks.of(settings.from_).has(ip):
        raise DownstreamError(403, "the client is not in `from`, so it is disconnected")
    if ip is not None and Networks.of(settings.not_from).has(ip):
        raise DownstreamError(403, "the client is in `not_from`, so it is disconnected")
    if listener.context.blocked.has(client.encode()):
        raise DownstreamError(403, "`meshlb block` has blocked the client, so it is disconnected")

    request_line = f"GET http://{host_port}{path}" if path else f"CONNECT {host_port}"
    request = listener.context.heads.parser.parse(f"{request_line} HTTP/1.0\r\n\r\n".encode())
    if (destination := parse_authority(host_port.encode())) is None:
        raise DownstreamError(400, "the request names no host and port")
    try:
        # This raises if the listener's access rules do not allow the destination.
        routes.access_rules.authorise(request, destination, client.encode(), user)
    except DownstreamError as error:
        if routes.users is not None and not user:
            raise DownstreamError(407, "it needs a login; try USER@HOST in the URL") from error
        raise

    if parents := routes.hops.parents_for(destination):  # A parent is an upstream proxy.
        return "connects through the parent " + ", or else ".join(parent.name for parent in parents)
    if as_ip(destination.host) is not None:
        return "connects directly"
    return "connects directly, if the name has an allowed address; each client keeps its address"
