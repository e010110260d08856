"""Turns validation errors into messages of the form `OPTION = VALUE: expected …`, and sorts them.

The option's `ValueKind` describes the allowed values. A value that may be a secret is never shown.
"""

__lazy_modules__ = ["meshlb.config.faults", "meshlb.config.faults.corrections"]

import difflib
import re
import unicodedata
from collections.abc import Iterable, Mapping
from typing import Any

from pydantic_core import ErrorDetails

from meshlb.config import paths
from meshlb.config.faults import placement
from meshlb.config.faults.corrections import as_table, corrected, in_milliseconds, with_wildcard
from meshlb.config.paths import OptionPath
from meshlb.config.redaction import redact
from meshlb.config.schema import LABEL, Settings, Table
from meshlb.config.values.kinds import FAULTY_ENTRY, FAULTY_PART, SECRET, ValueKind

SHOWN_CHARACTERS_MAX = 80
"""The most characters of a wrong value that an error message shows."""

TYPO_SIMILARITY = 0.75
"""How similar an unknown key must be to an option, from 0 to 1, to pass for a typo of it.

`nmae` and `name` reach this. Below it are other words, such as `port` and `parent`.
"""


def nearest(word: str, known: list[str], *, similarity: float = 0.6) -> str:
    """Return the known word most similar to `word`; empty if there is no similar one."""
    return next(iter(difflib.get_close_matches(word, known, n=1, cutoff=similarity)), "")


def in_order(messages: list[str]) -> list[str]:
    """Sort error messages into the order of the schema's tables, and then by their option."""
    tables = paths.known_keys(Settings)

    def rank(message: str) -> tuple[int, str]:
        table = re.match(r"[a-z]*", message)
        assert table is not None
        is_known = table[0] in tables
        return (tables.index(table[0]) if is_known else len(tables), message.partition(":")[0])

    return sorted(messages, key=rank)


def _escape_lookalikes(text: str) -> str:
    """Escape invisible characters, and letters of other alphabets that may pass for ASCII."""

    def escaped(match: re.Match[str]) -> str:
        character = match[0]
        around = text[max(0, match.start() - 1) : match.end() + 1]
        is_latin = unicodedata.name(character, "").startswith("LATIN")
        # A letter of another alphabet is suspicious only next to an ASCII letter.
        if character.isalpha() and (is_latin or not re.search("[A-Za-z]", around)):
            return character
        # TOML has no `\x` escapes.
        return character.encode("unicode_escape").decode().replace("\\x", "\\u00")

    # The pattern matches a backslash, and everything that is not printable ASCII.
    return re.sub(r"[^ -\[\]-~]", escaped, text)


def show_value(value: object) -> str:
    """Format a value as in TOML; for a table or a list, return just "a table" or "a list"."""
    match value:
        case bool():
            return str(value).lower()
        case str():
            value = redact(value)
            shortened = value if len(value) <= SHOWN_CHARACTERS_MAX else value[:77] + "…"
            return '"' + _escape_lookalikes(shortened) + '"'
        case Mapping():
            return "a table"
        case list():
            return "a list"
        case _:
            return str(value)


def from_error(details: ErrorDetails) -> str:
    """Return the message for one validation error of pydantic."""
    option_path: OptionPath = details["loc"]
    if details["type"] == "extra_forbidden":
        return _unknown_key_message(option_path, details["input"])
    # With "[key]", pydantic marks an error in the name of a table, such as that of a pool.
    if option_path[-1] == "[key]":
        return f"{paths.show(option_path[:-1])}: expected a name of {LABEL.allowed}"
    where = paths.show(option_path)
    if details["type"] == "missing":
        return f"{where}: required: {_describe_allowed(option_path)}"
    # With these two types, the `ValueKind` has worded the error itself.
    if details["type"] == FAULTY_PART:
        return f"{where}: {details['msg']}"
    if details["type"] == FAULTY_ENTRY:
        return f"{where}{details['msg']}"

    # The wrong value is quoted only if it cannot be a secret.
    raw = details["input"]
    kind = paths.at(Settings, option_path)
    if (
        isinstance(kind, ValueKind)
        and not kind.is_public
        and (kind is SECRET or isinstance(raw, (str, list)))
    ):
        return f"{where}: expected {_describe_allowed(option_path)}"
    if option_path[0] == "webhook" and "://" in str(raw):  # Even the path of its URLs is secret.
        return f"{where}: expected {_describe_allowed(option_path)}"
    return _wrong_value_message(option_path, raw)


