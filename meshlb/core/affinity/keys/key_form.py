"""Normalises the text that a sticky rule has found into its key.

This implements the options `jwt_claim`, `regex`, `ignore_case` and `shared`. Suppose a `shared`
rule keeps all clients of a chat room at one backend. `?room=a%20b` and `?room=a+b` must give one
key, or the room ends up at two backends. The opposite mistake is harmless: two rooms with one key
merely share a backend. So where applications differ in what they treat as equal, as with `+` and
`%2F`, both spellings give the same key.

Spec: protocol/spec/sealing.md.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple
from urllib.parse import unquote_to_bytes

from meshlb.core.expressions import Expression, ExpressionError, expression_of
from meshlb.core.protocols.http.jwt import claim_of
from meshlb.model import KeySource

SEARCHED_BYTES_MAX: Final = 4_096
"""How much of a text a rule's `regex` searches; a key behind that is not found.

The regexes of routes have a time limit instead, but that would let nodes find different keys in the
same request.
"""

SEARCH_WORK_MAX: Final = 1_000_000
"""The most regex instructions that one search may need at worst, which take some milliseconds. The
configuration is refused if an expression may need more.
"""

_split_at_escaped_slashes = re.compile(rb"%2[Ff]").split
_replace_pairs_and_escapes = re.compile(r"\\[^%]|\\?(%[0-9A-Fa-f]{2})").sub
r"""Substitutes percent-escapes in a regex (group 1). It also matches other backslash pairs, so that
an escaped backslash is not taken for the start of `\%20`.
"""


def check_expression(text: str) -> set[Expression]:
    """Return each form in which a rule may use the regex `text`, whatever its other options are.

    Raises:
        ExpressionError: one of them is not valid, or too slow.
    """
    forms = {
        _compile(flags + text, decode)
        for decode in (None, decode_path, decode_parameter, unquote_to_bytes)
        for flags in ("", "(?i)")
    }
    if any(form.worst_case_work(SEARCHED_BYTES_MAX) > SEARCH_WORK_MAX for form in forms):
        raise ExpressionError(
            "expected an expression that is quick for any request, but this one may take"
            " too long; write `+` in place of counts such as `{1,200}`, or divide it"
        )
    return forms


def _compile(regex: str, decode: Callable[[bytes], bytes] | None) -> Expression:
    """Compile `regex` so that an escape in it, such as `%20`, matches its decoded form."""
    if decode is None:
        return expression_of(regex)

    def decoded(match: re.Match[str]) -> str:
        if match[1]:
            return "".join(rf"\x{byte:02X}" for byte in decode(match[1].encode()))
        return match[0]  # Another backslash pair, which stays as it is.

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
    """The steps from a text to its key: read its claim, decode it, search it, and fold its case.

    Attributes:
        is_verbatim: whether none of the steps applies, so that the text itself is the key.
        selects_part: whether the key is only a part of the text, which many texts have in common.
    """

    __slots__ = (
        "_decode",
        "_expression",
        "_ignores_case",
        "_jwt_claim",
        "is_verbatim",
        "selects_part",
    )

    def __init__(
        self,
        decode: Callable[[bytes], bytes] | None,
        regex: str | None,
        *,
        ignores_case: bool,
        jwt_claim: str = "",
    ) -> None:
        self._decode = decode
        self._ignores_case = ignores_case
        flags = "(?i)" if ignores_case else ""
        self._expression = _compile(flags + regex, decode) if regex else None
        self._jwt_claim = jwt_claim
        self.selects_part = bool(regex or jwt_claim)
        self.is_verbatim = not (decode or self.selects_part or ignores_case)

    def key_in(self, text: bytes) -> bytes:
        """Return the key in a whole path, field or parameter; it is empty if there is none."""
        if self.is_verbatim:
            return text
        if self._jwt_claim:
            text = claim_of(text, self._jwt_claim)
        if self._expression is None:
            return self.normalize(text)
        if self._decode is not None:
            # Decode only enough for the search, even if each byte is percent-encoded.
            text = self._decode(text[: len(b"%00") * (SEARCHED_BYTES_MAX + 1)])
        spans = self._expression.search(text, 0, min(len(text), SEARCHED_BYTES_MAX))
        # The key is the first group, or the whole match if the regex has no groups.
        start, end = spans[min(self._expression.groups, 1)]
        return self._fold(text[start:end])

    def normalize(self, key: bytes) -> bytes:
        """Return the form in which any spelling of `key` is hashed; no part is selected."""
        return self._fold(key if self._decode is None else self._decode(key))

    def _fold(self, key: bytes) -> bytes:
        # `%2F` stayed encoded for the regex, but in the key it equals a slash.
        if self._decode is decode_path:
            key = key.replace(b"%2F", b"/")
        return _fold_case(key) if self._ignores_case else key


class NameForm(NamedTuple):
    """The form in which the name of a room is hashed.

    `by` and `name` are the source and the name of a rule. If several rules of a pool find rooms,
    all normally hash in the form of the first, so that a room has one key; see `room_names`.
    """

    by: KeySource
    name: str
    ignores_case: bool
    plus_is_space: bool
    """Whether `+` and a space count as the same character, as in a query."""

    def hash_inputs(self, key: bytes) -> tuple[KeySource, str, bytes]:
        """Return the source, the name and the value to hash for a key that any rule has found."""
        if self.plus_is_space:
            key = key.replace(b" ", b"+") if self.by is KeySource.QUERY else key.replace(b"+", b" ")
        return self.by, self.name, _fold_case(key) if self.ignores_case else key


def _fold_case(key: bytes) -> bytes:
    return key.decode(errors="surrogateescape").casefold().encode(errors="surrogateescape")
