"""Translates `configuration-snippet` and `server-snippet`, with the importer's reader for nginx.

These annotations of an Ingress hold raw nginx directives. `routes_of` wraps them in a `server`
block whose one location proxies to `_PODS_PLACEHOLDER`, a placeholder for the Ingress's pods, and
converts that block to meshlb routes. `combine_routes` then puts the Ingress's own routes in place
of the placeholder. For example, `location /admin { deny all; }` becomes a route that refuses
requests, in front of the route to the pods. A directive that cannot be translated becomes a
`Finding` (a warning) in the Ingress's `Annotations`.

An exact or longer path of an Ingress wins over a prefix `location` of a `server-snippet`. If that
location refuses requests, only paths from the snippet's own namespace can win, and regular
expressions only if that namespace enables them and the snippet has no `^~`. Locations that are not
prefixes come first, and a path that they shadow gets a warning.
"""

__lazy_modules__ = ["meshlb.foreign_config.nginx"]

import json
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from meshlb.config.schema.route import CONDITIONS
from meshlb.core.protocols.http.path_patterns import is_pattern
from meshlb.core.protocols.http.paths import compared_path
from meshlb.foreign_config import toml_text
from meshlb.foreign_config.closing import add_refusals_for_lost_rules
from meshlb.foreign_config.draft import Draft, Requests
from meshlb.foreign_config.nginx import http as nginx
from meshlb.foreign_config.nginx.syntax import Directive, Files
from meshlb.foreign_config.notes import ROUTE_LOST
from meshlb.foreign_config.source import SourceLine, UnreadableError, printable
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.drafts import Location, services_in
from meshlb.kubernetes.translation.locations import literal_prefix, matches
from meshlb.kubernetes.translation.objects import (
    Finding,
    HostIngress,
    Options,
    RejectedError,
    TranslationContext,
    has_include,
    may_refuse_clients,
)
from meshlb.kubernetes.translation.policy import BUFFER_OPTIONS

SNIPPET_CHARACTERS_MAX: Final = 65_536
SNIPPET_ROUTES_MAX: Final = 512
"""The longest snippet, and the most routes for it. Beyond either limit, its Ingress is rejected."""

SERVER_REWRITES_MAX: Final = 32
"""The most path rewrites in a `server-snippet`. With more, each gets a warning and is left out."""

LOCATION_SNIPPET: Final = "configuration-snippet"
SERVER_SNIPPET: Final = "server-snippet"
ANNOTATIONS: Final = (LOCATION_SNIPPET, SERVER_SNIPPET)

_RARE_QUOTING: Final = ("[]", "[^]", "[:", "\\Q")
"""Rare ways to quote characters in a regex.

After these, `literal_prefix` may miscount parentheses, and so overlook an alternative.
"""

_PATH_OPTIONS: Final = ("path", "path_regex", "exact")
_NOT_IN_ALSO: Final = ("also", "from", "not_from", "unless")
"""The conditions of a route that cannot be nested in its option `also`."""
_PODS_PLACEHOLDER: Final = "pods-of-the-ingress"
"""The name of the placeholder upstream, and so of the pool, that stands for the Ingress's pods."""
_TO_PODS: Final = f"proxy_pass http://{_PODS_PLACEHOLDER};"
_CONFIG_START: Final = (
    f"upstream {_PODS_PLACEHOLDER} {{ server 192.0.2.1; }} proxy_redirect off;"
    " server { proxy_set_header Host $host; "
)
"""The start of the nginx configuration around a snippet. The upstream's address is a dummy."""
_WRAPPERS: Final = {
    LOCATION_SNIPPET: ("location / { proxy_set_header Host $host; ", f"{_TO_PODS} }} }}"),
    SERVER_SNIPPET: ("", f"location / {{ {_TO_PODS} }} }}"),
}
"""For each kind of snippet, the text before and after it that completes the `server` block."""

_LISTEN: Final = {
    "http": "listen 80; ",
    "https": "listen 443 ssl; ssl_certificate /none; ssl_certificate_key /none; ",
}
"""For each scheme, the `listen` directive of the `server` block around a snippet."""
_depends_on_scheme = re.compile(r"\$\{?(?:scheme|https|server_port|ssl_protocol)\b").search

