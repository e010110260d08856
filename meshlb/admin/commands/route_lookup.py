"""Finds the route that a request for a URL would take through this node's listeners.

The request is built and parsed like one from a client, so the result is that of the proxy itself.
"""

from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType
from urllib.parse import quote, unquote, urlsplit

from meshlb.admin.commands.forward_lookup import forward_route
from meshlb.cluster.mesh import Mesh
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.errors import DownstreamError
from meshlb.monitoring.split_views import split_views
from meshlb.native import is_compiled
from meshlb.node.serving import Serving
from meshlb.proxy.fast_path.plan import plan_of
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.proxy.listeners.listener_set import Listener
from meshlb.proxy.plans.steps import Do, Plan
from meshlb.store import LmdbPins
from meshlb.text.host_port import in_ascii, in_brackets
from meshlb.upstream.pool import Pool
from meshlb.views import PassedView, RouteView, SplitView

DEFAULT_PORTS = {"http": 80, "https": 443, "tls": 443, "tcp": 0, "udp": 0}

UNRESERVED = "%/?:@!$&'()*+,;=-._~[]"
"""Characters that may appear in a path or a query; browsers escape all others."""


def routes_at(
    mesh: Mesh, store: LmdbPins, serving: Serving, url: str, client: str
) -> tuple[RouteView, ...]:
    """Return the route that `url` takes at each open listener of this node."""
    plane = serving.plane
    listeners = [each for each in plane.listeners if each.acceptor.sock is not None]
    return routes_for(url, listeners, client=client, splits=split_views(mesh, store, plane))


def routes_for(
    url: str,
    listeners: Collection[Listener],
    *,
    client: str = "",
    splits: Mapping[PoolWeights, SplitView] = MappingProxyType({}),
) -> tuple[RouteView, ...]:
    """Return the route at each of the `listeners` that clients may reach by `url`.

    Routes that depend on the client are evaluated for the address `client`. If that is empty, the
    client is assumed to be in none of the networks that routes name.

    Raises:
        ValueError: `url` is not a URL, or no client could request it.
    """
    parts = urlsplit(url)
    port = parts.port or DEFAULT_PORTS.get(parts.scheme)
    if parts.scheme not in DEFAULT_PORTS or not parts.hostname or not port:
        raise ValueError(
            "expected http://HOST/PATH, https://HOST/PATH, tcp://HOST:PORT, udp://HOST:PORT or"
            " tls://NAME:PORT"
        )
    has_tls = parts.scheme in ("https", "tls")
    name = in_ascii(parts.hostname) if has_tls else ""
    host = in_brackets(in_ascii(parts.hostname))
    target = quote(parts.path or "/", safe=UNRESERVED)
    if parts.query:
        target += "?" + quote(parts.query, safe=UNRESERVED)
    head = f"GET {target} HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode()
    found = tuple(
        _route_at(each, head, client.encode(), splits, secure=has_tls)
        if isinstance(each, StreamListener) and _reads_requests(each, name)
        else _tunnel_at(each, name, client.encode(), splits)
        for each in _reached(listeners, parts.scheme, parts.hostname, port)
    )
    path = target if parts.scheme == "http" else ""
    user = unquote(parts.username or "")
    forwarded = (
        forward_route(each, f"{host}:{port}", path, client=client, user=user)
        for each in listeners
        if each.settings.protocol == "forward" and parts.scheme != "udp"
    )
    return (*found, *(each for each in forwarded if each.status == 200 or not found))


def _reached(listeners: Iterable[Listener], scheme: str, host: str, port: int) -> list[Listener]:
    """Return the listeners at the port of a URL.

    If there are none, another proxy or a container must be in front. Then return those that fit the
    scheme best.
    """
    protocols = ("udp",) if scheme == "udp" else ("http", "tcp")
    found = [each for each in listeners if each.settings.protocol in protocols]
    has_tls = scheme in ("https", "tls")
    if there := [each for each in found if each.acceptor.address.port == port]:
        found = [each for each in there if each.acceptor.address.host == host] or there
    elif has_tls and (named := [e for e in found if _passes_through(e, in_ascii(host))]):
        return named
    else:
        speaks_http = scheme in ("http", "https")
        found = [each for each in found if each.settings.speaks_http is speaks_http]
    return [each for each in found if each.context.has_tls is has_tls] or found


def _passes_through(listener: Listener, name: str) -> bool:
    return bool(name and listener.pools.passes_through and listener.pools.passed_through(name))


def _reads_requests(listener: Listener, name: str) -> bool:
    return listener.settings.speaks_http and not _passes_through(listener, name)


def _tunnel_at(
    listener: Listener, name: str, client: bytes, splits: Mapping[PoolWeights, SplitView]
) -> RouteView:
    """Explain where a TCP, TLS or UDP client goes; `name` is its SNI name, or empty."""
    settings = listener.settings
    passed = listener.pools.passed_through(name) if name else None
    target = passed or listener.pools.target
    if settings.protocol == "udp":
        action = "passes datagrams on unchanged"
    elif passed or (settings.sni and settings.tls is None):
        action = "passes TLS through, so no route applies"
    else:
        action = "ends TLS and passes the bytes on" if settings.tls else "passes bytes on unchanged"
    checks = {
        "checks the client's address; try one with --from": not client
        and (settings.from_ or settings.not_from),
        "limits the rate of each client's new connections": settings.limit,
    }
    return RouteView(
        listener=listener.name,
        route=name if passed else "",
        pool=target.name if isinstance(target, Pool) else None,
        split=None
        if isinstance(target, Pool)
        else splits.get(PoolWeights(target.configured.items())),
        status=None,
        location="",
        filters=tuple(text for text, applies in checks.items() if applies),
        action=f"at {listener.acceptor.address}, {action}",
        protocol="udp" if settings.protocol == "udp" else "tcp",
        is_refused=bool(client) and not listener.context.gate.access_policy.has_place_for(client),
    )


def _route_at(
    listener: StreamListener,
    head: bytes,
    client: bytes,
    splits: Mapping[PoolWeights, SplitView],
    *,
    secure: bool,
) -> RouteView:
    context = listener.context
    try:
        request = context.heads.parser.parse(head)
    except DownstreamError as error:
        raise ValueError(str(error)) from None
    route = context.routes.answering(request, client=client, secure=secure)
    passed = context.routes.passed_over(request, route, client=client, secure=secure)
    plan = plan_of(context, route)
    compiled, python_reason = _carrier(plan, head.partition(b"\r\n")[0])
    *filters, action = route.explain()
    return RouteView(
        listener=listener.name,
        route=route.name,
        pool=None if route.pool is None else route.pool.name,
        split=None
        if route.split is None
        else splits.get(PoolWeights(route.split.configured.items())),
        status=None if route.pools else route.action.status,
        location=route.action.answer(request).location.decode(),
        passed=tuple(PassedView(route=each.name, why=why) for each, why in passed if why),
        compiled=compiled,
        python_reason=python_reason,
        filters=tuple(filters),
        action=action,
        obstacle=plan.obstacle,
        needs_certificate=route.needs_certificate,
    )


def _carrier(plan: Plan, request_line: bytes) -> tuple[bool, str]:
    """Return whether the fast path takes a request, and why Python does or may take it instead."""
    if not is_compiled():
        return False, "not_compiled"
    if (reason := plan.leaves(request_line)) is not None:
        return False, reason.name.lower()
    return True, "file" if any(step.do is Do.LOOK_FOR_FILE for step in plan.request) else ""
