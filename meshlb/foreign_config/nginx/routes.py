"""Converts what a server of nginx does with requests into routes; the first to match is in force.

Requests are followed in nginx's order:

1. the script of the server (`rewrite_script`);
2. the choice of a location (`locations`), and its script;
3. its access rules (`server_draft`, which also defines *loss*, *doubt* and *close*);
4. its handler: files, a backend (`proxy_pass`), or another location (`internal_redirects`).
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
        # Inner locations do not inherit these, and `_read_handler` or `read_script` judges each.
        scope.own(*SCRIPT_DIRECTIVES, *_STATUS_PAGES, *nginx_files.RUN, "proxy_pass", "grpc_pass")
        scope.own("health_check", "limit_except", "try_files")
        if scope.own("if", "return", "rewrite", "try_files"):
            for each in scope.own("limit_except"):
                server.http.notes.about(each, _ALL_METHODS)
        is_trusting = "trusted_proxies" in server.listener.options and scope.peek(
            "set_real_ip_from"
        )
        if is_trusting and scope.value("real_ip_recursive") != "on":
            server.http.defaults["real_ip_recursive off"] = _RECURSIVE
        if scope.blocks[0].last("internal"):
            _note_internal(server, scope.blocks[0])
    for each in server.scope.group("alias"):
        server.http.notes.about(each, "move it into a location, as nginx demands")
    server.close_losses(ALWAYS, 0)
    _refuse_dot_segments(server)
    if read_script(server, server.scope, ALWAYS):
        server.note_unused(server.scope)
        server.close_losses(NEVER, 0)
    else:
        of_server = server.variables
        for rule in server.rules:
            hidden = hidden_addresses(rule.scope, server.listener.options)
            server.variables, server.features = of_server.branch(hidden), set()
            _read_location(server, rule)
    server.drop_needless_closings(0)
    return server.routes


def _refuse_dot_segments(server: ServerDraft) -> None:
    """Refuse `..` if access depends on the raw path, as a route tests only one reading."""
    scopes = () if server.http.is_snippet else (server.scope, *all_within(server.scope))
    lines = [line for scope in scopes for line in scope.blocks[0].all("if", "set")]
    decides_access = any(
        each.name == "break" or each.value.startswith(("4", "5")) or names_login(each.text)
        for line in lines
        for each in line.all("break", "return", "rewrite")
    )
    if decides_access and server.variables.may_read_raw_path(lines):
        server.http.defaults.update(NO_DOT_SEGMENTS)
        server.add(_DOT_SEGMENTS, refusal(403), server.scope)


def _read_location(server: ServerDraft, rule: LocationRule) -> None:
    scope = rule.scope
    here = rule.where
    first = len(server.routes)
    if not certain(here):
        if scope.peek("internal") or has_stricter_rules(
            server, [scope], possible(here), after=rule
        ):
            is_sure = scope.peek("internal") or restrictions(scope, surely=True)
            server.close(possible(here), Loss(scope.blocks[0], PATTERN_REFUSED, not is_sure))
        else:
            server.http.notes.loses_route(scope.blocks[0], _ONLY_PATTERNS)
        return
    chain = [scope]
    own = first
    if scope.last("internal"):
        server.add(here, refusal(NOT_FOUND), scope)
    elif rule.folder:
        server.add(here, {"redirect": f"{rule.folder}/{{query}}", "redirect_status": 301}, scope)
        return
    elif scope.place is server.scope.blocks[0] or not read_script(server, scope, here):
        own = len(server.routes)
        _read_handler(server, here, chain)
    else:
        own = len(server.routes)  # nginx answers before it checks access.
    server.note_unused(chain[-1])
    server.features.clear()
    for each in chain[:-1]:
        server.note_unused(each)
    server.close_losses(here, own)
    server.drop_needless_closings(first)


def _advice_on_files(server: ServerDraft) -> str:
    return _OF_THE_CONTROLLER if server.http.is_snippet else _STATIC


def _serve_files(server: ServerDraft, scope: Scope, here: Condition) -> bool:
    """Add the route to the files of a location; return whether it has files."""
    if server.http.is_snippet or server.has_unknown_paths:
        return False
    options = nginx_files.files_for(scope)
    if options is None:
        return False
    if gates := server.restrict_access(here, scope):
        server.features |= {"admission", "files"}
        follow_fallback_and_index(server, scope, here, options)
        set_response_fields(server, options, scope)
        set_limits(server, options, scope)
        server.add_admitted(here, options | listener_overrides(server, scope), gates, scope)
    return True


def _read_handler(server: ServerDraft, here: Condition, chain: list[Scope]) -> None:
    """Convert a location's handler; `chain` has that location, and gets those after it."""
    scope, moved = chain[0], None
    if refused(scope.peek("allow", "deny")) == ALWAYS and not server.restrict_access(here, scope):
        return
    if fallback_of(server, scope) is None and _serve_files(server, scope, here):
        return
    for _ in range(INTERNAL_REDIRECTS_MAX):
        passed = scope.blocks[0].last("proxy_pass") or scope.blocks[0].last("grpc_pass")
        if passed is not None:
            read_proxy_pass(server, here, passed, chain, moved)
            return
        found = fallback_of(server, scope)
        if found is None:
            _note_unserved(server, scope)
            break
        files, scope = found
        if (target := files.words[-1]).startswith("/"):
            moved = files
            close_if_server_refuses(server, files, target, here)
            if "$" in (path := re.split(r"\?|\$is_args", target)[0]) or server.has_unknown_paths:
                close_if_target_restricted(server, files, target, scope, here)
            server.variables.assign("uri", path, EVERYBODY)
        is_answered = _read_script_behind(server, chain, scope, here)
        if is_answered or not server.files_before(chain[0]):
            instead = f"{_advice_on_files(server)}. For now, all requests go to {target}"
            server.http.notes.loses_route(files, instead)
        elif restrictions(scope) - restrictions(chain[0]):
            server.http.notes.about(files, f"the access rules of {target} apply to the files too")
        chain.append(scope)
        if is_answered:
            return
    server.add(here, refusal(NOT_FOUND), chain[0])


