"""Converts the sections `frontend` and `listen` of `haproxy.cfg` into a listener per address.

This reads the settings that apply to a whole listener; `routes` converts the rules.
"""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from meshlb.foreign_config.draft import (
    IDLE_S,
    IDLE_S_MAX,
    TUNNEL_IDLE_S,
    Draft,
    ListenerDraft,
    fits,
    parse_number,
)
from meshlb.foreign_config.haproxy.answers import error_pages_of
from meshlb.foreign_config.haproxy.binds import BindReader, Globals, addresses_of
from meshlb.foreign_config.haproxy.conditions import ClientContext
from meshlb.foreign_config.haproxy.logs import log_options
from meshlb.foreign_config.haproxy.routes import NO_ROUTES, ListenerRoutes, ProxySection
from meshlb.foreign_config.haproxy.rules import Target
from meshlb.foreign_config.haproxy.syntax import Line, Section, last_line, timeout_of
from meshlb.foreign_config.notes import ROUTE_LOST, Usage
from meshlb.foreign_config.routing.criteria import Case, TooManyCasesError, options_of
from meshlb.foreign_config.source import UnreadableError

_BY_NAME: Final = "a TCP listener can choose the pool only by the server name of TLS; left out"


def add_listeners(
    draft: Draft,
    section: Section,
    own: ProxySection,
    served: Mapping[str, ProxySection],
    known: Globals,
) -> None:
    """Add the listeners of a `frontend` or `listen`.

    `own` is this section with the lines of its `defaults`; `served` has all sections with servers,
    by name.

    Raises:
        UnreadableError: the rules need too many routes.
    """
    is_http = own.is_http
    binds = [line for line in section.lines if line.words[0] == "bind"]
    known.used.mark(*binds)
    addresses = list(addresses_of(binds, draft))
    reader = BindReader(draft, known, is_http=is_http)
    for line, address in addresses:
        name = section.name
        if len(addresses) > 1:
            name += f"-{address.port}" + ("-ipv6" if ":" in address.host else "")
        title = f"{section.kind} {section.name}"
        listener = draft.add_listener(line.place, name, address, title)
        if not is_http:
            listener.options["protocol"] = "tcp"
        elif known.head_bytes:
            listener.options["max_head"] = known.head_bytes
        if known.connections:
            listener.options["max_connections"] = known.connections
        _read_settings(own, listener, known.used, is_http=is_http)
        listener.options |= log_options(own.lines, known.lines, draft.notes)
        reader.read(line, listener)
        client = _client_of(section, own, line, listener)
        routes = ListenerRoutes(draft, listener, client, own, served, known)
        try:
            routes.read()
        except TooManyCasesError:
            raise UnreadableError(
                f"{section.place}: the rules of this section would need too many routes, one for "
                "each combination of their hosts and paths; simplify them, and import again"
            ) from None
        led = {target.section for _, target in routes.rules.routes if target.section}
        _allow_pauses(draft, listener, own, [served[each] for each in led])
        if is_http:
            listener.routes = routes.rows()
            listener.options["first_route_wins"] = True
        else:
            _route_connections(routes, routes.rules.routes)


def _allow_pauses(
    draft: Draft, listener: ListenerDraft, own: ProxySection, led: Sequence[ProxySection]
) -> None:
    """Set the listener's idle time-outs from its own section and its backends' sections (`led`)."""
    timeouts = listener.options["timeouts"]
    # In HAProxy `timeout tunnel` belongs to the servers, and overrides `timeout client`.
    is_set = any(timeout_of(each.lines, "tunnel") is not None for each in led)
    if is_set:
        client_s = timeout_of(own.lines, "client")
        timeouts["tunnel_idle"] = max(_tunnel_idle_s(each, client_s) for each in led)
    if listener.protocol != "http":
        return
    client = timeouts.get("idle", IDLE_S)
    server = max((timeout_of(each.lines, "server") or 0 for each in led), default=0)
    kept = timeout_of(own.lines, "http-keep-alive") or 0
    if (longest := min(max(server, kept), IDLE_S_MAX)) > client:
        timeouts["idle"] = longest
        if line := last_line(own.lines, "timeout", "client"):
            instead = "`timeouts.idle` also limits pauses in responses, so it has the longer time"
            draft.notes.about(line, instead)
    if not is_set and min(client, server) > TUNNEL_IDLE_S:
        timeouts["tunnel_idle"] = min(client, server)


