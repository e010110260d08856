"""Converts the headers, limits, buffering and timeouts of an nginx location into route options."""

import re
from collections.abc import Sequence
from typing import Final

from meshlb.foreign_config import defaults
from meshlb.foreign_config.draft import Options, PoolDraft
from meshlb.foreign_config.nginx import files as nginx_files
from meshlb.foreign_config.nginx.logins import Gates, granted, passes_cookie
from meshlb.foreign_config.nginx.logs import trace_of
from meshlb.foreign_config.nginx.pools import seconds_of
from meshlb.foreign_config.nginx.server_draft import ServerDraft
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.routing import header_fields
from meshlb.foreign_config.routing.limits import ONE_LIMIT, add_limit, by_zone, bytes_of

_NOT_THE_PROXY: Final = "has the address of the client, not of the proxy"
_ANY_SIZE_BYTES: Final = 1 << 40
"""The largest `max_body`. Without one, a buffered body may have only `node.buffers.body_disk`."""

_BUFFERING: Final = {
    "proxy_request_buffering": "buffer_requests",
    "proxy_buffering": "buffer_responses",
}

ADD_HEADERS: Final = ("add_header", "more_set_headers")


def listener_overrides(server: ServerDraft, scope: Scope) -> Options:
    """Return the options in which a location differs from its listener."""
    options = trace_of(scope, server.listener)
    if "on" in (scope.value("gzip"), scope.value("brotli")) and not server.http.is_snippet:
        options |= {} if "compress" in server.listener.options else {"compress": True}
    return options


def set_response_fields(server: ServerDraft, options: Options, scope: Scope) -> None:
    """Set the header fields of responses that come from no backend."""
    nginx_files.edit_lifetime(options, scope)
    for name in ADD_HEADERS:
        for each in _header_directives(scope, name):
            if instead := header_fields.edit_by_nginx(options, each):
                server.http.notes.about(each, instead)
            elif scope.peek("set_real_ip_from") and "$realip_remote_addr" in each.text:
                server.http.notes.about(each, _NOT_THE_PROXY)
            elif "files" in options and each.value.lower() in ("etag", "last-modified"):
                server.http.notes.about(each, "a file keeps its own value of this header")


def proxy_options(
    server: ServerDraft,
    pool: PoolDraft,
    chain: Sequence[Scope],
    gates: Gates,
    upstream: str,
    module: str,
) -> tuple[Options, bool]:
    """Return the options of a route to `pool`, and whether `Host` is the upstream's name."""
    scope = chain[-1]
    options = {"pool": pool.name, **listener_overrides(server, scope)}
    if chain[1:]:
        options |= server.files_before(chain[0])
    tells_host = _set_upstream_host(server, scope, options, upstream, module)
    _read_timeouts(server, scope, pool, module)
    set_limits(server, options, *chain)
    if module == "proxy_":
        _note_defaults(server, scope, pool)
        _set_buffering(server, scope, options)
    logins = {option: gate[option] for _, gate in gates for option in gate}
    _edit_headers(server, scope, options, upstream, module, logins)
    if any(scope.blocks[0].all("error_page")) and (pages := server.pages_for(scope)):
        options["error_pages"] = pages
    return options, tells_host


def _note_defaults(server: ServerDraft, scope: Scope, pool: PoolDraft) -> None:
    """Record the defaults of nginx that are in force for a location, and differ in meshlb."""
    for default, instead in defaults.OF_NGINX.items():
        name = default.partition(" ")[0]
        if name == "proxy_hide_header":
            is_set = any(each.value == "Server" for each in scope.group("proxy_pass_header"))
        else:
            is_set = bool(scope.peek(name))
        if not is_set and (name != "proxy_next_upstream" or pool.backends[1:]):
            server.http.defaults[default] = instead


def _set_buffering(server: ServerDraft, scope: Scope, options: Options) -> None:
    """Buffer what nginx buffers. A snippet gets only the options that it sets itself."""
    for name, option in _BUFFERING.items():
        directive = scope.last(name)
        if directive is not None or not server.http.is_snippet:
            options[option] = directive is None or directive.value != "off"
    if scope.value("proxy_max_temp_file_size") == "0":
        options["buffer_responses"] = False
    if options.get("buffer_requests") and scope.value("client_max_body_size") == "0":
        options["max_body"] = _ANY_SIZE_BYTES


