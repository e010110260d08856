"""Converts what a server of nginx does with requests into routes; the first to match is in force.

Requests are followed in nginx's order:

1. the server's script, that is, its `if`, `set`, `rewrite` and `return` (`rewrite_script`);
2. the choice of a location (`locations`), and the script of that location;
3. its access rules (`server_draft`);
4. its handler: files, a backend (`proxy_pass`), or another location (`internal_redirects`).

What cannot be converted becomes a note for the user. If it may have been an access rule, the import
also fails closed, by refusing the requests that the rule covered.
"""

import re
from collections.abc import Sequence
from typing import Final

from meshlb.foreign_config.defaults import DOT_SEGMENT, NO_DOT_SEGMENTS
from meshlb.foreign_config.draft import NOT_FOUND, PATTERN_REFUSED, refusal
from meshlb.foreign_config.nginx import files as nginx_files
from meshlb.foreign_config.nginx.access import hidden_addresses, refused, restrictions
from meshlb.foreign_config.nginx.conditions import certain, names_login, possible
from meshlb.foreign_config.nginx.directives import Loss
from meshlb.foreign_config.nginx.internal_redirects import (
    INTERNAL_REDIRECTS_MAX,
    close_if_server_refuses,
    close_if_target_restricted,
    fallback_of,
    follow_fallback_and_index,
    has_stricter_rules,
)
from meshlb.foreign_config.nginx.locations import LocationRule, all_within
from meshlb.foreign_config.nginx.proxy_pass import read_proxy_pass
from meshlb.foreign_config.nginx.rewrite_script import SCRIPT_DIRECTIVES, read_script
from meshlb.foreign_config.nginx.route_options import (
    listener_overrides,
    set_limits,
    set_response_fields,
)
from meshlb.foreign_config.nginx.server_draft import EVERYBODY, RouteDraft, ServerDraft
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.notes import DASHBOARD, ROUTE_LOST
from meshlb.foreign_config.routing.criteria import ALWAYS, NEVER, Condition, Criterion, one_of

_STATIC: Final = (
    "set `files` of a route if the files are on this machine; if not, have a web server send "
    "them, and add it as a backend with a route"
)
_OF_THE_CONTROLLER: Final = "its files belong to the old controller: let a pod serve them"
_STATUS_PAGES: Final = ("api", "status", "stub_status", "upstream_conf")
_ONLY_PATTERNS: Final = (
    "`path_regex` has the syntax of RE2, without lookahead and backreferences, so other locations "
    "answer these requests"
)
_ACCEL: Final = "meshlb ignores X-Accel-Redirect: have the application send the files itself"
_ALL_METHODS: Final = (
    "nginx skipped `if`, `return`, `rewrite` and `try_files` for other methods, and routes may not"
)
_RECURSIVE: Final = "meshlb skips all proxies of `set_real_ip_from` in X-Forwarded-For"
_DOT_SEGMENTS: Final = one_of([Criterion("path_regex", DOT_SEGMENT)])


def read_routes(server: ServerDraft) -> Sequence[RouteDraft]:
    """Return the routes of a server, of which the first match is in force, and add notes."""
    for scope in (server.scope, *all_within(server.scope)):
        # Mark these as used. Inner locations do not inherit them, and `_read_handler` or
        # `read_script` converts or notes each one.
        scope.own(*SCRIPT_DIRECTIVES, *_STATUS_PAGES, *nginx_files.RUN, "proxy_pass", "grpc_pass")
        scope.own("health_check", "limit_except", "try_files")
        if scope.own("if", "return", "rewrite", "try_files"):
            for directive in scope.own("limit_except"):
                server.http.notes.about(directive, _ALL_METHODS)
        trusts_proxies = "trusted_proxies" in server.listener.options and scope.peek(
            "set_real_ip_from"
        )
        if trusts_proxies and scope.value("real_ip_recursive") != "on":
            server.http.defaults["real_ip_recursive off"] = _RECURSIVE
        if scope.blocks[0].last("internal"):
            _note_internal(server, scope.blocks[0])
    for directive in server.scope.group("alias"):
        server.http.notes.about(directive, "move it into a location, as nginx demands")

    # Access rules that were lost in the TLS handshake concern all requests of the server.
    server.close_losses(ALWAYS, 0)
    _refuse_dot_segments(server)

    answers_all = read_script(server, server.scope, ALWAYS)
    if answers_all:
        # No request reaches the access phase, so lost rules get a note, but refuse nobody.
        server.note_unused(server.scope)
        server.close_losses(NEVER, 0)
    else:
        # Each location starts with the variables as the server's script has left them.
        server_variables = server.variables
        for rule in server.rules:
            differing = hidden_addresses(rule.scope, server.listener.options)
            server.variables = server_variables.branch(differing)
            server.features = set()
            _read_location(server, rule)
    server.drop_needless_closings(0)
    return server.routes


