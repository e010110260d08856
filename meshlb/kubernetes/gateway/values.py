"""Validates the fields and values in a rule of an HTTPRoute or a GRPCRoute.

A cluster's CRDs may be newer than this code, or validate less. So a field that is not known here is
refused rather than ignored: it may be one that keeps clients out.

A field path, such as `rules[0].filters[1]`, tells the user which field an error is about.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from meshlb.config.schema import RouteSettings
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.objects import Fault
from meshlb.kubernetes.translation.objects import SHOWN_CHARACTERS_MAX, option_kind


class UnsupportedError(Exception):
    """A rule cannot be served because of one of its fields; `fault` is for the route's status."""

    def __init__(self, field_path: str, advice: str, reason: str = "UnsupportedValue") -> None:
        self.fault = Fault(reason, f"{field_path}: {advice}")
        super().__init__(self.fault.message)


def unexpected_value(field_path: str, expected: str, found: object) -> UnsupportedError:
    """Return the error to raise when a field has the value `found` instead of `expected`."""
    found_text = "nothing" if found is None else repr(found)[:SHOWN_CHARACTERS_MAX]
    return UnsupportedError(field_path, f"expected {expected}, but found {found_text}")


def validate_fields(raw: object, field_path: str, /, **types: type) -> Object:
    """Return `raw` if it is a JSON object whose fields are all in `types`, and have these types.

    Fields may be missing. Anything else raises `UnsupportedError`.
    """
    if not isinstance(raw, dict):
        raise unexpected_value(field_path, "an object", raw)
    for name, value in raw.items():
        if name not in types:
            raise UnsupportedError(f"{field_path}.{name}", "meshlb does not support it; remove it")
        if type(value) is not types[name]:
            raise unexpected_value(
                f"{field_path}.{name}", f"the type {types[name].__name__}", value
            )
    return raw


def name_value_entries(
    entries: list[Any], field_path: str, /, *, is_case_sensitive: bool = False, **types: type
) -> Iterator[Object]:
    """Validate a list of `{name, value}` entries, and yield the first entry for each name.

    Args:
        is_case_sensitive: whether names that differ only in case are different names.
        types: the further fields that an entry may have, with their types.
    """
    seen_names = set()
    for entry in entries:
        fields = validate_fields(entry, field_path, name=str, value=str, **types)
        if not fields.keys() >= {"name", "value"}:
            raise UnsupportedError(field_path, "expected a name and a value in each entry")
        if not entry["name"].isprintable():
            raise unexpected_value(field_path, "a printable name", entry["name"])
        name = entry["name"] if is_case_sensitive else entry["name"].lower()
        if name not in seen_names:
            seen_names.add(name)
            yield entry


def validate_option[T](option: str, value: T, field_path: str) -> T:
    """Return `value` if meshlb's route option `option` accepts it; else raise `UnsupportedError`.

    If the option is a list, `value` is checked as one of its entries.
    """
    # This is the schema's parser for the option; its `allowed` describes the valid values.
    value_kind = option_kind(RouteSettings, option)
    try:
        value_kind.read(value, Path())
    except ValueError as error:
        if type(error) is ValueError:  # Its subclasses carry a message that is fit for users.
            raise unexpected_value(field_path, value_kind.allowed, value) from None
        raise UnsupportedError(field_path, str(error).removeprefix(".")) from None
    return value
