"""Converts `proxy_pass` and `grpc_pass` into routes to pools, with the paths that backends get."""

import re
from collections.abc import Container, Iterator, Sequence
from itertools import count, filterfalse
from typing import Final

from meshlb.config.schema.route import OWN_PLACES
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import (
    has_literal_brace,
    path_in,
    substituted,
    variables_in,
    without_query_variable,
)
from meshlb.migration.addresses import invalid_address_advice
from meshlb.migration.draft import NOT_FOUND, Options, is_valid_option, refusal_option
from meshlb.migration.nginx import files as nginx_files
from meshlb.migration.nginx.conditions import certain_cases, depends_on_client, escape_path
from meshlb.migration.nginx.directives import LostAccessRule, as_lost_rule
from meshlb.migration.nginx.internal_redirects import (
    follow_fallback_and_index,
    locations_for_target,
    refuse_if_target_restricted,
)
from meshlb.migration.nginx.locations import location_regex
from meshlb.migration.nginx.logins import AccessBranches
from meshlb.migration.nginx.redirects import is_redirecting_rewrite
from meshlb.migration.nginx.rewrite_script import APPROXIMATE_ADVICE, PATH_UNCHANGED_ADVICE
from meshlb.migration.nginx.route_options import proxy_options
from meshlb.migration.nginx.server_draft import ServerDraft
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.routing.criteria import (
    ALWAYS,
    Case,
    Condition,
    Criterion,
    all_of,
    one_of,
)
from meshlb.migration.routing.expressions import path_expression
from meshlb.migration.routing.path_prefixes import prefix_to_strip, prefixes_to_strip

_BACKEND_REDIRECTS_ADVICE: Final = (
    "the backend's redirects keep its own path: have it use the public one"
)
_REWRITTEN_AGAIN_ADVICE: Final = (
    "nginx changed the path again after a `rewrite`, but a route changes it only once: check its "
    "`rewrite` or `strip_prefix`"
)
_OTHER_LOCATION_ADVICE: Final = (
    "nginx looked for a location again, but a request takes only one route: write routes for the "
    "paths that this line passed to other locations"
)
_QUERY_DROPPED_ADVICE: Final = (
    "the backend now gets the client's query, which nginx dropped: to drop it, give the route a "
    "`rewrite` that ends with `?`"
)
_FILES_AND_NEW_PATH_ADVICE: Final = (
    "a route cannot try files and then change the path, so the backend gets these requests: write "
    "a route with `files` for the paths of the files"
)

_BACKEND_URL: Final = re.compile(
    r"(https?|grpcs?)://(unix:/[^:$]+|[^/$]+):?(/(?:[^$]|\$\d)*|\$\d)?(\$(?:request_)?uri)?"
)
"""Matches the URL of a backend. The groups are (1) the scheme, (2) the host, (3) the new path, if
any, and (4) `$uri` or `$request_uri`, if the URL ends with it.
"""


