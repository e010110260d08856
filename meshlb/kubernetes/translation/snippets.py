"""Translates `configuration-snippet` and `server-snippet`, with the importer's reader for nginx.

These annotations of an Ingress (the *object*) hold raw nginx directives. `routes_of` wraps them in
a `server` block whose one location proxies to `_PODS`, a stand-in for the object's pods, and
converts that block to meshlb routes. `combined` then puts the object's own routes in place of the
stand-in. For example, `location /admin { deny all; }` becomes a *refusal* (a route with `refuse`)
in front of the route to the pods. A directive that cannot be translated becomes a `Finding`, which
is added to `asked`, the object's annotations; `is_access_rule` marks a lost access rule.

An exact or longer path wins over a prefix `location` of a `server-snippet`. If that location is a
refusal, only paths from the snippet's own namespace can win, and regular expressions only if that
namespace enables them and the snippet has no `^~`. Locations that are not prefixes come first, and
a path that they hide gets a note.
"""

import json
import re
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from pathlib import Path
from typing import Final
from urllib.parse import unquote

from meshlb.core.protocols.http.paths import compared_path
from meshlb.foreign_config import toml_text
from meshlb.foreign_config.closing import close_places
from meshlb.foreign_config.draft import Draft, Requests
from meshlb.foreign_config.nginx.syntax import Directive, Files
from meshlb.foreign_config.source import SourceLine, UnreadableError, printable
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.drafts import Location, services_in
from meshlb.kubernetes.translation.locations import matches, plain_beginning
from meshlb.kubernetes.translation.objects import (
    Finding,
    HostIngress,
    Options,
    RejectedError,
    Surroundings,
    may_refuse,
)
from meshlb.kubernetes.translation.policy import BUFFERS

SNIPPET_CHARACTERS_MAX: Final = 65_536
SNIPPET_ROUTES_MAX: Final = 512
"""The longest snippet, and the most routes for it. Beyond them its object is rejected."""

SERVER_REWRITES_MAX: Final = 32
"""The most rewrites of paths in a `server-snippet`. With more, each one gets a note."""

LOCATION: Final = "configuration-snippet"
SERVER: Final = "server-snippet"
ANNOTATIONS: Final = (LOCATION, SERVER)

_RARE_QUOTING: Final = ("[]", "[^]", "[:", "\\Q")
"""After these, `plain_beginning` may miscount parentheses, and so overlook an alternative."""

_PATH_OPTIONS: Final = ("path", "path_regex", "exact")
_NOT_IN_ALSO: Final = ("also", "from", "not_from", "unless")
_PODS: Final = "pods-of-the-ingress"
_TO_PODS: Final = f"proxy_pass http://{_PODS};"
_SERVER: Final = (
    f"upstream {_PODS} {{ server 192.0.2.1; }} proxy_redirect off;"
    " server { proxy_set_header Host $host; "
)
_FRAMES: Final = {
    LOCATION: ("location / { proxy_set_header Host $host; ", f"{_TO_PODS} }} }}"),
    SERVER: ("", f"location / {{ {_TO_PODS} }} }}"),
}
"""The text before and after each kind of snippet."""

_LISTEN: Final = {
    "http": "listen 80; ",
    "https": "listen 443 ssl; ssl_certificate /none; ssl_certificate_key /none; ",
}
_depends_on_scheme = re.compile(r"\$\{?(?:scheme|https|server_port|ssl_protocol)\b").search

_OF_THE_NODE: Final = frozenset(
    ("users_file", "files", "error_pages", "status_page", "ca", "cert", "key", "client_ca")
)
"""Options that would give an Ingress access to the node's files or status page."""

_is_word = re.compile(r"[\w.-]+", re.ASCII).fullmatch
_has_include = re.compile(r"\binclude\b").search
_in_capitals = re.compile(r"\$\{?([A-Z][A-Z0-9_]*)", re.ASCII).findall


