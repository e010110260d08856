"""Implements `cjson` and `cmsgpack` for scripts: converts Lua values to text or bytes, and back.

Both formats follow Redis' libraries. A value that cannot be converted raises `ScriptError`.
"""

import json
import math
import struct
from typing import Any, Final

import msgpack
from lupa import lua51

from meshlb.errors import RedisLimit
from meshlb.redis.scripts.errors import ScriptError
from meshlb.redis.scripts.limits import DEPTH_MAX

JSON_DIGITS: Final = 14
"""The significant digits of a float in `cjson`: 0.1 + 0.2 is written as 0.3."""

SPARSE_RATIO: Final = 2
SPARSE_MAX: Final = 10
"""The limits for an array with gaps, which `cjson.encode` fills with null.

An array is refused if its last index exceeds both `SPARSE_MAX` and `SPARSE_RATIO` times the number
of its items.
"""

_EXTRA_ESCAPES: Final = str.maketrans({"/": "\\/", "\x7f": "\\u007f"})
"""The characters that `cjson` escapes, but Python's `json` does not.

They can be replaced in a whole JSON text, because both occur only within strings.
"""

_KEEP_INVALID_BYTES: Final = "surrogateescape"
"""The codec error handler that lets bytes which are not valid UTF-8 pass through a `str`."""

_packer: Final = msgpack.Packer(unicode_errors=_KEEP_INVALID_BYTES)
_float32_packer: Final = msgpack.Packer(use_single_float=True)


class _Pairs(list[tuple[Any, Any]]):
    """The (key, value) pairs of a decoded JSON object or msgpack map, as distinct from an array."""


_json_decoder: Final = json.JSONDecoder(parse_int=float, strict=False, object_pairs_hook=_Pairs)


class Formats:
    """Converts the values of one Lua state to and from JSON and msgpack.

    Attributes:
        null: the Lua value that stands for JSON's null (`cjson.null`).
    """

    def __init__(self, lua: Any) -> None:
        self._make_table = lua.table_from
        self.null = lua.execute(b"return newproxy(true)")  # A unique userdata with a metatable.

    def to_json(self, value: Any) -> bytes:
        """Implement `cjson.encode`."""
        text = json.dumps(_to_jsonable(value), separators=(",", ":"), ensure_ascii=False)
        return text.translate(_EXTRA_ESCAPES).encode(errors=_KEEP_INVALID_BYTES)

    def from_json(self, text: bytes) -> Any:
        """Implement `cjson.decode`."""
        try:
            return self._as_lua(
                _json_decoder.decode(text.decode(errors=_KEEP_INVALID_BYTES)), self.null
            )
        except (ValueError, RecursionError) as error:
            raise ScriptError(f"ERR cjson.decode: {error}") from None

    def pack(self, *values: Any) -> bytes:
        """Implement `cmsgpack.pack`."""
        return b"".join(map(_to_msgpack, values))

    def unpack(self, data: bytes, limit: int, offset: int) -> Any:
        """Implement `cmsgpack.unpack`, `unpack_one` and `unpack_limit`.

        Args:
            data: a sequence of msgpack values.
            limit: how many values to return; 0 for all.
            offset: the position in `data` at which the first value begins.

        Returns:
            A Lua table with the values. Its field `n` is their number, and `next` is the offset
                after the last of them, or -1 if that is the end of `data`.
        """
        if limit < 0 or not 0 <= offset <= len(data):
            raise ScriptError(f"ERR cmsgpack.unpack: invalid offset {offset} or limit {limit}")
        data = data[offset:]
        unpacker = msgpack.Unpacker(
            max_buffer_size=len(data) or 1,
            raw=True,
            strict_map_key=False,
            object_pairs_hook=_Pairs,
        )
        unpacker.feed(data)

        values = []
        consumed_bytes = 0
        try:
            for value in unpacker:
                values.append(self._as_lua(value, None))
                consumed_bytes = unpacker.tell()
                if len(values) == limit:
                    break
        except (ValueError, RecursionError) as error:
            reason = str(error) or "bad data format in input"
            raise ScriptError(f"ERR cmsgpack.unpack: {reason}") from None

        # If bytes are left over although the limit was not reached, the last value is truncated.
        has_reached_limit = 0 < len(values) == limit
        if consumed_bytes < len(data) and not has_reached_limit:
            raise ScriptError("ERR cmsgpack.unpack: missing bytes in input")
        table = self._make_table(values)
        table[b"n"] = len(values)
        table[b"next"] = offset + consumed_bytes if consumed_bytes < len(data) else -1
        return table

    def _as_lua(self, value: Any, null: Any) -> Any:
        """Return a Python value as a Lua value, with `null` in place of each None.

        Raises:
            ValueError: Lua has no such value.
        """
        kind = type(value)  # Class patterns of `match` take several times as long.
        if kind is bytes or kind is float or kind is bool:
            return value
        if kind is int:
            return float(value)  # All Lua numbers are floats; long integers would not fit.
        if kind is str:
            return value.encode(errors=_KEEP_INVALID_BYTES)
        if kind is _Pairs:
            pairs = {self._as_lua(key, None): self._as_lua(item, null) for key, item in value}
            if not all(map(_is_key, pairs)):
                raise ValueError("a key is neither text nor a number")
            return self._make_table(pairs)
        if kind is list:
            return self._make_table([self._as_lua(item, null) for item in value])
        if value is None:
            return null
        raise ValueError("a value has a type that Lua does not have")


