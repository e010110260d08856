"""Generates the functions that read and write messages, from the annotations of their fields.

For `Ack(seq: int)`, for example, the reader checks that `seq` is an unsigned integer. Named tuples
need no writer. For each class, one function checks all fields in one expression and makes the
value, and another one takes the value apart. They are generated once, as `dataclass` generates a
constructor: a loop over the fields would take three times as long, and a node does nothing more
often.

`CodecGenerator.reader` and `writer` collect source text and return a function's name; `function`
compiles it. Each field's annotation (`hint`) gives two expressions: a `test` of what msgpack has
read, empty if none is needed, and the value that is `made` from it.

Spec: protocol/spec/messages.md.
"""

import dataclasses
import enum
import ipaddress
import re
import types
import typing
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from meshlb.errors import WireError
from meshlb.model import (
    CLUSTER_SECRET_BYTES,
    HASH_KEY_BYTES,
    KEY_ID_BYTES,
    SESSION_KEY_BYTES,
    Address,
    BackendName,
    BootId,
    ClusterSecret,
    HashKey,
    KeyId,
    NodeName,
    PoolName,
    SessionKey,
)
from meshlb.wire.limits import (
    ADDRESS_HOST_BYTES_MAX,
    BUCKETS,
    KEY_BALLOTS_PER_MESSAGE_MAX,
    KEY_OVERRIDES_MAX,
    KEYS_PER_MESSAGE_MAX,
    MEMBERS_PER_MESSAGE_MAX,
    MESSAGES_PER_FRAME_MAX,
    NAME_BYTES_MAX,
    PACKED_BALLOTS_MAX,
    PACKED_END_BYTES,
    PACKED_PIN_BYTES,
    PAYLOAD_BYTES_MAX,
    PINS_PER_MESSAGE_MAX,
    POSITIONS_PER_MESSAGE_MAX,
    RUN_NAMES_MAX,
    RUN_PINS_MAX,
    VALUE_KEY_BYTES_MAX,
    VALUES_PER_FIELD_MAX,
)
from meshlb.wire.messages import (
    BucketNumber,
    CookieKey,
    Hash64,
    KeyHash,
    KeyOverride,
    MemberUpdate,
    PackedEnds,
    PackedPins,
    Payload,
    PinRecord,
    Position,
    RunName,
    TopicName,
)
from meshlb.wire.values import KeyBallot, KeyRecord, PackedBallot, RequestNumber, ValueKey

ValueReader = Callable[[Any], Any]
"""Converts what msgpack has read into a value, or raises `WireError`."""

ValueWriter = Callable[[Any], tuple[Any, ...]]
"""Converts a value into what msgpack writes."""

NAMES_REMEMBERED_MAX = 4_096
"""The most node names whose validity is cached."""

_COUNT_MAX: dict[object, int] = {
    MemberUpdate: MEMBERS_PER_MESSAGE_MAX,
    PinRecord: PINS_PER_MESSAGE_MAX,
    CookieKey: KEY_OVERRIDES_MAX,
    KeyOverride: KEY_OVERRIDES_MAX,
    Position: POSITIONS_PER_MESSAGE_MAX,
    BucketNumber: BUCKETS,
    Hash64: BUCKETS,
    KeyHash: KEYS_PER_MESSAGE_MAX,
    SessionKey: KEYS_PER_MESSAGE_MAX,
    RunName: RUN_NAMES_MAX,
    KeyBallot: KEY_BALLOTS_PER_MESSAGE_MAX,
    KeyRecord: KEY_BALLOTS_PER_MESSAGE_MAX,
    PackedBallot: PACKED_BALLOTS_MAX,
    RequestNumber: MESSAGES_PER_FRAME_MAX,
}
_PORT_MAX = 65_535
_NODE_NAME = re.compile(rf"[A-Za-z0-9._-]{{1,{NAME_BYTES_MAX}}}").fullmatch


@lru_cache(NAMES_REMEMBERED_MAX)
def is_node_name(text: str) -> bool:
    """Return whether a node may have this name."""
    return _NODE_NAME(text) is not None


# msgpack has checked the length of texts, and has no integer above 2**64 - 1.
_UNSIGNED = "type({0}) is int and {0} >= 0"
_TEXT = "type({0}) is str"
_FILLED_TEXT = "type({0}) is str and {0} != ''"


