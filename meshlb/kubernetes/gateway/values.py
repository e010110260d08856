"""Checks the values in a rule of a route.

A cluster's definitions may be newer than this code, or check less. So a field that is not known
here is refused: it may be one that keeps clients out.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypeVar

from meshlb.config.schema import RouteSettings
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.objects import Fault
from meshlb.kubernetes.translation.objects import SHOWN_CHARACTERS_MAX, kind_of

T = TypeVar("T")


class UnsupportedError(Exception):
    """A rule cannot be served because of its field `where`."""

    def __init__(self, where: str, advice: str, reason: str = "UnsupportedValue") -> None:
        self.fault = Fault(reason, f"{where}: {advice}")
        super().__init__(self.fault.message)


def unexpected(where: str, expected: str, found: object) -> UnsupportedError:
    """Return the error for a value that is not among those `expected`."""
    shown = "nothing" if found is None else repr(found)[:SHOWN_CHARACTERS_MAX]
    return UnsupportedError(where, f"expected {expected}, but found {shown}")


def fields_of(raw: object, where: str, /, **types: type) -> Object:
    """Return `raw` if it is an object with only these fields, each of its type."""
    if not isinstance(raw, dict):
        raise unexpected(where, "an object", raw)
    for name, value in raw.items():
        if name not in types:
            raise UnsupportedError(f"{where}.{name}", "meshlb does not support it; remove it")
        if type(value) is not types[name]:
            raise unexpected(f"{where}.{name}", f"the type {types[name].__name__}", value)
    return raw


def named_values(
    entries: list[Any], where: str, /, *, heeds_case: bool = False, **types: type
) -> Iterator[Object]:
    """Yield the checked `{name, value}` entries of a list, skipping repeated names."""
    names = set()
    for entry in entries:
        if not fields_of(entry, where, name=str, value=str, **types).keys() >= {"name", "value"}:
            raise UnsupportedError(where, "expected a name and a value in each entry")
        if not entry["name"].isprintable():
            raise unexpected(where, "a printable name", entry["name"])
        if (name := entry["name"] if heeds_case else entry["name"].lower()) not in names:
            names.add(name)
            yield entry


def accepted(option: str, value: T, where: str) -> T:
    """Return `value` if a route's `option` accepts it; for a list, as one of its entries."""
    kind = kind_of(RouteSettings, option)
    try:
        kind.read(value, Path())
    except ValueError as error:
        if type(error) is ValueError:  # The others explain themselves.
            raise unexpected(where, kind.allowed, value) from None
        raise UnsupportedError(where, str(error).removeprefix(".")) from None
    return value
