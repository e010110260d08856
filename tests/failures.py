"""Failures whose first line says what was expected and what came."""

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

SHOWN_MAX = 120
"""Characters of a value in the first line; pytest prints more below it."""


def the_only[T](what: str, found: Iterable[T]) -> T:
    """Return the single item of `found`, which `what` describes."""
    __tracebackhide__ = True
    items = list(found)
    if len(items) != 1:
        raise AssertionError(f"expected one {what}, got {items or 'none'}")
    return items[0]


def difference(got: Any, expected: Any, place: str = "") -> str:
    """Describe the first place at which two unequal values differ."""
    if type(got) is type(expected):
        for step, one, other in _parts(got, expected):
            if one != other:
                return difference(one, other, place + step)
    at = f"at {place}: " if place else ""
    return f"{at}expected {expected!r:.{SHOWN_MAX}}, got {got!r:.{SHOWN_MAX}}"


class _Nothing:
    def __repr__(self) -> str:
        return "nothing"


def _parts(got: Any, expected: Any) -> Iterable[tuple[str, Any, Any]]:
    """Yield the places within two values of one type, each with what both have there."""
    if dataclasses.is_dataclass(got):
        for field in dataclasses.fields(got):
            if field.compare:
                yield f".{field.name}", getattr(got, field.name), getattr(expected, field.name)
    elif isinstance(got, str | bytes):
        pairs = enumerate(zip(got, expected, strict=False))
        same = next((at for at, (a, b) in pairs if a != b), min(len(got), len(expected)))
        if (start := same - SHOWN_MAX // 4) > 0:
            yield f"[{start}:]", got[start:], expected[start:]
    elif isinstance(got, Sequence):
        yield from _parts(dict(enumerate(got)), dict(enumerate(expected)))
    elif isinstance(got, Mapping):
        for key in {**expected, **got}:
            yield f"[{key!r}]", got.get(key, _Nothing()), expected.get(key, _Nothing())
