"""Finds the route that a request for a URL would take through this node's listeners.

The request is built and parsed like one from a client, so the result is that of the proxy itself.
"""

from collections.abc import Collection, Iterable, Mapping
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
"""The port of a URL that names none, by scheme; 0 if the URL has to name one."""

UNESCAPED_CHARACTERS = "%/?:@!$&'()*+,;=-._~[]"
"""Characters that may appear in a path or a query; browsers escape all others."""

_TRY_AN_ADDRESS = "checks the client's address; try one with --from"


def routes_at_open_listeners(
    mesh: Mesh, store: LmdbPins, serving: Serving, url: str, client: str
) -> tuple[RouteView, ...]:
    """Return the route that `url` takes at each open listener of this node."""
    plane = serving.plane
    listeners = [listener for listener in plane.listeners if listener.acceptor.sock is not None]
    return routes_for(url, listeners, client=client, splits=split_views(mesh, store, plane))


def routes_for(
    url: str,
    listeners: Collection[Listener],
    *,
    client: str = "",
    splits: Mapping[PoolWeights, SplitView] = frozendict(),
) -> tuple[RouteView, ...]:
    """Return the route at each of the `listeners` that clients may reach by `url`.

    Args:
        client: the IP address for which routes that depend on the client are evaluated. If it is
            empty, the client is assumed to be in none of the networks that routes name.
        splits: the present state of each split between pools, by its configured weights.

    Raises:
        ValueError: `url` is not a URL, or no client could request it.
    """
    url_parts = urlsplit(url)
    port = url_parts.port or DEFAULT_PORTS.get(url_parts.scheme)
    if url_parts.scheme not in DEFAULT_PORTS or not url_parts.hostname or not port:
        raise ValueError(
            "expected http://HOST/PATH, https://HOST/PATH, tcp://HOST:PORT, udp://HOST:PORT or"
            " tls://NAME:PORT"
        )

    has_tls = url_parts.scheme in ("https", "tls")
    sni_name = in_ascii(url_parts.hostname) if has_tls else ""
    host = in_brackets(in_ascii(url_parts.hostname))
    target = quote(url_parts.path or "/", safe=UNESCAPED_CHARACTERS)
    if url_parts.query:
        target += "?" + quote(url_parts.query, safe=UNESCAPED_CHARACTERS)
    head = f"GET {target} HTTP/1.1\r\nHost: {host}:{port}\r\n\r\n".encode()

    direct = tuple(
        _explain_http_route(listener, head, client.encode(), splits, secure=has_tls)
        if isinstance(listener, StreamListener) and _parses_http(listener, sni_name)
        else _explain_tunnel(listener, sni_name, client.encode(), splits)
        for listener in _listeners_for_url(listeners, url_parts.scheme, url_parts.hostname, port)
    )

    # A client may also request any URL through a forward proxy: plain HTTP with its path, and
    # everything else with CONNECT.
    path = target if url_parts.scheme == "http" else ""
    user = unquote(url_parts.username or "")
    forwarded = (
        forward_route(listener, f"{host}:{port}", path, client=client, user=user)
        for listener in listeners
        if listener.settings.protocol == "forward" and url_parts.scheme != "udp"
    )
    # The refusals of forward proxies are shown only if no other listener serves the URL.
    return (*direct, *(view for view in forwarded if view.status == 200 or not direct))


def _listeners_for_url(
    listeners: Iterable[Listener], scheme: str, host: str, port: int
) -> list[Listener]:
    """Return the listeners that a client of this URL reaches, which are those at its port.

    If there are none, another proxy or a container's port mapping is presumably in front. Then
    return the listeners that fit the scheme best.
    """
    protocols = ("udp",) if scheme == "udp" else ("http", "tcp")
    candidates = [listener for listener in listeners if listener.settings.protocol in protocols]
    has_tls = scheme in ("https", "tls")

    at_port = [listener for listener in candidates if listener.acceptor.address.port == port]
    if at_port:
        # Prefer those that are bound to exactly this host.
        candidates = [
            listener for listener in at_port if listener.acceptor.address.host == host
        ] or at_port
    else:
        if has_tls:
            passing_through = [
                listener for listener in candidates if _passes_tls_through(listener, in_ascii(host))
            ]
            if passing_through:
                return passing_through
        speaks_http = scheme in ("http", "https")
        candidates = [
            listener for listener in candidates if listener.settings.speaks_http is speaks_http
        ]

    # Prefer those that use TLS as the scheme does.
    return [
        listener for listener in candidates if listener.context.has_tls is has_tls
    ] or candidates


