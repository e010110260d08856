"""Determines which `location` of nginx answers for a path, as `ngx_http_core_find_location` does.

An exact location comes first; then, unless the longest prefix has `^~`, the first regex that
matches; then that prefix. `Locations.rules` flattens this into a list of rules, of which the first
to match is in force, as with routes.
"""

import re
from collections.abc import Container, Iterator, Sequence
from dataclasses import field
from typing import Final

from meshlb.foreign_config.nginx.conditions import certain, escaped, unknown
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.routing.criteria import ALWAYS, Condition, Criterion, all_of, one_of
from meshlb.foreign_config.routing.expressions import PathExpression, path_expression, paths_of
from meshlb.records import dataclass

_LOOKAROUND: Final = re.compile(r"(?<!\\)\(\?<?[=!](?:\\.|[^\\()]|\([^()]*\))*\)")
_HANDLERS: Final = ("proxy_pass", "grpc_pass", "fastcgi_pass", "uwsgi_pass", "scgi_pass")


@dataclass(frozen=True, slots=True)
class LocationRule:
    """The requests that a location answers, unless an earlier rule takes them.

    Attributes:
        folder: usually empty. nginx redirects `/app` to `/app/` if `location /app/` has a backend.
            The rule for that redirect has `/app` here.
    """

    where: Condition
    scope: Scope
    folder: str = ""


@dataclass(frozen=True, slots=True)
class _Location:
    """A location, the requests that it matches, and the locations inside it.

    `text` is its path prefix or its regex.
    """

    text: str
    scope: Scope
    where: Condition
    inner: "Locations"
    is_last: bool = False
    """Whether it has `^~`, so that nginx tries no regular expressions after it."""


@dataclass(slots=True)
class Locations:
    """The locations of a server, or those inside a location.

    `exact` and `prefixes` are indexed by path. `patterns` has the regex locations in the order of
    the file. A regex that RE2 cannot express has an `unknown` condition.
    """

    exact: dict[str, Scope] = field(default_factory=dict)
    prefixes: dict[str, _Location] = field(default_factory=dict)
    patterns: list[_Location] = field(default_factory=list)

    def rules(
        self, enclosing: Condition = ALWAYS, outer_regexes: Sequence[_Location] = ()
    ) -> Iterator[LocationRule]:
        """Yield the requests that each location answers, in the order in which nginx decides.

        `enclosing` is the condition of the enclosing location. `outer_regexes` has the regex
        locations of outer blocks, which are tried last.
        """
        for path, scope in self.exact.items():
            yield LocationRule(all_of([enclosing, _at(path)]), scope)

        # nginx redirects `/app` to `/app/` if that location has a backend, and none is for `/app`.
        for path, location in self.prefixes.items():
            without_slash = path.rstrip("/")
            has_own_location = without_slash in self.exact or without_slash in self.prefixes
            if without_slash not in ("", path) and _passes(location.scope) and not has_own_location:
                yield LocationRule(
                    all_of([enclosing, _at(without_slash)]), location.scope, folder=without_slash
                )

        # A prefix with `^~` or with nested locations needs its rules before those of the regexes.
        regexes = [*self.patterns, *outer_regexes]
        early_prefixes = [
            path for path, location in self.prefixes.items() if location.is_last or location.inner
        ]
        longest_first = sorted(self.prefixes.values(), key=lambda location: -len(location.text))
        late_prefixes = []
        for location in longest_first:
            # So does any longer prefix below it, whose requests must not reach the shorter one.
            if _longest(early_prefixes, location.text):
                in_location = all_of([enclosing, location.where])
                yield from location.inner.rules(
                    in_location, outer_regexes if location.is_last else regexes
                )
                yield LocationRule(in_location, location.scope)
            else:
                late_prefixes.append(location)

        for location in regexes:
            in_location = all_of([enclosing, location.where])
            yield from location.inner.rules(in_location)
            yield LocationRule(in_location, location.scope)
        yield from (
            LocationRule(all_of([enclosing, location.where]), location.scope)
            for location in late_prefixes
        )

    def __bool__(self) -> bool:
        return bool(self.exact or self.prefixes or self.patterns)

    def find(self, path: str) -> Scope | None:
        """Return the location that answers for a path; None if none of these does."""
        return self._find(escaped(path))[0]

    def _find(self, path: str) -> tuple[Scope | None, bool]:
        """Return (the location for `path` or None, whether that choice is final).

        After a final choice, nginx does not try the regexes of outer blocks.
        """
        if path in self.exact:
            return self.exact[path], True
        longest = self.prefixes.get(_longest(self.prefixes, path))
        scope = None
        if longest is not None:
            nested, is_final = longest.inner._find(path)
            scope = nested or longest.scope
            if is_final or longest.is_last:
                return scope, is_final
        for location in self.patterns:
            if all_of([_at(path), certain(location.where)]):
                return location.inner.find(path) or location.scope, True
        return scope, False


