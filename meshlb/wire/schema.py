"""Generates the functions that read and write messages, from the annotations of their fields.

Each class gets a reader, which validates what msgpack has parsed and builds the object, and a
writer, which turns the object into a tuple for msgpack. Named tuples need no writer. For
`Ack(seq: int)`, the reader is roughly:

    def read_Ack(values):
        value0, = values
        if not (type(value0) is int and value0 >= 0):
            raise WireError("a field of a Ack is invalid")
        return Ack(value0)

A writer checks the same ranges as the reader, and raises `UnsendableError`, so that a message which
its receiver would refuse fails at its sender. It leaves the types of the fields to mypy.

The functions are generated once, as `dataclass` generates a constructor. A loop over the fields
would take three times as long, and a node does nothing more often than this.

`CodecGenerator.generate_reader` and `generate_writer` collect the source text of a function and
return its name; `CodecGenerator.compile_function` compiles it. The type hint of each field gives
two expressions. The check says whether the parsed value is valid, and is empty if none is needed.
The conversion makes the field's value from it.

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

from meshlb.errors import UnsendableError, WireError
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
"""A function that converts what msgpack has parsed into a value, or raises `WireError`."""

ValueWriter = Callable[[Any], tuple[Any, ...]]
"""A function that converts a value into the tuple that msgpack packs.

It raises `UnsendableError` if a field is out of range.
"""

NAME_CACHE_SIZE_MAX = 4_096
"""The number of results that `is_node_name` and `is_ip_address` each cache."""

_ARRAY_LENGTH_MAX: dict[object, int] = {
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
"""The maximum length of an array, by the type of its items."""
_PORT_MAX = 65_535
_match_node_name = re.compile(rf"[A-Za-z0-9._-]{{1,{NAME_BYTES_MAX}}}").fullmatch


@lru_cache(NAME_CACHE_SIZE_MAX)
def is_node_name(text: str) -> bool:
    """Return whether a node may have this name."""
    return _match_node_name(text) is not None


@lru_cache(NAME_CACHE_SIZE_MAX)
def is_ip_address(host: str) -> bool:
    """Return whether a message may have this text as the host of an address."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return len(host.encode()) <= ADDRESS_HOST_BYTES_MAX


# These are templates of checks, in which `{0}` stands for the variable. They need no upper bounds:
# msgpack has checked the length of strings, and has no integer above 2**64 - 1.
_UNSIGNED_CHECK = "type({0}) is int and {0} >= 0"
_TEXT_CHECK = "type({0}) is str"
_NONEMPTY_TEXT_CHECK = "type({0}) is str and {0} != ''"


def _fixed_bytes_check(size_bytes: int) -> str:
    """Return the check template for a byte string of exactly `size_bytes` bytes."""
    return f"type({{0}}) is bytes and len({{0}}) == {size_bytes}"


def _bounded_bytes_check(count_max: int, item_bytes: int = 1) -> str:
    """Return the check template for a byte string with up to `count_max` items of a fixed size."""
    length_check = f"len({{0}}) <= {count_max * item_bytes}"
    return f"type({{0}}) is bytes and len({{0}}) % {item_bytes} == 0 and {length_check}"


