"""Converts the sections `frontend` and `listen` of `haproxy.cfg` into a listener per address.

This reads the settings that apply to a whole listener; `routes` converts the rules.
"""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from meshlb.foreign_syntax.source import UnreadableError
from meshlb.migration.draft import (
    DEFAULT_IDLE_S,
    DEFAULT_TUNNEL_IDLE_S,
    IDLE_S_MAX,
    Draft,
    ListenerDraft,
    is_valid_option,
    parse_number,
)
from meshlb.migration.haproxy.answers import error_pages_of
from meshlb.migration.haproxy.binds import BindReader, GlobalState, addresses_of
from meshlb.migration.haproxy.conditions import ConditionContext
from meshlb.migration.haproxy.logs import log_options
from meshlb.migration.haproxy.routes import NO_ROUTES_ADVICE, ListenerRoutes
from meshlb.migration.haproxy.rule_conditions import ProxySection
from meshlb.migration.haproxy.rules import Target
from meshlb.migration.haproxy.syntax import (
    COMPRESSION_SHAPE,
    Line,
    Section,
    last_line,
    timeout_of,
)
from meshlb.migration.notes import HARMLESS, LONG_PAUSE_ADVICE, NOT_STICKY, ROUTE_LOST
from meshlb.migration.routing.criteria import Case, TooManyCasesError, to_route_options
from meshlb.migration.words import UsedWords

_ONLY_BY_SNI_ADVICE: Final = (
    "a TCP listener can choose the pool only by the server name of TLS; left out"
)
_HTTP_BACKEND_ADVICE: Final = (
    "a TCP listener neither reads nor sets cookies and headers: give the frontend `mode http`, "
    "and import again"
)


def add_listeners(
    draft: Draft,
    section: Section,
    frontend: ProxySection,
    backends: Mapping[str, ProxySection],
    global_state: GlobalState,
) -> None:
    """Add a listener for each address that a `frontend` or `listen` section binds.

    `frontend` is this section with the lines of its `defaults`. `backends` has all `backend` and
    `listen` sections, by name.

    Raises:
        UnreadableError: the rules need too many routes.
    """
    is_http = frontend.is_http
    binds = [line for line in section.lines if line.words[0] == "bind"]
    global_state.used.take_all(*binds)  # `BindReader` accounts for each option.
    addresses = list(addresses_of(binds, draft))
    reader = BindReader(draft, global_state, is_http=is_http)
    for line, address in addresses:
        name = section.name
        if len(addresses) > 1:
            name += f"-{address.port}" + ("-ipv6" if ":" in address.host else "")
        title = f"{section.kind} {section.name}"
        listener = draft.add_listener(line.place, name, address, title)
        if not is_http:
            listener.options["protocol"] = "tcp"
        elif global_state.max_head_bytes:
            listener.options["max_head"] = global_state.max_head_bytes
        _read_settings(frontend, listener, global_state.used, is_http=is_http)
        listener.options |= log_options(frontend.lines, global_state.global_lines, draft.notes)
        reader.read(line, listener)

        context = _condition_context_of(section, frontend, line, listener)
        routes = ListenerRoutes(draft, listener, context, frontend, backends, global_state)
        try:
            routes.read()
        except TooManyCasesError:
            raise UnreadableError(
                f"{section.place}: the rules of this section would need too many routes, one for "
                "each combination of their hosts and paths; simplify them, and import again"
            ) from None
        # Each route is a pair: the tests that a request has to pass (a `Case`), and its `Target`.
        backend_names = {
            target.backend_name for _, target in routes.rules.routes if target.backend_name
        }
        _set_idle_timeouts(
            draft, listener, frontend, [backends[backend] for backend in backend_names]
        )
        if is_http:
            listener.routes = routes.rows()
            # This keeps HAProxy's order; by default the most specific route would win.
            listener.options["first_route_wins"] = True
        else:
            _convert_tcp_rules(routes, routes.rules.routes)
            for backend in sorted(backend_names):
                if backends[backend].is_http:
                    _note_http_backend(draft, listener, backends[backend])