_FORBIDDEN_OPTIONS: Final = frozenset(
    ("users_file", "files", "error_pages", "status_page", "ca", "cert", "key", "client_ca")
)
"""Options that would give an Ingress access to the node's files or status page."""

_FORWARDING_VARIABLE_ADVICE: Final = "has no effect; set the header itself with `proxy_set_header`"
_OTHER_SERVICE_ADVICE: Final = ROUTE_LOST + "has no effect; use a path or a canary for that Service"
_ADVICE_BY_VARIABLE: Final = {
    "$proxy_upstream_name": _OTHER_SERVICE_ADVICE,
    "$best_http_host": _FORWARDING_VARIABLE_ADVICE,
    "$pass_access_scheme": _FORWARDING_VARIABLE_ADVICE,
    "$pass_port": _FORWARDING_VARIABLE_ADVICE,
}
"""The variables that ingress-nginx reads after a `configuration-snippet`, which may change them."""
_BALANCER_ADVICE: Final = (
    ROUTE_LOST + "only ingress-nginx has this upstream, so clients get 503; give the path an "
    "Ingress of its own"
)

_is_balancer_url = re.compile(r"\w+://upstream_balancer(?![\w.-])").match
_is_word = re.compile(r"[\w.-]+", re.ASCII).fullmatch
_find_uppercase_variables = re.compile(r"\$\{?([A-Z][A-Z0-9_]*)", re.ASCII).findall


def routes_of(
    name: str, ingress: HostIngress, annotations: Annotations, context: TranslationContext
) -> list[Options]:
    """Return the routes for the snippet in the annotation `name`, or raise `RejectedError`.

    Routes to the Ingress's pods have the placeholder pool `_PODS_PLACEHOLDER`, which
    `combine_routes` replaces.
    """
    http_routes = _routes_for_scheme("http", name, ingress, annotations, context)
    _warn_about_controller_names(name, annotations)
    if not _depends_on_scheme(annotations.text(name)):
        return http_routes
    # The nginx reader treats `$scheme` and the like as constants, so read once per scheme.
    https_routes = _routes_for_scheme("https", name, ingress, annotations, context)
    if https_routes == http_routes:
        return http_routes

    # Put the first halves of both schemes first, so that `split_at_pods` works on the result too.
    halves_by_scheme = {"http": split_at_pods(http_routes), "https": split_at_pods(https_routes)}
    return [
        {**route, "scheme": scheme}
        for half in (0, 1)
        for scheme, halves in halves_by_scheme.items()
        for route in halves[half]
        if route.get("scheme", scheme) == scheme
    ]


def _warn_about_controller_names(name: str, annotations: Annotations) -> None:
    """Warn about directives that rely on the upstream or the variables of ingress-nginx itself."""
    directives = [*directives_in(annotations.text(name))]
    for directive in directives:  # The list grows, so this visits blocks at any depth.
        directives += directive.block or ()
        advice = ""
        if directive.name.endswith("_pass") and _is_balancer_url(directive.value):
            advice = _BALANCER_ADVICE
        elif directive.name == "set" and name == LOCATION_SNIPPET:
            advice = _ADVICE_BY_VARIABLE.get(directive.value, "")
        if advice:
            text = f"{printable(directive.text)}: {advice}"
            annotations.add_finding(Finding(name, text, line=directive.place.line))


