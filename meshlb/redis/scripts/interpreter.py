"""Runs the scripts of Redis clients in Lua, within limits of instructions and memory.

Replies are converted to and from Lua values as in Redis. `sandbox.lua` defines what a script may
use, and the caller supplies `redis.call`. This code runs outside the node, in a separate process
(see `process`). It embeds Lua 5.1 with the library lupa.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import sha1
from typing import Any, Final

from lupa import lua51

from meshlb.errors import RedisLimit
from meshlb.files.kept_imports import package_file
from meshlb.redis.scripts import bits
from meshlb.redis.scripts.errors import DOES_NOT_COMPILE, ScriptAbortedError, ScriptError
from meshlb.redis.scripts.formats import Formats
from meshlb.redis.scripts.limits import (
    CALL_BYTES_MAX,
    CALLS_MAX,
    DEPTH_MAX,
    INSTRUCTIONS_MAX,
    MEMORY_BYTES_MAX,
    REPLY_BYTES_MAX,
)
from meshlb.redis.scripts.statements import mark_unused_replies

REPLY_OVERHEAD_BYTES: Final = 128
"""The size that is counted for each value in the reply, in addition to its bytes.

It allows a quarter of a million values, which can be converted well within `CPU_S_MAX`.
"""

type PlainReply = Any
"""A Redis reply, in the form in which it is passed between the node and the script process.

It is None, an integer, bytes, a list of replies, a `str` for a status such as OK, or
`{"err": text}` for an error.
"""

type RedisCall = Callable[[list[bytes]], PlainReply]
"""A function that executes a command; it raises `ScriptAbortedError` if the script has to end."""


def _no_attributes(python_object: object, name: object, is_setting: bool) -> Any:
    """Refuse every access from Lua to an attribute of a Python object; this is lupa's filter."""
    raise AttributeError("scripts cannot access Python attributes")


