"""Scripts may hand any bytes to `cjson` and `cmsgpack`: they get a value or an error."""

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from meshlb.redis.scripts.errors import ScriptError
from meshlb.redis.scripts.formats import DEPTH_MAX, SPARSE_MAX
from meshlb.redis.scripts.interpreter import Interpreter, PlainReply

INTERPRETER = Interpreter()


def returned(script: str, argument: bytes) -> PlainReply:
    name = script.encode()
    if not INTERPRETER.is_loaded(name):
        INTERPRETER.load(name, name)
    return INTERPRETER.run(name, [], [argument], 0, lambda request: None)


@pytest.mark.parametrize("read", ["cjson.decode", "cmsgpack.unpack"])
@given(data=st.binary(max_size=60))
@example(b"[100000000000000000000]")
@example(b"\x81\x90\x01")  # A key that is a list, and one that is no number.
@example(b"\x81\xcb\x7f\xf8" + bytes(6) + b"\x01")
def test_any_bytes_are_a_value_or_an_error(read: str, data: bytes) -> None:
    try:
        returned(f"return cmsgpack.pack({read}(ARGV[1]))", data)
        returned(f"return cjson.encode({read}(ARGV[1]))", data)
    except ScriptError:
        pass


@given(text=st.binary())
def test_strings_survive_json_and_messagepack_round_trips(text: bytes) -> None:
    for library in ("cjson.decode(cjson.encode", "cmsgpack.unpack(cmsgpack.pack"):
        assert returned(f"return {library}(ARGV[1]))", text) == text


def test_large_tables_and_numbers_of_each_size_come_back_from_messagepack() -> None:
    script = """
        local list, map = {}, {}
        for n = 1, 100000 do list[n], map['k' .. n] = n, -n end
        local numbers = {0.1, 1, 250, 65530, 100000, 2^40, -1, -120, -32000, -100000, -2^33}
        local packed = cmsgpack.pack(list, {map = map, text = ARGV[1], no = false}, numbers)
        local offset, found = cmsgpack.unpack_one(packed, 0)
        local last, other, same = cmsgpack.unpack_limit(packed, 2, offset)
        for n = 1, 100000 do assert(found[n] == n and other.map['k' .. n] == -n, n) end
        for n, number in ipairs(numbers) do assert(same[n] == number, number) end
        return {#found, #other.text, tostring(other.no), last}
    """
    assert returned(script, b"x" * 100_000) == [100_000, 100_000, b"false", -1]


@pytest.mark.parametrize(
    ("table", "error"),
    [
        ("{" * (DEPTH_MAX + 2) + "}" * (DEPTH_MAX + 2), "levels"),
        (f"{{[{SPARSE_MAX + 1}] = 1}}", "sparse"),
    ],
    ids=["deep", "sparse"],
)
def test_a_table_that_is_too_deep_or_too_sparse_is_not_encoded(table: str, error: str) -> None:
    with pytest.raises(ScriptError, match=error):
        returned(f"return cjson.encode({table})", b"")


@pytest.mark.parametrize("field", [b'"err":"timeout"', b'"err":null', b'"ends":1700000000'])
def test_a_json_object_with_the_fields_of_an_error_is_decoded(field: bytes) -> None:
    assert returned("return cjson.decode(ARGV[1]).id", b'{%b,"id":7}' % field) == 7


def test_a_float_that_rounds_to_a_whole_number_is_written_as_an_integer() -> None:
    assert returned("return cjson.encode({1.1 * 100, -1.1 * 100, 0.5})", b"") == b"[110,-110,0.5]"
