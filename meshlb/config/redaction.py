"""Removes secrets from a configuration before it appears in a log, a response or a report.

Everything is removed that is not known to be harmless. A value stays only if its `ValueKind` is
marked as public. A URL keeps its host, its path and the names of its parameters, so
`https://user:pw@host/a?key=1` becomes `https://…@host/a?key=…`.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from meshlb.config import paths
from meshlb.config.paths import OptionPath
from meshlb.config.schema import Settings
from meshlb.config.values.kinds import ValueKind

LEFT_OUT: Final = "(left out)"

HIDDEN_CHARACTERS_MIN: Final = 6
"""The shortest piece of a redacted value to search for elsewhere; shorter ones are common words."""

_url_userinfo = re.compile(r"(?<=://)[^/\s\"]*@")
# A URL may contain an apostrophe, so only one at the end of a word is taken for a closing quote.
_query_or_fragment = re.compile(r"(?<=\S)[?#](?:[^\s\"'?#]|'(?![,.:;)\]}]*(?:[\s\"]|\Z)))+")
_is_placeholder = re.compile(r"\{[a-z_]+\}").fullmatch
_split_into_words = re.compile(r"[^\s\"'?#&=,;/]+").findall


def redact(text: str) -> str:
    """Return `text` without the user names, passwords and parameter values of the URLs in it."""
    return _query_or_fragment.sub(_without_values, _url_userinfo.sub("…@", text))


def _without_values(query: re.Match[str]) -> str:
    """Redact a query or a fragment. Parameter names stay, and so do placeholders like `{host}`."""
    # `query[0]` is the whole match, which begins with "?" or "#".
    pairs = [pair.partition("=") for pair in query[0][1:].split("&")]
    redacted = [
        name + equals + (value if _is_placeholder(value) else "…") if equals else "…"
        for name, equals, value in pairs
    ]
    return query[0][0] + "&".join(redacted)


def redact_settings(document: Any, directory: Path, option_path: OptionPath = ()) -> Any:
    """Return a parsed TOML configuration with `LEFT_OUT` in place of everything private.

    Names remain, including those of header fields. Relative paths start at `directory`.
    """
    kind = paths.at(Settings, option_path)
    is_public_value = (
        isinstance(kind, ValueKind)
        and kind.is_public
        and not paths.collection_kind_at(Settings, option_path)
    )
    if is_public_value and _is_valid(kind, document, directory):
        return redact(document) if isinstance(document, str) else document
    # A table or a list is redacted item by item. Any other value is private, unknown or invalid.
    if isinstance(document, Mapping):
        return {
            name: redact_settings(item, directory, (*option_path, name))
            for name, item in document.items()
        }
    if isinstance(document, list):
        return [
            redact_settings(item, directory, (*option_path, index))
            for index, item in enumerate(document)
        ]
    return LEFT_OUT


def _is_valid(kind: ValueKind, value: object, directory: Path) -> bool:
    """Return whether `value` is valid; an invalid value may be anything, even a secret."""
    try:
        kind.read(value, directory)
    except ValueError:
        return False
    return True


def redacted_parts(document: Any, redacted: Any) -> set[str]:
    """Return the words that `redact_settings` has removed, so that they can be found elsewhere.

    `document` is the original configuration, and `redacted` is its redacted form.
    """
    original_words, remaining_words = (
        set(_split_into_words("\n".join(paths.texts(version)))) for version in (document, redacted)
    )
    return {word for word in original_words - remaining_words if len(word) >= HIDDEN_CHARACTERS_MIN}