class Interpreter:
    """One Lua state, which keeps all compiled scripts. Each run has its own global variables.

    Lua's memory is limited only while it executes instructions. If the limit were hit while lupa
    converts a value between two instructions, nothing would catch Lua's error, and Lua would abort
    the process.
    """

    def __init__(self) -> None:
        self._lua = lua51.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            attribute_filter=_no_attributes,
            max_memory=0,  # No limit for now; `sandbox.lua` switches it on and off.
        )
        self._call: RedisCall = lambda words: None
        self._defer: RedisCall = self._call
        """The current run's function for commands whose reply is unused; they may run later."""
        self._call_count = 0
        self._limit_memory = partial(self._lua.set_max_memory, MEMORY_BYTES_MAX)
        self._lift_memory_limit = partial(self._lua.set_max_memory, 0)
        self._abort_error: ScriptAbortedError | None = None
        """The error that has aborted the current run, if any."""
        self.limit_met: RedisLimit | None = None
        """The latest limit that the current run has met, even if the script caught the error."""

        sandbox = package_file(__package__, "sandbox.lua")
        formats = Formats(self._lua)
        # The Python functions behind the scripts' libraries, in the order that `sandbox.lua` takes.
        python_functions: tuple[Callable[..., Any], ...] = (
            self._redis_call,
            # The same, with the arguments in a Lua table, whose indexes begin at 1.
            lambda words, count: self._redis_call(*(words[n + 1] for n in range(count))),
            lambda *words: self._defer(self._build_request(words)),
            formats.to_json,
            # The value goes into a list, because an object may have the fields of an error table.
            lambda text: self._lua.table_from([formats.from_json(_to_bytes(text))]),
            formats.pack,
            lambda data, *numbers: formats.unpack(_to_bytes(data), *map(_to_int, numbers)),
            _sha1,
            bits.compute,
        )
        # The sandbox returns two Lua functions: one compiles a script, and the other runs it.
        self._compile, self._start = self._lua.execute(
            sandbox,
            formats.null,
            self._limit_memory,
            self._lift_memory_limit,
            *map(self._wrap_for_lua, python_functions),
        )
        self._scripts: dict[bytes, Any] = {}
        """The compiled scripts, by their SHA-1 hashes."""

    @property
    def memory_bytes(self) -> int:
        """Lua's memory, including garbage that is not collected yet."""
        used: int = self._lua.get_memory_used()
        return used

    def is_loaded(self, name: bytes) -> bool:
        """Return whether `load` has compiled a script of that name."""
        return name in self._scripts

    def load(self, name: bytes, text: bytes) -> None:
        """Compile the script `text`, and keep it under `name`, which is its hash.

        Raises:
            ScriptError: it is not valid Lua.
        """
        if text.startswith(b"#!"):  # Redis' shebang line is not Lua, so make it a comment.
            text = b"--" + text
        if text.startswith(b"\x1b"):  # Lua's bytecode begins with this byte.
            raise ScriptError(f"{DOES_NOT_COMPILE}: it must be source text, not bytecode")

        # `_compile` returns a Lua function, or the tuple (None, error message).
        compiled = self._call_lua(self._compile, text)
        if isinstance(compiled, tuple):
            raise ScriptError(f"{DOES_NOT_COMPILE} (new function): {_to_text(compiled[1])}")

        # Prefer a rewritten version, which does not wait for replies that it ignores.
        optimised = self._call_lua(self._compile, mark_unused_replies(text))
        self._scripts[name] = compiled if isinstance(optimised, tuple) else optimised

    def run(
        self,
        name: bytes,
        keys: Sequence[bytes],
        arguments: Sequence[bytes],
        seed: int,
        call: RedisCall,
        defer: RedisCall | None = None,
    ) -> PlainReply:
        """Run the script that `load` has stored under `name`, and return its reply.

        Args:
            keys: the script's KEYS.
            arguments: the script's ARGV.
            seed: the seed of its random numbers.
            call: implements `redis.call`.
            defer: replaces `call` where the script neither uses the reply nor catches an error, so
                the command may be executed later. If it fails, the caller has to treat that as the
                script's error.

        Raises:
            ScriptError: the script fails, or one of its commands does.
        """
        self._call = call
        self._call_count = 0
        self._abort_error = None
        self._defer = defer or (lambda request: self._reply_to_lua(call(request)))
        make_table = self._lua.table_from
        result = self._call_lua(
            self._start,
            self._scripts[name],
            make_table(keys),
            make_table(arguments),
            INSTRUCTIONS_MAX,
            seed,
        )

        if self._abort_error is not None:
            raise self._abort_error
        succeeded, value, limit_in_lua = result
        if limit_in_lua is not None:
            self.limit_met = RedisLimit(limit_in_lua.decode())
        if succeeded:
            return _ReplyConverter().convert(value)

        # The script has raised `value`. An error table, as from `redis.call`, has its own code.
        if value == b"not enough memory":
            raise _out_of_memory()
        error = _raw_pairs(value).get(b"err") if lua51.lua_type(value) == "table" else None
        raise ScriptError(_to_text(error) if isinstance(error, bytes) else f"ERR {_to_text(value)}")

    def _call_lua(self, function: Any, *arguments: Any) -> Any:
        """Call a function of `sandbox.lua`, and turn Lua's errors into `ScriptError`s."""
        try:
            return function(*arguments)
        except lua51.LuaMemoryError, MemoryError:
            raise _out_of_memory() from None
        except lua51.LuaError as error:
            raise ScriptError(f"ERR {error}") from None
        finally:
            # After an error, the Lua code may have left the memory limit on.
            self._lift_memory_limit()

    # Functions that scripts call ---------------------------------------------------------

    def _wrap_for_lua(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap `function` for Lua, so that it returns an error as the table `{err = text}`.

        The table also has `ends = true` if the script is aborted, and must not continue.
        `sandbox.lua` lifts the memory limit while the function runs.
        """

        def wrapper(*arguments: Any) -> Any:
            try:
                return function(*arguments)
            except Exception as error:  # The exception itself must not reach the script.
                if isinstance(error, MemoryError):
                    error = _out_of_memory()
                if isinstance(error, ScriptError):
                    self.limit_met = error.limit or self.limit_met
                if isinstance(error, ScriptAbortedError):
                    self._abort_error = self._abort_error or error
                error_table: dict[bytes, bytes | bool] = {
                    b"err": str(error).encode(errors="replace")
                }
                if self._abort_error is not None:
                    error_table[b"ends"] = True
                return self._lua.table_from(error_table)

        return wrapper

    def _redis_call(self, *words: Any) -> Any:
        """Implement `redis.call`: execute the command `words`, and return its reply for Lua."""
        return self._reply_to_lua(self._call(self._build_request(words)))

    def _build_request(self, words: Sequence[Any]) -> list[bytes]:
        """Convert the arguments of `redis.call` to bytes, and enforce the limits on commands."""
        self._call_count += 1
        if self._call_count > CALLS_MAX:
            raise ScriptAbortedError(
                "ERR the script calls too many commands", limit=RedisLimit.SCRIPT_COMMANDS
            )
        request = [word if type(word) is bytes else _to_bytes(word) for word in words]
        if sum(map(len, request)) > CALL_BYTES_MAX:
            raise ScriptError(
                f"ERR a command in a script may have at most {CALL_BYTES_MAX:,} bytes",
                limit=RedisLimit.SCRIPT_COMMAND_SIZE,
            )
        return request

    def _reply_to_lua(self, answer: PlainReply) -> Any:
        """Convert a command's reply into the Lua value that `redis.call` returns."""
        match answer:
            case bytes() | int():
                return answer
            case None:  # As in Redis, a nil reply becomes Lua's false.
                return False
            case str():
                return self._lua.table_from({b"ok": answer.encode(errors="replace")})
            case dict():
                return self._lua.table_from({b"err": answer["err"].encode(errors="replace")})
            case list():
                return self._lua.table_from([self._reply_to_lua(item) for item in answer])
        return answer


def _out_of_memory() -> ScriptAbortedError:
    return ScriptAbortedError(
        "ERR the script needs too much memory", limit=RedisLimit.SCRIPT_MEMORY
    )


def _sha1(text: Any) -> bytes:
    return sha1(_to_bytes(text), usedforsecurity=False).hexdigest().encode()


def _to_bytes(value: Any) -> bytes:
    """Convert a Lua string or number to bytes, as Redis does with the arguments of a command."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, int | float) and not isinstance(value, bool):
        return b"%d" % value if float(value).is_integer() else b"%.17g" % value
    raise ScriptError("ERR Lua redis lib command arguments must be strings or integers")


def _to_int(number: Any) -> int:
    if isinstance(number, int | float) and math.isfinite(number):
        return int(number)
    raise ScriptError("ERR bad argument (number expected)")


def _raw_pairs(table: Any) -> dict[Any, Any]:
    """Return the raw pairs of a table, without its metatable, and without boolean keys.

    A Python dict would confuse the key `true` with the index 1.
    """
    return {key: value for key, value in table.items() if not isinstance(key, bool)}


def _to_text(value: Any) -> str:
    """Return a value from Lua as text, such as for an error message."""
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


class _ReplyConverter:
    """Converts the result of a script into the client's reply, and limits its size.

    With nested lists, even a short script can produce a huge reply.
    """

    def __init__(self) -> None:
        self._size_bytes = 0

    def convert(self, value: Any, depth: int = 0) -> PlainReply:
        """Convert `value` as Redis does: numbers lose their fraction, and a list ends at a nil."""
        if depth > DEPTH_MAX:
            raise ScriptError("ERR the script's result is too large", limit=RedisLimit.SCRIPT_DEPTH)
        self._count(REPLY_OVERHEAD_BYTES + (len(value) if isinstance(value, bytes) else 0))

        if isinstance(value, bool):
            return 1 if value else None
        if isinstance(value, int | float):
            # A number that does not fit into 64 bits becomes the smallest 64-bit integer.
            return int(value) if math.isfinite(value) and abs(value) < 2**63 else -(2**63)
        if lua51.lua_type(value) != "table":
            return value if isinstance(value, bytes) else None

        # A table is an error, a status or a float if it has the field for that; otherwise a list.
        fields = _raw_pairs(value)
        if isinstance(error := fields.get(b"err"), bytes):
            self._count(len(error))
            return {"err": _to_text(error)}
        if isinstance(status := fields.get(b"ok"), bytes):
            self._count(len(status))
            return _to_text(status)
        if isinstance(number := fields.get(b"double"), int | float):
            return float(number)
        items: list[PlainReply] = []
        while (item := fields.get(len(items) + 1)) is not None:
            items.append(self.convert(item, depth + 1))
        return items

    def _count(self, size_bytes: int) -> None:
        self._size_bytes += size_bytes
        if self._size_bytes > REPLY_BYTES_MAX:
            raise ScriptError(
                "ERR the script's result is too large", limit=RedisLimit.SCRIPT_RESULT
            )