def _is_key(value: Any) -> bool:
    """Return whether a decoded value can be the key of a Lua table."""
    return type(value) in (bytes, bool) or (type(value) is float and not math.isnan(value))


def _table_items(table: Any, depth: int) -> tuple[list[tuple[Any, Any]], int | None]:
    """Return (the pairs of a Lua table, its highest index).

    The index is 0 for an empty table, and None if the table is not an array: that is, if it has a
    key that is not a positive integer. `depth` is how deeply the table is nested.
    """
    if depth > DEPTH_MAX:
        raise ScriptError(
            f"ERR a table may have at most {DEPTH_MAX} levels", limit=RedisLimit.SCRIPT_DEPTH
        )
    items = [*table.items()]
    if all(type(key) is int and key > 0 for key, _ in items):
        return items, max((key for key, _ in items), default=0)
    return items, None


def _to_jsonable(value: Any, depth: int = 0) -> Any:
    """Return a Lua value in the form that `json` accepts."""
    match value:
        case None | bool() | int():
            return value
        case bytes():
            return value.decode(errors=_KEEP_INVALID_BYTES)
        case float():
            if math.isfinite(value):
                text = f"{value:.{JSON_DIGITS}g}"
                # Rounding may leave a whole number, which `cjson` writes without a fraction.
                return int(text) if text.lstrip("-").isdigit() else float(text)
            raise ScriptError("ERR Cannot serialise number: must not be NaN or Inf")
    kind = lua51.lua_type(value)
    if kind == "userdata":  # The only userdata is null.
        return None
    if kind != "table":
        raise ScriptError(f"ERR Cannot serialise {kind}: type not supported")

    items, last_index = _table_items(value, depth)
    if last_index:  # The table is an array. An empty table becomes an object, as in `cjson`.
        if last_index > max(SPARSE_MAX, SPARSE_RATIO * len(items)):
            raise ScriptError("ERR Cannot serialise table: excessively sparse array")
        by_index = {key: _to_jsonable(item, depth + 1) for key, item in items}
        return [by_index.get(index) for index in range(1, last_index + 1)]
    if any(isinstance(key, bool) or not isinstance(key, bytes | int | float) for key, _ in items):
        raise ScriptError("ERR Cannot serialise table: table key must be a number or string")
    return {_to_jsonable(key): _to_jsonable(item, depth + 1) for key, item in items}


def _to_msgpack(value: Any, depth: int = 0) -> bytes:
    """Return a Lua value as msgpack. A value that has no such form, like a function, is nil."""
    packer: Any = _packer
    if isinstance(value, bytes):
        # A Lua string is packed as `str`, not as `bin`.
        value = value.decode(errors=_KEEP_INVALID_BYTES)
    elif isinstance(value, float):
        packer = _float32_packer if _fits_float32(value) else _packer
    elif not isinstance(value, int):
        if lua51.lua_type(value) == "table":
            return _table_to_msgpack(value, depth)
        value = None
    data: bytes = packer.pack(value)
    return data


def _table_to_msgpack(table: Any, depth: int) -> bytes:
    items, last_index = _table_items(table, depth)
    if last_index == len(items):  # The table is an array without gaps.
        parts = [_packer.pack_array_header(last_index)]
        parts += [
            _to_msgpack(item, depth + 1) for _, item in sorted(items, key=lambda pair: pair[0])
        ]
    else:
        parts = [_packer.pack_map_header(len(items))]
        parts += [_to_msgpack(key_or_value, depth + 1) for pair in items for key_or_value in pair]
    return b"".join(parts)


def _fits_float32(number: float) -> bool:
    """Return whether a 32-bit float can hold the number exactly."""
    try:
        return struct.unpack("f", struct.pack("f", number)) == (number,)
    except OverflowError:
        return False
