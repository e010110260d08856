"""Writes a draft as the text of a meshlb configuration file, in TOML.

The schema determines the order of the options, their units and ranges, and the defaults, which are
left out. Text from the old file is escaped, so it cannot break out of a string or comment.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from pydantic_core import PydanticUndefined

from meshlb.config import paths
from meshlb.config.schema import HealthSettings, ListenerSettings, PoolSettings
from meshlb.config.schema.table import Table
from meshlb.config.values.kinds import ValueKind
from meshlb.foreign_syntax.source import SourceLine, printable
from meshlb.migration.draft import HASHED_TTL_S, Draft, ListenerDraft, PoolDraft, Row
from meshlb.migration.value_ranges import nearest_allowed

_BARE_KEY: Final = re.compile(r"[A-Za-z0-9_-]+", re.ASCII)
_ESCAPES: Final = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\t": "\\t"}


def render(draft: Draft, *, source: str) -> str:
    """Return the text of the new file; `source` is the name of the old one."""
    blocks = [
        f"# From {printable(source)}, by `meshlb import`.\n"
        "# With [node] and [cluster] in front of it several nodes share their sessions.\n"
        # "There" is the `[cluster]` table that the user has to add.
        + "".join(f"# There: {line}\n" for line in cluster_options(draft))
        # These are the serious notes, such as those on lost routes and access rules.
        + "".join(f"# {line}\n" for line in draft.notes.urgent())
    ]
    blocks += [
        "".join(f"{line}\n" for line in _listener_lines(listener)) for listener in draft.listeners
    ]
    blocks += ["".join(f"{line}\n" for line in _pool_lines(pool)) for pool in draft.pools.values()]
    return "\n".join(blocks)


def cluster_options(draft: Draft) -> Iterator[str]:
    """Yield the options of `[cluster]` for floating addresses and the machines that share them."""
    if draft.addresses:
        yield f"addresses = {_toml_value(None, [*draft.addresses])}"
    if not draft.preempt:
        yield "preempt = false"
    if draft.members:
        yield f"join = {_toml_value(None, [*draft.members])}"


def _listener_lines(listener: ListenerDraft) -> Iterator[str]:
    """Yield the lines of a `[[listener]]` table, commented out if a file for it is missing."""
    options = {"name": listener.name, "bind": str(listener.bind), **listener.options}
    if listener.routes:
        options["routes"] = listener.routes
    yield _origin_comment(listener)
    if listener.waits_for:
        yield f"# This listener needs {listener.waits_for}: then remove the `#` from these lines."

    # A listener that is not for HTTP fails closed by listing every address in `not_from`.
    refusal_lines = []
    # `closed_by` has the lines of access rules that could not be converted.
    if listener.closed_by:
        own_networks = [f"    {_toml_string(network)}," for network in options.pop("not_from", ())]
        everybody = [_closed_comment(listener.closed_by), '    "0.0.0.0/0", "::/0",']
        refusal_lines = ["not_from = [", *everybody, *own_networks, "]"]

    for line in ("[[listener]]", *_option_lines(ListenerSettings, options), *refusal_lines):
        yield f"# {line}" if listener.waits_for else line


def _closed_comment(rule_lines: Sequence[SourceLine]) -> str:
    """Return the comment above a refusal that stands in for lost access rules."""
    positions = ", ".join(f"{Path(rule.file).name}:{rule.line}" for rule in sorted(set(rule_lines)))
    return (
        f"    # CLOSED NOW: replace the rule of {printable(positions)}, then remove the next line."
    )


def _pool_lines(pool: PoolDraft) -> Iterator[str]:
    yield _origin_comment(pool)
    yield f"[pool.{_toml_key(pool.name)}]"
    # A pin binds a session to its backend. This `ttl` stands in for one without a limit.
    if any(rule.get("ttl") == HASHED_TTL_S for rule in pool.options.get("sticky", ())):
        yield "# A pin ends after a day without use (`ttl`), even if the old proxy had no limit."
    # HAProxy has put the server's name in front of the value of the application's own cookie.
    if pool.options.get("old_proxy", {}).get("part") == "prefix":
        yield "# Removing `old_proxy` logs users out. Once HAProxy has stopped, first add"
        yield "# `set_cookie = false` to it, and wait until all earlier sessions have ended."
    options = {**pool.options, **({"backend": pool.backends} if pool.backends else {})}
    yield from _option_lines(PoolSettings, options)


def _origin_comment(item: ListenerDraft | PoolDraft) -> str:
    """Return the comment that says which line of the old file a listener or pool comes from."""
    origin = item.place
    return f"# {printable(item.title)} ({printable(Path(origin.file).name)}, line {origin.line})"


def _option_lines(table: type[Table], options: Mapping[str, Any]) -> Iterator[str]:
    """Yield a line for each option that differs from its default, and for each row of a list."""
    for key, kind, value in _non_default_options(table, options):
        if isinstance(value, list) and value and isinstance(value[0], Row):
            yield f"{key} = ["
            title = ""
            # Consecutive rows with the same title share one comment. If a row without a title
            # follows, an empty line ends that group.
            for row in value:
                if row.closed_by:
                    yield _closed_comment(row.closed_by)
                elif row.title != title:
                    title = row.title
                    yield f"    # {printable(title)}" if title else ""
                yield f"    {_toml_value(kind, row.options)},"
            yield "]"
        else:
            yield f"{key} = {_toml_value(kind, value)}"


def _non_default_options(
    table: type[Table], options: Mapping[str, Any]
) -> Iterator[tuple[str, Any, Any]]:
    """Yield the key, kind and value of each option that differs from its default.

    The order is that of the schema. The kind is a `ValueKind`, which parses and formats the value,
    the `Table` class of a nested table, or else the option's type, such as a `Literal`.
    """
    unknown = set(options) - set(paths.known_keys(table))
    assert not unknown, f"{table.__name__} has no {unknown}"
    for name, field in table.model_fields.items():
        key = paths.toml_key(name, field)
        if key not in options:
            continue
        kind = paths.option(field)
        value = options[key]
        if isinstance(value, dict) and paths.is_many(field) == "list":
            value = list(value)  # Header fields that are removed have no value.
        default = field.get_default(call_default_factory=True)
        if isinstance(default, Table) and not any(_non_default_options(type(default), value)):
            continue  # The nested table has only default values.
        is_scalar = isinstance(kind, ValueKind) and not paths.is_many(field)
        # A pool of UDP listeners must state the protocol of its check, even the default one.
        must_be_stated = field is HealthSettings.model_fields["protocol"]
        if is_scalar and not must_be_stated and default not in (None, PydanticUndefined):
            assert isinstance(kind, ValueKind)
            if _toml_value(kind, value) == kind.show(default):
                continue
        yield key, kind, value


def _toml_value(kind: Any, value: Any) -> str:
    """Return `value` as TOML; `kind` is its `ValueKind` or `Table` class in the schema, or None."""
    match value:
        case list() | tuple():
            return f"[{', '.join(_toml_value(kind, item) for item in value)}]"
        case Mapping() if isinstance(kind, type):  # A nested table of the schema.
            pairs = [
                f"{key} = {_toml_value(item_kind, item)}"
                for key, item_kind, item in _non_default_options(kind, value)
            ]
            return f"{{ {', '.join(pairs)} }}" if pairs else "{}"
        case Mapping():  # A table with arbitrary keys, such as header names.
            pairs = [f"{_toml_key(key)} = {_toml_value(kind, value[key])}" for key in value]
            return f"{{ {', '.join(pairs)} }}"
        case bool():
            return str(value).lower()
        case int() | float() if isinstance(kind, ValueKind) and kind.value_range is not None:
            return kind.show(nearest_allowed(value, kind))
        case int():
            return str(value)
        case _:
            return _toml_string(str(value))


def _toml_key(text: str) -> str:
    return text if _BARE_KEY.fullmatch(text) else _toml_string(text)


def _toml_string(text: str) -> str:
    """Return `text` as a TOML string, with escapes for unprintable characters."""
    if "\\" in text and "'" not in text and text.isprintable():
        return f"'{text}'"  # A literal string keeps regular expressions readable.
    return '"' + "".join(map(_escape_character, text)) + '"'


def _escape_character(character: str) -> str:
    if character in _ESCAPES:
        return _ESCAPES[character]
    if character.isprintable():
        return character
    # Half of a surrogate pair is not a character, and TOML has no escape for it.
    return "\ufffd" if "\ud800" <= character <= "\udfff" else f"\\U{ord(character):08x}"
