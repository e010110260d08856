"""Removes secrets from a configuration before it appears in a log, a response or a report.

Everything is removed that is not known to be harmless: a value stays if its kind is public, and an
address keeps its host, its path and the names of its parameters.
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

_logins = re.compile(r"(?<=://)[^/\s\"']*@")
_queries = re.compile(r"(?<=\S)[?#][^\s\"'?#]+")
_is_placeholder = re.compile(r"\{[a-z_]+\}").fullmatch
_parts = re.compile(r"[^\s\"'?#&=,;/]+").findall


def redact(text: str) -> str:
    """Return `text` without the logins and parameter values of the addresses in it."""
    return _queries.sub(_without_values, _logins.sub("…@", text))


def _without_values(query: re.Match[str]) -> str:
    pairs = [pair.partition("=") for pair in query[0][1:].split("&")]
    redacted = [
        name + sign + (value if _is_placeholder(value) else "…") if sign else "…"
        for name, sign, value in pairs
    ]
    return query[0][0] + "&".join(redacted)


def redact_settings(document: Any, directory: Path, option_path: OptionPath = ()) -> Any:
    """Return a parsed TOML configuration with `LEFT_OUT` in place of everything private.

    Names remain, including those of header fields. Relative paths start at `directory`.
    """
    option = paths.at(Settings, option_path)
    is_one = (
        isinstance(option, ValueKind)
        and option.is_public
        and not paths.many_at(Settings, option_path)
    )
    if is_one and _is_allowed(option, document, directory):
        return redact(document) if isinstance(document, str) else document
    if isinstance(document, Mapping):
        return {
            name: redact_settings(each, directory, (*option_path, name))
            for name, each in document.items()
        }
    if isinstance(document, list):
        return [
            redact_settings(each, directory, (*option_path, n)) for n, each in enumerate(document)
        ]
    return LEFT_OUT


def _is_allowed(kind: ValueKind, value: object, directory: Path) -> bool:
    """Return whether `value` is allowed; one that is not may be anything, even a secret."""
    try:
        kind.read(value, directory)
    except ValueError:
        return False
    return True


def redacted_parts(document: Any, shown: Any) -> set[str]:
    """Return the parts of texts that `redact_settings` has removed, to find them elsewhere."""
    present, allowed = (set(_parts("\n".join(paths.texts(each)))) for each in (document, shown))
    return {part for part in present - allowed if len(part) >= HIDDEN_CHARACTERS_MIN}