def _passes_tls_through(listener: Listener, sni_name: str) -> bool:
    """Return whether `listener` relays TLS for this SNI name to a pool, without terminating it."""
    return bool(
        sni_name
        and listener.pools.has_tls_passthrough
        and listener.pools.passthrough_target(sni_name)
    )


def _parses_http(listener: Listener, sni_name: str) -> bool:
    return listener.settings.speaks_http and not _passes_tls_through(listener, sni_name)


def _explain_tunnel(
    listener: Listener, sni_name: str, client: bytes, splits: Mapping[PoolWeights, SplitView]
) -> RouteView:
    """Explain where a TCP, TLS or UDP client goes; `sni_name` is empty if it sends no SNI."""
    settings = listener.settings
    passthrough_target = listener.pools.passthrough_target(sni_name) if sni_name else None
    # The target is a pool, or a split that divides new sessions between several pools.
    target = passthrough_target or listener.pools.target
    if settings.protocol == "udp":
        action = "passes datagrams on unchanged"
    elif passthrough_target or (settings.sni and settings.tls is None):
        action = "passes TLS through, so no route applies"
    else:
        action = "ends TLS and passes the bytes on" if settings.tls else "passes bytes on unchanged"

    # The listener's access rules: each description, and whether it applies.
    checks = {
        _TRY_AN_ADDRESS: not client and listener.context.admitted_addresses is not None,
        "limits the rate of each client's new connections": settings.limit,
    }
    return RouteView(
        listener=listener.name,
        route=sni_name if passthrough_target else "",
        pool=target.name if isinstance(target, Pool) else None,
        split=None
        if isinstance(target, Pool)
        else splits.get(PoolWeights(target.configured_weights.items())),
        status=None,
        location="",
        filters=tuple(text for text, applies in checks.items() if applies),
        action=f"at {listener.acceptor.address}, {action}",
        protocol="udp" if settings.protocol == "udp" else "tcp",
        is_refused=bool(client) and not listener.context.gate.access_policy.allows_address(client),
    )


def _explain_http_route(
    listener: StreamListener,
    head: bytes,
    client: bytes,
    splits: Mapping[PoolWeights, SplitView],
    *,
    secure: bool,
) -> RouteView:
    """Explain the route that the request `head` takes at an HTTP listener."""
    context = listener.context
    try:
        request = context.heads.parser.parse(head)
    except DownstreamError as error:
        raise ValueError(str(error)) from None

    # Without an address, the caller wants to know where the listener's clients go.
    select = context.routes.select_route if client else context.routes.select_if_admitted
    route = select(request, client=client, secure=secure)
    skipped_routes = context.routes.skipped_routes(request, route, client=client, secure=secure)
    plan = plan_of(context, route)  # The route as it is compiled for the C fast path.
    request_line = head.partition(b"\r\n")[0]
    compiled, python_reason = _fast_path_use(plan, request_line)
    *filters, action = route.explain()  # A line of text for each filter, and one for the action.
    if context.routes.address_rules is not None and not client:
        filters.insert(0, _TRY_AN_ADDRESS)
    return RouteView(
        listener=listener.name,
        route=route.name,
        pool=None if route.pool is None else route.pool.name,
        split=None
        if route.split is None
        else splits.get(PoolWeights(route.split.configured_weights.items())),
        status=None if route.pools else route.action.status,
        location=route.action.answer(request).location.decode(),
        passed=tuple(
            PassedView(route=skipped.name, why=why) for skipped, why in skipped_routes if why
        ),
        compiled=compiled,
        python_reason=python_reason,
        filters=tuple(filters),
        action=action,
        # The option, if any, that keeps the route's requests out of the fast path.
        obstacle=plan.python_only_option,
        needs_certificate=route.needs_certificate,
        is_refused=context.routes.is_address_refusal(route),
    )


def _fast_path_use(plan: Plan, request_line: bytes) -> tuple[bool, str]:
    """Return whether the C fast path handles a request, and the reason for Python to do so.

    With True, the reason is empty, or "file" if Python takes over in case a static file exists.
    """
    if not is_compiled():
        return False, "not_compiled"
    if (reason := plan.fallback_reason(request_line)) is not None:
        return False, reason.name.lower()
    return True, "file" if any(step.do is Do.LOOK_FOR_FILE for step in plan.request) else ""
