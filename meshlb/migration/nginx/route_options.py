"""Converts the headers, limits, buffering and timeouts of an nginx location into route options.

A `Scope` is a block and those around it, innermost first. Its `peek` returns the directives in
force; its `use_…` methods also mark them as converted, so that they get no note for the user.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from meshlb.core.protocols.http.placeholders import HOST
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import substituted
from meshlb.migration import defaults
from meshlb.migration.draft import IDLE_S_MAX, Options, PoolDraft
from meshlb.migration.nginx import files as nginx_files
from meshlb.migration.nginx.directives import LostAccessRule
from meshlb.migration.nginx.logins import (
    AccessBranches,
    copied_auth_headers,
    passes_login_cookie,
)
from meshlb.migration.nginx.logs import trace_option
from meshlb.migration.nginx.pools import seconds_of
from meshlb.migration.nginx.server_draft import ServerDraft
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.notes import HARMLESS, LONG_PAUSE_ADVICE
from meshlb.migration.routing import header_fields
from meshlb.migration.routing.criteria import Criterion, one_of
from meshlb.migration.routing.limits import (
    ONE_LIMIT_ADVICE,
    add_limit,
    limit_for_directive,
    parse_size,
)

_REALIP_ADDRESS_ADVICE: Final = "has the address of the client, not of the proxy"
_DEFAULT_BODY_BYTES: Final = 1 << 20
"""The default of `client_max_body_size`."""
_UNLIMITED_BODY_BYTES: Final = 1 << 40
"""The largest `max_body`, which stands in for nginx's "no limit". Without a `max_body`, a buffered
body may be only as large as `node.buffers.body_disk`.
"""

_BUFFERING_OPTIONS: Final = {
    "proxy_request_buffering": "buffer_requests",
    "proxy_buffering": "buffer_responses",
}

_UPGRADE_VALUES: Final = {
    "upgrade": (r"\$http_upgrade", "websocket|"),
    "connection": (
        r"(?:keep-alive, ?)?upgrade|\$http_connection|\$\w*connection_upgrade",
        "close|keep-alive|",
    ),
}
"""For each header: patterns for the values that pass WebSockets on, and for other harmless ones."""
_UPGRADE_ADVICE: Final = "meshlb sets this header itself, and passes all WebSockets on"
_WEBSOCKETS: Final = one_of([Criterion("header_regex", "(?i)websocket", "Upgrade")])
_UNDERSCORE_ADVICE: Final = (
    "nginx copied this value from the header with hyphens, which applications now have to read"
)

ADD_HEADER_DIRECTIVES: Final = ("add_header", "more_set_headers")


def listener_overrides(server: ServerDraft, scope: Scope) -> Options:
    """Return the route options for tracing and compression that differ from the listener's."""
    options = trace_option(scope, server.listener)
    compresses = "on" in (scope.use_value("gzip"), scope.use_value("brotli"))
    if compresses != ("compress" in server.listener.options):
        options["compress"] = compresses
    return options


def set_response_headers(server: ServerDraft, options: Options, scope: Scope) -> None:
    """Add `expires` and `add_header` to the `options` of a route that has no backend."""
    nginx_files.set_cache_control(options, scope)
    for name in ADD_HEADER_DIRECTIVES:
        for directive in _header_directives(scope, name):
            if advice := _apply_header_directive(options, directive, {}):
                server.http.notes.add_for_line(directive, advice)
            elif scope.peek("set_real_ip_from") and "$realip_remote_addr" in directive.text:
                server.http.notes.add_for_line(directive, _REALIP_ADDRESS_ADVICE)
            elif "files" in options and directive.value.lower() in ("etag", "last-modified"):
                server.http.notes.add_for_line(
                    directive, "a file keeps its own value of this header"
                )


def proxy_options(
    server: ServerDraft,
    pool: PoolDraft,
    location_chain: Sequence[Scope],
    branches: AccessBranches,
    upstream: str,
    module: str,
) -> tuple[Options, bool]:
    """Return the options of a route to `pool`, and whether they set `Host` to the upstream's name.

    Args:
        location_chain: the locations that the requests go through; the last has the `proxy_pass`.
        branches: the refusals and logins that apply to these requests.
        upstream: the host in the URL of the `proxy_pass`.
        module: the prefix of the directives, `proxy_` or `grpc_`.
    """
    scope = location_chain[-1]
    options = {"pool": pool.name, **listener_overrides(server, scope)}
    if location_chain[1:]:
        # The first location may try static files before it passes a request on.
        options |= nginx_files.files_before_backend(location_chain[0])
    sends_upstream_host = _set_upstream_host(server, scope, options, upstream, module)
    _read_timeouts(server, scope, pool, module)
    set_limits(server, options, *location_chain)
    if module == "proxy_":
        _note_defaults(server, scope, pool)
        _set_buffering(server, scope, options)
        _read_upgrade_headers(server, scope)

    access_options = {option: access[option] for _, access in branches for option in access}
    _edit_headers(server, scope, options, upstream, module, access_options)
    if any(scope.blocks[0].find_all("error_page")) and (pages := server.error_pages_for(scope)):
        options["error_pages"] = pages
    return options, sends_upstream_host


