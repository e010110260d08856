"""Converts what a server of nginx does with requests into routes; the first to match is in force.

Requests are followed in nginx's order:

1. the server's script, that is, its `if`, `set`, `rewrite` and `return` (`rewrite_script`);
2. the choice of a location (`locations`), and the script of that location;
3. its access rules (`server_draft`);
4. its handler: files, a backend (`proxy_pass`), or another location (`internal_redirects`).

What cannot be converted becomes a note for the user. If it may have been an access rule, the import
also fails closed, by refusing the requests that the rule covered. Such a rule is called lost.

A `Scope` is a block and those around it, innermost first. Its `peek` returns the directives in
force; its `use_…` methods also mark them as converted, so that they get no note.
"""

from collections.abc import Sequence
from typing import Final

from meshlb.foreign_syntax.nginx.templates import path_in, variables_in
from meshlb.migration.defaults import DOT_SEGMENT, DOT_SEGMENT_DEFAULT
from meshlb.migration.draft import HOW_TO_REFUSE_PATTERN_ADVICE, NOT_FOUND, refusal_option
from meshlb.migration.nginx import files as nginx_files
from meshlb.migration.nginx.access import (
    access_rules_of,
    denied_clients,
    differing_address_variables,
)
from meshlb.migration.nginx.conditions import (
    certain_cases,
    possible_cases,
    suggests_access_control,
)
from meshlb.migration.nginx.directives import LostAccessRule
from meshlb.migration.nginx.internal_redirects import (
    INTERNAL_REDIRECTS_MAX,
    fallback_of,
    follow_fallback_and_index,
    has_stricter_rules,
    refuse_if_server_refuses,
    refuse_if_target_restricted,
)
from meshlb.migration.nginx.locations import LocationRule, all_locations_in
from meshlb.migration.nginx.proxy_pass import read_proxy_pass
from meshlb.migration.nginx.rewrite_script import SCRIPT_DIRECTIVES, read_script
from meshlb.migration.nginx.route_options import (
    listener_overrides,
    set_limits,
    set_response_headers,
)
from meshlb.migration.nginx.server_draft import UNCONDITIONAL, RouteDraft, ServerDraft
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.notes import DASHBOARD_ADVICE, ROUTE_LOST
from meshlb.migration.routing.criteria import ALWAYS, NEVER, Condition, Criterion, one_of

_STATIC_FILES_ADVICE: Final = (
    "set `files` of a route if the files are on this machine; if not, have a web server send "
    "them, and add it as a backend with a route"
)
_STATUS_PAGES: Final = ("api", "status", "stub_status", "upstream_conf")
_UNSUPPORTED_REGEX_ADVICE: Final = (
    "`path_regex` has the syntax of RE2, without lookahead and backreferences, so other locations "
    "answer these requests"
)
_X_ACCEL_ADVICE: Final = (
    "meshlb ignores X-Accel-Redirect: have the application send the files itself"
)
_LIMIT_EXCEPT_ADVICE: Final = (
    "nginx skipped `if`, `return`, `rewrite` and `try_files` for other methods, and routes may not"
)
_REAL_IP_RECURSIVE_ADVICE: Final = (
    "meshlb skips all proxies of `set_real_ip_from` in X-Forwarded-For"
)
_DOT_SEGMENTS: Final = one_of([Criterion("path_regex", DOT_SEGMENT)])