def _routes_for_scheme(
    scheme: str,
    name: str,
    ingress: HostIngress,
    annotations: Annotations,
    context: TranslationContext,
) -> list[Options]:
    """Return the routes for the snippet in the annotation `name`, for clients with `scheme`."""
    text = annotations.text(name)
    if len(text) > SNIPPET_CHARACTERS_MAX:
        raise RejectedError(name, f"expected at most {SNIPPET_CHARACTERS_MAX:,} characters")
    try:
        draft = _read(name, text, scheme, _variables(name, ingress))
    except (UnreadableError, RecursionError) as error:
        # Even `include` in a comment keeps the reader from finding rules such as a removed header.
        is_access_rule = bool(may_refuse_clients(text) or has_include(text))
        annotations.add_finding(Finding(name, f"left out: {error}", is_access_rule=is_access_rule))
        return [{"pool": _PODS_PLACEHOLDER}]

    # `server_rewrites` translates these directives, so drop the reader's warnings about them. Each
    # warning begins with the text of its directive.
    dropped_prefixes = (
        tuple(f"{rewrite.text}: " for rewrite in rewrites_in(text))
        if name == SERVER_SNIPPET
        else ()
    )
    # `draft.lost` has the access rules that the reader could not convert.
    draft.lost = [rule for rule in draft.lost if not f"{rule.what}: ".startswith(dropped_prefixes)]
    for finding in _findings(name, draft, annotations, is_import=context.is_import):
        if not finding.advice.startswith(dropped_prefixes):
            annotations.add_finding(finding)

    # Write the draft as a configuration file and parse that, to get its options as plain dicts.
    document = tomllib.loads(toml_text.render(draft, source=name))
    listener, *extra_listeners = document.get("listener", [{}])
    routes = listener.get("routes", [])
    pools = document.get("pool", {})
    if len(routes) > SNIPPET_ROUTES_MAX:
        raise RejectedError(name, f"needs more than {SNIPPET_ROUTES_MAX} routes")
    for options in (
        listener.get("tls", {}),
        *routes,
        *(pool.get("tls", {}) for pool in pools.values()),
    ):
        if forbidden := sorted(_FORBIDDEN_OPTIONS.intersection(options)):
            advice = f"would need `{forbidden[0]}`, but an Ingress may use nothing of the node's"
            raise RejectedError(name, advice)

    # Warn about options that the snippet has set on the listener or on the placeholder pool.
    ignored_options = listener.keys() - {"name", "bind", "routes", "first_route_wins"}
    ignored_options |= pools.get(_PODS_PLACEHOLDER, {}).keys() - {"backend"}
    for option in sorted(ignored_options) + ["listen"] * len(extra_listeners):
        annotations.add_finding(
            Finding(name, f"a snippet cannot change `{option}` of a listener or a pool")
        )

    for route in routes:
        # An `auth_request` for a path without its own `location` ends up at the placeholder.
        if _leads_to_pods(route.get("auth", {})):
            advice = (
                "expected the `location` of its `auth_request` in the same snippet; put both into"
                f" `{SERVER_SNIPPET}`, or use `auth-url`"
            )
            raise RejectedError(name, advice)
        # Add a real pool for each other backend that the snippet names.
        for options in (route, route.get("auth", {})):
            if options.get("pool", _PODS_PLACEHOLDER) != _PODS_PLACEHOLDER:
                options["pool"] = context.add_static_pool(ingress, pools[options["pool"]])
        if "host_regex" in route:  # The route gets `host` later, so move this condition to `also`.
            route |= with_condition(route, {"host_regex": route["host_regex"]})
            del route["host_regex"]
    return list(routes)


def _findings(
    name: str, draft: Draft, annotations: Annotations, *, is_import: bool
) -> Iterator[Finding]:
    """Yield the warnings for a snippet, including the access rules that could not be translated.

    The reader has collected those rules in `draft.lost`. This may also add routes to `draft` that
    refuse the requests to which they applied.

    Args:
        is_import: True in an import, whose result an operator reads; False in a running node.
    """
    lost_rules = draft.lost
    draft.lost = []
    for rule in lost_rules:
        # Each item has the route conditions for some of the requests to which the rule applied.
        scopes = [
            affected.conditions for affected in rule.places() if isinstance(affected, Requests)
        ]
        advice = f"{printable(rule.what)}: {rule.instead}"
        if not scopes or (rule.is_uncertain and not is_import):
            # Just warn if no requests are affected or, on a node, if the directive might not be an
            # access rule at all.
            draft.notes.add(rule.place, rule.what, rule.instead)
        elif not is_import and all("path" in scope or "path_regex" in scope for scope in scopes):
            # The rule applied only to certain paths, as a `rewrite` does. Refuse these paths,
            # rather than reject the Ingress and with it the whole host.
            draft.lost.append(rule)
            # `location_rewrites` can copy a `server-snippet`'s refusal of plain paths to rewritten
            # paths. For other rules, it has to check whether a rewrite might get around them.
            if name != SERVER_SNIPPET or not all("path" in scope for scope in scopes):
                subject = f"meshlb cannot enforce {name}"
                annotations.path_scoped_rule = Finding(
                    subject, advice, is_access_rule=True, line=rule.place.line
                )
        else:
            conditions = [
                {key: scope[key] for key in scope if key not in _NOT_IN_ALSO} for scope in scopes
            ]
            yield Finding(
                name,
                advice,
                is_access_rule=True,
                line=rule.place.line,
                conditions_json=json.dumps(conditions),
            )

    # By now, `draft.lost` has only the rules whose paths are to be refused.
    add_refusals_for_lost_rules(draft)
    for position, advice, is_access_rule in draft.notes.each():
        yield Finding(name, advice, is_access_rule=is_access_rule, line=position.line)


