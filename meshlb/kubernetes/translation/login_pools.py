"""Chooses the pool that is asked for a login, which may be at a path of the same host.

ingress-nginx sends the request for `auth-url: https://$host/auth` to its own address. meshlb asks
the pods at `/auth` directly if they would get that request unchanged, and otherwise the address of
the host. If the host's routes do not lead where those of nginx did, the Ingress is rejected: other
pods may answer 200 at any path, and so let everybody in.
"""

import re
from collections.abc import Iterator, Sequence

from meshlb.config.schema import RouteSettings
from meshlb.core.expressions import path_expression_of
from meshlb.core.protocols.http.paths import compared_path
from meshlb.foreign_config.nginx.syntax import Directive
from meshlb.kubernetes.translation import locations, snippets
from meshlb.kubernetes.translation.drafts import HostState, IngressState, Location
from meshlb.kubernetes.translation.location_rewrites import other_destinations, searching_rewrites
from meshlb.kubernetes.translation.logins import LoginService
from meshlb.kubernetes.translation.objects import Options, RejectedError, schema_error
from meshlb.kubernetes.translation.server_rewrites import rewritten_locations


def resolve_login_services(host: HostState) -> None:
    """Set the login of each Ingress that has a login service; reject it if that is impossible."""
    for ingress in host.ingresses:
        if ingress.login_service is not None and ingress.rejection is None:
            try:
                ingress.policy.login = {"auth": _auth_option(host, ingress, ingress.login_service)}
            except RejectedError as error:
                ingress.rejection = error.finding


def _auth_option(host: HostState, ingress: IngressState, service: LoginService) -> Options:
    """Return the `auth` option of a route for a login service, or raise `RejectedError`."""
    if service.authority != host.name:
        return service.auth_with_own_pool(ingress.manifest, host.context)

    # `{target}` is the placeholder for the client's path and query.
    written_path = service.options["path"].replace("{target}", "/").partition("?")[0]
    path = compared_path(written_path.encode()).decode()
    location = host.location_at(path)
    # The ConfigMap's `no-auth-locations` lists the paths that need no login.
    is_exempt = location is not None and host.skips_login(
        location, is_below=path.startswith(f"{location.path.text}/")
    )
    if (
        location is None
        or location.owner.rejection
        or (location.owner.login_service and not is_exempt)
    ):
        # The application itself might answer, and so let everybody in.
        advice = f"expected an object without a login that serves {path} of this host"
        raise RejectedError("auth-url", advice)

    if (
        _is_diverted_by_snippet(host, location, path)
        or location.target.keys() != {"pool"}
        or location.owner.restricts_access
    ):
        return service.auth_with_own_pool(ingress.manifest, host.context)
    options = {**service.options, **location.target}
    if vhost := location.owner.policy.options.get("headers", {}).get("set_request", {}).get("Host"):
        if schema_error(RouteSettings, "auth.host", vhost):
            return service.auth_with_own_pool(ingress.manifest, host.context)
        options["host"] = vhost  # Without its `upstream-vhost`, another site of the pods answers.
    return options


def _is_diverted_by_snippet(host: HostState, location: Location, path: str) -> bool:
    """Return whether a snippet keeps `path` from reaching the pods of `location` unchanged.

    Raises:
        RejectedError: a snippet does so in nginx, and meshlb's routes do not do the same.
    """
    wrapping_routes: list[Options] = []
    snippet_owner = host.oldest_with_annotation(snippets.SERVER_SNIPPET)
    if snippet_owner and snippet_owner.rejection:
        _check_rejected_snippet(snippet_owner, location, path)
        # The next `server-snippet` is applied in its place.
        served = (ingress for ingress in host.ingresses if ingress.rejection is None)
        snippet_owner = next(
            (ingress for ingress in served if snippets.SERVER_SNIPPET in ingress.snippets), None
        )
    if snippet_owner:
        leading_routes, wrapping_routes = snippets.split_at_pods(
            snippet_owner.snippets[snippets.SERVER_SNIPPET]
        )
        preceding = snippets.indexes_preceding(leading_routes, location)
        if any(_diverts(leading_routes[index], path) for index in preceding):
            return True
        if directives := [*_diverting_directives(snippet_owner, snippets.SERVER_SNIPPET, path)]:
            rewritten = rewritten_locations(host, snippet_owner)
            if not any(locations.matches(other.match, path) for other in rewritten):
                raise _not_followed(snippet_owner, directives[0], path)
            return True

    owner = location.owner
    is_diverted = any(
        _diverts(route, path)
        for route in (*wrapping_routes, *owner.snippets.get(snippets.LOCATION_SNIPPET, ()))
    )
    for directive in _diverting_directives(owner, snippets.LOCATION_SNIPPET, path):
        if not is_diverted or _may_leave_location(host, location, directive):
            raise _not_followed(owner, directive, path)
    return is_diverted


