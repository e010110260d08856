"""Defines a route's *place*: the host and path that it matches, such as `*.shop.example/api`.

Redirects and rewrites can use what a `*` in the path has matched: with `/old/*`, a request for
`/old/a` has `a` as `{1}`. `routing.route_matching` matches requests against places.
"""

import re
from collections.abc import Sequence
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.route import UnlessSettings
from meshlb.core.expressions import Expression, host_expression_of, path_expression_of
from meshlb.core.protocols.http import path_patterns
from meshlb.core.protocols.http.paths import (
    compared_path,
    plain_beginning,
    plain_path,
    plain_pattern,
)
from meshlb.core.protocols.http.placeholders import UrlParts
from meshlb.core.protocols.tls.names_and_tickets import DNS_NAME_BYTES_MAX
from meshlb.proxy.plans.facts import Fact, Piece
from meshlb.records import dataclass

WHOLE_SITE: Final = b"*"
"""The target that `OPTIONS` uses instead of a path."""

EXPRESSION_MARK: Final = b"~"
"""Precedes a regular expression in the `host` or the `path` of a route."""

_has_whole_labels = re.compile(rb"(?:\*\*?\.)?[^*~]*").fullmatch

_leads_up = re.compile(rb"(?<=/)(?:\.|%2[Ee]){2}(?=\Z|[/;\\]|%2F|%5C)")
"""Matches the dots by which `/files../key` would leave the folder of `/public/{1}`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutePlace:
    """A host and a path.

    Attributes:
        host: in lower case, perhaps with `*.` or `**.` in front, or an expression; empty: any.
        path: the exact path, or the first segments; empty: any.
        is_exact: `path` is the whole path.
        is_beginning: `path` is a prefix that may end within a segment, as for `/img*`.
        is_pattern: `path` is the whole path, with `*` for any characters, or an expression.
        expression: `path` compiled, if it is a regular expression.
        stars: the pattern whose stars `redirect` and `rewrite` refer to; see `path_patterns`.
    """

    host: bytes = b""
    path: bytes = b""
    is_exact: bool = False
    is_beginning: bool = False
    is_pattern: bool = False
    expression: Expression | None = None
    stars: Sequence[bytes] = ()

    @property
    def key(self) -> tuple[object, ...]:
        """A value that is equal for places which match the same requests."""
        is_literal = self.is_exact or self.is_pattern or self.is_beginning
        path = self.path if is_literal else self.path.rstrip(b"/")
        return self.host, path, self.is_exact, self.is_beginning, self.is_pattern

    def parts_of(self, target: bytes, authority: bytes = b"") -> UrlParts:
        """Return the parts of the requested URL, for placeholders."""
        path, mark, query = target.partition(b"?")
        if self.expression is not None:
            starred = self.expression.groups_in(compared_path(path))
        else:
            starred = path_patterns.starred(self.stars, compared_path(path)) if self.stars else None
        return UrlParts(host_of(authority), mark + query, starred or ())

    def star_facts(self) -> dict[str, Piece]:
        """Return the fast path's template pieces for the placeholders `{1}` to `{9}`."""
        pattern = self.expression or self.stars
        return {f"{{{index + 1}}}": Piece(Fact.STAR, (pattern, index)) for index in range(9)}


ANYWHERE: Final = RoutePlace()


def name_of(settings: RouteSettings) -> str:
    """Return the name of a route in logs and metrics, which is its place as the file spells it."""
    host = settings.host if settings.host_regex is None else f"~{settings.host_regex}"
    path = settings.path if settings.path_regex is None else f"~{settings.path_regex}"
    return (host or "") + (path or "")


def place_in(settings: RouteSettings | UnlessSettings) -> RoutePlace:
    """Return the place that `settings` describe."""
    host = (settings.host or "").lower().encode()
    path = settings.path or ""
    if settings.host_regex is not None:
        host = EXPRESSION_MARK + settings.host_regex.encode()
    if settings.path_regex is not None:
        return RoutePlace(
            host=host,
            path=EXPRESSION_MARK + settings.path_regex.encode(),
            is_pattern=True,
            expression=path_expression_of(settings.path_regex),
        )
    is_pattern = path_patterns.is_pattern(path) and not settings.exact
    is_beginning = path.endswith("*") and not (settings.exact or is_pattern)
    read = plain_pattern if is_pattern else plain_beginning if is_beginning else plain_path
    return RoutePlace(
        host=host,
        path=read(path.encode()),
        is_exact=settings.exact,
        is_beginning=is_beginning,
        is_pattern=is_pattern,
        stars=path_patterns.pieces_of(plain_pattern(path.encode())) if "*" in path else (),
    )


def without_double_dots(path: bytes) -> bytes:
    """Remove the dots of `..` segments from a `path` that contains captured text."""
    return _leads_up.sub(b"", path)


def host_of(authority: bytes) -> bytes:
    """Return the host of a Host field in lower case, without its port and a final dot."""
    if authority.startswith(b"["):
        return authority.partition(b"]")[0].lower() + b"]"
    return authority.partition(b":")[0].lower().rstrip(b".")


def is_host_pattern(host: bytes) -> bool:
    """Return whether `host` is a regex, or has a `*` other than a leading `*.` or `**.`."""
    return _has_whole_labels(host) is None


def is_for(host: bytes, asked: bytes) -> bool:
    """Return whether the `host` of a route matches the host that a client has `asked` for."""
    if host.startswith(EXPRESSION_MARK):
        expression = host_expression_of(host[1:].decode())
        return len(asked) <= DNS_NAME_BYTES_MAX and expression.matches(asked)
    if is_host_pattern(host):
        return path_patterns.matches(path_patterns.pieces_of(host), asked)
    if host.startswith(b"**."):
        return asked.endswith(host[2:])
    if host.startswith(b"*."):
        return asked.partition(b".")[2] == host[2:]
    return host in (b"", asked)