def _refuse_dot_segments(server: ServerDraft) -> None:
    """Refuse paths with `..` if an access rule may read the raw path in `$request_uri`.

    nginx has both the raw and the normalised path, but a route tests only one reading of it.
    """
    scopes = () if server.http.is_snippet else (server.scope, *all_within(server.scope))
    script = [parent for scope in scopes for parent in scope.blocks[0].all("if", "set")]
    decides_access = any(
        action.name == "break" or action.value.startswith(("4", "5")) or names_login(action.text)
        for parent in script
        for action in parent.all("break", "return", "rewrite")
    )
    if decides_access and server.variables.may_read_raw_path(script):
        server.http.defaults.update(NO_DOT_SEGMENTS)
        server.add(_DOT_SEGMENTS, refusal(403), server.scope)


def _read_location(server: ServerDraft, rule: LocationRule) -> None:
    """Add the routes and the notes for the requests of one location."""
    scope = rule.scope
    in_location = rule.where
    first_index = len(server.routes)
    if not certain(in_location):
        # Routes cannot express the location's regex, so later locations get its requests. That
        # is acceptable only if it lets nobody bypass an access rule.
        if scope.peek("internal") or has_stricter_rules(
            server, [scope], possible(in_location), after=rule
        ):
            is_certain = scope.peek("internal") or restrictions(scope, surely=True)
            lost_rule = Loss(scope.blocks[0], PATTERN_REFUSED, is_doubt=not is_certain)
            server.close(possible(in_location), lost_rule)
        else:
            server.http.notes.loses_route(scope.blocks[0], _ONLY_PATTERNS)
        return

    location_chain = [scope]
    refusal_index = first_index  # Where the refusals for lost access rules will be inserted.
    # The server gets the requests that match no location, and its script has been read already.
    is_server_itself = scope.place is server.scope.blocks[0]
    if scope.last("internal"):
        server.add(in_location, refusal(NOT_FOUND), scope)
    elif rule.folder:
        server.add(
            in_location, {"redirect": f"{rule.folder}/{{query}}", "redirect_status": 301}, scope
        )
        return
    elif is_server_itself or not read_script(server, scope, in_location):
        refusal_index = len(server.routes)
        _read_handler(server, in_location, location_chain)
    else:
        # The script answers all requests, and nginx runs it before it checks access.
        refusal_index = len(server.routes)
    server.note_unused(location_chain[-1])
    # The features are those of the last location, which serves the requests.
    server.features.clear()
    for earlier_scope in location_chain[:-1]:
        server.note_unused(earlier_scope)
    server.close_losses(in_location, refusal_index)
    server.drop_needless_closings(first_index)


def _advice_on_files(server: ServerDraft) -> str:
    return _OF_THE_CONTROLLER if server.http.is_snippet else _STATIC


def _serve_files(server: ServerDraft, scope: Scope, in_location: Condition) -> bool:
    """Add the routes to the static files of a location; return False if it serves none."""
    # A snippet may not name files. And a location with an unconvertible regex may have protected
    # some of the files.
    if server.http.is_snippet or server.has_unknown_paths:
        return False
    options = nginx_files.files_for(scope)
    if options is None:
        return False
    if branches := server.restrict_access(in_location, scope):
        server.features |= {"admission", "files"}
        follow_fallback_and_index(server, scope, in_location, options)
        set_response_fields(server, options, scope)
        set_limits(server, options, scope)
        server.add_admitted(
            in_location, options | listener_overrides(server, scope), branches, scope
        )
    return True


