"""Finds the values of a pool's sticky cookies in a text that an operator has copied from a browser.

The text is `NAME=value`, or a whole `Cookie` or `Set-Cookie` line. Only cookies that a sticky rule
names are taken, so a key that merely contains `=`, as base64 does, is never cut in two.
"""

import re
from collections.abc import Iterable, Iterator
from urllib.parse import quote, unquote

from meshlb.core.affinity.keys.key_kinds import KeyCarrier
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.protocols.http.request import SUFFIX_SEPARATOR, without_secure_prefix

_FIELD_NAME = re.compile(r"\A\s*(?:set-)?cookie\s*:", re.IGNORECASE)


def cookie_values(text: str, rules: Iterable[KeyRule]) -> Iterator[str]:
    """Yield what the client may have sent as a sticky cookie, in the order of the `rules`."""
    pairs = [pair.partition("=") for pair in _FIELD_NAME.sub("", text).split(";")]
    for rule in rules:
        if rule.kind.carrier in (KeyCarrier.COOKIE, KeyCarrier.LB_COOKIE):
            for name, _, value in pairs:
                if _is_name_of(rule, name.strip()):
                    yield from filter(None, _spellings(value.strip()))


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
