"""Describes the host and path that a route matches, such as `*.shop.example/api`.

Redirects and rewrites can use what a `*` in the path has captured: with `/old/*`, a request for
`/old/a` has `a` as `{1}`. `routing.route_matching` does the matching of requests.
"""

import re
from collections.abc import Sequence
from enum import IntEnum
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.route import UnlessSettings
from meshlb.core.expressions import Expression, host_expression_of, path_expression_of
from meshlb.core.protocols.http import path_patterns
from meshlb.core.protocols.http.path_readings import Respelled
from meshlb.core.protocols.http.paths import (
    compared_path,
    normalised_pattern,
    normalised_prefix,
    plain_path,
)
from meshlb.core.protocols.http.placeholders import UrlParts
from meshlb.core.protocols.tls.names_and_tickets import DNS_NAME_BYTES_MAX
from meshlb.proxy.plans.facts import Fact, Piece
from meshlb.records import dataclass

ASTERISK_TARGET: Final = b"*"
"""The request target of `OPTIONS *`, which is about the server instead of a path."""

EXPRESSION_MARK: Final = b"~"
"""The prefix that marks the `host` or the `path` of a route as a regular expression."""

_is_simple_host = re.compile(rb"(?:\*\*?\.)?[^*~]*").fullmatch
"""Matches a host that is literal, except perhaps for a leading `*.` or `**.`."""

_dot_dot_segment = re.compile(
    rb"(?:(?<=[/\\])|(?<=%2F|%5C))(?:\.|%2[Ee]){2}(?=\Z|[/;\\]|%2F|%3B|%5C)"
)
"""Matches the dots of a `..` segment, also if they or its separators are percent-encoded.

Without this check, `/files../key` could be rewritten by `/public/{1}` to leave that folder.
"""


class PathKind(IntEnum):
    """How the path of a route is matched; the C fast path has the same numbers."""

    PATTERN = 0
    EXACT = 1
    BEGINNING = 2
    """A prefix that may end within a segment: `/app*` matches `/apple`."""
    PREFIX = 3
    """A prefix of whole segments: `/app` matches `/app/x`, but not `/apple`."""


PathPattern = list[bytes] | Expression | bytes
"""A wildcard pattern split at its stars, a regular expression, or a plain path."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostPath:
    """The host and the path that a route matches.

    If none of the flags is set, `path` is a prefix of whole segments: `/img` matches `/img/a`.

    Attributes:
        host: a name in lower case, perhaps with wildcards, or a regular expression behind
            `EXPRESSION_MARK`; empty: any host.
        host_expression: `host` compiled, if it is a regular expression.
        path: the path, prefix or pattern; empty: any path.
        is_exact: `path` is the entire path.
        is_string_prefix: `path` is a prefix that may end within a segment, as for `/img*`.
        is_pattern: `path` is the entire path with `*` for any characters, or a regular expression.
        expression: `path` compiled, if it is a regular expression.
        wildcard_pieces: the path split at each `*`, from which `redirect` and `rewrite` get `{1}`,
            `{2}` and so on; see `path_patterns`.
    """

    host: bytes = b""
    host_expression: Expression | None = None
    path: bytes = b""
    is_exact: bool = False
    is_string_prefix: bool = False
    is_pattern: bool = False
    expression: Expression | None = None
    wildcard_pieces: Sequence[bytes] = ()

    @property
    def key(self) -> tuple[object, ...]:
        """A value that is equal for routes whose host and path match the same requests."""
        path = self.path if self.is_pattern else self.named_path
        return self.host, path, self.is_exact, self.is_string_prefix, self.is_pattern

    @property
    def named_path(self) -> bytes:
        """The text with which matching paths begin; empty for a pattern that ignores case."""
        if self.is_pattern:
            return b"" if self.expression is None else self.expression.literal_start
        # Only in a prefix of whole segments does a final slash make no difference.
        return self.path if self.is_exact or self.is_string_prefix else self.path.rstrip(b"/")

    @property
    def pattern(self) -> tuple[PathPattern, int]:
        """The path as `path_matches` takes it, and its `PathKind`."""
        if self.is_pattern:
            return self.expression or path_patterns.pieces_of(self.path), PathKind.PATTERN.value
        if self.is_exact:
            return self.path, PathKind.EXACT.value
        kind = PathKind.BEGINNING if self.is_string_prefix else PathKind.PREFIX
        return self.named_path, kind.value

    def matches_host(self, requested_host: bytes) -> bool:
        """Return whether the host that a client has requested matches; see `host_matches`."""
        if (expression := self.host_expression) is None:
            return host_matches(self.host, requested_host)
        return len(requested_host) <= DNS_NAME_BYTES_MAX and expression.matches(requested_host)

    def url_parts_of(self, target: bytes, authority: bytes = b"") -> UrlParts:
        """Return the host, the query and the path captures of a request, for placeholders."""
        path, question_mark, query = target.partition(b"?")
        # `compared_path` resolves dot segments, repeated slashes and needless escapes.
        if self.expression is not None:
            captures = self.expression.groups_in(compared_path(path))
        else:
            captures = (
                path_patterns.wildcard_captures(self.wildcard_pieces, compared_path(path))
                if self.wildcard_pieces
                else None
            )
        return UrlParts(host_of(authority), question_mark + query, captures or ())

    def capture_facts(self) -> dict[str, Piece]:
        """Return the fast path's template pieces for the placeholders `{1}` to `{9}`."""
        pattern = self.expression or self.wildcard_pieces
        return {f"{{{index + 1}}}": Piece(Fact.STAR, (pattern, index)) for index in range(9)}


