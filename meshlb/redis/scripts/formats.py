"""Implements `cjson` and `cmsgpack` for scripts: converts Lua values to text or bytes, and back.

Both formats follow Redis' libraries. A value that cannot be converted raises `ScriptError`.
"""

import json
import math
import struct
from typing import Any, Final

import msgpack
from lupa import lua51

from meshlb.redis.scripts.errors import ScriptError

DEPTH_MAX: Final = 40
"""How deeply tables may be nested."""

JSON_DIGITS: Final = 14
"""Significant digits of a fraction in `cjson`: 0.1 + 0.2 is written as 0.3."""

SPARSE_RATIO: Final = 2
SPARSE_MAX: Final = 10
"""A sparse array is refused if its last index exceeds both this and `SPARSE_RATIO` × its items."""

_SLASHES: Final = str.maketrans({"/": "\\/", "\x7f": "\\u007f"})
"""The extra escapes of `cjson`. They are safe on whole JSON, as both occur only within strings."""

_BYTES: Final = "surrogateescape"
"""How Python keeps bytes that are not valid text."""

_packer: Final = msgpack.Packer(unicode_errors=_BYTES)
_short_packer: Final = msgpack.Packer(use_single_float=True)


class _Pairs(list[tuple[Any, Any]]):
    """The pairs of a decoded object or map."""


_reader: Final = json.JSONDecoder(parse_int=float, strict=False, object_pairs_hook=_Pairs)


class Formats:
    """Converts the values of one Lua state.

    Attributes:
        null: the Lua value that stands for JSON's null.
    """

    def __init__(self, lua: Any) -> None:
        self._table = lua.table_from
        self.null = lua.execute(b"return newproxy(true)")

    def to_json(self, value: Any) -> bytes:
        """Implement `cjson.encode`."""
        text = json.dumps(_plain(value), separators=(",", ":"), ensure_ascii=False)
        return text.translate(_SLASHES).encode(errors=_BYTES)

    def from_json(self, text: bytes) -> Any:
        """Implement `cjson.decode`."""
        try:
            return self._as_lua(_reader.decode(text.decode(errors=_BYTES)), self.null)
        except (ValueError, RecursionError) as error:
            raise ScriptError(f"ERR cjson.decode: {error}") from None

    def pack(self, *values: Any) -> bytes:
        """Implement `cmsgpack.pack`."""
        return b"".join(map(_packed, values))

    def unpack(self, data: bytes, limit: int, offset: int) -> Any:
        """Implement `cmsgpack.unpack`, `unpack_one` and `unpack_limit`.

        Args:
            data: has one value after the other.
            limit: how many values to return; 0 for all.
            offset: where the first one begins.

        Returns:
            A table with the values, their number as `n`, and as `next` the offset after the last of
            them, which is -1 at the end.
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
        found = []
        end = 0
        try:
            for value in unpacker:
                found.append(self._as_lua(value, None))
                end = unpacker.tell()
                if len(found) == limit:
                    break
        except (ValueError, RecursionError) as error:
            reason = str(error) or "bad data format in input"
            raise ScriptError(f"ERR cmsgpack.unpack: {reason}") from None
        if end < len(data) and not 0 < len(found) == limit:
            raise ScriptError("ERR cmsgpack.unpack: missing bytes in input")
        table = self._table(found)
        table[b"n"] = len(found)
        table[b"next"] = offset + end if end < len(data) else -1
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
            return value.encode(errors=_BYTES)
        if kind is _Pairs:
            pairs = {self._as_lua(key, None): self._as_lua(each, null) for key, each in value}
            if not all(map(_is_key, pairs)):
                raise ValueError("a key is neither text nor a number")
            return self._table(pairs)
        if kind is list:
            return self._table([self._as_lua(each, null) for each in value])
        if value is None:
            return null
        raise ValueError("a value has a type that Lua does not have")


def _is_key(value: Any) -> bool:
    return type(value) in (bytes, bool) or (type(value) is float and not math.isnan(value))


def _items(table: Any, depth: int) -> tuple[list[tuple[Any, Any]], int | None]:
    """Return the pairs of a table and its last index, or None for the index of a non-list."""
    if depth > DEPTH_MAX:
        raise ScriptError(f"ERR a table may have at most {DEPTH_MAX} levels")
    items = [*table.items()]
    if all(type(key) is int and key > 0 for key, _ in items):
        return items, max((key for key, _ in items), default=0)
    return items, None


def _plain(value: Any, depth: int = 0) -> Any:
    """Return a Lua value in the form that `json` accepts."""
    match value:
        case None | bool() | int():
            return value
        case bytes():
            return value.decode(errors=_BYTES)
        case float():
            if math.isfinite(value):
                return float(f"{value:.{JSON_DIGITS}g}")
            raise ScriptError("ERR Cannot serialise number: must not be NaN or Inf")
    kind = lua51.lua_type(value)
    if kind == "userdata":  # The only userdata is null.
        return None
    if kind != "table":
        raise ScriptError(f"ERR Cannot serialise {kind}: type not supported")
    items, end = _items(value, depth)
    if end:
        if end > max(SPARSE_MAX, SPARSE_RATIO * len(items)):
            raise ScriptError("ERR Cannot serialise table: excessively sparse array")
        texts = {key: _plain(each, depth + 1) for key, each in items}
        return [texts.get(number) for number in range(1, end + 1)]
    if any(isinstance(key, bool) or not isinstance(key, bytes | int | float) for key, _ in items):
        raise ScriptError("ERR Cannot serialise table: table key must be a number or string")
    return {_plain(key): _plain(each, depth + 1) for key, each in items}


def _packed(value: Any, depth: int = 0) -> bytes:
    packer: Any = _packer
    if isinstance(value, bytes):
        value = value.decode(errors=_BYTES)
    elif isinstance(value, float):
        packer = _short_packer if _is_short(value) else _packer
    elif not isinstance(value, int):
        if lua51.lua_type(value) == "table":
            return _packed_table(value, depth)
        value = None
    data: bytes = packer.pack(value)
    return data


def _packed_table(table: Any, depth: int) -> bytes:
    items, end = _items(table, depth)
    if end == len(items):
        parts = [_packer.pack_array_header(end)]
        parts += [_packed(each, depth + 1) for _, each in sorted(items, key=lambda item: item[0])]
    else:
        parts = [_packer.pack_map_header(len(items))]
        parts += [_packed(each, depth + 1) for item in items for each in item]
    return b"".join(parts)


def _is_short(number: float) -> bool:
    """Return whether a 32-bit float can hold the number exactly."""
    try:
        return struct.unpack("f", struct.pack("f", number)) == (number,)
    except OverflowError:
        return False