def read_proxy_pass(
    server: ServerDraft,
    in_location: Condition,
    pass_directive: Directive,
    location_chain: Sequence[Scope],
    path_changed_by: Directive | None,
) -> None:
    """Add the routes for a `proxy_pass` or `grpc_pass`, one for each value of a variable in it.

    Args:
        in_location: the condition for the requests of the first location in `location_chain`.
        pass_directive: the `proxy_pass` or `grpc_pass`, which is in the last of the locations.
        location_chain: the locations that the requests go through, as with `try_files $uri @app`.
        path_changed_by: the `try_files` that changed the path on the way, if any.
    """
    # This adds routes for the leading refusals, and returns the remaining (condition, options)
    # pairs: logins, further refusals, or free access.
    branches = server.restrict_access(in_location, *location_chain)
    scope = location_chain[-1]
    if not branches:
        return  # Everybody is refused.

    # Next to `proxy_pass`, `try_files` keeps requests for missing files from the backend, which a
    # route cannot do.
    for try_files in scope.blocks[0].find_all("try_files"):
        advice = "the backend also gets the requests for which there is no file"
        fallback = "".join(try_files.words[-1:])
        if fallback.startswith("="):
            server.fail_closed(in_location, LostAccessRule(try_files, advice))
        elif not refuse_if_target_restricted(server, try_files, fallback, scope, in_location):
            server.http.notes.add_for_line(try_files, advice)
    if location_chain[1:] and (file_options := nginx_files.files_before_backend(location_chain[0])):
        follow_fallback_and_index(server, location_chain[0], in_location, file_options)
        # Routes do not have this check, so it counts as an access rule that cannot be converted.
        server.http.lost_rules += filter(
            None, map(as_lost_rule, location_chain[0].peek("disable_symlinks"))
        )

    # Variables may choose the URL. The strict values differ where routes only approximate nginx.
    targets = server.variables.values_of(pass_directive.value)
    strict_targets = server.variables.values_of(pass_directive.value, strictly=True)
    choice_condition = tuple(case for where, _ in targets for case in where)
    # If the choice depends on the client's address, refuse requests in which that could be forged.
    server.refuse_forgeable_addresses(scope, choice_condition, in_location)
    if certain_cases(choice_condition) != choice_condition:
        # Routes cannot make the choice, so the variable stays unexpanded.
        targets = [(ALWAYS, pass_directive.value)]
    elif strict_targets != targets and depends_on_client(choice_condition):
        # A choice by client may serve as access control, so an approximation is not enough.
        server.fail_closed(in_location, LostAccessRule(pass_directive, APPROXIMATE_ADVICE))
    elif strict_targets != targets:
        server.http.notes.add_for_line(pass_directive, APPROXIMATE_ADVICE)

    for where, target in targets:
        if re.fullmatch(r"(?:\w+://)?(?:/.*|\$request_uri)?", target) and variables_in(
            pass_directive.value
        ):
            # The variable is empty for these requests, so their URL has no host.
            server.add_route(all_of([in_location, where]), refusal_option(502), *location_chain)
        else:
            _add_backend_routes(
                server,
                all_of([in_location, where]),
                pass_directive,
                target,
                branches,
                location_chain,
                path_changed_by,
            )


