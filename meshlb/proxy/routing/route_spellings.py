"""Writes a request's path as a restricting route has it, if a backend may take the two for equal.

Express serves `/Admin` and `/export/` as `/admin` and `/export`, PHP serves `/a.php/x` as `/a.php`,
and most servers read `/a%3Ab` as `/a:b`. Routes compare paths as they are written, so such a
request would miss the route that closes or limits the page. `respell` returns the path that does
match this route, and `closed_paths` routes it in addition to the request's own.

Only the paths that restrict something have spellings, so no exception gets wider.

Spec: protocol/security.md, "Spellings of a closed path".
"""

import re
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from meshlb.core.expressions import Expression
from meshlb.core.protocols.http import path_patterns
from meshlb.core.protocols.http.path_readings import Respelled
from meshlb.proxy.route_parts.host_path import HostPath, PathKind, PathPattern, path_matches
from meshlb.proxy.routing.regex_budget import RegexBudget

_PUNCTUATION: Final = b"!\"$%&'()*+,:;<=>@[\\]^`{|}"
"""The characters that a path may have both plain and escaped, and that routes compare as written.
"""
_UNESCAPED: Final = b"/" + _PUNCTUATION.replace(b"%", b"")

_find_punctuation = re.compile(b"[%b]" % re.escape(_PUNCTUATION)).search
_split_at_first_escapable = re.compile(rb"[^\w/.~-]").split
_find_script = re.compile(rb"(?i)\.php(?=/)").search

SpellingEntry = tuple[PathPattern, PathPattern, int, bool]
"""A spelling for the C fast path: the route's pattern, a pattern that ignores case, the `PathKind`,
and whether the two can differ on a path without capital letters.
"""


class RouteSpelling:
    """The path of a route or of a condition, which requests can also write differently.

    Attributes:
        start: the text with which all spellings begin, in lower case.
        is_escapable: escapes can hide this path: it has punctuation, an escaped slash, or a letter
            outside of ASCII that has another case.
    """

    __slots__ = ("_folded_pieces", "_kind", "_pattern", "_pieces", "is_escapable", "start")

    def __init__(self, host_path: HostPath) -> None:
        self._pattern, self._kind = host_path.pattern
        self._pieces: Sequence[bytes] = ()
        """The text of the path, or of a pattern around its stars; empty for an expression."""
        if isinstance(self._pattern, Expression):  # It reads the decoded path.
            self.start: bytes = self._pattern.beginning
        else:
            is_literal = isinstance(self._pattern, bytes)
            self._pieces = [host_path.named_path] if is_literal else host_path.path.split(b"*")
            self.start = _split_at_first_escapable(self._pieces[0], 1)[0].lower().rstrip(b"/")

        decoded = [unquote_to_bytes(piece) for piece in self._pieces]
        self._folded_pieces = [_fold(piece) for piece in decoded]
        if self._kind == PathKind.EXACT:
            self._folded_pieces[0] = self._folded_pieces[0].removesuffix(b"/") or b"/"
        self.is_escapable = any(b"%2F" in piece for piece in self._pieces) or any(
            _find_punctuation(piece) or _has_foreign_case(piece) for piece in decoded
        )

    def entries(self) -> Iterator[SpellingEntry]:
        """Yield the patterns by which the C fast path notices that `respell` may have a result."""
        pattern = self._pattern
        if isinstance(pattern, Expression):
            any_case = pattern.in_any_case()
            yield pattern, any_case, self._kind, any_case is not pattern and pattern.has_capitals
        elif isinstance(pattern, list):
            is_same = pattern == self._folded_pieces
            yield pattern, pattern if is_same else self._folded_pieces, self._kind, not is_same
        else:
            as_written = pattern.lower()
            if self._kind == PathKind.EXACT:
                as_written = as_written.removesuffix(b"/") or b"/"
            for folded in dict.fromkeys((self._folded_pieces[0], as_written)):
                yield pattern, folded, self._kind, folded != pattern

    def respell(self, reading: bytes, budget: RegexBudget | None = None) -> bytes | None:
        """Return `reading` in this spelling; None if it already is, or is another path."""
        if not reading.lower().startswith(self.start):
            return None
        if budget is not None and isinstance(self._pattern, Expression):
            budget.charge_path(self._pattern, reading)
        if path_matches(self._pattern, self._kind, reading):
            return None
        # A prefix that matches a shorter name also matches the whole path.
        is_prefix = self._kind in (PathKind.PREFIX, PathKind.BEGINNING)
        for name in (reading,) if is_prefix else _names_of(reading):
            if (respelled := self._respell_name(name, budget)) is not None:
                return respelled
        return None

    def is_named_otherwise_by(self, host_path: HostPath) -> bool:
        """Return whether a route has this path in another case, or with a final slash."""
        named_path = host_path.named_path
        # No backend keeps two pages apart by an escape alone.
        decoded = unquote_to_bytes(named_path)
        is_same_text = bool(self._pieces) and decoded.startswith(unquote_to_bytes(self._pieces[0]))
        if is_same_text and any(b"%" in text for text in (named_path, *self._pieces)):
            return False
        return self.respell(named_path) is not None

    def _respell_name(self, name: bytes, budget: RegexBudget | None) -> bytes | None:
        if isinstance(self._pattern, Expression):
            any_case = self._pattern.in_any_case()
            if budget is not None:
                budget.charge_path(any_case, name)
            if any_case.groups_in(name) is None:
                return None
            return Respelled.of(name, matches=(self._pattern,))

        decoded, text = _decoded_and_folded(name)
        if self._kind == PathKind.PATTERN:
            captures = path_patterns.wildcard_captures(self._folded_pieces, text)
        else:
            size = len(self._folded_pieces[0])
            folded = _fold(decoded[:size]) + decoded[size:]
            is_match = path_matches(self._folded_pieces[0], self._kind, folded)
            captures = [decoded[size:]] if is_match else None
        if captures is None:
            return None
        texts = (quote_from_bytes(capture, _UNESCAPED).encode() for capture in (*captures, b""))
        return b"".join(piece + text for piece, text in zip(self._pieces, texts, strict=False))


