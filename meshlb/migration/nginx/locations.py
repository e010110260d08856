"""Determines which `location` of nginx answers for a path, as `ngx_http_core_find_location` does.

An exact location comes first; then, unless the longest prefix has `^~`, the first regex that
matches; then that prefix. `Locations.rules` flattens this into a list of rules, of which the first
to match is in force, as with routes.
"""

import re
from collections.abc import Container, Iterator, Sequence
from dataclasses import field
from typing import Final

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.migration.nginx.conditions import certain_cases, escape_path, unknown_condition
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.routing.criteria import ALWAYS, Condition, Criterion, all_of, one_of
from meshlb.migration.routing.expressions import (
    PathExpression,
    path_expression,
    path_regex_condition,
)
from meshlb.records import dataclass

_LOOKAROUND: Final = re.compile(r"(?<!\\)\(\?<?[=!](?:\\.|[^\\()]|\([^()]*\))*\)")
_PASS_DIRECTIVES: Final = tuple(
    f"{module}_pass" for module in ("proxy", "grpc", "fastcgi", "uwsgi", "scgi", "memcached")
)


@dataclass(frozen=True, slots=True)
class LocationRule:
    """The requests that a location answers, unless an earlier rule takes them.

    Attributes:
        where: the condition for these requests.
        scope: the location's block, and the blocks around it.
        slashless_path: usually empty. nginx redirects `/app` to `/app/` if `location /app/` has a
            backend. The rule for that redirect has `/app` here.
    """

    where: Condition
    scope: Scope
    slashless_path: str = ""


@dataclass(frozen=True, slots=True)
class _Location:
    """A location, the requests that it matches, and the locations inside it.

    `text` is its path prefix or its regex.
    """

    text: str
    scope: Scope
    where: Condition
    nested: Locations
    skips_regexes: bool = False
    """Whether it has `^~`, so that nginx tries no regular expressions after it."""


@dataclass(slots=True)
class Locations:
    """The locations of a server, or those inside a location.

    `exact` and `prefixes` are indexed by path. `regexes` has the regex locations in the order of
    the file. A regex that RE2 cannot express has an `unknown` criterion in its condition.
    """

    exact: dict[str, Scope] = field(default_factory=dict)
    prefixes: dict[str, _Location] = field(default_factory=dict)
    regexes: list[_Location] = field(default_factory=list)

    def rules(
        self, enclosing: Condition = ALWAYS, outer_regexes: Sequence[_Location] = ()
    ) -> Iterator[LocationRule]:
        """Yield the requests that each location answers, in the order in which nginx decides.

        `enclosing` is the condition of the enclosing location. `outer_regexes` has the regex
        locations of outer blocks, which are tried last.
        """
        for path, scope in self.exact.items():
            yield LocationRule(all_of([enclosing, _exact_path(path)]), scope)

        # nginx redirects `/app` to `/app/` if that location has a backend, and none is for `/app`.
        for path, scope in (
            *self.exact.items(),
            *((p, it.scope) for p, it in self.prefixes.items()),
        ):
            slashless = path.removesuffix("/")
            has_own_location = slashless in self.exact or slashless in self.prefixes
            if slashless not in ("", path) and _has_backend(scope) and not has_own_location:
                where = all_of([enclosing, _exact_path(slashless)])
                yield LocationRule(where, self.exact.get(path, scope), slashless_path=slashless)

        # A prefix with `^~` or with nested locations needs its rules before those of the regexes.
        regexes = [*self.regexes, *outer_regexes]
        early_prefixes = {
            path
            for path, location in self.prefixes.items()
            if location.skips_regexes or location.nested
        }
        longest_first = sorted(self.prefixes.values(), key=lambda location: -len(location.text))
        late_prefixes = []
        for location in longest_first:
            # So does any longer prefix below it, whose requests must not reach the shorter one.
            if _longest_prefix(early_prefixes, location.text):
                in_location = all_of([enclosing, location.where])
                yield from location.nested.rules(
                    in_location, outer_regexes if location.skips_regexes else regexes
                )
                yield LocationRule(in_location, location.scope)
            else:
                late_prefixes.append(location)

        for location in regexes:
            in_location = all_of([enclosing, location.where])
            yield from location.nested.rules(in_location)
            yield LocationRule(in_location, location.scope)
        yield from (
            LocationRule(all_of([enclosing, location.where]), location.scope)
            for location in late_prefixes
        )

    def __bool__(self) -> bool:
        return bool(self.exact or self.prefixes or self.regexes)

    def find(self, path: str) -> Scope | None:
        """Return the location that answers for a path; None if none of these does."""
        return self._find(escape_path(path))[0]

    def _find(self, path: str) -> tuple[Scope | None, bool]:
        """Return (the location for `path` or None, whether that choice is final).

        After a final choice, nginx does not try the regexes of outer blocks.
        """
        if path in self.exact:
            return self.exact[path], True
        longest = self.prefixes.get(_longest_prefix(self.prefixes, path))
        scope = None
        if longest is not None:
            nested, is_final = longest.nested._find(path)
            scope = nested or longest.scope
            if is_final or longest.skips_regexes:
                return scope, is_final
        for location in self.regexes:
            # The result is empty unless the regex matches the path for certain.
            if all_of([_exact_path(path), certain_cases(location.where)]):
                return location.nested.find(path) or location.scope, True
        return scope, False