def _wrong_value_message(option_path: OptionPath, raw: Any) -> str:
    where = paths.show(option_path)
    setting = f"{where} = {show_value(raw)}"
    # "Expected true or false" would lead to a valid file without stickiness.
    if advice := placement.for_misplaced_rules(option_path, raw):
        return f"{setting}: a backend has only the switch `sticky = false`; {advice}"
    expected = f"expected {_describe_allowed(option_path)}"
    if correction := _correction_hint(option_path, raw):
        return f"{setting}: {expected}{correction}"

    if _is_table(option_path):
        if isinstance(raw, str):  # It may have been meant for a secret option in that table.
            setting = where
        # `tls = true` needs an example of the table, but `tls = false` asks for none.
        # In `[pool]` without a name, the key has been taken for the pool's name.
        if raw is not False and option_path[:-1] != ("pool",):
            advice = placement.for_foreign_word(str(option_path[-1]), option_path)
    elif option_path[-1] == "balance":
        advice = placement.for_foreign_word(str(raw), option_path)
    return f"{setting}: {expected}; {advice}" if advice else f"{setting}: {expected}"


def combined(found: list[str], errors: Iterable[ErrorDetails]) -> list[str]:
    """Return the messages in `found` and those for pydantic's `errors`, without follow-up errors.

    For example, if there is a string in place of a table, the options that the table lacks are not
    reported separately.
    """
    details = list(errors)
    # The beginnings of the option paths below each table that has a wrong type.
    invalid_table_prefixes = tuple(
        paths.show(error["loc"]) + separator
        for error in details
        if error["type"] != "missing" and _is_table(error["loc"])
        for separator in ".["
    )
    return [
        *(message for message in found if not message.startswith(invalid_table_prefixes)),
        *(from_error(error) for error in details if not _is_reported(error, found)),
        *(
            f"{paths.show(inner_path)}: {advice}"
            for error in details
            if error["type"] == "extra_forbidden" and not _is_reported(error, found)
            for inner_path, advice in placement.for_keys_inside(error["loc"], error["input"])
        ),
    ]


def _is_reported(error: ErrorDetails, found: list[str]) -> bool:
    """Return whether `error` is a missing or removed option about which `found` has advice."""
    location = error["loc"]
    if error["type"] == "extra_forbidden":
        return any(message.startswith(f"{paths.show(location)}: removed;") for message in found)
    return error["type"] == "missing" and any(
        message.startswith(f"{paths.show(location[:-1])}: has no `{location[-1]}`")
        for message in found
    )


def _is_table(option_path: OptionPath) -> bool:
    option = paths.at(Settings, option_path)
    return isinstance(option, type) and issubclass(option, Table)


def _is_timeout(option_path: OptionPath) -> bool:
    """Return whether an option is a time-out, or the wait between two health checks.

    People write those in milliseconds, but a lifetime such as `ttl` in seconds.
    """
    key = str(option_path[-1])
    return key.endswith("timeout") or key == "interval" or option_path[-2:-1] == ("timeouts",)


