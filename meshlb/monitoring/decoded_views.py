"""Turns the JSON of the admin API back into views, so that mypy checks what commands read.

A view is a dataclass of `meshlb.views` that describes a response. The response may come from
another release, so unknown fields are ignored. A missing field gets its default, or else the empty
value of its type. A view that derives from `KeepsJson` also keeps the original JSON.

The exception is the top level of a response, which the API client wraps in an `ApiResponse`. That
dict raises an error for a missing key, taking it to mean that the server is not meshlb. So a new
field of a top-level view needs a default.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, fields, is_dataclass
from enum import EnumType
from functools import cache
from types import UnionType
from typing import Any, cast, get_args, get_origin

from meshlb.views import KeepsJson


def decode[V](view: type[V], json_object: Mapping[str, Any]) -> V:
    """Return a JSON object as an instance of `view`."""
    return cast("V", _decoder(view)(json_object))


def decode_each[V](view: type[V], json_array: Iterable[Mapping[str, Any]]) -> list[V]:
    """Return the objects of a JSON array as instances of `view`."""
    return [decode(view, json_object) for json_object in json_array]


def _new_decoder(hint: Any) -> Callable[[Any], Any]:
    """Return a function that converts a JSON value to the type that the annotation `hint` names."""
    origin = get_origin(hint)
    type_args = get_args(hint)
    if origin is UnionType:  # The only unions in views are `X | None`.
        return lambda value: None if value is None else _decoder(type_args[0])(value)
    if origin is tuple:
        return lambda array: tuple(map(_decoder(type_args[0]), array or ()))
    if origin in (dict, Mapping):
        return lambda mapping: {
            key: _decoder(type_args[1])(value) for key, value in (mapping or {}).items()
        }
    if is_dataclass(hint):
        return _dataclass_decoder(hint)
    if isinstance(hint, EnumType):  # A value that only a later release defines stays a string.
        enum_members = {str(member): member for member in cast("Any", hint)}
        return lambda value: enum_members.get(value, value or "")
    # The rest are scalars. Calling their type gives its empty value, such as 0 or "".
    return lambda value: hint() if value is None and hint is not Any else value


_decoder: Callable[[Any], Callable[[Any], Any]] = cache(_new_decoder)
"""`_new_decoder` with a cache, so that the decoder of each type is built only once."""


def _dataclass_decoder(view: Any) -> Callable[[Any], Any]:
    decoders = {field.name: _decoder(field.type) for field in fields(view)}
    required = {
        field.name for field in fields(view) if field.default is field.default_factory is MISSING
    }

    def decode_view(json_value: Any) -> Any:
        json_object = {} if json_value is None else json_value
        values = {}
        for name, decoder in decoders.items():
            if name in json_object or name in required:
                try:
                    # Unlike `get`, indexing lets an `ApiResponse` raise its own error.
                    value = json_object[name]
                except KeyError:
                    value = None
                values[name] = decoder(value)
        instance = view(**values)
        if isinstance(instance, KeepsJson):
            instance.json = json_object
        return instance

    return decode_view