def directives_in(text: str) -> Sequence[Directive]:
    """Return the directives of a snippet; none if it cannot be read."""
    if has_include(text):  # The reader must not open files of the node.
        return ()
    try:
        return Files(Draft(is_part=True).notes).read(text, SourceLine(SERVER_SNIPPET, 1))
    except UnreadableError, RecursionError:
        return ()


def rewrites_in(text: str) -> Sequence[Directive]:
    """Return the rewrites of a `server-snippet` that `server_rewrites` translates.

    Before it chooses a location, nginx runs the directives `rewrite`, `if`, `return` and `break` in
    order. Nothing is returned unless all of these are rewrites that merely change the path.
    """
    directives = directives_in(text)
    early_directives = [
        directive
        for directive in directives
        if directive.name in ("rewrite", "if", "return", "break")
    ]
    # The words of a rewrite are its regex, its replacement and an optional flag.
    all_change_path = all(
        directive.name == "rewrite"
        and "".join(directive.words[1:2]).startswith("/")
        and directive.words[2:] in ((), ("last",), ("break",))
        for directive in early_directives
    )
    return (
        early_directives if all_change_path and len(early_directives) <= SERVER_REWRITES_MAX else ()
    )


def _variables(name: str, ingress: HostIngress) -> Mapping[str, str]:
    """Return the variables that ingress-nginx sets in a location, if all paths agree on them."""
    if name != LOCATION_SNIPPET:
        return {}
    variables = {"namespace": ingress.name.namespace, "ingress_name": ingress.name.name}
    services = {*services_in(ingress.spec)}
    for index, variable in enumerate(("service_name", "service_port")):
        if len(values := {service_port[index] for service_port in services}) == 1:
            variables[variable] = values.pop()
    if len(services) == 1:
        variables["proxy_upstream_name"] = "-".join((ingress.name.namespace, *services.pop()))
    # The values are pasted into nginx configuration text, so only plain words are safe.
    return {variable: value for variable, value in variables.items() if _is_word(value)}


def _read(name: str, text: str, scheme: str, variables: Mapping[str, str]) -> Draft:
    """Wrap a snippet in a `server` block, and convert it with the importer's reader for nginx.

    Args:
        name: the snippet's annotation.
        variables: the values of the nginx variables that ingress-nginx would have set.

    Raises:
        UnreadableError: the snippet is malformed, or has a directive that is not allowed in it.
    """
    if has_include(text):
        raise UnreadableError("it may include files that only the old controller has")
    if "proxy_pass" not in text:  # Otherwise `$proxy_host` would be the name of the placeholder.
        text = re.sub(r"(\$\{?)proxy_host\b", r"\1proxy_upstream_name", text)

    # The reader collects its result in a `Draft`; `is_part` says that this is not a whole file.
    draft = Draft(is_part=True)
    start = SourceLine(name, 1)
    # Parse the snippet alone first, so that its braces cannot close the blocks around it.
    directives = Files(draft.notes).read(text, start)
    if any(
        directive.name == "ssl_verify_client" and directive.value.lower() == "on"
        for directive in directives
    ):
        raise UnreadableError("a snippet cannot ask for client certificates; use `auth-tls-secret`")

    before, after = _WRAPPERS[name]
    before += "".join(
        f"set ${variable} {variables[variable]}; " for variable in variables if variable in text
    )
    # The reader fills undefined variables in capitals from the node's environment. To prevent that,
    # a final comment line makes them look defined.
    definitions = "".join(
        f" set ${variable};" for variable in sorted(set(_find_uppercase_variables(text)))
    )
    nginx.read(
        f"{_CONFIG_START}{_LISTEN[scheme]}{before}{text}\n{after}\n#{definitions}", start, draft
    )

    for listener in draft.listeners:  # Otherwise `finish` would open the files of the certificates.
        listener.options.pop("tls", None)
        listener.certificates.clear()
    draft.finish(Path())
    return draft


