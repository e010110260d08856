"""Finds the session keys of a pool in a text that an operator has copied from a browser or a log.

The text is a key with spaces or quotes around it, `NAME=value`, a whole header line, or a URL. Only
the parts that a sticky rule names are taken, so a key that merely contains `=`, as base64 does, is
never cut in two.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple
from urllib.parse import quote, unquote

from meshlb.core.affinity.keys.key_kinds import KeyCarrier
from meshlb.core.affinity.keys.session_key import KeyRule, key_in_target
from meshlb.core.protocols.http.request import SUFFIX_SEPARATOR, without_secure_prefix

_FIELD_NAME = re.compile(r"\A\s*(?:set-)?cookie\s*:", re.IGNORECASE)
_URL = re.compile(r"(?:(?:https?|wss?)://[^/?#]*|(?=/))(?P<target>[^#]*)", re.IGNORECASE)
_PADDING = re.compile(r"\A[\s\u200b\ufeff]+|(?<![\s\u200b\ufeff])[\s\u200b\ufeff]+\Z")
"""Matches the white space at both ends, with the invisible characters that web pages add."""


class PastedKey(NamedTuple):
    """One reading of a text: a key, and the rule whose name or place it had there, if any."""

    text: str
    rule: KeyRule | None = None

    def is_key_of(self, rule: KeyRule) -> bool:
        """Return whether `rule` may have pinned this key; `?room=42` is not the user `42`."""
        if self.rule is None:
            return True
        if self.rule.names_rooms and rule.names_rooms:
            return True  # A room has one key under all rules.
        return (self.rule.by, self.rule.token) == (rule.by, rule.token)


def possible_keys(text: str, rules: Sequence[KeyRule]) -> Iterator[PastedKey]:
    """Yield the keys that `text` may stand for, beginning with the most literal reading."""
    yield PastedKey(text)
    text = _PADDING.sub("", text)
    yield from map(PastedKey, filter(None, (text, text.strip("\"'"))))
    yield from cookie_values(text, rules)

    url = _URL.match(text)
    name, _, value = text.partition(":")
    for rule in rules:
        if rule.kind.carrier is KeyCarrier.TARGET:
            # A lone `NAME=value` is read as a query.
            target = "/" + url["target"].removeprefix("/") if url else f"/?{text}"
            if url or rule.name:
                key = key_in_target(rule, target.encode(errors="surrogateescape"))
                yield from _as_typed(key, rule)
        elif rule.kind.carrier is KeyCarrier.FIELD and name.lower() == rule.name.lower():
            key = rule.form.key_in(value.strip().encode(errors="surrogateescape"))
            yield from _as_typed(key, rule)


def _as_typed(key: bytes, rule: KeyRule) -> Iterator[PastedKey]:
    """Yield the `key` that `rule` has found, unless it is empty, as an operator would type it."""
    if rule.form.normalize(key) != key:
        key = key.replace(b"%", b"%25")  # The lookup would decode it a second time.
    if key:
        yield PastedKey(key.decode(errors="surrogateescape"), rule)


def cookie_values(text: str, rules: Iterable[KeyRule]) -> Iterator[PastedKey]:
    """Yield what the client may have sent as a sticky cookie, in the order of the `rules`."""
    pairs = [pair.partition("=") for pair in _FIELD_NAME.sub("", text).split(";")]
    for rule in rules:
        if rule.kind.carrier in (KeyCarrier.COOKIE, KeyCarrier.LB_COOKIE):
            for name, _, value in pairs:
                if _is_name_of(rule, name.strip()):
                    for spelling in filter(None, _spellings(value.strip())):
                        yield PastedKey(spelling, rule)


def _is_name_of(rule: KeyRule, name: str) -> bool:
    """Return whether `name` is the rule's cookie; that of meshlb may be `NAME+POOL+http`."""
    if name == rule.name or rule.kind.carrier is not KeyCarrier.LB_COOKIE:
        return name == rule.name
    own_name = rule.name.encode()
    beginnings = (each + SUFFIX_SEPARATOR for each in (own_name, without_secure_prefix(own_name)))
    return name.encode(errors="surrogateescape").startswith(tuple(beginnings))


def _spellings(value: str) -> Iterable[str]:
    """Return `value` first, and then the forms that a browser or a log may have turned into it.

    A node hashes a cookie byte for byte, but tools add or remove its quotes and percent escapes.
    """
    bare = value.removeprefix('"').removesuffix('"')
    escaped = quote(bare, safe="", errors="surrogateescape")
    unescaped = unquote(bare, errors="surrogateescape")
    return dict.fromkeys((value, bare, f'"{bare}"', escaped, unescaped))