def locations_of(scope: Scope) -> Locations:
    """Return the locations in the innermost block of `scope`."""
    locations = Locations()
    allows_empty_prefix = scope.blocks[0].name != "location" or _has_empty_prefix(scope.blocks[0])
    # An empty prefix is like `/`, which wins if there are both.
    for location in sorted(scope.blocks[0].find_all("location"), key=_has_empty_prefix):
        *modifiers, path = location.words or ("",)
        modifier = "".join(modifiers)
        location_scope = scope.within(location)
        if modifier in ("~", "~*"):
            where = paths_matching(path, ignores_case=modifier == "~*")
            # Inside a regex location, nginx tries only other regex locations.
            inner = Locations(regexes=locations_of(location_scope).regexes)
            locations.regexes.append(_Location(path, location_scope, where, inner))
        elif path.startswith("/") or (allows_empty_prefix and _has_empty_prefix(location)):
            path = escape_path(path or "/")
            if modifier == "=":
                locations.exact.setdefault(path, location_scope)
            else:
                where = ALWAYS if path == "/" else one_of([Criterion("path", f"{path}*")])
                inner = locations_of(location_scope)
                prefix_location = _Location(
                    path, location_scope, where, inner, skips_regexes=modifier == "^~"
                )
                locations.prefixes.setdefault(path, prefix_location)
    return locations


def paths_matching(pattern: str, *, ignores_case: bool = False) -> Condition:
    """Return the condition that a path matches a regex; partly unknown if RE2 cannot express it."""
    if (exact := path_regex_condition(pattern, ignores_case=ignores_case)) is not None:
        return exact
    # Without its lookarounds, the regex matches more paths, and so bounds the unknown part.
    wider = path_regex_condition(_LOOKAROUND.sub("(?:)", pattern), ignores_case=ignores_case)
    # An unknown condition may or may not hold; routes cannot test it.
    return all_of([wider or ALWAYS, unknown_condition("uri", pattern)])


def location_regex(location: Directive) -> PathExpression | None:
    """Return the regular expression of a location; None if it has none that RE2 can express."""
    *modifiers, path = location.words or ("",)
    if location.name != "location" or modifiers not in (["~"], ["~*"]):
        return None
    return path_expression(path, ignores_case=modifiers == ["~*"])


def named_locations(server: Scope) -> dict[str, Scope]:
    """Return the locations with a name such as `@app`, to which others pass requests on."""
    return {
        "".join(location.words): server.within(location)
        for location in reversed([*server.blocks[0].find_all("location")])
        if "".join(location.words).startswith("@")
    }


def all_locations_in(scope: Scope) -> Iterator[Scope]:
    """Yield every location, including those inside others."""
    for location in scope.blocks[0].find_all("location"):
        location_scope = scope.within(location)
        yield location_scope
        yield from all_locations_in(location_scope)


def _has_empty_prefix(location: Directive) -> bool:
    return location.words in (("",), ("^~", ""))


def _exact_path(path: str) -> Condition:
    return one_of([Criterion("path", path, is_exact=True)])


def _has_backend(scope: Scope) -> bool:
    """Return whether a location passes its requests to a backend."""
    return any(scope.blocks[0].find_all(*_PASS_DIRECTIVES))


def _longest_prefix(prefixes: Container[str], path: str) -> str:
    """Return the longest of `prefixes` with which `path` begins; empty if there is none."""
    lengths = range(len(path), 0, -1)
    return next((path[:length] for length in lengths if path[:length] in prefixes), "")