def _leads_to_pods(route: Options) -> bool:
    return route.get("pool") == _PODS_PLACEHOLDER


def passes_path_to_pods(route: Options) -> bool:
    """Return whether a snippet's route leads to the Ingress's pods, with the path unchanged."""
    return _leads_to_pods(route) and route.keys().isdisjoint(("rewrite", "strip_prefix"))


def only_access_rules(route: Options) -> Options:
    """Return a snippet's route; one to the Ingress's pods keeps only its conditions and login."""
    if not _leads_to_pods(route):
        return route
    return {option: route[option] for option in (*CONDITIONS, "pool", "auth") if option in route}


def split_at_pods(routes: list[Options]) -> tuple[list[Options], list[Options]]:
    """Split a `server-snippet`'s routes just before the first one that leads to the pods.

    The first half stands on its own, whereas the second is merged into each location of the host.
    """
    first = next(
        (index for index, route in enumerate(routes) if _leads_to_pods(route)), len(routes)
    )
    return routes[:first], routes[first:]


def indexes_preceding(routes: Sequence[Options], location: Location) -> set[int]:
    """Return the indexes of those routes of a `server-snippet` that come before a location."""
    indexes: set[int] = set()
    for index, route in reversed(list(enumerate(routes))):
        # No route may overtake an earlier refusal, which may be what protects it. So once a route
        # is chosen, all refusals before it are chosen too.
        # A route that rewrites, whose `^~` may have put it before a regex, keeps its place too,
        # unless it would then take the requests of the location.
        prefix = _rewritten_prefix(route)
        keeps_place = "refuse" in route or (prefix is not None and not overlaps(prefix, location))
        if _precedes(prefix or route, location) or (indexes and keeps_place):
            indexes.add(index)
    return indexes


def _rewritten_prefix(route: Options) -> Options | None:
    """Return the path of a route's `location` if it is in `also`, as a rewrite has `path_regex`."""
    if "pool" not in route or "path" in route:
        return None
    return next((other for other in route.get("also", ()) if "path" in other), None)


def _precedes(route: Options, location: Location) -> bool:
    """Return whether a `server-snippet`'s route is tried before a location of an Ingress.

    As in nginx, a location with an exact or longer path wins over a route for a prefix.
    """
    route_prefix = route.get("path", "").rstrip("*")
    path_text = location.path.text
    match = location.match
    if not route_prefix.startswith("/") or route.get("exact"):
        return True  # The route is not for a prefix.
    if match.get("exact"):
        return False
    if "refuse" not in route:
        return len(route_prefix) >= len(path_text)

    # A long pattern may still match many paths, so only its literal prefix counts when it would
    # make an exception to a refusal.
    location_prefix = (
        match["path"].partition("*")[0] if "path" in match else literal_prefix(path_text)
    )
    return bool("*" in route_prefix or route_prefix.lower().startswith(location_prefix.lower()))


def overlaps(route: Options, location: Location) -> bool:
    """Return whether a route for a prefix and a location may match the same path.

    Case and percent-encoding are ignored, so that no other spelling gets around a refusal.
    """
    path_text = location.path.text
    route_prefix = unquote(route["path"]).lower()
    if "path_regex" in location.match:
        may_hide_alternative = "|" in path_text and any(
            quoting in path_text for quoting in _RARE_QUOTING
        )
        location_prefix = "/" if may_hide_alternative else literal_prefix(path_text).lower()
    else:
        location_prefix = unquote(compared_path(location.match.get("path", "/").encode())).lower()
    return location_prefix.startswith(route_prefix.partition("*")[0]) or (
        not location.match.get("exact") and route_prefix.startswith(location_prefix)
    )