def _add_backend_routes(
    server: ServerDraft,
    in_location: Condition,
    pass_directive: Directive,
    target: str,
    branches: AccessBranches,
    location_chain: Sequence[Scope],
    path_changed_by: Directive | None,
) -> None:
    """Add the routes to the one backend URL `target`; see `read_proxy_pass` for the rest.

    `branches` are the refusals and logins that apply to these requests.
    """
    scope = location_chain[-1]
    # This is the prefix of the module's directives: `proxy_` or `grpc_`.
    module = pass_directive.name.removesuffix("pass")
    if module == "grpc_" and "://" not in target:
        target = f"grpc://{target}"
    url = _BACKEND_URL.fullmatch(without_query_variable(target)[0])
    pool = None
    if url is not None:
        has_tls = url[1] in ("https", "grpcs")
        tls = server.http.tls_for(scope, module, url[2]) if has_tls else None
        pool = server.http.pool_for(pass_directive.place, url[2], tls, http2=module == "grpc_")
    if url is None or pool is None:
        advice = "write a route for each value of the variable: each has one pool; left out"
        if not variables_in(target):
            advice = invalid_address_advice(target)
        server.http.notes.add_route_lost(pass_directive, advice)
        server.add_route(in_location, refusal_option(NOT_FOUND), *location_chain)
        return

    # An unconverted directive is not reported if it needs a feature that the location does not use.
    # `admission` means that requests reach nginx's access phase, and are then served.
    server.features |= {"admission", "pool", module, f"{module}tls" if has_tls else module}
    options, sends_upstream_host = proxy_options(
        server, pool, location_chain, branches, url[2], module
    )
    keeps_redirects = _keeps_redirects(scope)
    path_changes = _backend_paths(server, scope, pass_directive, url, target)
    # The backend gets the path from `try_files`, unless the URL ends with the original one.
    if path_changed_by is not None and url[4] != "$request_uri":
        change = _rewrite_to_fallback(path_changed_by.words[-1])
        if change and path_changes == [(ALWAYS, {})] and "files" not in options:
            path_changes = [(ALWAYS, change)]
        else:
            server.http.notes.add_for_line(
                path_changed_by, "the backend gets the client's path instead"
            )
    cookie_option = _cookie_path_option(
        server, scope, {change.get("strip_prefix") for _, change in path_changes}
    )

    for where, change in path_changes:
        for case in all_of([in_location, where]):
            route = _with_path_change(server, location_chain[0], options, change)
            # By default, nginx rewrites only the redirects to the name by which it knows the
            # backend. `map_locations`, which rewrites a backend's redirects, does the same with
            # `OWN_PLACES`.
            if "strip_prefix" in change:
                route |= {
                    "map_locations": False if keeps_redirects else OWN_PLACES,
                    **cookie_option,
                }
            elif sends_upstream_host and not keeps_redirects:
                route["map_locations"] = OWN_PLACES
            if "rewrite" in change and "path_regex" not in change:
                # `{1}` stands for the path after the location's prefix; spell it out for this case.
                rest = _path_after(case, escape_path("".join(scope.blocks[0].words[-1:])))
                # Without such a part, `{}` makes the option invalid, so that it is left out below.
                route["rewrite"] = change["rewrite"].replace("{1}", rest or "{}")
                if not is_valid_option("listener.*.routes.*.rewrite", route["rewrite"]):
                    server.http.notes.add_for_line(pass_directive, PATH_UNCHANGED_ADVICE)
                    del route["rewrite"]
            server.add_with_access_rules((case,), route, branches, *location_chain)


def _with_path_change(
    server: ServerDraft, first_scope: Scope, options: Options, change: Options
) -> Options:
    """Return a route's `options` with the `change` of its path, and then without `files`.

    nginx looked for a file under the client's path, but a route would use the changed one. It could
    thus send a protected file, or the source code of `/index.php`.
    """
    route = {**options, **change}
    if change and route.pop("files", None):
        route.pop("ending", None)
        server.http.notes.add_route_lost(first_scope.blocks[0], _FILES_AND_NEW_PATH_ADVICE)
    return route


def _backend_paths(
    server: ServerDraft, scope: Scope, pass_directive: Directive, url: re.Match[str], target: str
) -> list[tuple[Condition, Options]]:
    """Return (condition, route options) for the paths that the backend at `target` gets."""
    rewrites = [*filterfalse(is_redirecting_rewrite, scope.blocks[0].find_all("rewrite"))]
    for rewrite in rewrites:
        if not _skips_location_search(scope, rewrite) and any(
            other is not scope
            for other in locations_for_target(server, "".join(rewrite.words[1:2]))
        ):
            server.http.notes.add_for_line(rewrite, _OTHER_LOCATION_ADVICE)

    path = url[3] or ""
    has_groups = bool(variables_in(path))
    keeps_query = without_query_variable(target)[1]
    if (has_groups or url[4] == "$uri") and not keeps_query:
        server.http.notes.add_for_line(pass_directive, _QUERY_DROPPED_ADVICE)

    # Unlike `$request_uri`, `$uri` has the rewritten path. A `rewrite` also sets the groups.
    if rewrites and (has_groups or url[4] == "$uri"):
        if path.rstrip("/"):
            server.http.notes.add_for_line(pass_directive, _REWRITTEN_AGAIN_ADVICE)
        return [*_path_changes(server, scope, pass_directive, path if has_groups else None)]
    if variables_in(pass_directive.value) and (path or url[4]) and not has_groups:
        if keeps_query and any("?" in "".join(each.words[1:2]) for each in rewrites):
            server.http.notes.add_for_line(pass_directive, _REWRITTEN_AGAIN_ADVICE)
        return [(ALWAYS, _whole_path_change(server, pass_directive, url, keeps_query=keeps_query))]
    return [*_path_changes(server, scope, pass_directive, url[3])]