def read_routes(server: ServerDraft) -> Sequence[RouteDraft]:
    """Return the routes of a server, of which the first match is in force, and add notes."""
    for scope in (server.scope, *all_locations_in(server.scope)):
        # Mark these as used. Inner locations do not inherit them, and `_read_handler` or
        # `read_script` converts or notes each one.
        scope.use_own(
            *SCRIPT_DIRECTIVES,
            *_STATUS_PAGES,
            *nginx_files.NON_HTTP_HANDLERS,
            "proxy_pass",
            "grpc_pass",
        )
        scope.use_own("health_check", "limit_except", "try_files")
        if scope.use_own("if", "return", "rewrite", "try_files"):
            for directive in scope.use_own("limit_except"):
                server.http.notes.add_for_line(directive, _LIMIT_EXCEPT_ADVICE)
        trusts_proxies = "trusted_proxies" in server.listener.options and scope.peek(
            "set_real_ip_from"
        )
        if trusts_proxies and scope.use_value("real_ip_recursive") != "on":
            server.http.defaults["real_ip_recursive off"] = _REAL_IP_RECURSIVE_ADVICE
    _note_internal_locations(server)
    for directive in server.scope.use_all("alias"):
        server.http.notes.add_for_line(directive, "move it into a location, as nginx demands")

    # Access rules that were lost in the TLS handshake concern all requests of the server.
    server.refuse_for_lost_rules(ALWAYS, 0)
    _refuse_dot_segments(server)

    answers_all = read_script(server, server.scope, ALWAYS)
    if answers_all:
        # No request reaches the access phase, so lost rules get a note, but refuse nobody.
        server.note_unused(server.scope)
        server.refuse_for_lost_rules(NEVER, 0)
    else:
        # Each location starts with the variables as the server's script has left them.
        server_variables = server.variables
        for path, where in reversed(server.final_paths):  # The first one that matches wins.
            server_variables.assign("uri", path, where)
        for rule in server.location_rules:
            # In these variables nginx has another client address than routes would test.
            differing = differing_address_variables(rule.scope, server.listener.options)
            server.variables = server_variables.branch(differing)
            # An unconverted directive is not reported if it needs a feature that is not added here.
            server.features = set()
            _read_location(server, rule)
    # A refusal for a lost rule is needless if no later route lets clients in.
    server.drop_needless_refusals(0)
    return server.routes


def _refuse_dot_segments(server: ServerDraft) -> None:
    """Refuse paths with `..` if an access rule may read the raw path in `$request_uri`.

    nginx has both the raw and the normalised path, but a route tests only one reading of it.
    """
    scopes = (server.scope, *all_locations_in(server.scope))
    script = [parent for scope in scopes for parent in scope.blocks[0].find_all("if", "set")]
    decides_access = any(
        action.name == "break"
        or action.value.startswith(("4", "5"))
        or suggests_access_control(action.text)
        for parent in script
        for action in parent.find_all("break", "return", "rewrite")
    )
    if decides_access and server.variables.may_read_raw_path(script):
        server.http.defaults.update(DOT_SEGMENT_DEFAULT)
        server.add_route(_DOT_SEGMENTS, refusal_option(403), server.scope)


def _read_location(server: ServerDraft, rule: LocationRule) -> None:
    """Add the routes and the notes for the requests of one location."""
    scope = rule.scope
    in_location = rule.where
    first_index = len(server.routes)
    if not certain_cases(in_location):
        # Routes cannot express the location's regex, so later locations get its requests. That
        # is acceptable only if it lets nobody bypass an access rule.
        if scope.peek("internal") or has_stricter_rules(
            server, [scope], possible_cases(in_location), after=rule
        ):
            lost_rule = LostAccessRule(scope.blocks[0], HOW_TO_REFUSE_PATTERN_ADVICE)
            server.fail_closed(possible_cases(in_location), lost_rule)
        else:
            server.http.notes.add_route_lost(scope.blocks[0], _UNSUPPORTED_REGEX_ADVICE)
        return

    location_chain = [scope]
    refusal_index = first_index  # Where the refusals for lost access rules will be inserted.
    # The server gets the requests that match no location, and its script has been read already.
    is_server_itself = scope.handling_block is server.scope.blocks[0]
    if scope.use_last("internal"):
        server.add_route(in_location, refusal_option(NOT_FOUND), scope)
    # nginx redirects `/app` to `/app/` if that location has a backend.
    elif rule.slashless_path:
        redirect = {"redirect": f"{rule.slashless_path}/{{query}}", "redirect_status": 301}
        set_response_headers(server, redirect, scope)
        server.add_route(in_location, redirect, scope)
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
    server.refuse_for_lost_rules(in_location, refusal_index)
    server.drop_needless_refusals(first_index)


