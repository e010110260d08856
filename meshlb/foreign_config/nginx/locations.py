"""Determines which `location` of nginx answers for a path, as `ngx_http_core_find_location` does.

An exact location comes first; then, unless the longest prefix has `^~`, the first pattern that
matches; then that prefix. The result is a list of rules, of which the first to match is in force.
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
    """The requests that a location answers.

    A `folder` is a path that lacks its final slash; nginx redirects clients to the path with it.
    """

    where: Condition
    scope: Scope
    folder: str = ""


@dataclass(frozen=True, slots=True)
class _Location:
    """A location, the requests that it answers, and the locations inside it.

    `text` is its path or its expression.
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

    A regular expression that RE2 cannot express has an `unknown` condition.
    """

    exact: dict[str, Scope] = field(default_factory=dict)
    prefixes: dict[str, _Location] = field(default_factory=dict)
    patterns: list[_Location] = field(default_factory=list)

    def rules(
        self, around: Condition = ALWAYS, further: Sequence[_Location] = ()
    ) -> Iterator[LocationRule]:
        """Yield the requests that each location answers, in the order in which nginx decides.

        `around` is the condition of the enclosing location. `further` has the regex locations of
        outer blocks, which are tried last.
        """
        for text, scope in self.exact.items():
            yield LocationRule(all_of([around, _at(text)]), scope)
        for text, each in self.prefixes.items():
            name = text.rstrip("/")
            is_named = name in self.exact or name in self.prefixes
            if name not in ("", text) and _passes(each.scope) and not is_named:
                yield LocationRule(all_of([around, _at(name)]), each.scope, folder=name)
        patterns = [*self.patterns, *further]
        first = [text for text, each in self.prefixes.items() if each.is_last or each.inner]
        ordered = sorted(self.prefixes.values(), key=lambda each: -len(each.text))
        rest = []
        for each in ordered:
            # Requests for a longer prefix never reach a shorter one.
            if _longest(first, each.text):
                here = all_of([around, each.where])
                yield from each.inner.rules(here, further if each.is_last else patterns)
                yield LocationRule(here, each.scope)
            else:
                rest.append(each)
        for each in patterns:
            here = all_of([around, each.where])
            yield from each.inner.rules(here)
            yield LocationRule(here, each.scope)
        yield from (LocationRule(all_of([around, each.where]), each.scope) for each in rest)

    def __bool__(self) -> bool:
        return bool(self.exact or self.prefixes or self.patterns)

    def find(self, path: str) -> Scope | None:
        """Return the location that answers for a path; None if none of these does."""
        return self._find(escaped(path))[0]

    def _find(self, path: str) -> tuple[Scope | None, bool]:
        """Return the location, and whether nginx tries no patterns of outer locations after it."""
        if path in self.exact:
            return self.exact[path], True
        longest = self.prefixes.get(_longest(self.prefixes, path))
        found = None
        if longest is not None:
            within, is_certain = longest.inner._find(path)
            found = within or longest.scope
            if is_certain or longest.is_last:
                return found, is_certain
        for each in self.patterns:
            if all_of([_at(path), certain(each.where)]):
                return each.inner.find(path) or each.scope, True
        return found, False


def locations_of(scope: Scope) -> Locations:
    """Return the locations in the innermost block of `scope`."""
    found = Locations()
    may_be_empty = scope.blocks[0].name != "location" or _has_empty_prefix(scope.blocks[0])
    # An empty prefix is like `/`, which wins if there are both.
    for location in sorted(scope.blocks[0].all("location"), key=_has_empty_prefix):
        *modifiers, path = location.words or ("",)
        modifier = "".join(modifiers)
        own = scope.within(location)
        if modifier in ("~", "~*"):
            where = paths_matching(path, ignores_case=modifier == "~*")
            # Inside an expression, nginx tries only other expressions.
            inner = Locations(patterns=locations_of(own).patterns)
            found.patterns.append(_Location(path, own, where, inner))
        elif path.startswith("/") or (may_be_empty and _has_empty_prefix(location)):
            path = escaped(path or "/")
            if modifier == "=":
                found.exact.setdefault(path, own)
            else:
                where = ALWAYS if path == "/" else one_of([Criterion("path", f"{path}*")])
                inner = locations_of(own)
                each = _Location(path, own, where, inner, is_last=modifier == "^~")
                found.prefixes.setdefault(path, each)
    return found


def paths_matching(pattern: str, *, ignores_case: bool = False) -> Condition:
    """Return the condition for an expression, which is partly unknown if RE2 cannot express it."""
    if (exact := paths_of(pattern, ignores_case=ignores_case)) is not None:
        return exact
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
        "".join(each.words): server.within(each)
        for each in reversed([*server.blocks[0].all("location")])
        if "".join(each.words).startswith("@")
    }


def all_within(scope: Scope) -> Iterator[Scope]:
    """Yield every location, including those inside others."""
    for location in scope.blocks[0].all("location"):
        own = scope.within(location)
        yield own
        yield from all_within(own)


def _has_empty_prefix(location: Directive) -> bool:
    return location.words in (("",), ("^~", ""))


def _at(path: str) -> Condition:
    return one_of([Criterion("path", path, is_exact=True)])


def _passes(scope: Scope) -> bool:
    return any(scope.blocks[0].all(*_HANDLERS))


def _longest(beginnings: Container[str], path: str) -> str:
    """Return the longest of `beginnings` with which `path` begins; empty if there is none."""
    ends = range(len(path), 0, -1)
    return next((path[:end] for end in ends if path[:end] in beginnings), "")
