"""Whatever a Redis client sends as a script ends, with a reply or with an error for the client.

The next script does what it always does.

Input: the script.
"""

import contextlib
from collections.abc import Callable, Iterator

import trio

from meshlb.redis.keys.changes import CommandError
from meshlb.redis.protocol.replies import Reply
from meshlb.redis.scripts.library import script_of
from meshlb.redis.scripts.runner import run as run_script
from meshlb.redis.time_slices import run_in_time_slices
from tests.runtime.redis.key_transcripts import SCRIPTS

WORDS = (
    *("redis.call(", "redis.pcall(", "KEYS[1]", "ARGV", "#ARGV", "ARGV[1]", " .. ", " == ", "{}"),
    *("for i, v in ipairs(", "for i = 1, ", "while ", " do ", " end ", " and ", " or ", "pcall("),
    *("return ", "local a = ", "if ", " then ", " else ", " not ", "nil", "--", "function() "),
    *("setmetatable(", "getmetatable(", "cjson.encode(", "cmsgpack.unpack(", "string.rep("),
    *(
        ":find('",
        ":gsub('",
        ".-",
        "[^",
        "%b()",
        "%f[",
        "unpack(",
        "table.concat(",
        "ipairs(",
        "1e9",
    ),
    *("error(", "error({err = ", "string.format('", "table.sort(", "redis.pcall(", "cjson.decode("),
)

Run = Callable[[bytes], Reply]


def run(script: bytes) -> Reply:
    """What the script returns, where each call returns what it was given."""

    def call(request: list[bytes]) -> Reply:
        if not request:
            raise CommandError("ERR nothing to do")
        return [*request, None, len(request)]

    steps = run_script(script_of(script), [b"a"], [b"1", b"x", b"2.5"], 0, call)
    return trio.run(run_in_time_slices, steps)


def check(given: bytes, run: Run = run) -> None:
    """Raises what must not happen."""
    with contextlib.suppress(CommandError):
        run(given)
    assert run(b"return {#KEYS, ARGV[2], ('x'):rep(2), type(redis.call)}") == [
        1, b"x", b"xx", b"function",
    ]  # fmt: skip


def seeds() -> Iterator[bytes]:
    for name, script, *_ in SCRIPTS:
        if name == "EVAL":
            yield script.encode()