def _read_handler(server: ServerDraft, in_location: Condition, location_chain: list[Scope]) -> None:
    """Convert what serves a location's requests: files, a backend, or another location.

    `location_chain` starts with only that location. Each location to which it passes the requests
    on is appended.
    """
    scope = location_chain[0]
    path_changed_by = None
    if refused(scope.peek("allow", "deny")) == ALWAYS and not server.restrict_access(
        in_location, scope
    ):
        return  # Everybody is refused, so the handler does not matter.
    if fallback_of(server, scope) is None and _serve_files(server, scope, in_location):
        return

    # Follow `try_files` and `error_page 404` from location to location, until one has a backend.
    for _ in range(INTERNAL_REDIRECTS_MAX):
        pass_directive = scope.blocks[0].last("proxy_pass") or scope.blocks[0].last("grpc_pass")
        if pass_directive is not None:
            read_proxy_pass(server, in_location, pass_directive, location_chain, path_changed_by)
            return
        fallback = fallback_of(server, scope)
        if fallback is None:
            _note_unserved(server, scope)
            break

        fallback_directive, scope = fallback
        target = fallback_directive.words[-1]
        if target.startswith("/"):  # Unlike a named location, this changes the request's path.
            path_changed_by = fallback_directive
            close_if_server_refuses(server, fallback_directive, target, in_location)
            path = re.split(r"\?|\$is_args", target)[0]
            if "$" in path or server.has_unknown_paths:
                # Another location than `scope` may get the request.
                close_if_target_restricted(server, fallback_directive, target, scope, in_location)
            server.variables.assign("uri", path, EVERYBODY)

        answers_all = _read_script_behind(server, location_chain, scope, in_location)
        if answers_all or not server.files_before(location_chain[0]):
            advice = f"{_advice_on_files(server)}. For now, all requests go to {target}"
            server.http.notes.loses_route(fallback_directive, advice)
        elif restrictions(scope) - restrictions(location_chain[0]):
            server.http.notes.about(
                fallback_directive, f"the access rules of {target} apply to the files too"
            )
        location_chain.append(scope)
        if answers_all:
            return
    server.add(in_location, refusal(NOT_FOUND), location_chain[0])


def _read_script_behind(
    server: ServerDraft, location_chain: Sequence[Scope], scope: Scope, in_location: Condition
) -> bool:
    """Convert the script of the fallback location `scope`; return whether it answers everything.

    Unlike with `read_script`, clients have to pass the access rules of `location_chain` first.
    """
    first_index = len(server.routes)
    answers_all = read_script(server, scope, in_location)

    # Take the script's routes out again, and put them back behind the access rules.
    script_routes = server.routes[first_index:]
    server.routes[first_index:] = []
    branches = server.restrict_access(in_location, *location_chain) if script_routes else ()
    for route in script_routes:
        if route.loss or "refuse" in route.options:
            server.routes.append(route)
        else:
            server.add_admitted(route.where, route.options, branches, scope)
    return answers_all


def _note_unserved(server: ServerDraft, scope: Scope) -> None:
    """Add a note on a location that meshlb cannot serve, such as one with `fastcgi_pass`."""
    location = scope.blocks[0]
    for handler in location.all(*nginx_files.RUN):
        advice = (
            "backends must speak HTTP: keep a web server in front of this application, and "
            "add it as the backend"
        )
        server.http.notes.loses_route(handler, advice)
        return  # One note is enough.

    error_page_paths = {page.words[-1] for page in server.scope.peek("error_page") if page.words}
    if (status_page := next(location.all(*_STATUS_PAGES), None)) is not None:
        server.http.notes.add(location.place, status_page.name, DASHBOARD)
    elif location is server.scope.blocks[0]:
        if location.last("root") and not server.routes:
            server.http.notes.add(
                location.place, "a server with files", ROUTE_LOST + _advice_on_files(server)
            )
    elif server.http.is_snippet and not any(map(scope.peek, ("root", "alias", "try_files"))):
        return  # ingress-nginx has no files of its own, so it responds with 404 too.
    elif "".join(location.words[-1:]) not in error_page_paths:
        server.http.notes.loses_route(location, _advice_on_files(server))


def _note_internal(server: ServerDraft, location: Directive) -> None:
    """Add a note on a location that applications use through X-Accel-Redirect."""
    path = "".join(location.words[-1:])
    # Internal locations for error pages and for subrequests have another purpose.
    error_page_paths = {
        directive.words[-1] for directive in server.scope.peek("error_page") if directive.words
    }
    subrequest_paths = {
        directive.value
        for scope in (server.scope, *all_within(server.scope))
        for directive in scope.blocks[0].all("auth_request", "mirror")
    }
    if path not in error_page_paths | subrequest_paths and any(
        location.all("alias", "root", "proxy_pass")
    ):
        server.http.notes.add(location.place, f"{location.text}, internal", ROUTE_LOST + _ACCEL)