def routes_of(
    name: str, ingress: HostIngress, asked: Annotations, surroundings: Surroundings
) -> list[Options]:
    """Return the routes for the snippet in an annotation; see `combined`."""
    plain = _routes_for("http", name, ingress, asked, surroundings)
    if not _depends_on_scheme(asked.text(name)):
        return plain
    # The nginx reader treats `$scheme` and the like as constants, so read once per scheme.
    secure = _routes_for("https", name, ingress, asked, surroundings)
    if secure == plain:
        return plain
    halves = {"http": split_at_pods(plain), "https": split_at_pods(secure)}
    return [
        {**route, "scheme": scheme}
        for half in (0, 1)
        for scheme, both in halves.items()
        for route in both[half]
        if route.get("scheme", scheme) == scheme
    ]


def _routes_for(
    scheme: str, name: str, ingress: HostIngress, asked: Annotations, surroundings: Surroundings
) -> list[Options]:
    text = asked.text(name)
    if len(text) > SNIPPET_CHARACTERS_MAX:
        raise RejectedError(name, f"expected at most {SNIPPET_CHARACTERS_MAX:,} characters")
    try:
        draft = _read(name, text, scheme, _variables(name, ingress))
    except (UnreadableError, RecursionError) as error:
        asked.add(Finding(name, f"left out: {error}", is_access_rule=bool(may_refuse(text))))
        return [{"pool": _PODS}]
    # `server_rewrites` translates these directives, so drop the reader's notes about them.
    elsewhere = tuple(f"{each.text}: " for each in rewrites_in(text)) if name == SERVER else ()
    draft.lost = [each for each in draft.lost if not f"{each.what}: ".startswith(elsewhere)]
    for each in _findings(name, draft, asked, is_reviewed=surroundings.is_reviewed):
        if not each.advice.startswith(elsewhere):
            asked.add(each)
    document = tomllib.loads(toml_text.written(draft, source=name))
    listener, *others = document.get("listener", [{}])
    routes = listener.get("routes", [])
    pools = document.get("pool", {})
    if len(routes) > SNIPPET_ROUTES_MAX:
        raise RejectedError(name, f"needs more than {SNIPPET_ROUTES_MAX} routes")
    for options in (listener.get("tls", {}), *routes, *(p.get("tls", {}) for p in pools.values())):
        if own := sorted(_OF_THE_NODE.intersection(options)):
            advice = f"would need `{own[0]}`, but an Ingress may use nothing of the node's"
            raise RejectedError(name, advice)
    unused = listener.keys() - {"name", "bind", "routes", "first_route_wins"}
    unused |= pools.get(_PODS, {}).keys() - {"backend"}
    for option in sorted(unused) + ["listen"] * len(others):
        asked.add(Finding(name, f"a snippet cannot change `{option}` of a listener or a pool"))
    for route in routes:
        if _leads_to_pods(route.get("auth", {})):
            advice = (
                "expected the `location` of its `auth_request` in the same snippet; put both into"
                f" `{SERVER}`, or use `auth-url`"
            )
            raise RejectedError(name, advice)
        for options in (route, route.get("auth", {})):
            if options.get("pool", _PODS) != _PODS:
                options["pool"] = surroundings.listed_pool(ingress, pools[options["pool"]])
        if "host_regex" in route:  # The object gives the route its host.
            route |= with_condition(route, {"host_regex": route["host_regex"]})
            del route["host_regex"]
    return list(routes)


def _findings(
    name: str, draft: Draft, asked: Annotations, *, is_reviewed: bool
) -> Iterator[Finding]:
    """Yield the notes of a snippet, and its lost access rules.

    `is_reviewed` is true in an import, whose result an operator reads, and false in a running node.
    If a directive might not be an access rule (`LostRule.is_doubt`), a node just adds a note. If a
    rule applied only to certain paths, as a `rewrite` does, the node refuses requests for these
    paths, rather than reject the object and with it the whole host.
    """
    lost = draft.lost
    draft.lost = []
    for rule in lost:
        places = [each.conditions for each in rule.places() if isinstance(each, Requests)]
        note = f"{printable(rule.what)}: {rule.instead}"
        if not places or (rule.is_doubt and not is_reviewed):
            draft.notes.add(rule.place, rule.what, rule.instead)
        elif not is_reviewed and all("path" in each or "path_regex" in each for each in places):
            draft.lost.append(rule)
            if name != SERVER or not all("path" in each for each in places):
                subject = f"meshlb cannot enforce {name}"
                asked.confined = Finding(subject, note, is_access_rule=True, line=rule.place.line)
        else:
            tables = [
                {key: each[key] for key in each if key not in _NOT_IN_ALSO} for each in places
            ]
            yield Finding(
                name, note, is_access_rule=True, line=rule.place.line, where=json.dumps(tables)
            )
    close_places(draft)
    for place, note, is_access_rule in draft.notes.each():
        yield Finding(name, note, is_access_rule=is_access_rule, line=place.line)