_SCALAR_CHECKS: dict[Any, str] = {
    int: _UNSIGNED_CHECK,
    bool: "type({0}) is bool",
    BootId: _UNSIGNED_CHECK,
    Hash64: _UNSIGNED_CHECK,
    RequestNumber: _UNSIGNED_CHECK,
    TopicName: _NONEMPTY_TEXT_CHECK,
    Payload: _bounded_bytes_check(PAYLOAD_BYTES_MAX),
    RunName: _NONEMPTY_TEXT_CHECK,
    PackedPins: _bounded_bytes_check(RUN_PINS_MAX, PACKED_PIN_BYTES),
    PackedEnds: _bounded_bytes_check(RUN_PINS_MAX, PACKED_END_BYTES),
    BucketNumber: f"type({{0}}) is int and 0 <= {{0}} < {BUCKETS}",
    NodeName: "type({0}) is str and is_node_name({0})",
    PoolName: _NONEMPTY_TEXT_CHECK,
    BackendName: _TEXT_CHECK,
    SessionKey: _fixed_bytes_check(SESSION_KEY_BYTES),
    KeyId: _fixed_bytes_check(KEY_ID_BYTES),
    ClusterSecret: _fixed_bytes_check(CLUSTER_SECRET_BYTES),
    HashKey: _fixed_bytes_check(HASH_KEY_BYTES),
    ValueKey: f"type({{0}}) is bytes and 0 < len({{0}}) <= {VALUE_KEY_BYTES_MAX}",
    PackedBallot: "type({0}) is bytes",
    bytes: "type({0}) is bytes",
    str: _TEXT_CHECK,
    float: "type({0}) in (float, int)",
}
"""The check template for each type of field whose parsed value `{0}` needs no conversion.

Each begins with the check of the type. Writers use the rest, after the first `and`.
"""


def register_bytes_type(new_type: Any, size_bytes: int) -> None:
    """Allow a NewType as the type of fields, which then hold exactly `size_bytes` bytes."""
    _SCALAR_CHECKS[new_type] = _fixed_bytes_check(size_bytes)


def register_text_type(new_type: Any) -> None:
    """Allow a NewType as the type of fields, which then hold a string that is not empty."""
    _SCALAR_CHECKS[new_type] = _NONEMPTY_TEXT_CHECK