def _exactly(size_bytes: int) -> str:
    return f"type({{0}}) is bytes and len({{0}}) == {size_bytes}"


def _at_most(count_max: int, size_bytes: int = 1) -> str:
    is_short = f"len({{0}}) <= {count_max * size_bytes}"
    return f"type({{0}}) is bytes and len({{0}}) % {size_bytes} == 0 and {is_short}"


_SCALARS: dict[Any, str] = {
    int: _UNSIGNED,
    bool: "type({0}) is bool",
    BootId: _UNSIGNED,
    Hash64: _UNSIGNED,
    RequestNumber: _UNSIGNED,
    TopicName: _FILLED_TEXT,
    Payload: _at_most(PAYLOAD_BYTES_MAX),
    RunName: _FILLED_TEXT,
    PackedPins: _at_most(RUN_PINS_MAX, PACKED_PIN_BYTES),
    PackedEnds: _at_most(RUN_PINS_MAX, PACKED_END_BYTES),
    BucketNumber: f"type({{0}}) is int and 0 <= {{0}} < {BUCKETS}",
    NodeName: "type({0}) is str and is_node_name({0})",
    PoolName: _FILLED_TEXT,
    BackendName: _TEXT,
    SessionKey: _exactly(SESSION_KEY_BYTES),
    KeyId: _exactly(KEY_ID_BYTES),
    ClusterSecret: _exactly(CLUSTER_SECRET_BYTES),
    HashKey: _exactly(HASH_KEY_BYTES),
    ValueKey: f"type({{0}}) is bytes and 0 < len({{0}}) <= {VALUE_KEY_BYTES_MAX}",
    PackedBallot: "type({0}) is bytes",
    bytes: "type({0}) is bytes",
    str: _TEXT,
    float: "type({0}) in (float, int)",
}
"""For each type of field, the condition under which a value `{0}` is valid and used as it is."""


def byte_string(name: Any, size_bytes: int) -> None:
    """Make the NewType `name` a field type: exactly `size_bytes` bytes."""
    _SCALARS[name] = _exactly(size_bytes)


def text(name: Any) -> None:
    """Make the NewType `name` a field type: text that is not empty."""
    _SCALARS[name] = _FILLED_TEXT