def _check_rejected_snippet(owner: IngressState, location: Location, path: str) -> None:
    """Raise `RejectedError` if the `server-snippet` of a rejected Ingress was to serve `path`."""
    directives = [*_diverting_directives(owner, snippets.SERVER_SNIPPET, path)]
    directives += [
        directive
        for directive in _directives_of(owner, snippets.SERVER_SNIPPET)
        if _takes_from(directive, location, path)
    ]
    if directives:
        raise _not_followed(owner, directives[0], path)


def _directives_of(owner: IngressState, name: str) -> Sequence[Directive]:
    text = owner.annotations.text(name)
    return snippets.directives_in(text) if 0 < len(text) <= snippets.SNIPPET_CHARACTERS_MAX else ()


def _diverts(route: Options, path: str) -> bool:
    """Return whether a snippet's route may keep `path` from reaching the pods unchanged."""
    if "pool" not in route:
        # A refusal or redirect for all paths, as of certain browsers, is not the login service.
        return snippets.shadows(route, path)
    return _may_take(route, path) and not snippets.passes_path_to_pods(route)


def _may_take(route: Options, path: str) -> bool:
    """Return whether a snippet's route matches `path`, and makes no exception for it."""
    conditions = route, *route.get("also", ())
    return all(locations.matches(condition, path) for condition in conditions) and not any(
        exception.keys() <= {"path", "path_regex", "exact"} and locations.matches(exception, path)
        for exception in route.get("unless", ())
    )


def _diverting_directives(owner: IngressState, name: str, path: str) -> Iterator[Directive]:
    """Yield the directives of the snippet `name` that give `path` another path or backend."""
    for directive in _directives_of(owner, name):
        children = directive.block if _is_if_for(directive, path) else ()
        if _rewrites(directive, path):
            yield directive
        for child in children or ():
            if child.name == "proxy_pass" or _rewrites(child, path):
                yield child


def _rewrites(directive: Directive, path: str) -> bool:
    """Return whether a directive is a `rewrite` that changes `path` without a redirect."""
    return (
        directive.name == "rewrite"
        and "".join(directive.words[1:2]).startswith(("/", "$"))
        and not directive.words[1].startswith("$scheme")
        and directive.words[2:] in ((), ("last",), ("break",))
        and _regex_matches(directive.value, path)
        and _new_path(directive, path) != path
    )


def _new_path(rewrite: Directive, path: str) -> str:
    """Return the result of a `rewrite` that matches `path`; other variables stay as they are."""
    groups = path_expression_of(rewrite.value).groups_in(path.encode()) or ()
    values = {str(number): group.decode() for number, group in enumerate(groups, start=1)}
    values |= {"uri": path, "request_uri": path}
    return re.sub(
        r"\$(?:\{(\w+)\}|(\d|\w+))",
        lambda variable: values.get(variable[1] or variable[2], variable[0]),
        rewrite.words[1],
    )


def _is_if_for(directive: Directive, path: str) -> bool:
    """Return whether a directive is an `if` that tests the path, and is true for `path`."""
    test = re.fullmatch(
        r"if ?\( ?\$(?:uri|request_uri|document_uri) (!?)(=|~\*?) (.*?) ?\)", directive.text
    )
    if test is None:
        return False
    negation, operator, operand = test.groups()
    return _compare(path, operator, operand) != bool(negation)


def _takes_from(directive: Directive, location: Location, path: str) -> bool:
    """Return whether a directive is a `location` that gets `path` in place of `location`."""
    parts = re.fullmatch(r"location (=|~\*?|\^~|) ?(.+)", directive.text)
    if parts is None:
        return False
    operator, operand = parts.groups()
    # Among plain prefixes, nginx chooses the longest.
    is_shorter = operator in ("", "^~") and len(operand) < len(location.match.get("path", ""))
    return not is_shorter and _compare(path, operator, operand)


def _compare(path: str, operator: str, operand: str) -> bool:
    """Compare `path` by an operator of nginx: as a whole, with a regex, or else with a prefix."""
    if operator in ("~", "~*"):
        return _regex_matches(f"(?i){operand}" if operator == "~*" else operand, path)
    return path == operand if operator == "=" else path.startswith(operand)


def _regex_matches(regex: str, path: str) -> bool:
    is_valid = not schema_error(RouteSettings, "path_regex", regex)
    return is_valid and locations.matches({"path_regex": regex}, path)


def _may_leave_location(host: HostState, location: Location, directive: Directive) -> bool:
    """Return whether nginx may choose another login service after `directive`."""
    # Paths with a login cannot have been the login service in nginx.
    return directive in searching_rewrites(location.owner) and any(
        not other.owner.login_service for other in other_destinations(host, location, directive)
    )


def _not_followed(owner: IngressState, directive: Directive, path: str) -> RejectedError:
    advice = (
        f"meshlb cannot follow the `{directive.name}` for {path} in a snippet of {owner.name}; "
        "use the address of the login service itself"
    )
    return RejectedError("auth-url", advice)