def _read_script_behind(
    server: ServerDraft, chain: Sequence[Scope], scope: Scope, here: Condition
) -> bool:
    """Do as `read_script`, for clients that have passed the access rules of `chain`."""
    first = len(server.routes)
    is_answered = read_script(server, scope, here)
    answers, server.routes[first:] = server.routes[first:], []
    gates = server.restrict_access(here, *chain) if answers else ()
    for each in answers:
        if each.loss or "refuse" in each.options:
            server.routes.append(each)
        else:
            server.add_admitted(each.where, each.options, gates, scope)
    return is_answered


def _note_unserved(server: ServerDraft, scope: Scope) -> None:
    """Add a note on a location that meshlb cannot serve, such as one with `fastcgi_pass`."""
    location = scope.blocks[0]
    for each in location.all(*nginx_files.RUN):
        instead = (
            "backends must speak HTTP: keep a web server in front of this application, and "
            "add it as the backend"
        )
        server.http.notes.loses_route(each, instead)
        return
    errors = {each.words[-1] for each in server.scope.peek("error_page") if each.words}
    if (status := next(location.all(*_STATUS_PAGES), None)) is not None:
        server.http.notes.add(location.place, status.name, DASHBOARD)
    elif location is server.scope.blocks[0]:
        if location.last("root") and not server.routes:
            server.http.notes.add(
                location.place, "a server with files", ROUTE_LOST + _advice_on_files(server)
            )
    elif server.http.is_snippet and not any(map(scope.peek, ("root", "alias", "try_files"))):
        return  # ingress-nginx has no files of its own, so it responds with 404 too.
    elif "".join(location.words[-1:]) not in errors:
        server.http.notes.loses_route(location, _advice_on_files(server))


def _note_internal(server: ServerDraft, location: Directive) -> None:
    """Add a note on a location that applications use through X-Accel-Redirect."""
    path = "".join(location.words[-1:])
    errors = {each.words[-1] for each in server.scope.peek("error_page") if each.words}
    logins = {
        each.value
        for scope in (server.scope, *all_within(server.scope))
        for each in scope.blocks[0].all("auth_request", "mirror")
    }
    if path not in errors | logins and any(location.all("alias", "root", "proxy_pass")):
        server.http.notes.add(location.place, f"{location.text}, internal", ROUTE_LOST + _ACCEL)