class CodecGenerator:
    """Functions that read and write values; parts that several of them need are generated once."""

    def __init__(self, *, items_max: int = VALUES_PER_FIELD_MAX) -> None:
        """`items_max` limits the arrays of everything that has no limit of its own."""
        self._items_max = items_max
        self._names: dict[str, Any] = {"WireError": WireError}
        """The names to which the functions refer, and the functions themselves."""
        self._tables: dict[str, str] = {}
        """The source of the dicts that map values to the members of enums, by name."""
        self._functions: dict[str, str] = {}
        """The source of the requested functions, by name."""

    def function(self, name: str) -> Any:
        """Return the function whose name `reader` or `writer` has returned."""
        if name not in self._names:
            sources = {**self._tables, **self._functions}
            exec("\n".join(sources[it] for it in sources.keys() - self._names), self._names)
        return self._names[name]

    # Reading -----------------------------------------------------------------------------

    def any_reader(self, hint: Any) -> str:
        """Return the name of a function that makes a value of type `hint`, a class or not."""
        test, made = self._value(hint, "value")
        self._functions["read"] = f"""
def read(value):
    if not ({test or "True"}):
        raise WireError("a value of another type than expected")
    return {made}
"""
        return "read"

    def reader(self, cls: type[Any], *, skipped: int = 0) -> str:
        """Generate a reader for `cls` that first skips `skipped` items; return its name.

        The function ignores additional fields, and accepts that fields with a default are missing.

        Raises:
            TypeError: an annotation has no form on the wire, which is a bug of meshlb.
        """
        name = f"read_{cls.__name__}" + f"_behind_{skipped}" * bool(skipped)
        if name in self._functions:
            return name
        hints = typing.get_type_hints(cls)
        fields = _fields_of(cls)
        variables = [f"value{place}" for place in range(len(fields))]
        tests = []
        arguments = []
        for variable, name_of_field in zip(variables, fields, strict=True):
            test, argument = self._value(hints[name_of_field], variable)
            tests += [test] * bool(test)
            arguments.append(argument)
        defaults = tuple(
            tuple(it) if isinstance(it, tuple) else it  # A record, as msgpack would have read it.
            for it in fields.values()
            if it is not dataclasses.MISSING
        )
        count = skipped + len(fields)
        shape = f"{cls.__name__!r}, {count}, {count - len(defaults)}, {defaults!r}"
        self._names |= {cls.__name__: cls, "completed": completed}
        self._names |= {"new_tuple": tuple.__new__, "new_object": object.__new__}
        self._functions[name] = f"""
def {name}(values):
    if type(values) is not tuple or len(values) != {count}:
        values = completed(values, {shape})
    {"".join(f"{variable}, " for variable in ["_"] * skipped + variables) or "()"} = values
    if not ({" and ".join(tests) or "True"}):
        raise WireError("a field of a {cls.__name__} is invalid")
    {_construction(cls, dict(zip(fields, arguments, strict=True)))}
"""
        return name

    def _value(self, hint: Any, variable: str) -> tuple[str, str]:
        """Return the condition for a variable from msgpack, and the expression for its value."""
        if hint is Any:
            return "", variable
        present, is_optional = _without_none(hint)
        if is_optional:
            test, value = self._value(present, variable)
            absent = f"{variable} is None"
            return f"({absent} or {test})" * bool(test), f"None if {absent} else {value}"
        if hint in _SCALARS:
            if "is_node_name" in _SCALARS[hint]:
                self._names["is_node_name"] = is_node_name
            return _SCALARS[hint].format(variable), variable
        if isinstance(hint, type) and issubclass(hint, enum.Enum):
            table = f"{hint.__name__}_BY_VALUE"
            self._names[hint.__name__] = hint
            self._tables[table] = (
                f"{table} = {{member.value: member for member in {hint.__name__}}}"
            )
            # Check the type first: True equals 1, and an unhashable value would raise a TypeError.
            kind = type(next(iter(hint)).value).__name__
            return f"type({variable}) is {kind} and {variable} in {table}", f"{table}[{variable}]"
        return "", f"{self._nested(hint)}({variable})"

    def _nested(self, hint: Any) -> str:
        """Return the name of the reader for a compound type, and generate it if necessary."""
        if hint is Address:
            self._names[read_address.__name__] = read_address
            return read_address.__name__
        if dataclasses.is_dataclass(hint) or hasattr(hint, "_fields"):
            return self.reader(typing.cast("type[Any]", hint))
        kind = typing.get_origin(hint)
        arguments = typing.get_args(hint)
        if kind is Sequence or arguments[1:] == (...,):
            return self._sequence(arguments[0])
        if kind is tuple:
            return self._tuple(hint, arguments)
        if kind in (dict, Mapping):
            return self._mapping(hint, *arguments)
        raise TypeError(f"no wire form for {hint!r}")

    def _tuple(self, hint: Any, arguments: tuple[Any, ...]) -> str:
        name = f"read_{_name_of(hint)}"
        items = [f"item{at}" for at in range(len(arguments))]
        tests, made = zip(*map(self._value, arguments, items), strict=True)
        self._functions[name] = f"""
def {name}(values):
    if type(values) is not tuple or len(values) != {len(items)}:
        raise WireError("expected an array of {len(items)}")
    {", ".join(items)}, = values
    if not ({" and ".join(filter(None, tests)) or "True"}):
        raise WireError("a value in an array is invalid")
    return {", ".join(made)},
"""
        return name

    def _mapping(self, hint: Any, of_key: Any, of_value: Any) -> str:
        name = f"read_{_name_of(hint)}"
        tests, made = zip(self._value(of_key, "key"), self._value(of_value, "item"), strict=True)
        self._functions[name] = f"""
def {name}(values):
    if type(values) is not dict:
        raise WireError("expected a map")
    if not all([{" and ".join(filter(None, tests)) or "True"} for key, item in values.items()]):
        raise WireError("a key or a value in a map is invalid")
    return {{{": ".join(made)} for key, item in values.items()}}
"""
        return name

    def _sequence(self, hint: Any) -> str:
        name = f"read_each_{_name_of(hint)}"
        test, item = self._value(hint, "item")
        count_max = _COUNT_MAX.get(hint, self._items_max)
        self._functions[name] = f"""
def {name}(values):
    if type(values) is not tuple or len(values) > {count_max}:
        raise WireError("expected an array of at most {count_max}")
    if {f"not all([{test} for item in values])" if test else "False"}:
        raise WireError("a value in an array is invalid")
    return {"values" if item == "item" else f"tuple([{item} for item in values])"}
"""
        return name

    # Writing -----------------------------------------------------------------------------

    def writer(self, cls: type[Any], *prefix: int) -> str:
        """Return the name of a function that returns the fields of a `cls`, after `prefix`."""
        name = f"write_{cls.__name__}" + "".join(f"_as_{number}" for number in prefix)
        if name not in self._functions:
            items = "".join(f"{number}, " for number in prefix) + self._parts(cls, "value")
            self._functions[name] = f"""
def {name}(value):
    return ({items})
"""
        return name

    def _parts(self, cls: type[Any], value: str) -> str:
        hints = typing.get_type_hints(cls)
        return "".join(
            f"{self._part(hints[field.name], f'{value}.{field.name}')}, "
            for field in dataclasses.fields(cls)
        )

    def _part(self, hint: Any, value: str) -> str:
        """Return an expression for `value` in which dataclasses have become tuples."""
        present, is_optional = _without_none(hint)
        if dataclasses.is_dataclass(present):
            parts = f"({self._parts(typing.cast('type[Any]', present), value)})"
            return f"None if {value} is None else {parts}" if is_optional else parts
        item = next(iter(typing.get_args(hint)), None)
        if typing.get_origin(hint) is tuple and dataclasses.is_dataclass(item):
            return (
                f"tuple([{self.writer(typing.cast('type[Any]', item))}(item) for item in {value}])"
            )
        return value