def _tunnel_idle_s(backend: ProxySection, client_s: float | None) -> float:
    """Return how long HAProxy let a tunnel to `backend` be silent, or else meshlb's default."""
    if (seconds := timeout_of(backend.lines, "tunnel")) is not None:
        return seconds
    server_s = timeout_of(backend.lines, "server")
    return min(filter(None, (client_s, server_s)), default=TUNNEL_IDLE_S)


def _read_settings(
    own: ProxySection, listener: ListenerDraft, used: Usage, *, is_http: bool
) -> None:
    if is_http and (pages := error_pages_of(own.lines)):
        listener.options["error_pages"] = pages
    names = {"http-request": "head", "client": "idle" if is_http else "tunnel_idle"}
    timeouts = listener.options.setdefault("timeouts", {})
    for name, option in names.items():
        if (seconds := timeout_of(own.lines, name)) is not None:
            timeouts[option] = seconds
    for line in own.lines:
        match line.words:
            case ("maxconn", text, *_):
                if most := parse_number(text):
                    listener.options["max_connections"] = most
            case ("compression", "algo" | "algo-res", *_) if is_http:
                listener.options["compress"] = True
            case ("filter", "opentelemetry" | "opentracing", *_) if is_http:
                listener.options["tracing"] = {}
            case ("tcp-request", "connection", "expect-proxy", "layer4"):
                listener.options["proxy_protocol"] = True
            case _:
                continue
        used.mark(line)


def _client_of(
    section: Section, own: ProxySection, bind: Line, listener: ListenerDraft
) -> ClientContext:
    return ClientContext(
        has_tls="tls" in listener.options or bool(listener.certificates),
        port=listener.bind.port,
        directory=Path(section.place.file).parent.absolute(),
        is_http=listener.protocol == "http",
        knows_address="accept-netscaler-cip" not in bind.words,
        counts_rates=any("_rate" in line.text for line in own.lines),
    )


def _route_connections(routes: ListenerRoutes, found: Iterable[tuple[Case, Target]]) -> None:
    """Convert rules for a TCP listener, which can only refuse networks and choose pools by SNI."""
    options = routes.listener.options
    names = dict[str, list[str]]()
    has_tls = "tls" in options or bool(routes.listener.certificates)
    for case, target in found:
        asked = options_of(case)
        pool = routes.served[target.section].pool if target.section else ""
        is_by_name = (
            asked.keys() == {"host"}
            and not has_tls
            and fits("listener.*.sni.*.names", asked["host"])
        )
        refused = {"from": "not_from", "not_from": "from"}.get("".join(asked), "")
        if pool and not asked:
            options["pool"] = pool
        elif pool and is_by_name:
            names.setdefault(pool, []).append(asked["host"])
        elif target.refuses and refused and refused not in options and not names:
            options[refused] = next(iter(asked.values()))
        elif target.refuses and refused == "not_from" and not names:
            options[refused] += asked["from"]
        elif target.refuses or asked.keys() & {"from", "not_from"}:
            if asked or names:
                routes.close(target, NO_ROUTES)
        else:
            routes.draft.notes.add(target.place, target.title, ROUTE_LOST + _BY_NAME)
    if names and "pool" not in options:
        others = Target(title="no `default_backend`", place=routes.listener.place)
        routes.close(others, "HAProxy refused other server names, and a TCP listener cannot")
    if names:
        options["sni"] = [{"names": hosts, "pool": pool} for pool, hosts in names.items()]