def _correction_hint(option_path: OptionPath, raw: Any) -> str:
    """Return a hint to append to an error, such as `; write ttl = "30s"`, or else ""."""
    kind: Any = paths.at(Settings, option_path)
    if _is_table(option_path):
        *_, key = [part for part in option_path if isinstance(part, str)]
        is_list = paths.collection_kind_at(Settings, option_path) == "list"
        # The number is for an invented name, such as "backend-2".
        number = option_path[-1] + 1 if isinstance(option_path[-1], int) else 1
        table = as_table(kind, raw, name=f"{key}-{number}")
        if not table or len(option_path) < len(("pool", "app", "backend")):
            return ""  # Top-level tables need more than one value.
        return f"; write {key} = [{table}]" if is_list else f"; write {table}"

    if not isinstance(kind, ValueKind):
        return ""
    if option_path[-1] == "bind" and (wildcard := with_wildcard(kind, raw)):
        return f'; for all IPv4 addresses write bind = "{wildcard}"'
    corrected_value = corrected(
        kind, raw, is_list=paths.collection_kind_at(Settings, option_path) == "list"
    )
    needs_quotes = kind.is_text and not isinstance(raw, (str, list, Mapping))
    if _is_timeout(option_path) and (milliseconds := in_milliseconds(kind, raw)):
        seconds = f', or "{corrected_value}" for seconds' if corrected_value else ""
        return f'; add the unit: "{milliseconds}" for milliseconds as in HAProxy{seconds}'
    if corrected_value is None:
        return "; put it in quotes" if needs_quotes else ""
    *_, last_part = option_path
    value_text = (
        f"[{show_value(corrected_value[0])}]"
        if isinstance(corrected_value, list)
        else show_value(corrected_value)
    )
    quotes_hint = ", in quotes" if needs_quotes else ""
    # An item of a list has no key to show.
    suggestion = value_text if isinstance(last_part, int) else f"{last_part} = {value_text}"
    return f"; write {suggestion}{quotes_hint}"


def _unknown_key_message(option_path: OptionPath, raw: object) -> str:
    """Return the message for an unknown key, without its value, which might be a secret."""
    if option_path[-1] == "include":
        return (
            f"{paths.show(option_path)}: move `include` to the top of the main file, "
            "above all tables"
        )
    table = paths.at(Settings, option_path[:-1]) if len(option_path) > 1 else Settings
    known_keys = paths.known_keys(table)
    similar_key = nearest(str(option_path[-1]).lower(), known_keys, similarity=TYPO_SIMILARITY)
    # A word that is known elsewhere is no typo, however similar an option of this table is.
    if advice := placement.for_unknown_key(option_path, raw):
        hint = advice
    elif similar_key:
        hint = f'did you mean "{similar_key}"?'
    else:
        hint = "expected one of: " + ", ".join(known_keys)
    return f"{paths.show(option_path)}: unknown key; {hint}"


def _describe_allowed(option_path: OptionPath) -> str:
    """Describe what the schema allows at `option_path`, to follow the word "expected"."""
    collection = paths.collection_kind_at(Settings, option_path)
    option: Any = paths.at(Settings, option_path)
    if collection == "list":
        if isinstance(option, ValueKind):
            return f"a list, each {option.allowed}"
        return f"a list of tables, [[{_toml_header(option_path)}]]"
    if collection == "map":
        return f"tables with a name, [{_toml_header(option_path)}.NAME]"
    if isinstance(option, ValueKind):
        return option.allowed
    *parent_path, key = option_path
    if isinstance(key, int):
        return f"a table, [[{_toml_header(option_path)}]]"
    # The name was probably forgotten, as in `[pool]` with `sticky` directly inside it.
    if paths.collection_kind_at(Settings, tuple(parent_path)) == "map" and key in paths.known_keys(
        option
    ):
        return (
            f"a table with a name, [{_toml_header(tuple(parent_path))}.NAME],"
            f" with `{key}` inside it"
        )
    return f"a table, [{_toml_header(option_path)}]"


def _toml_header(option_path: OptionPath) -> str:
    """Return the table header for an option path: without indices, as in TOML."""
    return paths.show(tuple(part for part in option_path if isinstance(part, str)))
