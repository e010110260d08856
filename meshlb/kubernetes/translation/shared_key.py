"""Reads `meshlb.io/shared-key`, which sends all clients with one key (a chat room) to one pod.

Its value is a sticky rule as an inline TOML table without braces: `by = "query", name = "room"`.
"""

import tomllib
from typing import Final

from meshlb.config.schema import PoolSettings
from meshlb.core.affinity.session_key import SOURCES
from meshlb.kubernetes.translation.annotations import SHARED_KEY, Annotations
from meshlb.kubernetes.translation.objects import Options, fault_of

CHARACTERS_MAX: Final = 256
"""The longest value, which also bounds its nesting and its expression. A longer one is noted."""

_OPTIONS: Final = ("name", "regex", "ignore_case", "ttl")
_EXPECTED: Final = (
    f'expected up to {CHARACTERS_MAX} characters such as `by = "query", name = "room"`: `by` is '
    f"url-path, query or header, and the other options are {', '.join(_OPTIONS)}"
)


def shared_rule(asked: Annotations) -> Options | None:
    """Return the rule that an object asks for; None if it has no valid one."""
    if not (text := asked.text(SHARED_KEY)):
        return None
    try:
        rule = tomllib.loads(f"rule = {{{text}}}")["rule"] if len(text) <= CHARACTERS_MAX else {}
    except tomllib.TOMLDecodeError:
        rule = {}
    if fault := _fault_in(rule):
        asked.note(SHARED_KEY, f"{fault}; ignored")
        return None
    return {**rule, "shared": True}


def _fault_in(rule: Options) -> str:
    if rule.get("by") not in ("url-path", "query", "header") or rule.keys() - {"by", *_OPTIONS}:
        return _EXPECTED
    for option in _OPTIONS:
        if option in rule and (fault := fault_of(PoolSettings, f"sticky.*.{option}", rule[option])):
            return f"`{option}`: {fault}"
    if (names := SOURCES[rule["by"]].names) is None:
        return "expected no `name` for a path" if "name" in rule else ""
    return "" if "name" in rule and names.allow(rule["name"]) else "expected a valid `name`"