def _note_http_backend(draft: Draft, listener: ListenerDraft, backend: ProxySection) -> None:
    """Add a note on a backend in `mode http`, whose requests a TCP listener does not read."""
    rules = draft.pools[backend.pool].options.get("sticky", ())
    label = NOT_STICKY if any(rule["by"] != "source-ip" for rule in rules) else ""
    subject = f"{listener.title}, with backend {backend.name} in `mode http`"
    draft.notes.add(listener.place, subject, label + _HTTP_BACKEND_ADVICE)


def _set_idle_timeouts(
    draft: Draft, listener: ListenerDraft, frontend: ProxySection, backends: Sequence[ProxySection]
) -> None:
    """Set the listener's idle time-outs from those of its frontend and of the backends it uses."""
    timeouts = listener.options["timeouts"]
    # In HAProxy `timeout tunnel` belongs to the servers, and overrides `timeout client`.
    has_tunnel_timeout = any(
        timeout_of(backend.lines, "tunnel") is not None for backend in backends
    )
    client_s = timeout_of(frontend.lines, "client")
    # Without either of them, only `timeout server` ends a silent TCP connection.
    if has_tunnel_timeout or (backends and client_s is None and listener.protocol != "http"):
        timeouts["tunnel_idle"] = max(_tunnel_idle_s(backend, client_s) for backend in backends)
    if listener.protocol != "http":
        return

    # meshlb's one `idle` time-out also covers pauses in responses and between requests, so it gets
    # the longest of HAProxy's three.
    idle_s = timeouts.get("idle", DEFAULT_IDLE_S)
    server_s = max((timeout_of(backend.lines, "server") or 0 for backend in backends), default=0)
    keep_alive_s = timeout_of(frontend.lines, "http-keep-alive") or 0
    if (longest_s := min(max(server_s, keep_alive_s), IDLE_S_MAX)) > idle_s:
        timeouts["idle"] = longest_s
        if line := last_line(frontend.lines, "timeout", "client"):
            advice = "`timeouts.idle` also limits pauses in responses, so it has the longer time"
            draft.notes.add_for_line(line, advice)
    for backend in backends:
        line = last_line(backend.lines, "timeout", "server")
        if line and (timeout_of([line], "server") or 0) > max(idle_s, IDLE_S_MAX):
            draft.notes.add_for_line(line, LONG_PAUSE_ADVICE)
    if keep_alive_s > max(idle_s, IDLE_S_MAX):
        advice = "idle clients are closed after `timeouts.idle`, and connect again" + HARMLESS
        draft.notes.add(listener.place, "timeout http-keep-alive", advice)

    # Without `timeout tunnel`, HAProxy ends a silent tunnel at the client's or the server's
    # time-out, whichever is shorter.
    if not has_tunnel_timeout and min(idle_s, server_s) > DEFAULT_TUNNEL_IDLE_S:
        timeouts["tunnel_idle"] = min(idle_s, server_s)


def _tunnel_idle_s(backend: ProxySection, client_s: float | None) -> float:
    """Return how long HAProxy let a tunnel to `backend` be silent, or else meshlb's default."""
    if (seconds := timeout_of(backend.lines, "tunnel")) is not None:
        return seconds
    server_s = timeout_of(backend.lines, "server")
    return min(filter(None, (client_s, server_s)), default=DEFAULT_TUNNEL_IDLE_S)