def _whole_path_change(
    server: ServerDraft, pass_directive: Directive, url: re.Match[str], *, keeps_query: bool
) -> Options:
    """Return the options for the path in a `proxy_pass` that has a variable.

    nginx sends such a path in place of the whole requested one, and not of the location's prefix.
    `url` is a match of `_BACKEND_URL`.
    """
    path = url[3] or ""
    variable = url[4]
    prefix = path.rstrip("/")
    if variable and not prefix:
        return {}

    expression = path_expression("^(/.*)")
    assert expression is not None
    # In a rewrite, a final `?` drops the query.
    fixed_path = path if keeps_query else f"{path}?"
    options = expression.rewrite_to(f"{prefix}$1" if variable else fixed_path)
    if options is None:
        server.http.notes.add_for_line(pass_directive, PATH_UNCHANGED_ADVICE)
    return options or {}


def _path_changes(
    server: ServerDraft, scope: Scope, pass_directive: Directive, uri: str | None
) -> Iterator[tuple[Condition, Options]]:
    """Yield (condition, route options) for the paths that a backend gets; the first match applies.

    They come from the location's `rewrite`s, and from `uri`, the path in `proxy_pass`, if it has
    one. In a `rewrite` option without a `path_regex`, `{1}` stands for the part of the path after
    the location's prefix.
    """
    location = scope.blocks[0]
    location_path = "".join(location.words[-1:])
    regex = location_regex(location)
    for rewrite in location.find_all("rewrite"):
        if is_redirecting_rewrite(rewrite):
            continue
        replacement = "".join(rewrite.words[1:2])
        if _is_changed_again(server, scope, rewrite, uri):
            server.http.notes.add_for_line(rewrite, _REWRITTEN_AGAIN_ADVICE)
        # Prefer `strip_prefix` to a regex, if the `rewrite` only removes a prefix.
        if (
            regex is None
            and not _leaves_location(server, scope, rewrite)
            and (stripped := prefixes_to_strip(rewrite.value, replacement))
        ):
            yield from ((where, _strip_option(strip)) for where, strip in stripped)
            # Without `^`, the regex also matches later in the paths that lack its prefix.
            if rewrite.value.startswith(("^", f"{location_path}(")):
                continue
        expression = path_expression(rewrite.value)
        options = None if expression is None else expression.rewrite_to(replacement)
        if expression is None or options is None or _leaves_location(server, scope, rewrite):
            server.http.notes.add_for_line(rewrite, PATH_UNCHANGED_ADVICE)
        else:
            yield expression.condition, options

    # Variables refer to groups in the regex of the location. `rewrite_to` refuses a brace.
    if uri is not None and (variables_in(uri) or has_literal_brace(uri)):
        options = None if regex is None else regex.rewrite_to(uri)
        uri = None
        if options is not None:
            yield ALWAYS, options
            return
        server.http.notes.add_for_line(pass_directive, PATH_UNCHANGED_ADVICE)

    if uri is None:
        yield ALWAYS, {}
    elif location.words[:1] == ("=",):
        if uri != location_path and not _keeps_redirects(scope):
            server.http.notes.add_for_line(pass_directive, _BACKEND_REDIRECTS_ADVICE)
        yield ALWAYS, {"rewrite": uri} if uri != location_path else {}
    else:
        # nginx replaces the location's prefix with `uri`. Stripping a prefix often does the same.
        strip = prefix_to_strip(location_path, uri)
        # If `/a` becomes `http://app/a/`, a backend gets `/a/b` for `/ab`.
        inserts_slash = uri.endswith("/") and not location_path.endswith("/") and uri != "/"
        route_path = escape_path(location_path)
        if strip is not None:
            where = one_of([Criterion("path", f"{route_path}/*")]) if inserts_slash else ALWAYS
            yield where, _strip_option(escape_path(strip))
        elif not _keeps_redirects(scope):
            server.http.notes.add_for_line(pass_directive, _BACKEND_REDIRECTS_ADVICE)
        if strip is None or inserts_slash:
            yield one_of([Criterion("path", f"{route_path}*")]), {"rewrite": f"{uri}{{1}}"}