def _note_defaults(server: ServerDraft, scope: Scope, pool: PoolDraft) -> None:
    """Record the defaults of nginx that are in force for a location, and differ in meshlb."""
    for default, advice in defaults.NGINX_DEFAULTS.items():
        name = default.partition(" ")[0]
        if name == "proxy_hide_header":  # It is `proxy_pass_header` that overrides this default.
            is_set = any(
                directive.value == "Server" for directive in scope.use_all("proxy_pass_header")
            )
        else:
            is_set = bool(scope.peek(name))
        # Trying the next backend makes a difference only if there are several.
        if not is_set and (name != "proxy_next_upstream" or pool.backends[1:]):
            server.http.defaults[default] = advice


def _read_upgrade_headers(server: ServerDraft, scope: Scope) -> None:
    """Note values of `Upgrade` and `Connection` that differ from those which meshlb sends."""
    lines = {line.value.lower(): line for line in scope.peek("proxy_set_header")}
    if "upgrade" not in lines:
        server.http.defaults.update(defaults.NO_UPGRADE_DEFAULT)
    for name, (for_websockets, harmless) in _UPGRADE_VALUES.items():
        if (line := lines.get(name)) is None:
            continue
        values = [value for _, value in server.variables.values_of("".join(line.words[1:2]))]
        usual = for_websockets if "upgrade" in lines else ""
        if name == "upgrade" and values == [""]:
            server.http.lost_rules.append(LostAccessRule(line, _UPGRADE_ADVICE, _WEBSOCKETS))
        elif not all(re.fullmatch(f"(?i){for_websockets}|{harmless}", it) for it in values):
            server.http.notes.add_for_line(line, _UPGRADE_ADVICE)
        elif not any(re.fullmatch(f"(?i){usual}", value) for value in values):
            server.http.notes.add_for_line(line, _UPGRADE_ADVICE + HARMLESS)


def _set_buffering(server: ServerDraft, scope: Scope, options: Options) -> None:
    """Buffer requests and responses unless a directive turns that off, as nginx does."""
    for name, option in _BUFFERING_OPTIONS.items():
        options[option] = scope.use_value(name) != "off"
    if scope.use_value("proxy_max_temp_file_size") == "0":
        options["buffer_responses"] = False
    if options["buffer_requests"]:
        options.setdefault("max_body", _UNLIMITED_BODY_BYTES)


def set_limits(server: ServerDraft, options: Options, *location_chain: Scope) -> None:
    """Convert `client_max_body_size` and `limit_req` of the locations in `location_chain`."""
    # nginx checks `Content-Length` when it has looked a location up by its path, not by its name.
    texts = [
        location.use_value("client_max_body_size")
        for location in location_chain
        if not location.blocks[0].value.startswith("@")
    ]
    # A route with only `files` accepts no bodies anyway.
    default_bytes = _DEFAULT_BODY_BYTES if "pool" in options else 0
    sizes = [
        parse_size(text) or default_bytes for text in texts if not re.fullmatch("0+[kKmMgG]?", text)
    ]
    if any(sizes):
        options["max_body"] = min(filter(None, sizes))

    # nginx applies only the rate limits of the first location that has any.
    scope = next(
        (location for location in location_chain if location.peek("limit_req")), location_chain[0]
    )
    for location in location_chain:  # Mark them as used in all locations.
        location.use_all("client_max_body_size")
        location.use_all("limit_req")
        location.use_last("limit_req_dry_run")
    rate_limits = () if scope.use_value("limit_req_dry_run") == "on" else scope.use_all("limit_req")
    for directive in rate_limits:
        # `zones` has the rate and the key of each `limit_req_zone`.
        limit = limit_for_directive(directive, server.http.zones)
        advice = ONE_LIMIT_ADVICE if limit is None else add_limit(options, limit)
        if advice:
            server.http.notes.add_for_line(directive, advice)
            continue
        if limit and limit["burst"] > 1 and "nodelay" not in directive.words:
            server.http.defaults["limit_req without nodelay"] = "a burst is forwarded at once"
        if not scope.peek("limit_req_status"):
            server.http.defaults["limit_req_status 503"] = "clients over a `limit_req` get 429"


def _read_timeouts(server: ServerDraft, scope: Scope, pool: PoolDraft, module: str) -> None:
    """Raise the timeouts of `pool`, and the listener's idle timeouts, to those of a location."""
    server.timeouts.read(scope, pool.name, module)
    header_names = {directive.value.lower() for directive in scope.use_all(f"{module}set_header")}
    for name in ("read_timeout", "send_timeout"):
        if (seconds := seconds_of(scope.use_value(f"{module}{name}"))) is not None:
            # A location that passes `Upgrade` on has long timeouts for the sake of its WebSockets.
            server.listener.raise_idle_timeouts(seconds, only_tunnels="upgrade" in header_names)
            if seconds > IDLE_S_MAX and "upgrade" not in header_names:
                server.http.notes.add_for_line(scope.peek(f"{module}{name}")[-1], LONG_PAUSE_ADVICE)


