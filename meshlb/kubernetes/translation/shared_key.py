"""Reads `meshlb.io/shared-key`, which sends all clients with one key (a chat room) to one pod.

Its value is a sticky rule as an inline TOML table without braces: `by = "query", name = "room"`. It
may also set the pool's `balance`. The default is rendezvous hashing with a long `ttl`: pods keep
closed documents in memory, so a document that is reopened must return to its pod.
"""

import tomllib
from typing import Final

from meshlb.config.schema import PoolSettings
from meshlb.core.affinity.keys.key_kinds import KINDS
from meshlb.kubernetes.translation.annotations import SHARED_KEY, Annotations
from meshlb.kubernetes.translation.objects import Options, schema_error

CHARACTERS_MAX: Final = 256
"""The longest value of the annotation; a longer one is ignored with a warning.

This also bounds the nesting depth of its TOML, and the size of its regular expression.
"""

_RULE_OPTIONS: Final = ("name", "regex", "ignore_case", "ttl", "save_time", "finish_time")
_SYNTAX_ADVICE: Final = (
    f'expected up to {CHARACTERS_MAX} characters such as `by = "query", name = "room"`: `by` is '
    f"url-path, query or header, and the other options are {', '.join(_RULE_OPTIONS)}, balance"
)


def shared_key_pool_options(annotations: Annotations) -> Options | None:
    """Return the pool options for `meshlb.io/shared-key`; None if it is missing or invalid."""
    if not (text := annotations.text(SHARED_KEY)):
        return None
    try:
        rule = tomllib.loads(f"rule = {{{text}}}")["rule"] if len(text) <= CHARACTERS_MAX else {}
    except tomllib.TOMLDecodeError:
        rule = {}  # An empty rule is reported as invalid below.
    balance = rule.pop("balance", "rendezvous")
    if fault := _fault_in(rule):
        annotations.warn(SHARED_KEY, f"{fault}; ignored")
        return None
    if balance not in ("rendezvous", "least-sessions"):
        annotations.warn(
            SHARED_KEY, "`balance`: expected rendezvous or least-sessions; using rendezvous"
        )
        balance = "rendezvous"
    if balance == "rendezvous":
        rule.setdefault("ttl", "1d")
    return {"sticky": [{**rule, "shared": True}], "balance": balance}


def _fault_in(rule: Options) -> str:
    """Return what is wrong with a sticky rule; empty if it is valid."""
    # `by` says where a request has its key.
    if rule.get("by") not in ("url-path", "query", "header") or rule.keys() - {
        "by",
        *_RULE_OPTIONS,
    }:
        return _SYNTAX_ADVICE
    for option in _RULE_OPTIONS:
        if option in rule and (
            fault := schema_error(PoolSettings, f"sticky.*.{option}", rule[option])
        ):
            return f"`{option}`: {fault}"

    # A header or a query parameter needs a name, whereas the path has none.
    name_syntax = KINDS[rule["by"]].name_syntax
    if name_syntax is None:
        return "expected no `name` for a path" if "name" in rule else ""
    return (
        "" if "name" in rule and name_syntax.is_valid(rule["name"]) else "expected a valid `name`"
    )
