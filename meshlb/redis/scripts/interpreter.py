"""Runs scripts in Lua, within limits of instructions and memory.

Replies are converted to and from Lua values as in Redis. `sandbox.lua` defines what a script may
use, and the caller supplies `redis.call`. This code runs in a separate `process`.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import sha1
from typing import Any, Final, TypeAlias

from lupa import lua51

from meshlb.files.kept_imports import package_file
from meshlb.redis.scripts import bits
from meshlb.redis.scripts.errors import DOES_NOT_COMPILE, ScriptAbortedError, ScriptError
from meshlb.redis.scripts.formats import DEPTH_MAX, Formats
from meshlb.redis.scripts.statements import marked

STEPS_MAX: Final = 5_000_000
"""Instructions of one run, some 50 ms.

A script that exceeds this or one of the next limits ends with an error.
"""

CALLS_MAX: Final = 20_000
"""Commands of one run."""

CALL_BYTES_MAX: Final = 8 * 1024 * 1024
"""Size of one command with its arguments. A value has at most 1 MiB, and MSET stores several."""

MEMORY_BYTES_MAX: Final = 64 * 1024 * 1024
"""Lua's memory during one run, including all scripts that are kept compiled."""

REPLY_BYTES_MAX: Final = 4 * 1024 * 1024
"""Size of the value that a script returns."""

REPLY_BYTES_EACH: Final = 16
"""Overhead of each value in the reply, in addition to its bytes."""

Answer: TypeAlias = Any
"""A reply in the form in which it is passed between the processes.

It is None, an integer, bytes, a list of answers, a text for a status such as OK, or
`{"err": text}` for an error.
"""

RedisCall: TypeAlias = Callable[[list[bytes]], Answer]
"""Executes a command; raises `ScriptAbortedError` if the script has to end."""


def _no_attributes(of: object, name: object, is_setting: bool) -> Any:
    raise AttributeError("scripts cannot access Python attributes")