ANY_HOST_PATH: Final = HostPath()


def route_name_of(settings: RouteSettings) -> str:
    """Return a route's name in logs and metrics: its host and path as the file spells them."""
    host = settings.host if settings.host_regex is None else f"~{settings.host_regex}"
    path = settings.path if settings.path_regex is None else f"~{settings.path_regex}"
    return (host or "") + (path or "")


def host_path_of(settings: RouteSettings | UnlessSettings) -> HostPath:
    """Return the host and path that `settings` describe."""
    host = (settings.host or "").lower().encode()
    path = settings.path or ""
    host_expression = None
    if settings.host_regex is not None:
        host = EXPRESSION_MARK + settings.host_regex.encode()
        host_expression = host_expression_of(settings.host_regex)
    if settings.path_regex is not None:
        return HostPath(
            host=host,
            host_expression=host_expression,
            path=EXPRESSION_MARK + settings.path_regex.encode(),
            is_pattern=True,
            expression=path_expression_of(settings.path_regex),
        )

    is_pattern = path_patterns.is_pattern(path) and not settings.exact
    is_string_prefix = path.endswith("*") and not (settings.exact or is_pattern)
    normalise = (
        normalised_pattern if is_pattern else normalised_prefix if is_string_prefix else plain_path
    )
    return HostPath(
        host=host,
        host_expression=host_expression,
        path=normalise(path.encode()),
        is_exact=settings.exact,
        is_string_prefix=is_string_prefix,
        is_pattern=is_pattern,
        wildcard_pieces=path_patterns.pieces_of(normalised_pattern(path.encode()))
        if "*" in path
        else (),
    )


def path_matches(pattern: PathPattern, kind: int, path: bytes) -> bool:
    """Return whether the normalised `path` matches the result of `HostPath.pattern`."""
    if isinstance(pattern, Expression):
        return pattern.groups_in(path) is not None or (
            type(path) is Respelled and pattern in path.matches
        )
    if isinstance(pattern, list):
        return path_patterns.matches(pattern, path)
    if kind == PathKind.PREFIX:
        return path == pattern or path.startswith(pattern + b"/")
    return path.startswith(pattern) and (kind == PathKind.BEGINNING or path == pattern)


def without_double_dots(path: bytes) -> bytes:
    """Remove the dots of `..` segments from a `path` that contains captured text."""
    return _dot_dot_segment.sub(b"", path)


def host_of(authority: bytes) -> bytes:
    """Return the host of a Host field in lower case, without its port and a final dot."""
    if authority.startswith(b"["):
        return authority.partition(b"]")[0].lower() + b"]"
    return authority.partition(b":")[0].lower().rstrip(b".")


def is_host_pattern(host: bytes) -> bool:
    """Return whether `host` is a regex, or has a `*` other than a leading `*.` or `**.`."""
    return _is_simple_host(host) is None


def host_matches(host: bytes, requested_host: bytes) -> bool:
    """Return whether a route's `host`, which is not a regex, matches the requested one.

    `*.` stands for exactly one label, and `**.` for one or more. An empty `host` matches any host.
    """
    if is_host_pattern(host):
        return path_patterns.matches(path_patterns.pieces_of(host), requested_host)
    if host.startswith(b"**."):
        return requested_host.endswith(host[2:])
    if host.startswith(b"*."):
        return requested_host.partition(b".")[2] == host[2:]
    return host in (b"", requested_host)
