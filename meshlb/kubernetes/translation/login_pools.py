"""Chooses the pool that is asked for a login, which may be at a path of the same host.

ingress-nginx sends the request for `auth-url: https://$host/auth` to its own address. meshlb asks
the pods at `/auth` directly if they would get that request unchanged, and otherwise the address of
the host, whose routes then apply. Other pods may answer 200 at any path, and so let everybody in.
"""

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.paths import compared_path
from meshlb.kubernetes.translation import locations
from meshlb.kubernetes.translation.drafts import HostState, IngressState, Location
from meshlb.kubernetes.translation.logins import LoginService
from meshlb.kubernetes.translation.objects import Options, RejectedError, schema_error
from meshlb.kubernetes.translation.snippets.blocks import Snippet
from meshlb.kubernetes.translation.snippets.conditions import PATH_OPTIONS
from meshlb.kubernetes.translation.snippets.directives import LOCATION_SNIPPET, SERVER_SNIPPET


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

    _check_rejected_snippets(host, ingress, path)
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


def _check_rejected_snippets(host: HostState, ingress: IngressState, path: str) -> None:
    """Raise `RejectedError` if the `server-snippet` of a rejected Ingress may cover `path`."""
    for cause in host.owners_of_lost_snippets():
        if host.may_block(cause, ingress) and any(
            _may_take(condition, path) for condition in cause.guarded_requests
        ):
            advice = f"the `server-snippet` of {cause.name} may cover {path}, and it is rejected"
            raise RejectedError("auth-url", advice)


def _is_diverted_by_snippet(host: HostState, location: Location, path: str) -> bool:
    """Return whether a snippet may keep `path` from reaching the pods of `location` unchanged."""
    snippets = [location.owner.snippets.get(LOCATION_SNIPPET, Snippet())]
    snippets += (each.snippets.get(SERVER_SNIPPET, Snippet()) for each in host.ingresses)
    routes = [each.match for snippet in snippets for each in snippet.locations]
    routes += (
        route.options
        for snippet in snippets
        for route in snippet.routes
        if "rewrite" in route.options or not route.leads_to_pods
    )
    return any(_may_take(route, path) for route in routes)


def _may_take(route: Options, path: str) -> bool:
    """Return whether a snippet's route may get the request for a login at `path`."""
    further = (*route.get("also", ()), *route.get("unless", ()))
    # An answer for other hosts or for certain browsers is not the login service.
    if any(PATH_OPTIONS.isdisjoint(condition) for condition in further):
        return False
    return all(
        locations.matches(each, path) for each in (route, *route.get("also", ()))
    ) and not any(locations.matches(exception, path) for exception in route.get("unless", ()))