class Interpreter:
    """One Lua state, which keeps all scripts; each run has variables of its own.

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
            max_memory=0,
        )
        self._call: RedisCall = lambda words: None
        self._post: RedisCall = self._call
        self._calls = 0
        self._limit = partial(self._lua.set_max_memory, MEMORY_BYTES_MAX)
        self._unlimit = partial(self._lua.set_max_memory, 0)
        self._ending: ScriptAbortedError | None = None
        sandbox = package_file(__package__, "sandbox.lua")
        formats = Formats(self._lua)
        tools: tuple[Callable[..., Any], ...] = (
            self._called,
            lambda words, count: self._called(*(words[n + 1] for n in range(count))),
            lambda *words: self._post(self._request(words)),
            formats.to_json,
            lambda text: formats.from_json(_argument(text)),
            formats.pack,
            lambda data, *part: formats.unpack(_argument(data), *map(_whole, part)),
            _sha1,
            bits.compute,
        )
        self._compile, self._start = self._lua.execute(
            sandbox, formats.null, self._limit, self._unlimit, *map(self._safe, tools)
        )
        self._scripts: dict[bytes, Any] = {}

    @property
    def memory_bytes(self) -> int:
        """Lua's memory, including garbage that is not collected yet."""
        used: int = self._lua.get_memory_used()
        return used

    def knows(self, name: bytes) -> bool:
        """Return whether `load` has compiled a script of that name."""
        return name in self._scripts

    def load(self, name: bytes, text: bytes) -> None:
        """Compile a script, and keep it.

        Raises:
            ScriptError: it is not valid Lua.
        """
        if text.startswith(b"#!"):
            text = b"--" + text
        if text.startswith(b"\x1b"):
            raise ScriptError(f"{DOES_NOT_COMPILE}: it must be source text, not bytecode")
        found = self._within_limits(self._compile, text)
        if isinstance(found, tuple):
            raise ScriptError(f"{DOES_NOT_COMPILE} (new function): {_shown(found[1])}")
        faster = self._within_limits(self._compile, marked(text))
        self._scripts[name] = found if isinstance(faster, tuple) else faster

    def run(
        self,
        name: bytes,
        keys: Sequence[bytes],
        arguments: Sequence[bytes],
        seed: int,
        call: RedisCall,
        post: RedisCall | None = None,
    ) -> Answer:
        """Run a script that was loaded, and return its reply.

        Args:
            seed: the seed of its random numbers.
            call: implements `redis.call`.
            post: replaces `call` where the script neither uses the answer nor catches an error.
                If the command fails, the caller has to treat that as the script's error.

        Raises:
            ScriptError: the script fails, or one of its commands does.
        """
        self._call = call
        self._calls = 0
        self._ending = None
        self._post = post or (lambda request: self._as_value(call(request)))
        table = self._lua.table_from
        result = self._within_limits(
            self._start, self._scripts[name], table(keys), table(arguments), STEPS_MAX, seed
        )
        if self._ending is not None:
            raise self._ending
        is_well, found = result
        if is_well:
            return _Reply().answer(found)
        if found == b"not enough memory":
            raise _out_of_memory()
        error = _held(found).get(b"err") if lua51.lua_type(found) == "table" else None
        raise ScriptError(_shown(error) if isinstance(error, bytes) else f"ERR {_shown(found)}")

    def _within_limits(self, function: Any, *arguments: Any) -> Any:
        try:
            return function(*arguments)
        except (lua51.LuaMemoryError, MemoryError):
            raise _out_of_memory() from None
        except lua51.LuaError as error:
            raise ScriptError(f"ERR {error}") from None
        finally:
            self._unlimit()

    # Functions that scripts call ---------------------------------------------------------

    def _safe(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Make `function` return errors as tables; `sandbox.lua` lifts the memory limit for it."""

        def safe(*arguments: Any) -> Any:
            try:
                return function(*arguments)
            except Exception as error:  # The exception itself must not reach the script.
                if isinstance(error, MemoryError):
                    error = _out_of_memory()
                if isinstance(error, ScriptAbortedError):
                    self._ending = self._ending or error
                answer: dict[bytes, bytes | bool] = {b"err": str(error).encode(errors="replace")}
                if self._ending is not None:
                    answer[b"ends"] = True
                return self._lua.table_from(answer)

        return safe

    def _called(self, *words: Any) -> Any:
        return self._as_value(self._call(self._request(words)))

    def _request(self, words: Sequence[Any]) -> list[bytes]:
        self._calls += 1
        if self._calls > CALLS_MAX:
            raise ScriptAbortedError("ERR the script calls too many commands")
        request = [each if type(each) is bytes else _argument(each) for each in words]
        if sum(map(len, request)) > CALL_BYTES_MAX:
            raise ScriptError(
                f"ERR a command in a script may have at most {CALL_BYTES_MAX:,} bytes"
            )
        return request

    def _as_value(self, answer: Answer) -> Any:
        """Convert a command's reply into the Lua value that `redis.call` returns."""
        match answer:
            case bytes() | int():
                return answer
            case None:
                return False
            case str():
                return self._lua.table_from({b"ok": answer.encode(errors="replace")})
            case dict():
                return self._lua.table_from({b"err": answer["err"].encode(errors="replace")})
            case list():
                return self._lua.table_from([self._as_value(each) for each in answer])
        return answer


def _out_of_memory() -> ScriptAbortedError:
    return ScriptAbortedError("ERR the script needs too much memory")


def _sha1(text: Any) -> bytes:
    return sha1(_argument(text), usedforsecurity=False).hexdigest().encode()


def _argument(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, int | float) and not isinstance(value, bool):
        return b"%d" % value if float(value).is_integer() else b"%.17g" % value
    raise ScriptError("ERR Lua redis lib command arguments must be strings or integers")


def _whole(number: Any) -> int:
    if isinstance(number, int | float) and math.isfinite(number):
        return int(number)
    raise ScriptError("ERR bad argument (number expected)")


def _held(table: Any) -> dict[Any, Any]:
    """Return the raw pairs of a table, without its metatable, and without boolean keys.

    Python would treat the key true as 1.
    """
    return {key: each for key, each in table.items() if not isinstance(key, bool)}


def _shown(error: Any) -> str:
    return error.decode(errors="replace") if isinstance(error, bytes) else str(error)


class _Reply:
    """Converts the result of a script into the client's reply, and limits its size.

    Nested lists may produce far more than the length of the script.
    """

    def __init__(self) -> None:
        self._size_bytes = 0

    def answer(self, value: Any, depth: int = 0) -> Answer:
        """Convert `value` as Redis does: numbers lose their fraction, and a list ends at a nil."""
        self._size_bytes += REPLY_BYTES_EACH + (len(value) if isinstance(value, bytes) else 0)
        if self._size_bytes > REPLY_BYTES_MAX or depth > DEPTH_MAX:
            raise ScriptError("ERR the script's result is too large")
        if isinstance(value, bool):
            return 1 if value else None
        if isinstance(value, int | float):
            return int(value) if math.isfinite(value) and abs(value) < 2**63 else -(2**63)
        if lua51.lua_type(value) != "table":
            return value if isinstance(value, bytes) else None
        found = _held(value)
        if isinstance(error := found.get(b"err"), bytes):
            return {"err": _shown(error)}
        if isinstance(status := found.get(b"ok"), bytes):
            return _shown(status)
        if isinstance(number := found.get(b"double"), int | float):
            return float(number)
        items: list[Answer] = []
        while (item := found.get(len(items) + 1)) is not None:
            items.append(self.answer(item, depth + 1))
        return items