class CodecGenerator:
    """Generates and compiles readers and writers. Those of shared types are compiled only once."""

    def __init__(self, *, limits_arrays: bool = True) -> None:
        """Create a generator; with `limits_arrays`, readers apply the array limits of messages."""
        self._limits_arrays = limits_arrays
        self._namespace: dict[str, Any] = {
            "WireError": WireError,
            "UnsendableError": UnsendableError,
            "is_node_name": is_node_name,
            "is_ip_address": is_ip_address,
        }
        """The globals of the generated code: the compiled functions, and what they refer to."""
        self._enum_table_sources: dict[str, str] = {}
        """The source of the dicts that map values to the members of enums, by name."""
        self._function_sources: dict[str, str] = {}
        """The source of the generated functions, by name."""

    def compile_function(self, name: str) -> Any:
        """Return the generated function called `name`, and compile it first if necessary."""
        if name not in self._namespace:
            sources = {**self._enum_table_sources, **self._function_sources}
            # Compile everything that is not compiled yet, since the function may call other ones.
            exec(
                "\n".join(sources[new_name] for new_name in sources.keys() - self._namespace),
                self._namespace,
            )
        return self._namespace[name]

    # Reading -----------------------------------------------------------------------------

    def generate_any_reader(self, hint: Any) -> str:
        """Generate a reader for any type `hint`, which need not be a class; return its name."""
        check, conversion = self._check_and_conversion(hint, "value")
        self._function_sources["read"] = f"""
def read(value):
    if not ({check or "True"}):
        raise WireError("a value of another type than expected")
    return {conversion}
"""
        return "read"

    def generate_reader(self, cls: type[Any], *, skipped: int = 0) -> str:
        """Generate a reader for the dataclass or named tuple `cls`, and return its name.

        The reader skips the first `skipped` items of its array, such as a type id. It ignores
        additional fields, and accepts that fields with a default are missing.

        Raises:
            TypeError: an annotation has no encoding on the wire, which is a bug in meshlb.
        """
        name = f"read_{cls.__name__}" + (f"_behind_{skipped}" if skipped else "")
        if name in self._function_sources:
            return name

        hints = typing.get_type_hints(cls)
        fields = _fields_of(cls)
        variables = [f"value{index}" for index in range(len(fields))]
        checks = []
        conversions = []
        for variable, field_name in zip(variables, fields, strict=True):
            check, conversion = self._check_and_conversion(hints[field_name], variable)
            if check:
                checks.append(check)
            conversions.append(conversion)

        defaults = tuple(
            _as_parsed(default) for default in fields.values() if default is not dataclasses.MISSING
        )
        count = skipped + len(fields)
        # These are the arguments of `completed`, which adjusts an array of another length.
        shape = f"{cls.__name__!r}, {count}, {count - len(defaults)}, {defaults!r}"

        self._namespace |= {cls.__name__: cls, "completed": completed}
        self._namespace |= {"new_tuple": tuple.__new__, "new_object": object.__new__}
        self._function_sources[name] = f"""
def {name}(values):
    if type(values) is not tuple or len(values) != {count}:
        values = completed(values, {shape})
    {"".join(f"{variable}, " for variable in ["_"] * skipped + variables) or "()"} = values
    if not ({" and ".join(checks) or "True"}):
        raise WireError("a field of a {cls.__name__} is invalid")
    {_construction_source(cls, dict(zip(fields, conversions, strict=True)))}
"""
        return name

    def _check_and_conversion(self, hint: Any, variable: str) -> tuple[str, str]:
        """Return the source of two expressions for a `variable` that should have the type `hint`.

        The first checks the parsed value, and is empty if no check is needed here. The second
        converts it.
        """
        if hint is Any:
            return "", variable

        inner_hint, is_optional = _unwrap_optional(hint)
        if is_optional:
            check, conversion = self._check_and_conversion(inner_hint, variable)
            none_check = f"{variable} is None"
            optional_check = f"({none_check} or {check})" if check else ""
            return optional_check, f"None if {none_check} else {conversion}"

        if hint in _SCALAR_CHECKS:
            return _SCALAR_CHECKS[hint].format(variable), variable

        if isinstance(hint, type) and issubclass(hint, enum.Enum):
            table = f"{hint.__name__}_BY_VALUE"
            self._namespace[hint.__name__] = hint
            self._enum_table_sources[table] = (
                f"{table} = {{member.value: member for member in {hint.__name__}}}"
            )
            # Check the type first: True equals 1, and an unhashable value would raise a TypeError.
            value_type = type(next(iter(hint)).value).__name__
            return (
                f"type({variable}) is {value_type} and {variable} in {table}",
                f"{table}[{variable}]",
            )

        # A compound type has a reader of its own, which does the checking.
        return "", f"{self._compound_reader(hint)}({variable})"

    def _compound_reader(self, hint: Any) -> str:
        """Return the name of the reader for a compound type, and generate it if necessary."""
        if hint is Address:
            self._namespace[read_address.__name__] = read_address
            return read_address.__name__
        if dataclasses.is_dataclass(hint) or hasattr(hint, "_fields"):  # The latter: a named tuple.
            return self.generate_reader(typing.cast("type[Any]", hint))
        origin = typing.get_origin(hint)
        type_arguments = typing.get_args(hint)
        if origin is Sequence or type_arguments[1:] == (...,):  # `Sequence[X]` or `tuple[X, ...]`
            return self._sequence_reader(type_arguments[0])
        if origin is tuple:
            return self._tuple_reader(hint, type_arguments)
        if origin in (dict, Mapping):
            return self._mapping_reader(hint, *type_arguments)
        raise TypeError(f"no wire form for {hint!r}")

    def _tuple_reader(self, hint: Any, item_hints: tuple[Any, ...]) -> str:
        """Generate a reader for a tuple of fixed length, such as `tuple[X, Y]`; return its name."""
        name = f"read_{_identifier_for(hint)}"
        items = [f"item{index}" for index in range(len(item_hints))]
        checks, conversions = zip(*map(self._check_and_conversion, item_hints, items), strict=True)
        self._function_sources[name] = f"""
def {name}(values):
    if type(values) is not tuple or len(values) != {len(items)}:
        raise WireError("expected an array of {len(items)}")
    {", ".join(items)}, = values
    if not ({" and ".join(filter(None, checks)) or "True"}):
        raise WireError("a value in an array is invalid")
    return {", ".join(conversions)},
"""
        return name

    def _mapping_reader(self, hint: Any, key_hint: Any, value_hint: Any) -> str:
        """Generate a reader for a dict, and return its name."""
        name = f"read_{_identifier_for(hint)}"
        checks, conversions = zip(
            self._check_and_conversion(key_hint, "key"),
            self._check_and_conversion(value_hint, "item"),
            strict=True,
        )
        self._function_sources[name] = f"""
def {name}(values):
    if type(values) is not dict:
        raise WireError("expected a map")
    if not all([{" and ".join(filter(None, checks)) or "True"} for key, item in values.items()]):
        raise WireError("a key or a value in a map is invalid")
    return {{{": ".join(conversions)} for key, item in values.items()}}
"""
        return name

    def _sequence_reader(self, item_hint: Any) -> str:
        """Generate a reader for an array whose items all have one type, and return its name."""
        name = f"read_each_{_identifier_for(item_hint)}"
        check, conversion = self._check_and_conversion(item_hint, "item")
        count_max = _array_length_max(item_hint)
        is_too_long = f"len(values) > {count_max}" if self._limits_arrays else "False"
        expected = f"an array of at most {count_max}" if self._limits_arrays else "an array"
        # If the items need no conversion, the reader returns the parsed tuple without copying it.
        self._function_sources[name] = f"""
def {name}(values):
    if type(values) is not tuple or {is_too_long}:
        raise WireError("expected {expected}")
    if {f"not all([{check} for item in values])" if check else "False"}:
        raise WireError("a value in an array is invalid")
    return {"values" if conversion == "item" else f"tuple([{conversion} for item in values])"}
"""
        return name

    # Writing -----------------------------------------------------------------------------

    def generate_writer(self, cls: type[Any], *prefix: int) -> str:
        """Generate a writer for the dataclass `cls`, and return its name.

        The writer returns a tuple of the numbers in `prefix`, such as a type id, followed by the
        fields.
        """
        name = f"write_{cls.__name__}" + "".join(f"_as_{number}" for number in prefix)
        if name not in self._function_sources:
            items = "".join(f"{number}, " for number in prefix) + self._fields_source(cls, "value")
            hints = typing.get_type_hints(cls)
            guards = "".join(
                f"""
    if not ({check}):
        raise UnsendableError("`{field}` of a {cls.__name__} exceeds the protocol's limits")"""
                for field in _fields_of(cls)
                if (check := self._range_check(hints[field], f"value.{field}"))
            )
            self._function_sources[name] = f"""
def {name}(value):{guards}
    return ({items})
"""
        return name

    def _range_check(self, hint: Any, value: str) -> str:
        """Return the source that checks whether a receiver accepts the expression `value`.

        It is empty if every value of the type `hint` is accepted.
        """
        inner_hint, is_optional = _unwrap_optional(hint)
        if is_optional:
            check = self._range_check(inner_hint, value)
            return f"({value} is None or {check})" if check else ""

        if hint in _SCALAR_CHECKS:
            type_check, _, range_check = _SCALAR_CHECKS[hint].format(value).partition(" and ")
            checks = [range_check]
            # The receiver's msgpack limits all strings. For node names, the pattern does that too.
            if type_check.endswith("is str") and hint is not NodeName:
                checks.append(f"len({value}.encode()) <= {NAME_BYTES_MAX}")
        elif hint is Address:
            checks = [f"is_ip_address({value}.host)", f"0 <= {value}.port <= {_PORT_MAX}"]
        elif dataclasses.is_dataclass(hint) or hasattr(hint, "_fields"):
            hints = typing.get_type_hints(hint)
            checks = [
                self._range_check(hints[field], f"{value}.{field}")
                for field in _fields_of(typing.cast("type[Any]", hint))
            ]
        elif typing.get_origin(hint) is tuple:
            item_hint = typing.get_args(hint)[0]
            checks = [f"len({value}) <= {_array_length_max(item_hint)}"]
            # An item that is a dataclass is checked by its own writer.
            if not dataclasses.is_dataclass(item_hint) and (
                item_check := self._range_check(item_hint, "item")
            ):
                checks.append(f"(not {value} or all([{item_check} for item in {value}]))")
        else:  # An enum.
            checks = []
        return " and ".join(filter(None, checks))

    def _fields_source(self, cls: type[Any], value: str) -> str:
        """Return the source that lists the fields of the expression `value`, each with a comma."""
        hints = typing.get_type_hints(cls)
        return "".join(
            f"{self._field_source(hints[field.name], f'{value}.{field.name}')}, "
            for field in dataclasses.fields(cls)
        )

    def _field_source(self, hint: Any, value: str) -> str:
        """Return the source that converts the expression `value`; dataclasses become tuples."""
        inner_hint, is_optional = _unwrap_optional(hint)
        if dataclasses.is_dataclass(inner_hint):
            as_tuple = f"({self._fields_source(typing.cast('type[Any]', inner_hint), value)})"
            return f"None if {value} is None else {as_tuple}" if is_optional else as_tuple
        item_hint = next(iter(typing.get_args(hint)), None)
        if typing.get_origin(hint) is tuple and dataclasses.is_dataclass(item_hint):
            item_writer = self.generate_writer(typing.cast("type[Any]", item_hint))
            return f"tuple([{item_writer}(item) for item in {value}])"
        return value


