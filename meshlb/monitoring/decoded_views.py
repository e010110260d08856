"""Turns the JSON of the admin API back into views, so that mypy checks what commands read.

The answer may come from another release. Unknown fields are ignored. A field that the answer lacks
gets its default, or else the empty value of its type: a node of 0.2.0 has no `splits`, for example.
Where that difference matters, the view derives from `KeepsJson`.

The exception is the top level of an `ApiResponse`: there, a missing field without a default is
taken to mean that the peer is not meshlb. So a new field of such a view needs a default.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, fields, is_dataclass
from enum import EnumType
from functools import cache
from types import UnionType
from typing import Any, TypeVar, cast, get_args, get_origin

from meshlb.views import KeepsJson

V = TypeVar("V")


def decode(view: type[V], sent: Mapping[str, Any]) -> V:
    """Return a JSON object as an instance of `view`."""
    return cast("V", _decoder(view)(sent))


def decode_each(view: type[V], sent: Iterable[Mapping[str, Any]]) -> list[V]:
    """Return the objects of a JSON array as instances of `view`."""
    return [decode(view, each) for each in sent]


def _new_decoder(hint: Any) -> Callable[[Any], Any]:
    origin = get_origin(hint)
    parts = get_args(hint)
    if origin is UnionType:  # Views have only `X | None`.
        return lambda sent: None if sent is None else _decoder(parts[0])(sent)
    if origin is tuple:
        return lambda sent: tuple(map(_decoder(parts[0]), sent or ()))
    if origin in (dict, Mapping):
        return lambda sent: {key: _decoder(parts[1])(each) for key, each in (sent or {}).items()}
    if is_dataclass(hint):
        return _view_decoder(hint)
    if isinstance(hint, EnumType):  # A state of a later release stays a string.
        known = {str(each): each for each in cast("Any", hint)}
        return lambda sent: known.get(sent, sent or "")
    return lambda sent: hint() if sent is None and hint is not Any else sent


_decoder: Callable[[Any], Callable[[Any], Any]] = cache(_new_decoder)


def _view_decoder(view: Any) -> Callable[[Any], Any]:
    decoders = {each.name: _decoder(each.type) for each in fields(view)}
    required = {it.name for it in fields(view) if it.default is it.default_factory is MISSING}

    def decode_view(sent: Any) -> Any:
        given = {} if sent is None else sent
        values = {}
        for name, decoder in decoders.items():
            if name in given or name in required:
                try:
                    value = given[name]  # Not `get`: `ApiResponse` must see a missing field.
                except KeyError:
                    value = None
                values[name] = decoder(value)
        made = view(**values)
        if isinstance(made, KeepsJson):
            made.json = given
        return made

    return decode_view
