"""Options that set response headers only for certain statuses.

An example of a value is `{ "5xx" = { "Cache-Control" = "no-store" } }`.
"""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from pydantic_core import PydanticCustomError

from meshlb.config.values.kinds import HeaderFields, ValueKind, entry_fault

_is_status_list = re.compile(r"(?:[2-5](?:[0-9][0-9]|xx)(?: (?!\Z)|\Z))+").fullmatch


class StatusFields(tuple[tuple[str, HeaderFields], ...]):
    """Pairs of (statuses, header fields), where the statuses are a text such as `404 5xx`."""

    __slots__ = ()

    def for_status(self, status: int) -> Iterator[tuple[str, str]]:
        """Yield the name and the value of each header field that applies to `status`."""
        matching_statuses = {str(status), f"{status // 100}xx"}
        for statuses, fields in self:
            if not matching_statuses.isdisjoint(statuses.split()):
                yield from fields


def by_status(fields_kind: ValueKind) -> ValueKind:
    """Return the kind of a table whose keys are statuses, and whose values `fields_kind` reads."""

    def read(raw: Any, directory: Path) -> StatusFields:
        if not isinstance(raw, Mapping):
            raise ValueError("not a table")
        return StatusFields((key, read_fields(key, fields)) for key, fields in raw.items())

    def read_fields(key: str, raw: Any) -> HeaderFields:
        if _is_status_list(key) is None:
            raise entry_fault(key, 'expected statuses, such as "404", "5xx" or "200 206 3xx"')
        try:
            fields: HeaderFields = fields_kind.read(raw, Path())
        except PydanticCustomError as error:
            raise entry_fault(key, error.message()) from None
        except ValueError:
            raise entry_fault(key, f"expected {fields_kind.allowed}") from None
        return fields

    return ValueKind(
        'a table of statuses, such as "404", "5xx" or "200 206 3xx", each with '
        + fields_kind.allowed.replace(" such as", " as in", 1),
        read,
        lambda fields: "{}",
        is_text=False,
    )


NO_FIELDS: Final = StatusFields()