def respell_for_rule(
    rule: Sequence[RouteSpelling], reading: bytes, own_path: HostPath, budget: RegexBudget | None
) -> bytes | None:
    """Return `reading` in all spellings of a `rule`; None if that changes nothing.

    Args:
        rule: the paths that a request has to match together, such as a route's and its `also`.
        own_path: the path of the route that `reading` gets. A route for `/Admin` shows that the
            backend keeps this page apart from `/admin`.
    """
    current = reading
    expressions: list[Expression] = []
    for spelling in rule:
        respelled = spelling.respell(current, budget)
        if respelled is not None and not spelling.is_named_otherwise_by(own_path):
            current = respelled
            expressions += respelled.matches if isinstance(respelled, Respelled) else ()
    return None if current is reading else Respelled.of(current, matches=expressions)


def _names_of(path: bytes) -> Iterator[bytes]:
    """Yield `path`, and the shorter names of the page that a backend may serve for it."""
    yield path
    if len(path) > 1 and path.endswith(b"/"):
        yield path[:-1]
    if script := _find_script(path):
        yield path[: script.end()]


@lru_cache(4)  # Each rule reads the same `_names_of` a path, one rule after the other.
def _decoded_and_folded(name: bytes) -> tuple[bytes, bytes]:
    """Return `name` without escapes, and the same as patterns compare it."""
    decoded = unquote_to_bytes(name)
    return decoded, decoded if decoded.isascii() else _fold(decoded)


def _fold(text: bytes) -> bytes:
    """Return `text` in lower case, also the letters that it has in UTF-8."""
    return text.decode(errors="surrogateescape").lower().encode(errors="surrogateescape")


def _has_foreign_case(text: bytes) -> bool:
    letters = text.decode(errors="ignore")
    return any(not letter.isascii() and letter.swapcase() != letter for letter in letters)
