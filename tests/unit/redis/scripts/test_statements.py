"""Only calls whose result Lua discards are marked."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.redis.scripts.errors import ScriptError
from meshlb.redis.scripts.interpreter import Interpreter, PlainReply
from meshlb.redis.scripts.statements import WRAPPER_NAME, mark_unused_replies

STATEMENTS = [
    "@('a')",
    "@ ('a'); @('b', (1 + 2))",
    "if KEYS[1] then @('a') else @('b') end",
    "for i = 1, 2 do @('a', redis.call('b')) end",
    "local x = {} @('a') local y = 'z' @('b') local z = [[s]] @('c') local w @('d')",
    "local f = function() @('a') end f()",
    "repeat @('a') until redis.call('b')",
    "local x = 1 -- comment (\n@('a') --[==[ ) ]] ]==] @('b')",
    "local x = 1 + redis.call('a') - redis.call('b') .. redis.call('c')",
    "local x, y = redis.call('a'), redis.call('b')",
    "local x = {redis.call('a'); redis.call('b'); redis.call('c'), [redis.call('d')] = 1}",
    "local x = {function() local y; @('a'); end; redis.call('b')}",
    "local x = not redis.call('a') or redis.call('b') and redis.call('c')",
    "if redis.call('a') then elseif redis.call('b') then end",
    "while redis.call('a') == 0 do end",
    "do return redis.call('a') end",
    "do return --[[ x ]] redis.call('a') end",
    "local x = \"x redis.call('a') \\\" redis.call('a')\" .. [=[ ]] redis.call('a') ]=]",
    "if false then redis.call('a').x = 1 redis.call('a'):f() redis.call('a')[1] = 1 end",
    "if false then redis.call('a')('b') redis.call('a')'b' redis.call('a'){} end",
    "if false then x.redis.call('a') x . redis.call('a') end",
]
"""`@` stands for a `redis.call` that is to be marked."""


@pytest.mark.parametrize("text", STATEMENTS)
def test_statements_are_marked_and_expressions_are_not(text: str) -> None:
    found = mark_unused_replies(text.replace("@", "redis.call").encode())
    assert found == text.encode().replace(b"@", WRAPPER_NAME + b"(redis.call)")


def test_another_name_for_the_function_is_recognised() -> None:
    found = mark_unused_replies(b"local rcall = redis.call\nrcall('a') other('a')")
    assert found == b"local rcall = redis.call\n" + WRAPPER_NAME + b"(rcall)('a') other('a')"


INTERPRETER = Interpreter()


def commands_of(script: str, *, may_post: bool) -> tuple[PlainReply, list[list[bytes]]]:
    called: list[list[bytes]] = []

    def call(request: list[bytes]) -> PlainReply:
        called.append(request)
        return len(called)

    INTERPRETER.load(
        b"name", script.encode() if may_post else script.encode().replace(b".call", b"['call']")
    )
    try:
        return INTERPRETER.run(b"name", [], [], 0, call, called.append), called
    except ScriptError:
        return None, called


@given(st.lists(st.sampled_from(STATEMENTS), max_size=4), st.sampled_from([" ", "\n", ";"]))
def test_a_marked_script_does_the_same(statements: list[str], separator: str) -> None:
    script = separator.join(f"do {each} end" for each in statements).replace("@", "redis.call")
    assert commands_of(script, may_post=True) == commands_of(script, may_post=False)