def directives_in(text: str) -> Sequence[Directive]:
    """Return the directives of a snippet; none if it cannot be read."""
    if _has_include(text):
        return ()
    try:
        return Files(Draft(is_part=True).notes).read(text, SourceLine(SERVER, 1))
    except (UnreadableError, RecursionError):
        return ()


def rewrites_in(text: str) -> Sequence[Directive]:
    """Return the rewrites of a `server-snippet` that `server_rewrites` translates.

    There are none if other directives, whose order would matter, run before a location is chosen.
    """
    found = directives_in(text)
    early = [each for each in found if each.name in ("rewrite", "if", "return", "break")]
    change_paths = all(
        each.name == "rewrite"
        and "".join(each.words[1:2]).startswith("/")
        and each.words[2:] in ((), ("last",), ("break",))
        for each in early
    )
    return early if change_paths and len(early) <= SERVER_REWRITES_MAX else ()


def _variables(name: str, ingress: HostIngress) -> Mapping[str, str]:
    """Return the variables that ingress-nginx sets in a location, if all paths agree on them."""
    if name != LOCATION:
        return {}
    found = {"namespace": ingress.name.namespace, "ingress_name": ingress.name.name}
    services = {*services_in(ingress.spec)}
    for index, variable in enumerate(("service_name", "service_port")):
        if len(values := {each[index] for each in services}) == 1:
            found[variable] = values.pop()
    if len(services) == 1:
        found["proxy_upstream_name"] = "-".join((ingress.name.namespace, *services.pop()))
    return {variable: value for variable, value in found.items() if _is_word(value)}


def _read(name: str, text: str, scheme: str, variables: Mapping[str, str]) -> Draft:
    from meshlb.foreign_config.nginx import http as nginx  # Few nodes need it.

    if _has_include(text):
        raise UnreadableError("it may include files that only the old controller has")
    if "proxy_pass" not in text:  # Otherwise the reader would name the stand-in for the pods.
        text = re.sub(r"(\$\{?)proxy_host\b", r"\1proxy_upstream_name", text)
    draft = Draft(is_part=True)
    start = SourceLine(name, 1)
    found = Files(draft.notes).read(text, start)  # Its braces must not close the blocks around it.
    if any(each.name == "ssl_verify_client" and each.value.lower() == "on" for each in found):
        raise UnreadableError("a snippet cannot ask for client certificates; use `auth-tls-secret`")
    before, after = _FRAMES[name]
    before += "".join(f"set ${each} {variables[each]}; " for each in variables if each in text)
    # The reader fills undefined variables in capitals from the node's environment.
    defined = "".join(f" set ${each};" for each in sorted(set(_in_capitals(text))))
    nginx.read(f"{_SERVER}{_LISTEN[scheme]}{before}{text}\n{after}\n#{defined}", start, draft)
    for listener in draft.listeners:  # Otherwise `finish` would open the files of the certificates.
        listener.options.pop("tls", None)
        listener.certificates.clear()
    draft.finish(Path())
    return draft


def _leads_to_pods(route: Options) -> bool:
    return route.get("pool") == _PODS


def split_at_pods(snippet: list[Options]) -> tuple[list[Options], list[Options]]:
    """Split a `server-snippet`'s routes just before the first one that leads to the pods."""
    first = next((n for n, route in enumerate(snippet) if _leads_to_pods(route)), len(snippet))
    return snippet[:first], snippet[first:]