def _edit_headers(
    server: ServerDraft,
    scope: Scope,
    options: Options,
    upstream: str,
    module: str,
    access_options: Options,
) -> None:
    """Convert the directives that set or remove headers, for a route to a backend.

    `access_options` has the options of all refusals and logins of the route.
    """
    constants = server.variables.constants().items()
    known_variables = {
        # nginx sends a text such as `{client}` as it is; meshlb would replace it.
        **{name: text for name, text in constants if not header_fields.has_placeholder(text)},
        "proxy_host": upstream,
        **({"remote_user": "{user}"} if "users_file" in access_options else {}),
    }
    if any(directive.value == "off" for directive in scope.peek(f"{module}pass_request_headers")):
        for name in ("Authorization", "Cookie"):
            header_fields.edit(options, "remove_request", name)

    auth_fields = access_options.get("auth", {}).get("fields", ())
    auth_directives = [
        directive for directive, name in copied_auth_headers(scope) if name in auth_fields
    ]
    trusts_proxy = server.listener.options.keys() & {"trusted_proxies", "proxy_protocol"}
    nginx_files.set_cache_control(options, scope)
    other_module = "proxy_" if module == "grpc_" else "grpc_"
    for name in header_fields.ACTION_BY_NGINX_DIRECTIVE:
        if name.startswith(other_module):
            continue
        for directive in _header_directives(scope, name):
            if directive in auth_directives or (
                "auth" in access_options and passes_login_cookie(scope, directive)
            ):
                continue  # The route's `auth` already passes this header on.
            advice = _apply_header_directive(options, directive, known_variables)
            if advice == header_fields.FORGEABLE_HEADERS_ADVICE:
                server.http.add_lost_rule(directive, advice)
            # The advice to trust the proxy in front is needless if the listener already does.
            elif advice and not (trusts_proxy and advice == header_fields.TRUSTED_PROXIES_ADVICE):
                server.http.notes.add_for_line(directive, advice)
            elif trusts_proxy and "$realip_remote_addr" in directive.text:
                server.http.notes.add_for_line(directive, _REALIP_ADDRESS_ADVICE)
            elif (
                "drop_underscore_headers" in server.listener.options
                and "_" in directive.value
                and f"$http_{directive.value}".lower() in directive.text.lower().split()
            ):
                server.http.notes.add_for_line(directive, _UNDERSCORE_ADVICE)


def _apply_header_directive(options: Options, line: Directive, variables: Mapping[str, str]) -> str:
    """Add the edit of a header to `options`; return the advice for a note if that fails."""
    if line.name != "add_header" or line.words[2:] == ("always",):
        return header_fields.apply_nginx_directive(options, line, variables)

    # Without `always`, nginx leaves the header out of error responses.
    statuses = header_fields.NGINX_SUCCESS_STATUSES
    if "answer" in options or "redirect" in options:
        status = options.get("redirect_status") or options["answer"].get("status", 200)
        is_sent = str(status) in statuses
        return header_fields.apply_nginx_directive(options, line, variables) if is_sent else ""
    converted: Options = {}
    advice = header_fields.apply_nginx_directive(converted, line, variables)
    for name, value in converted.get("headers", {}).get("add_response", {}).items():
        if not header_fields.edit_on_status(options, statuses, "add_response", name, value):
            return header_fields.UNSUPPORTED_VALUE_ADVICE
    return advice


def _set_upstream_host(
    server: ServerDraft, scope: Scope, options: Options, upstream: str, module: str
) -> bool:
    """Set `Host` to the upstream's name, as nginx does by default; return whether it was set.

    It is not set if a directive sets it, nor for a gRPC backend that has no domain name.
    """
    hosts = [it for it in scope.use_all(f"{module}set_header") if it.value.lower() == "host"]
    if hosts and server.listener.bind.port not in (80, 443):
        # Clients name this port in `Host`, but `$host` leaves it out.
        value = substituted(hosts[-1].words[-1], server.variables.constants())
        if value == "$host":
            header_fields.edit(options, "set_request", "Host", HOST)
    is_domain_name = upstream not in server.http.upstreams and re.search(r"\.[A-Za-z]", upstream)
    if hosts or (module == "grpc_" and not is_domain_name):
        return False
    host = "localhost" if upstream.startswith("unix:") else upstream
    return header_fields.edit(options, "set_request", "Host", host)


def _header_directives(scope: Scope, name: str) -> Sequence[Directive]:
    """Return the header directives called `name` that are in force.

    Usually a block inherits them only if it has none itself. But the `more_*` directives, and
    `add_header` with `add_header_inherit merge`, add up over all enclosing blocks.
    """
    inherit_mode = scope.use_value("add_header_inherit") if name == "add_header" else ""
    if inherit_mode == "merge" or name.startswith("more_"):
        return scope.use(*(each for block in scope.blocks[::-1] for each in block.find_all(name)))
    inherited = scope.use_all(name)
    return tuple(scope.blocks[0].find_all(name)) if inherit_mode == "off" else inherited