def shadows(route: Options, path: str) -> bool:
    """Return whether a `server-snippet` route matches by path, and would capture `path`."""
    # A wildcard pattern (a `*` before the end) does not count. The default `**/` is such a pattern,
    # so a route without a path does not count either.
    is_by_path = "path_regex" in route or "*" not in route.get("path", "**/")[:-1]
    return is_by_path and route.keys().isdisjoint(("also", "unless")) and matches(route, path)


def combine_routes(
    name: str, snippet_routes: Iterable[Options], ingress_routes: Sequence[Options], login: Options
) -> list[Options]:
    """Return a snippet's routes, with `ingress_routes` in place of each route to the pods.

    The refusals at the start of `ingress_routes` come before all routes of the snippet.

    Args:
        name: the snippet's annotation.
        ingress_routes: the routes that the Ingress has at one path without this snippet.
        login: the Ingress's login, which also applies if the snippet names another backend.

    Raises:
        RejectedError: the snippet and the Ingress set the same option differently.
    """
    routes = list(takewhile(lambda route: "pool" not in route, ingress_routes[:-1]))
    remaining = ingress_routes[len(routes) :]
    for route in snippet_routes:
        if _leads_to_pods(route):
            snippet_options = {option: value for option, value in route.items() if option != "pool"}
            routes += [
                _merge_options(name, snippet_options, original) if "pool" in original else original
                for original in remaining
            ]
        else:
            routes.append(_merge_options(name, route, login) if "pool" in route else route)
    return routes


def limit_to_paths(match: Options, route: Options) -> Options | None:
    """Return `route`, limited to the paths of `match`; None if it is only for other paths.

    The route may have a path condition of its own, from a snippet. If the two conditions cannot be
    combined, raise `RejectedError`.
    """
    if not match or route.keys().isdisjoint(_PATH_OPTIONS):
        return {**match, **route}
    if "path_regex" in route and not ("path_regex" in match and "rewrite" in route):
        # The snippet's regex stays the route's own, so that `{1}` still refers to its groups.
        return with_condition(route, match)

    route_path = route.get("path", "")
    location_path = match.get("path", "**")
    is_prefix = not (is_pattern(location_path) or match.get("exact"))
    if is_prefix and route_path.startswith("/"):
        # `/api` ends at a slash, whereas `/api*` may end within a segment.
        start = f"{location_path}/".partition("*")[0]
        if f"{route_path}/".startswith(start):
            return route  # Its path is already within the location.
        if not start.startswith(route_path.partition("*")[0]):
            return None  # The two paths do not overlap.
    raise RejectedError(
        LOCATION_SNIPPET, "has a condition on the path, which only works for the path /"
    )


def with_condition(route: Options, condition: Options) -> Options:
    """Return `route` for only those requests that also meet `condition`.

    The option `also` lists further conditions, all of which a request has to meet.
    """
    return {**route, "also": [*route.get("also", ()), condition]}


def _merge_options(name: str, snippet_options: Options, ingress_options: Options) -> Options:
    """Return a route with the options of both the snippet `name` and the Ingress.

    Their headers are combined, and the snippet's buffering options win. If both set one header, a
    `configuration-snippet` wins and a `server-snippet` loses. Any other conflict raises
    `RejectedError`.
    """
    merged = {**ingress_options, **snippet_options}
    for option in snippet_options.keys() & ingress_options.keys():
        if option == "headers":
            merged[option] = {**ingress_options[option], **snippet_options[option]}
            # An action is a dict, such as `set_request`, or a list, such as `remove_request`.
            for action in snippet_options[option].keys() & ingress_options[option].keys():
                old = ingress_options[option][action]
                new = snippet_options[option][action]
                if name == SERVER_SNIPPET and isinstance(new, dict):
                    # As in nginx, a location's header replaces that of the server.
                    taken = {header.lower() for header in old}
                    new = {header: new[header] for header in new if header.lower() not in taken}
                merged[option][action] = old | new if isinstance(old, dict) else old + new
        elif (
            snippet_options[option] != ingress_options[option]
            and option not in BUFFER_OPTIONS.values()
        ):
            raise RejectedError(name, f"needs `{option}` of a route, as another annotation does")
    if "auth" in merged and "users_file" in merged:
        raise RejectedError(name, "a route can ask for only one login")
    return merged