def _is_changed_again(
    server: ServerDraft, scope: Scope, rewrite: Directive, uri: str | None
) -> bool:
    """Return whether another `rewrite`, or `uri` of `proxy_pass`, changes a rewritten path."""
    if rewrite.words[2:] == ("break",) or _leaves_location(server, scope, rewrite):
        return False
    location = scope.blocks[0]
    if uri not in (None, "".join(location.words[-1:])) and not location.find_last("break"):
        return True
    new_path = one_of([Criterion("path", _sample_path(rewrite), is_exact=True)])
    return any(other is not rewrite for other in server.rewrites_for(location, new_path))


def _sample_path(rewrite: Directive) -> str:
    """Return a sample of the new path of a `rewrite`; any text will do for the groups."""
    return substituted(path_in("".join(rewrite.words[1:2])), dict.fromkeys("123456789", "x"))


def _skips_location_search(scope: Scope, rewrite: Directive) -> bool:
    """Return whether a `break` keeps the requests of a `rewrite` in their location."""
    flags = rewrite.words[2:]
    return flags == ("break",) or (not flags and bool(scope.use_own("break")))


def _leaves_location(server: ServerDraft, scope: Scope, rewrite: Directive) -> bool:
    """Return whether nginx lets another location answer after a `rewrite`."""
    stays = _skips_location_search(scope, rewrite)
    return not stays and server.locations.find(_sample_path(rewrite)) is not scope


def _cookie_path_option(
    server: ServerDraft, scope: Scope, stripped_prefixes: Container[object]
) -> Options:
    """Return the option that puts cookie paths below the stripped prefix, if nginx does so."""
    directive = scope.use_last("proxy_cookie_path")
    if directive is None or directive.words == ("off",):
        return {}
    backend_path, public_path = (*directive.words, "", "")[:2]
    if backend_path == "/" and public_path.rstrip("/") in stripped_prefixes:
        return {"map_cookies": True}
    server.http.notes.add_for_line(directive, "set `map_cookies` of the route instead")
    return {}


def _keeps_redirects(scope: Scope) -> bool:
    """Return whether `proxy_redirect off` makes nginx leave the backend's redirects unchanged."""
    return any(directive.value == "off" for directive in scope.peek("proxy_redirect"))


def _rewrite_to_fallback(target: str) -> Options | None:
    """Return the options by which a backend gets `target`, the fallback of a `try_files`.

    None means that a route cannot express it.
    """
    path, keeps_query = without_query_variable(target)
    expression = path_expression("^(/.*)")
    assert expression is not None
    # `try_files` drops the query unless `target` repeats it. In a rewrite, a final `?` does that.
    return expression.rewrite_to(substituted(path, {"uri": "$1"}) + ("" if keeps_query else "?"))


def _strip_option(prefix: str) -> Options:
    return {"strip_prefix": prefix} if prefix else {}


def _path_of(case: Case) -> str:
    paths = (
        str(criterion.value)
        for criterion in case
        if criterion.option == "path" and criterion.is_positive
    )
    return next(paths, "/*")


def _path_after(case: Case, prefix: str) -> str | None:
    """Return the part of a case's path after `prefix`; None if it lacks that prefix.

    Stars become placeholders: `/app/*.php` after `/app/` is `{1}.php`.
    """
    path = _path_of(case)
    numbers = count(1)
    rest = re.sub(r"\*", lambda _: f"{{{next(numbers)}}}", path[len(prefix) :])
    return rest if path.startswith(prefix) else None