def _serve_files(server: ServerDraft, scope: Scope, in_location: Condition) -> bool:
    """Add the routes to the static files of a location; return False if it serves none."""
    # A location with an unconvertible regex may have protected some of the files.
    if server.has_unknown_paths:
        return False
    options = nginx_files.static_file_options(scope, server.locations, server.scope)
    if options is None:
        return False
    # These are (condition, login or refusal) pairs; there are none if everybody is refused.
    if branches := server.restrict_access(in_location, scope):
        # `admission` means that requests reach nginx's access phase, and are then served.
        server.features |= {"admission", "files"}
        follow_fallback_and_index(server, scope, in_location, options)
        set_response_headers(server, options, scope)
        set_limits(server, options, scope)
        server.add_with_access_rules(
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
    if denied_clients(scope.peek("allow", "deny")) == ALWAYS and not server.restrict_access(
        in_location, scope
    ):
        return  # Everybody is refused, so the handler does not matter.
    if fallback_of(server, scope) is None and _serve_files(server, scope, in_location):
        return

    # Follow `try_files` and `error_page 404` from location to location, until one has a backend.
    for _ in range(INTERNAL_REDIRECTS_MAX):
        pass_directive = scope.blocks[0].find_last("proxy_pass") or scope.blocks[0].find_last(
            "grpc_pass"
        )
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
            refuse_if_server_refuses(server, fallback_directive, target, in_location)
            path = path_in(target)
            if variables_in(path) or server.has_unknown_paths:
                # Another location than `scope` may get the request.
                refuse_if_target_restricted(server, fallback_directive, target, scope, in_location)
            server.variables.assign("uri", path, UNCONDITIONAL)

        answers_all = _read_fallback_script(server, location_chain, scope, in_location)
        if answers_all or not nginx_files.files_before_backend(location_chain[0]):
            advice = f"{_STATIC_FILES_ADVICE}. For now, all requests go to {target}"
            server.http.notes.add_route_lost(fallback_directive, advice)
        elif access_rules_of(scope) - access_rules_of(location_chain[0]):
            server.http.notes.add_for_line(
                fallback_directive, f"the access rules of {target} apply to the files too"
            )
        location_chain.append(scope)
        if answers_all:
            return
    server.add_route(in_location, refusal_option(NOT_FOUND), location_chain[0])


def _read_fallback_script(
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
        if route.lost_rule or "refuse" in route.options:
            server.routes.append(route)
        else:
            server.add_with_access_rules(route.where, route.options, branches, scope)
    return answers_all


def _note_unserved(server: ServerDraft, scope: Scope) -> None:
    """Add a note on a location that meshlb cannot serve, such as one with `fastcgi_pass`."""
    location = scope.blocks[0]
    for handler in location.find_all(*nginx_files.NON_HTTP_HANDLERS):
        advice = (
            "backends must speak HTTP: keep a web server in front of this application, and "
            "add it as the backend"
        )
        server.http.notes.add_route_lost(handler, advice)
        return  # One note is enough.

    error_page_paths = {page.words[-1] for page in server.scope.peek("error_page") if page.words}
    if (status_page := next(location.find_all(*_STATUS_PAGES), None)) is not None:
        server.http.notes.add(location.place, status_page.name, DASHBOARD_ADVICE)
    elif location is server.scope.blocks[0]:
        if location.find_last("root") and not server.routes:
            server.http.notes.add(
                location.place, "a server with files", ROUTE_LOST + _STATIC_FILES_ADVICE
            )
    elif "".join(location.words[-1:]) not in error_page_paths:
        server.http.notes.add_route_lost(location, _STATIC_FILES_ADVICE)


def _note_internal_locations(server: ServerDraft) -> None:
    """Add a note on each location that applications use through X-Accel-Redirect."""
    blocks = [scope.blocks[0] for scope in (server.scope, *all_locations_in(server.scope))]
    # Internal locations for error pages and for subrequests have another purpose.
    known_paths = {page.words[-1] for page in server.scope.peek("error_page") if page.words}
    known_paths |= {each.value for it in blocks for each in it.find_all("auth_request", "mirror")}
    for block in blocks:
        is_served = any(block.find_all("alias", "root", "proxy_pass"))
        if block.find_last("internal") and is_served and known_paths.isdisjoint(block.words[-1:]):
            advice = ROUTE_LOST + _X_ACCEL_ADVICE
            server.http.notes.add(block.place, f"{block.text}, internal", advice)