def completed(
    values: Any, name: str, count: int, required: int, defaults: tuple[Any, ...]
) -> tuple[Any, ...]:
    """Return `values` with `count` items: drop additional ones, add defaults for missing ones.

    Raises:
        WireError: a field without a default is missing.
    """
    if type(values) is not tuple:
        raise WireError(f"expected the fields of a {name}")
    if len(values) < required:
        raise WireError(f"fields of a {name} are missing")
    return values[:count] + defaults[len(values[:count]) - required :]


def _construction(cls: type[Any], fields: Mapping[str, str]) -> str:
    """Return a line that returns a `cls`, if possible without the slow call of its constructor."""
    arguments = "".join(f"{each}, " for each in fields.values())
    if not dataclasses.is_dataclass(cls):
        return f"return new_tuple({cls.__name__}, ({arguments}))"
    if hasattr(cls, "__post_init__") or "__setattr__" in vars(cls):
        return f"return {cls.__name__}({arguments})"
    assignments = "".join(f"made.{name} = {value}; " for name, value in fields.items())
    return f"made = new_object({cls.__name__}); {assignments}return made"


def _name_of(hint: Any) -> str:
    """Return a part for the name of a function, which is different for each type."""
    return re.sub(r"\W+", "_", str(hint)) if typing.get_args(hint) else str(hint.__name__)


def _fields_of(cls: type[Any]) -> dict[str, Any]:
    """Return the fields of a dataclass or a named tuple, with their defaults."""
    if dataclasses.is_dataclass(cls):
        return {field.name: field.default for field in dataclasses.fields(cls)}
    named = typing.cast("Any", cls)
    return {name: named._field_defaults.get(name, dataclasses.MISSING) for name in named._fields}


def _without_none(hint: Any) -> tuple[Any, bool]:
    """Return the type without None, and whether it allowed None."""
    arguments = typing.get_args(hint)
    is_union = typing.get_origin(hint) in (types.UnionType, typing.Union)
    if is_union and arguments[1:] == (types.NoneType,):
        return arguments[0], True
    return hint, False


def read_address(value: Any) -> Address:
    """Read an IP address and a port; host names are not accepted."""
    if type(value) is not tuple or len(value) < 2:
        raise WireError("expected an address")
    host, port = value[0], value[1]
    if type(host) is not str or len(host) > ADDRESS_HOST_BYTES_MAX:
        raise WireError("expected an IP address as text")
    if type(port) is not int or not 0 <= port <= _PORT_MAX:
        raise WireError("expected a port")
    try:
        ipaddress.ip_address(host)
    except ValueError as error:
        raise WireError("expected an IP address as text") from error
    return Address(host, port)