def completed(
    values: Any, name: str, count: int, required: int, defaults: tuple[Any, ...]
) -> tuple[Any, ...]:
    """Pad or trim the parsed fields of the class `name` to `count` items.

    Additional fields, which a later version may send, are dropped. Missing ones get their defaults.

    Args:
        required: the number of leading items that have no default.
        defaults: the defaults of the items after those.

    Raises:
        WireError: a field without a default is missing.
    """
    if type(values) is not tuple:
        raise WireError(f"expected the fields of a {name}")
    if len(values) < required:
        raise WireError(f"fields of a {name} are missing")
    return values[:count] + defaults[len(values[:count]) - required :]


def _array_length_max(item_hint: Any) -> int:
    """Return how many items of the type `item_hint` an array in a message may have."""
    return _ARRAY_LENGTH_MAX.get(item_hint, VALUES_PER_FIELD_MAX)


def _construction_source(cls: type[Any], fields: Mapping[str, str]) -> str:
    """Return a line of source that builds and returns an instance of `cls`.

    `fields` has the expression for each field. Calling the constructor is slow, so the line
    bypasses it if possible.
    """
    arguments = "".join(f"{expression}, " for expression in fields.values())
    if not dataclasses.is_dataclass(cls):
        return f"return new_tuple({cls.__name__}, ({arguments}))"
    # The constructor is needed to run `__post_init__`, or to set the fields of a class that is
    # frozen at run time. The classes of `meshlb.records` are not, even with `frozen=True`.
    if hasattr(cls, "__post_init__") or "__setattr__" in vars(cls):
        return f"return {cls.__name__}({arguments})"
    assignments = "".join(f"made.{name} = {value}; " for name, value in fields.items())
    return f"made = new_object({cls.__name__}); {assignments}return made"


