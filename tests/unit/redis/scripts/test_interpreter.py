"""A state of Lua: what scripts leave in it, and what they cannot do to the process."""

import pytest

from meshlb.redis.scripts.errors import ScriptError
from meshlb.redis.scripts.formats import DEPTH_MAX
from meshlb.redis.scripts.interpreter import (
    CALL_BYTES_MAX,
    CALLS_MAX,
    INSTRUCTIONS_MAX,
    REPLY_BYTES_MAX,
    Interpreter,
    PlainReply,
)


def run(interpreter: Interpreter, script: str, *, seed: int = 0) -> PlainReply:
    name = script.encode()
    if not interpreter.is_loaded(name):
        interpreter.load(name, name)
    return interpreter.run(name, [], [], seed, lambda request: request)


def test_a_full_memory_is_an_error_wherever_it_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lua ends the process where nothing catches the error."""
    room_bytes = 8 * 1024 * 1024
    monkeypatch.setattr("meshlb.redis.scripts.interpreter.MEMORY_BYTES_MAX", room_bytes)
    kept = "local t = {} for i = 1, 1e9 do t[i] = ('x'):rep(30000) .. i "
    for script in (
        kept + "end",
        kept + "redis.call('get', t[i]) end",
        kept + "cjson.encode(t[i]) end",
        kept + "cjson.encode({t[i]}) end",
        kept + "cmsgpack.pack({t[i]}) end",
    ):
        with pytest.raises(ScriptError, match="too much memory"):
            run(Interpreter(), script)
    interpreter = Interpreter()
    for number in range(2 * room_bytes // 200_000):
        with pytest.raises(ScriptError):
            run(interpreter, f"error('{number} {'x' * 200_000}')")
    assert interpreter.memory_bytes > room_bytes / 2
    assert run(Interpreter(), "return 7") == 7


def test_random_numbers_follow_from_the_seed() -> None:
    interpreter = Interpreter()
    script = "return {math.random(1e6), math.random(1e6), math.random(1e6)}"
    assert run(interpreter, script, seed=5) == run(interpreter, script, seed=5)
    assert run(interpreter, script, seed=5) != run(interpreter, script, seed=6)


def test_a_script_that_catches_the_error_of_a_limit_ends_all_the_same() -> None:
    script = "local n = 0 while true do pcall(redis.call, 'get') n = n + 1 end"
    with pytest.raises(ScriptError, match="too many commands"):
        run(Interpreter(), script)
    assert run(Interpreter(), f"for i = 1, {CALLS_MAX} do redis.call('x') end return 1") == 1


@pytest.mark.parametrize(
    "arguments", ["{}, -2, 2^31 - 1", "{}, -2^31, 2^31 - 1", "{}, 0/0, 5", "{}, 1, 1/0"]
)
def test_a_table_is_unpacked_within_limits(arguments: str) -> None:
    with pytest.raises(ScriptError, match="too many results to unpack"):
        run(Interpreter(), f"return {{unpack({arguments})}}")


def test_a_reply_ignores_the_metatable_of_its_table() -> None:
    script = "return setmetatable({1, 2}, {__index = function() while true do end end})"
    assert run(Interpreter(), script) == [1, 2]
    with pytest.raises(ScriptError, match=r"^ERR"):
        run(Interpreter(), script.replace("return", "error(") + ")")


@pytest.mark.parametrize(
    ("script", "error"),
    [
        (f"for i = 1, {2 * INSTRUCTIONS_MAX} do end", "too long"),
        (f"local s = ('x'):rep({CALL_BYTES_MAX // 4}) redis.call('x', s, s, s, s)", "at most"),
        (f"local s = ('x'):rep({REPLY_BYTES_MAX // 4}) return {{s, s, s, s}}", "too large"),
        ("return " + "{" * (DEPTH_MAX + 2) + "}" * (DEPTH_MAX + 2), "too large"),
    ],
    ids=["steps", "command", "reply", "depth"],
)
def test_a_script_just_beyond_a_limit_gets_an_error(script: str, error: str) -> None:
    with pytest.raises(ScriptError, match=error):
        run(Interpreter(), script)


def test_a_script_cannot_replace_a_library_function_for_later_scripts() -> None:
    interpreter = Interpreter()
    with pytest.raises(ScriptError, match="readonly table"):
        run(interpreter, "rawset(math, 'floor', function() return 42 end)")
    assert run(interpreter, "return rawset({}, 1, math.floor(1.5))") == [1]