def set_limits(server: ServerDraft, options: Options, *chain: Scope) -> None:
    """Limit how many requests of each client are passed on, and how large they may be."""
    sizes = [bytes_of(each.value("client_max_body_size")) for each in chain]
    if any(sizes):
        options["max_body"] = min(filter(None, sizes))
    # nginx applies only the limits of the first location that has any.
    scope = next((each for each in chain if each.peek("limit_req")), chain[0])
    for each in chain:
        each.group("limit_req")
        each.last("limit_req_dry_run")
    for directive in () if scope.value("limit_req_dry_run") == "on" else scope.group("limit_req"):
        limit = by_zone(directive, server.http.zones)
        if instead := ONE_LIMIT if limit is None else add_limit(options, limit):
            server.http.notes.about(directive, instead)
        elif not scope.peek("limit_req_status"):
            server.http.defaults["limit_req_status 503"] = "clients over a `limit_req` get 429"


def _read_timeouts(server: ServerDraft, scope: Scope, pool: PoolDraft, module: str) -> None:
    server.timeouts.read(scope, pool.name, module)
    fields = {each.value.lower() for each in scope.group(f"{module}set_header")}
    for name in ("read_timeout", "send_timeout"):
        if (seconds := seconds_of(scope.value(f"{module}{name}"))) is not None:
            server.listener.wait_for_client(seconds, only_tunnels="upgrade" in fields)


def _edit_headers(
    server: ServerDraft, scope: Scope, options: Options, upstream: str, module: str, logins: Options
) -> None:
    known = {
        **server.variables.constants(),
        "proxy_host": upstream,
        **({"remote_user": "{user}"} if "users_file" in logins else {}),
    }
    if any(each.value == "off" for each in scope.peek(f"{module}pass_request_headers")):
        for name in ("Authorization", "Cookie"):
            header_fields.edit(options, "remove_request", name)
    copied = logins.get("auth", {}).get("fields", ())
    by_login = [each for each, name in granted(scope) if name in copied]
    is_believed = server.listener.options.keys() & {"trusted_proxies", "proxy_protocol"}
    nginx_files.edit_lifetime(options, scope)
    others = "proxy_" if module == "grpc_" else "grpc_"
    for name in header_fields.BY_NGINX:
        for each in () if name.startswith(others) else _header_directives(scope, name):
            if each in by_login or ("auth" in logins and passes_cookie(scope, each)):
                continue
            instead = header_fields.edit_by_nginx(options, each, known)
            if instead and not (is_believed and instead == header_fields.TRUST):
                server.http.notes.about(each, instead, exposes=instead == header_fields.FORGED)
            elif is_believed and "$realip_remote_addr" in each.text:
                server.http.notes.about(each, _NOT_THE_PROXY)


def _set_upstream_host(
    server: ServerDraft, scope: Scope, options: Options, upstream: str, module: str
) -> bool:
    """Set `Host` to the upstream's name unless a directive sets it; return whether it did."""
    directives = [each.value.lower() for each in scope.group(f"{module}set_header")]
    is_site = upstream not in server.http.upstreams and re.search(r"\.[A-Za-z]", upstream)
    if "host" in directives or (module == "grpc_" and not is_site):
        return False
    host = "localhost" if upstream.startswith("unix:") else upstream
    return header_fields.edit(options, "set_request", "Host", host)


def _header_directives(scope: Scope, name: str) -> Sequence[Directive]:
    """Return the `name` directives in force; `add_header_inherit merge` adds all outer blocks'."""
    inherits = scope.value("add_header_inherit") if name == "add_header" else ""
    scope.group(name)
    if inherits == "merge" or name.startswith("more_"):
        return [each for block in reversed(scope.blocks) for each in block.all(name)]
    return tuple(scope.blocks[0].all(name)) if inherits == "off" else scope.group(name)