def _identifier_for(hint: Any) -> str:
    """Return a name for the type `hint` that is unique, and valid as part of a function's name."""
    return re.sub(r"\W+", "_", str(hint)) if typing.get_args(hint) else str(hint.__name__)


def _as_parsed(default: object) -> object:
    """Return the default of a field as msgpack would have parsed it."""
    if isinstance(default, enum.Enum):
        return default.value
    return tuple(default) if isinstance(default, tuple) else default


def _fields_of(cls: type[Any]) -> dict[str, Any]:
    """Return the fields of a dataclass or a named tuple, with their defaults."""
    if dataclasses.is_dataclass(cls):
        return {field.name: field.default for field in dataclasses.fields(cls)}
    named_tuple = typing.cast("Any", cls)
    return {
        name: named_tuple._field_defaults.get(name, dataclasses.MISSING)
        for name in named_tuple._fields
    }


def _unwrap_optional(hint: Any) -> tuple[Any, bool]:
    """Return `(X, True)` for the hint `X | None`, and `(hint, False)` for any other hint."""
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
    if type(host) is not str or not is_ip_address(host):
        raise WireError("expected an IP address as text")
    if type(port) is not int or not 0 <= port <= _PORT_MAX:
        raise WireError("expected a port")
    return Address(host, port)