def locations_of(scope: Scope) -> Locations:
    """Return the locations in the innermost block of `scope`."""
    locations = Locations()
    allows_empty_prefix = scope.blocks[0].name != "location" or _has_empty_prefix(scope.blocks[0])
    # An empty prefix is like `/`, which wins if there are both.
    for location in sorted(scope.blocks[0].all("location"), key=_has_empty_prefix):
        *modifiers, path = location.words or ("",)
        modifier = "".join(modifiers)
        location_scope = scope.within(location)
        if modifier in ("~", "~*"):
            where = paths_matching(path, ignores_case=modifier == "~*")
            # Inside a regex location, nginx tries only other regex locations.
            inner = Locations(patterns=locations_of(location_scope).patterns)
            locations.patterns.append(_Location(path, location_scope, where, inner))
        elif path.startswith("/") or (allows_empty_prefix and _has_empty_prefix(location)):
            path = escaped(path or "/")
            if modifier == "=":
                locations.exact.setdefault(path, location_scope)
            else:
                where = ALWAYS if path == "/" else one_of([Criterion("path", f"{path}*")])
                inner = locations_of(location_scope)
                prefix_location = _Location(
                    path, location_scope, where, inner, is_last=modifier == "^~"
                )
                locations.prefixes.setdefault(path, prefix_location)
    return locations


def paths_matching(pattern: str, *, ignores_case: bool = False) -> Condition:
    """Return the condition that a path matches a regex; partly unknown if RE2 cannot express it."""
    if (exact := paths_of(pattern, ignores_case=ignores_case)) is not None:
        return exact
    # Without its lookarounds, the regex matches more paths, and so bounds the unknown part.
    wider = paths_of(_LOOKAROUND.sub("(?:)", pattern), ignores_case=ignores_case)
    return all_of([wider or ALWAYS, unknown("uri", pattern)])


def expression_in(location: Directive) -> PathExpression | None:
    """Return the regular expression of a location; None if it has none that RE2 can express."""
    *modifiers, path = location.words or ("",)
    if location.name != "location" or modifiers not in (["~"], ["~*"]):
        return None
    return path_expression(path, ignores_case=modifiers == ["~*"])


def named(server: Scope) -> dict[str, Scope]:
    """Return the locations with a name such as `@app`, to which others pass requests on."""
    return {
        "".join(location.words): server.within(location)
        for location in reversed([*server.blocks[0].all("location")])
        if "".join(location.words).startswith("@")
    }


def all_within(scope: Scope) -> Iterator[Scope]:
    """Yield every location, including those inside others."""
    for location in scope.blocks[0].all("location"):
        location_scope = scope.within(location)
        yield location_scope
        yield from all_within(location_scope)


def _has_empty_prefix(location: Directive) -> bool:
    return location.words in (("",), ("^~", ""))


def _at(path: str) -> Condition:
    return one_of([Criterion("path", path, is_exact=True)])


def _passes(scope: Scope) -> bool:
    """Return whether a location passes its requests to a backend."""
    return any(scope.blocks[0].all(*_HANDLERS))


def _longest(prefixes: Container[str], path: str) -> str:
    """Return the longest of `prefixes` with which `path` begins; empty if there is none."""
    lengths = range(len(path), 0, -1)
    return next((path[:length] for length in lengths if path[:length] in prefixes), "")