def preceding(routes: Sequence[Options], location: Location) -> set[int]:
    """Return the positions of those routes of a `server-snippet` that come before a location."""
    found: set[int] = set()
    for at, route in reversed(list(enumerate(routes))):
        # No route may overtake an earlier refusal, which may be what protects it.
        if _precedes(route, location) or (found and "refuse" in route):
            found.add(at)
    return found


def _precedes(route: Options, location: Location) -> bool:
    """Return whether a route comes first. An exact or longer path beats a prefix, as in nginx."""
    prefix = route.get("path", "").rstrip("*")
    text = location.path.text
    match = location.match
    if not prefix.startswith("/") or route.get("exact"):
        return True
    if match.get("exact"):
        return False
    if "refuse" not in route:
        return len(prefix) >= len(text)
    # A long pattern may match much, so only its plain beginning can make an exception.
    beginning = match["path"].partition("*")[0] if "path" in match else plain_beginning(text)
    return bool("*" in prefix or prefix.lower().startswith(beginning.lower()))


def overlaps(route: Options, location: Location) -> bool:
    """Return whether the prefix of a route and a location may match the same path."""
    text = location.path.text
    prefix = unquote(route["path"]).lower()
    if "path_regex" in location.match:
        is_unclear = "|" in text and any(each in text for each in _RARE_QUOTING)
        path = "/" if is_unclear else plain_beginning(text).lower()
    else:
        path = unquote(compared_path(location.match.get("path", "/").encode())).lower()
    return path.startswith(prefix.partition("*")[0]) or (
        not location.match.get("exact") and prefix.startswith(path)
    )


def hides(route: Options, path: str) -> bool:
    """Return whether a `server-snippet` route matches by path, and would capture `path`."""
    is_by_path = "path_regex" in route or "*" not in route.get("path", "**/")[:-1]
    return is_by_path and route.keys().isdisjoint(("also", "unless")) and matches(route, path)


def combined(
    name: str, snippet: Iterable[Options], own: Sequence[Options], login: Options
) -> list[Options]:
    """Return the routes of a snippet, with `own` in place of those that lead to the pods.

    The first refusals of `own` come before all of them, and its `login` also applies if the snippet
    names another backend.

    Raises:
        RejectedError: both set the same option.
    """
    routes = list(takewhile(lambda each: "pool" not in each, own[:-1]))
    rest = own[len(routes) :]
    for route in snippet:
        if _leads_to_pods(route):
            added = {option: value for option, value in route.items() if option != "pool"}
            routes += [_merged(name, added, each) if "pool" in each else each for each in rest]
        else:
            routes.append(_merged(name, route, login) if "pool" in route else route)
    return routes


def within(match: Options, route: Options) -> Options | None:
    """Return a route for the path of `match`; None if a snippet has limited it to other paths."""
    if not match or route.keys().isdisjoint(_PATH_OPTIONS):
        return {**match, **route}
    if "path_regex" in route and not ("path_regex" in match and "rewrite" in route):
        return with_condition(route, match)  # Its groups are those of the snippet.
    text = route.get("path", "")
    own = match.get("path", "*")
    if "*" not in own and not match.get("exact") and text.startswith("/"):
        if f"{text}/".startswith(f"{own}/"):
            return route
        if not f"{own}/".startswith(text.partition("*")[0]):
            return None
    raise RejectedError(LOCATION, "has a condition on the path, which only works for the path /")


def with_condition(route: Options, condition: Options) -> Options:
    """Return `route` for only those requests that also meet `condition`."""
    return {**route, "also": [*route.get("also", ()), condition]}


def _merged(name: str, added: Options, own: Options) -> Options:
    merged = {**own, **added}
    for option in added.keys() & own.keys():
        if option == "headers":
            merged[option] = {**own[option], **added[option]}
            for action in added[option].keys() & own[option].keys():
                old, new = own[option][action], added[option][action]
                merged[option][action] = old | new if isinstance(old, dict) else old + new
        elif added[option] != own[option] and option not in BUFFERS.values():
            raise RejectedError(name, f"needs `{option}` of a route, as another annotation does")
    if "auth" in merged and "users_file" in merged:
        raise RejectedError(name, "a route can ask for only one login")
    return merged