def _read_settings(
    frontend: ProxySection, listener: ListenerDraft, used: UsedWords, *, is_http: bool
) -> None:
    """Copy the frontend's error pages, time-outs and other simple settings to the listener."""
    if is_http and (pages := error_pages_of(frontend.lines)):
        listener.options["error_pages"] = pages
    timeout_options = {"http-request": "head", "client": "idle" if is_http else "tunnel_idle"}
    timeouts = listener.options.setdefault("timeouts", {})
    for name, option in timeout_options.items():
        if (seconds := timeout_of(frontend.lines, name)) is not None:
            timeouts[option] = seconds
    for line in frontend.lines:
        match line.words:
            case ("maxconn", text, *_):
                used.take(line, r"^maxconn \d{1,9}")
                if max_connections := parse_number(text):
                    listener.options["max_connections"] = max_connections
            case ("compression", "algo" | "algo-res", *_) if is_http:
                used.take(line, rf"^\S+ \S+ {COMPRESSION_SHAPE}")
                listener.options["compress"] = True
            case ("filter", "opentelemetry" | "opentracing", *_) if is_http:
                used.take_all(line)  # `keywords` has a note for it.
                listener.options["tracing"] = {}
            case ("tcp-request", "connection", "expect-proxy", "layer4"):
                used.take_all(line)
                listener.expect_proxy_header()


def _condition_context_of(
    section: Section, frontend: ProxySection, bind: Line, listener: ListenerDraft
) -> ConditionContext:
    """Return what all clients of a listener have in common, for converting conditions."""
    return ConditionContext(
        has_tls="tls" in listener.options or bool(listener.certificates),
        port=listener.bind.port,
        directory=Path(section.place.file).parent.absolute(),
        is_http=listener.protocol == "http",
        waits_for_content=last_line(frontend.lines, "tcp-request", "inspect-delay") is not None,
        src_is_client="accept-netscaler-cip" not in bind.words,
        uses_rates=any("_rate" in line.text for line in frontend.lines),
    )


def _convert_tcp_rules(
    routes: ListenerRoutes, converted_rules: Iterable[tuple[Case, Target]]
) -> None:
    """Convert rules for a TCP listener, which can only refuse networks and choose pools by SNI."""
    options = routes.listener.options
    names_by_pool = dict[str, list[str]]()
    has_tls = "tls" in options or bool(routes.listener.certificates)
    for case, target in converted_rules:
        conditions = to_route_options(case)
        pool = routes.backends[target.backend_name].pool if target.backend_name else ""
        is_by_sni = (
            conditions.keys() == {"host"}
            and not has_tls
            and is_valid_option("listener.*.sni.*.names", conditions["host"])
        )
        # Refusing the clients `from` a network becomes the listener's `not_from`, and vice versa.
        # `address_option` is empty unless the address is the rule's only condition.
        address_option = {"from": "not_from", "not_from": "from"}.get("".join(conditions), "")
        # These options apply to all clients, so they cannot follow a rule that chooses by SNI.
        refuses_by_address = target.refuses and address_option and not names_by_pool
        if pool and not conditions:
            options["pool"] = pool
        elif pool and is_by_sni:
            names_by_pool.setdefault(pool, []).append(conditions["host"])
        elif refuses_by_address and address_option not in options:
            options[address_option] = next(iter(conditions.values()))
        elif refuses_by_address and address_option == "not_from":
            options[address_option] += conditions["from"]
        elif target.refuses or conditions.keys() & {"from", "not_from"}:
            # A refusal of all remaining clients needs nothing, because no pool follows it. After a
            # rule by SNI it does, because a listener with `sni` always has a default pool.
            if conditions or names_by_pool:
                # The rule may have kept clients out, so the listener will refuse everybody.
                routes.fail_closed(target, NO_ROUTES_ADVICE)
        else:
            routes.draft.notes.add(target.place, target.title, ROUTE_LOST + _ONLY_BY_SNI_ADVICE)

    if names_by_pool and "pool" not in options:
        no_default = Target(title="no `default_backend`", place=routes.listener.place)
        routes.fail_closed(
            no_default, "HAProxy refused other server names, and a TCP listener cannot"
        )
    if names_by_pool:
        options["sni"] = [{"names": hosts, "pool": pool} for pool, hosts in names_by_pool.items()]
