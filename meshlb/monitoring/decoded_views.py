"""Turns the JSON of the admin API back into views, so that commands can apply a node's rules.

The answer may come from another release. Unknown fields are ignored. A field that the answer lacks
gets its default, or else the empty value of its type: a node of 0.2.0 has no `splits`, for example.
"""

from collections.abc import Iterable, Mapping
from dataclasses import MISSING, fields, is_dataclass
from types import NoneType, UnionType
from typing import Any, get_args, get_origin

from meshlb.monitoring.findings.finding import Fields
from meshlb.monitoring.rules.evidence import Evidence
from meshlb.monitoring.views import MemberView, StatusView


def evidence_from(status: Fields, members: Iterable[Fields], *more: Any, **named: Any) -> Evidence:
    """Return `Evidence` with the answers to `/v1/status` and `/v1/members` as its first parts."""
    views = [_decode(MemberView, each) for each in members]
    return Evidence(_decode(StatusView, status), views, *more, **named)


def _decode(hint: Any, sent: Any) -> Any:
    origin, parts = get_origin(hint), get_args(hint)
    if origin is UnionType:
        return None if sent is None and NoneType in parts else _decode(parts[0], sent)
    if isinstance(hint, type) and is_dataclass(hint):
        given = sent or {}
        return hint(
            **{
                each.name: _decode(each.type, given.get(each.name))
                for each in fields(hint)
                if each.name in given or each.default is each.default_factory is MISSING
            }
        )
    if origin is tuple:
        return tuple(_decode(parts[0], each) for each in sent or ())
    if origin in (dict, Mapping):
        return {key: _decode(parts[1], each) for key, each in (sent or {}).items()}
    return hint() if sent is None else sent
