"""Adds a note on each number of a draft that is outside the range of its option.

`toml_text` writes the nearest allowed value in its place.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from meshlb.config import paths
from meshlb.config.schema import ListenerSettings, PoolSettings
from meshlb.config.schema.table import Table
from meshlb.config.values.kinds import ValueKind
from meshlb.migration.draft import Draft, ListenerDraft, PoolDraft, Row, pools_of
from meshlb.migration.notes import HARMLESS


def note_clamped_values(draft: Draft) -> None:
    """Add the notes for all listeners and pools of a finished draft."""
    http_pools: set[str] = set()
    for listener in draft.listeners:
        options = listener.options | {"routes": listener.routes}
        _note_values(draft, listener, _numbers_in(options, ListenerSettings))
        if listener.protocol == "http":
            http_pools |= pools_of(listener)
    for name, pool in draft.pools.items():
        options = pool.options | {"backend": pool.backends}
        if name not in http_pools:
            options.pop("response_timeout", None)  # It has no effect there.
        _note_values(draft, pool, _numbers_in(options, PoolSettings))


def _note_values(
    draft: Draft, item: ListenerDraft | PoolDraft, numbers: Iterator[tuple[str, ValueKind, float]]
) -> None:
    for option, kind, value in numbers:
        if (allowed := nearest_allowed(value, kind)) != value:
            bound = "most" if allowed < value else "least"
            advice = f"`{option}` is now {kind.show(allowed)}, the {bound} that meshlb allows"
            if option == "connect_timeout" and allowed < value:
                advice += HARMLESS  # A backend that takes longer to accept counts as down.
            draft.notes.add(item.place, item.title, advice)


def nearest_allowed(value: float, kind: ValueKind) -> float:
    """Return `value`, or the nearest bound if it is outside the range of `kind`."""
    minimum, maximum = kind.value_range or (value, value)
    return min(max(value, minimum), maximum)


def _numbers_in(value: Any, kind: Any, path: str = "") -> Iterator[tuple[str, ValueKind, float]]:
    """Yield the path, kind and value of each number in `value`, whose kind may be a table."""
    match value:
        case Row():
            yield from _numbers_in(value.options, kind, path)
        case Mapping() if isinstance(kind, type) and issubclass(kind, Table):
            for name, field in kind.model_fields.items():
                if (key := paths.toml_key(name, field)) in value:
                    yield from _numbers_in(value[key], paths.option(field), f"{path}.{key}")
        case Mapping():
            yield from _numbers_in([*value.values()], kind, path)
        case list() | tuple():
            for item in value:
                yield from _numbers_in(item, kind, path)
        case int() | float() if isinstance(kind, ValueKind) and not isinstance(value, bool):
            yield path.removeprefix("."), kind, value
