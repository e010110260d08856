"""Converts `proxy_pass` and `grpc_pass` into routes to pools, with the paths that backends get."""

import re
from collections.abc import Container, Iterator, Sequence
from itertools import count
from typing import Final

from meshlb.config.schema.route import OWN_PLACES
from meshlb.foreign_config.addresses import address_fault
from meshlb.foreign_config.draft import NOT_FOUND, Options, fits, refusal
from meshlb.foreign_config.nginx.conditions import certain, is_per_client
from meshlb.foreign_config.nginx.directives import Loss, loss_of
from meshlb.foreign_config.nginx.internal_redirects import (
    close_if_target_restricted,
    follow_fallback_and_index,
)
from meshlb.foreign_config.nginx.locations import expression_in
from meshlb.foreign_config.nginx.logins import Gates
from meshlb.foreign_config.nginx.redirects import redirects
from meshlb.foreign_config.nginx.rewrite_script import APPROXIMATE, PATH_STAYS
from meshlb.foreign_config.nginx.route_options import proxy_options
from meshlb.foreign_config.nginx.server_draft import ServerDraft
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.routing.criteria import (
    ALWAYS,
    Case,
    Condition,
    Criterion,
    all_of,
    one_of,
)
from meshlb.foreign_config.routing.expressions import path_expression
from meshlb.foreign_config.routing.path_prefixes import strip_for, stripping

_OWN_REDIRECTS: Final = "the backend's redirects keep its own path: have it use the public one"
_QUERY: Final = re.compile(r"(?:\$is_args|\?)\$(?:args|query_string)\Z")
"""Matches the query at the end of an address, which backends get anyway."""

_BACKEND: Final = re.compile(
    r"(https?|grpcs?)://(unix:/[^:$]+|[^/$]+):?(/(?:[^$]|\$\d)*|\$\d)?(\$(?:request_)?uri)?"
)
"""Matches the scheme, the host, and the new path, or a variable for the unchanged one."""


def read_proxy_pass(
    server: ServerDraft,
    here: Condition,
    passed: Directive,
    chain: Sequence[Scope],
    moved: Directive | None,
) -> None:
    """Add the routes for a `proxy_pass` or `grpc_pass`, one for each value of a variable in it.

    It is in the last location of `chain`. `moved` is the `try_files` that changed the path.
    """
    gates, scope = server.restrict_access(here, *chain), chain[-1]
    if not gates:
        return
    for each in scope.blocks[0].all("try_files"):
        instead = "the backend also gets the requests for which there is no file"
        if (last := "".join(each.words[-1:])).startswith("="):
            server.close(here, Loss(each, instead, is_doubt=True))
        elif not close_if_target_restricted(server, each, last, scope, here):
            server.http.notes.about(each, instead)
    if chain[1:] and (files := server.files_before(chain[0])):
        follow_fallback_and_index(server, chain[0], here, files)
        server.http.losses += filter(None, map(loss_of, chain[0].peek("disable_symlinks")))
    targets = server.variables.values_of(passed.value)
    strict = server.variables.values_of(passed.value, strictly=True)
    tested = tuple(case for where, _ in targets for case in where)
    server.close_if_address_forgeable(scope, tested, here)
    if certain(tested) != tested:
        targets = [(ALWAYS, passed.value)]
    elif strict != targets and is_per_client(tested):
        server.close(here, Loss(passed, APPROXIMATE, is_doubt=True))
    elif strict != targets:
        server.http.notes.about(passed, APPROXIMATE)
    for where, target in targets:
        if re.fullmatch(r"(?:\w+://)?(?:/.*|\$request_uri)?", target) and "$" in passed.value:
            server.add(all_of([here, where]), refusal(502), *chain)
        else:
            _proxy_to(server, all_of([here, where]), passed, target, gates, chain, moved)


def _proxy_to(
    server: ServerDraft,
    here: Condition,
    passed: Directive,
    target: str,
    gates: Gates,
    chain: Sequence[Scope],
    moved: Directive | None,
) -> None:
    scope = chain[-1]
    module = passed.name.removesuffix("pass")
    if module == "grpc_" and "://" not in target:
        target = f"grpc://{target}"
    match = _BACKEND.fullmatch(_QUERY.sub("", target))
    pool = None
    if match is not None:
        has_tls = match[1] in ("https", "grpcs")
        tls = server.http.tls_for(scope, module, match[2]) if has_tls else None
        pool = server.http.pool_for(passed.place, match[2], tls, http2=module == "grpc_")
    if match is None or pool is None:
        instead = "write a route for each value of the variable: each has one pool; left out"
        if "$" not in target:
            instead = address_fault(target)
        server.http.notes.loses_route(passed, instead)
        server.add(here, refusal(NOT_FOUND), *chain)
        return
    server.features |= {"admission", "pool", module, f"{module}tls" if has_tls else module}
    options, tells_host = proxy_options(server, pool, chain, gates, match[2], module)
    # nginx rewrites only redirects to the name by which it knows the application.
    is_kept = _keeps_redirects(scope)
    ways = [*_path_changes(server, scope, passed, match[3])]
    if moved is not None and match[4] != "$request_uri":
        change = _rewrite_for(moved.words[-1])
        if change and ways == [(ALWAYS, {})] and "files" not in options:
            ways = [(ALWAYS, change)]
        else:
            server.http.notes.about(moved, "the backend gets the client's path instead")
    cookies = _cookie_path_option(server, scope, {change.get("strip_prefix") for _, change in ways})
    for where, change in ways:
        for case in all_of([here, where]):
            own = {**options, **change}
            if "strip_prefix" in change:
                own |= {"map_locations": False if is_kept else OWN_PLACES, **cookies}
            elif tells_host and not is_kept:
                own["map_locations"] = OWN_PLACES
            if "rewrite" in change and "path_regex" not in change:
                rest = _path_after(case, "".join(scope.blocks[0].words[-1:]))
                own["rewrite"] = change["rewrite"].replace("{1}", rest or "{}")
                if not fits("listener.*.routes.*.rewrite", own["rewrite"]):
                    server.http.notes.about(passed, PATH_STAYS)
                    del own["rewrite"]
            server.add_admitted((case,), own, gates, *chain)


