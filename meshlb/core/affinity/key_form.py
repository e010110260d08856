"""Turns the text that a sticky rule has found into its key: `regex`, `ignore_case` and `shared`.

Suppose a `shared` rule keeps all clients of a chat room at one backend. `?room=a%20b` and
`?room=a+b` must give one key, or the room splits. Two rooms with one key merely share a backend. So
where applications differ, as on `+` and `%2F`, both spellings give the same key.

Spec: protocol/spec/sealing.md.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from meshlb.core.expressions import Expression, ExpressionError, expression_of
from meshlb.model import KeySource

SEARCHED_BYTES_MAX: Final = 4_096
"""How much of a text a rule's expression searches; a key behind that is not found.

A limit on time, as routes have it, would let nodes find different keys in the same request.
"""

SEARCH_WORK_MAX: Final = 1_000_000
"""The most instructions that such a search may need at worst, which take some milliseconds. The
configuration is refused if an expression may need more."""

_split_at_escaped_slashes = re.compile(rb"%2[Ff]").split
_replace_pairs_and_escapes = re.compile(r"\\[^%]|\\?(%[0-9A-Fa-f]{2})").sub


def check_expression(text: str) -> None:
    """Raise `ExpressionError` unless a rule can use `text`, whatever its other options are."""
    for decode in (None, decode_path, decode_parameter, unquote_to_bytes):
        for flags in ("", "(?i)"):
            if _compile(flags + text, decode).most_work(SEARCHED_BYTES_MAX) > SEARCH_WORK_MAX:
                raise ExpressionError(
                    "expected an expression that is quick for any request, but this one may take"
                    " too long; write `+` in place of counts such as `{1,200}`, or divide it"
                )


def _compile(regex: str, decode: Callable[[bytes], bytes] | None) -> Expression:
    """Compile `regex` so that an escape in it, such as `%20`, matches its decoded form."""
    if decode is None:
        return expression_of(regex)

    def decoded(found: re.Match[str]) -> str:
        return "".join(rf"\x{it:02X}" for it in decode(found[1].encode())) if found[1] else found[0]

    return expression_of(_replace_pairs_and_escapes(decoded, regex))


def decode_parameter(text: bytes) -> bytes:
    """Decode the value of a query parameter; a space becomes `+`, which may stand for one."""
    return unquote_to_bytes(text).replace(b" ", b"+")


def decode_path(text: bytes) -> bytes:
    """Decode a path, except for `%2F`, which separates no segments."""
    if b"%" not in text:
        return text
    return b"%2F".join(map(unquote_to_bytes, _split_at_escaped_slashes(text)))


class KeyForm:
    """The steps from a text to its key: decode it, search it, and fold its letter case."""

    __slots__ = ("_decode", "_expression", "_ignores_case", "is_verbatim")

    def __init__(
        self, decode: Callable[[bytes], bytes] | None, regex: str | None, *, ignores_case: bool
    ) -> None:
        self._decode = decode
        self._ignores_case = ignores_case
        self._expression = _compile("(?i)" * ignores_case + regex, decode) if regex else None
        self.is_verbatim = not (decode or regex or ignores_case)

    def key_in(self, text: bytes) -> bytes:
        """Return the key in a whole path, field or parameter; it is empty if there is none."""
        if self.is_verbatim:
            return text
        if self._expression is None:
            return self.normalize(text)
        if self._decode is not None:
            text = self._decode(text[: len(b"%00") * (SEARCHED_BYTES_MAX + 1)])
        spans = self._expression.search(text, 0, min(len(text), SEARCHED_BYTES_MAX))
        start, end = spans[min(self._expression.groups, 1)]
        return self._fold(text[start:end])

    def normalize(self, key: bytes) -> bytes:
        """Return the form in which any spelling of `key` is hashed; `regex` is not applied."""
        return self._fold(key if self._decode is None else self._decode(key))

    def _fold(self, key: bytes) -> bytes:
        if self._decode is decode_path:
            key = key.replace(b"%2F", b"/")
        return _fold_case(key) if self._ignores_case else key


class NameForm(NamedTuple):
    """How the name of a room is hashed; see `room_names`."""

    by: KeySource
    name: str
    ignores_case: bool
    joins_plus: bool
    """Whether `+` and a space are the same, as in a query."""

    def parts(self, key: bytes) -> tuple[KeySource, str, bytes]:
        """Return the source, the name and the value to hash for a key that any rule has found."""
        if self.joins_plus:
            key = key.replace(b" ", b"+") if self.by is KeySource.QUERY else key.replace(b"+", b" ")
        return self.by, self.name, _fold_case(key) if self.ignores_case else key


def _fold_case(key: bytes) -> bytes:
    return key.decode(errors="surrogateescape").casefold().encode(errors="surrogateescape")