def _path_changes(
    server: ServerDraft, scope: Scope, passed: Directive, uri: str | None
) -> Iterator[tuple[Condition, Options]]:
    """Yield the options by which a backend gets other paths; the first match is in force.

    Without a `path_regex`, `{1}` stands for the path behind that of the location.
    """
    location = scope.blocks[0]
    text = "".join(location.words[-1:])
    own = expression_in(location)
    for each in location.all("rewrite"):
        if redirects(each):
            continue
        new = "".join(each.words[1:2])
        if (
            own is None
            and not _leaves_location(server, scope, each)
            and (stripped := stripping(each.value, new))
        ):
            yield from ((where, _strips(strip)) for where, strip in stripped)
            continue
        expression = path_expression(each.value)
        options = None if expression is None else expression.rewrite_to(new)
        if expression is None or options is None or _leaves_location(server, scope, each):
            server.http.notes.about(each, PATH_STAYS)
        else:
            yield expression.where, options
    if uri is not None and "$" in uri:  # It refers to groups in the pattern of the location.
        options = None if own is None else own.rewrite_to(uri)
        uri = None
        if options is not None:
            yield ALWAYS, options
            return
        server.http.notes.about(passed, PATH_STAYS)
    if uri is None:
        yield ALWAYS, {}
    elif location.words[:1] == ("=",):
        if uri != text and not _keeps_redirects(scope):
            server.http.notes.about(passed, _OWN_REDIRECTS)
        yield ALWAYS, {"rewrite": uri} if uri != text else {}
    else:
        strip = strip_for(text, uri)
        # If `/a` becomes `http://app/a/`, a backend gets `/a/b` for `/ab`.
        is_joined = uri.endswith("/") and not text.endswith("/") and uri != "/"
        if strip is not None:
            yield one_of([Criterion("path", text)]) if is_joined else ALWAYS, _strips(strip)
        elif not _keeps_redirects(scope):
            server.http.notes.about(passed, _OWN_REDIRECTS)
        if strip is None or is_joined:
            yield one_of([Criterion("path", f"{text}*")]), {"rewrite": f"{uri}{{1}}"}


def _leaves_location(server: ServerDraft, scope: Scope, rewrite: Directive) -> bool:
    """Return whether nginx lets another location answer after a `rewrite`."""
    path = re.sub(r"\$\{?\d\}?", "x", "".join(rewrite.words[1:2]).partition("?")[0])
    stays = rewrite.words[2:] == ("break",) or (scope.own("break") and not rewrite.words[2:])
    return not stays and server.locations.find(path) is not scope


def _cookie_path_option(server: ServerDraft, scope: Scope, prefixes: Container[object]) -> Options:
    """Return the option that puts cookie paths below the stripped prefix, if nginx does so."""
    directive = scope.last("proxy_cookie_path")
    if directive is None or directive.words == ("off",):
        return {}
    before, after = (*directive.words, "", "")[:2]
    if before == "/" and after.rstrip("/") in prefixes:
        return {"map_cookies": True}
    server.http.notes.about(directive, "set `map_cookies` of the route instead")
    return {}


def _keeps_redirects(scope: Scope) -> bool:
    return any(each.value == "off" for each in scope.peek("proxy_redirect"))


def _rewrite_for(target: str) -> Options | None:
    """Return the options by which a backend gets the last path of a `try_files`."""
    path = re.sub(r"(?:\$is_args|[?&])\$(?:args|query_string)\Z", "", target)
    expression = path_expression("^(/.*)")
    assert expression is not None
    return expression.rewrite_to(re.sub(r"\$uri\b", "$1", path) + "?" * (path == target))


def _strips(prefix: str) -> Options:
    return {"strip_prefix": prefix} if prefix else {}


def _path_of(case: Case) -> str:
    found = (str(each.value) for each in case if each.option == "path" and each.holds)
    return next(found, "/*")


def _path_after(case: Case, begins: str) -> str | None:
    """Return a case's path after the prefix `begins`; None if it lacks that prefix.

    Stars become placeholders: `/app/*.php` after `/app/` is `{1}.php`.
    """
    path = _path_of(case)
    numbers = count(1)
    rest = re.sub(r"\*", lambda _: f"{{{next(numbers)}}}", path[len(begins) :])
    return rest if path.startswith(begins) else None
