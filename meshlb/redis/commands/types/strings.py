"""Commands on strings, such as SET and INCR; `keys.changes` explains their plans."""

from __future__ import annotations  # Inner functions would otherwise evaluate them at each call.

from collections.abc import Callable
from functools import lru_cache, partial
from typing import Final, NamedTuple

from meshlb.core.consensus.value import VALUE_BYTES_MAX
from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.keys.changes import (
    ON_DEMAND,
    SYNTAX,
    CommandError,
    CommandPlan,
    KeyChange,
    KeyEdit,
    KeyOutcome,
    content_of,
    looking,
    read_plan,
    with_content,
    with_expiry,
)
from meshlb.redis.keys.document import Document
from meshlb.redis.protocol.numbers import (
    INTEGER_MAX,
    INTEGER_MIN,
    NO_INTEGER,
    Expiry,
    decimal,
    expiry_option,
    integer,
    summed,
)
from meshlb.redis.protocol.replies import OK, Reply
from meshlb.redis.protocol.resp import Request

STRING_BYTES_MAX: Final = 512 * 1024 * 1024
"""Redis' limit.

Values of the cluster are smaller; SETRANGE checks both limits before it allocates the text.
"""

OPTIONS_MAX: Final = 256
"""Cached combinations of options: an application sends the same few."""

COMMANDS: Final = CommandTable()


def _text(document: Document | None) -> bytes | None:
    return content_of(document, bytes)


# SET and similar commands ------------------------------------------------------------------


class _Options(NamedTuple):
    """The options of SET and GETEX."""

    expiry: Expiry | None = None
    keeps_expiry: bool = False
    persists: bool = False
    if_present: bool | None = None
    """XX (True) and NX (False): run the command only if the key exists, or does not exist."""
    gives_former: bool = False


@lru_cache(OPTIONS_MAX)
def _options(words: tuple[bytes, ...], allowed: frozenset[bytes], command: str) -> _Options:
    options = _Options()
    rest = list(words)
    while rest:
        word = rest.pop(0).upper()
        if word not in allowed:
            raise CommandError(SYNTAX)
        has_expiry = options.expiry or options.keeps_expiry or options.persists
        if word in (b"NX", b"XX"):
            if options.if_present is (word == b"NX"):
                raise CommandError(SYNTAX)
            options = options._replace(if_present=word == b"XX")
        elif word == b"GET":
            options = options._replace(gives_former=True)
        elif has_expiry:
            raise CommandError(SYNTAX)
        elif word == b"KEEPTTL":
            options = options._replace(keeps_expiry=True)
        elif word == b"PERSIST":
            options = options._replace(persists=True)
        elif rest:
            options = options._replace(expiry=expiry_option(word, rest.pop(0), command))
        else:
            raise CommandError(SYNTAX)
    return options


_TIMES: Final = frozenset({b"EX", b"PX", b"EXAT", b"PXAT"})
_OF_SET: Final = _TIMES | {b"KEEPTTL", b"NX", b"XX", b"GET"}
_OF_GETEX: Final = _TIMES | {b"PERSIST"}


def _setting(text: bytes, options: _Options, done: Reply = OK, not_done: Reply = None) -> KeyChange:
    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        former = _text(document) if options.gives_former else None
        if options.if_present not in (None, document is not None):
            return KeyOutcome(document, former if options.gives_former else not_done)
        expires_at_ms = 0
        if options.expiry is not None:
            expires_at_ms = options.expiry.at_ms(now_ms)
        elif options.keeps_expiry and document is not None:
            expires_at_ms = document.expires_at_ms
        events = ("set", "expire") if options.expiry else ("set",)
        reply = former if options.gives_former else done
        return KeyOutcome(Document(text, expires_at_ms), reply, events)

    return change


@COMMANDS.plan("SET", 2, MANY)
def _set(arguments: Request) -> CommandPlan:
    key, text, *words = arguments
    return CommandPlan([KeyEdit(key, _setting(text, _options(tuple(words), _OF_SET, "set")))])


def _setting_for(command: str, unit: bytes) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, amount, text = arguments
        options = _Options(expiry=expiry_option(unit, amount, command))
        return CommandPlan([KeyEdit(key, _setting(text, options))])

    return plan


COMMANDS.plan("SETEX", 3)(_setting_for("setex", b"EX"))
COMMANDS.plan("PSETEX", 3)(_setting_for("psetex", b"PX"))


@COMMANDS.plan("SETNX", 2)
def _set_if_absent(arguments: Request) -> CommandPlan:
    key, text = arguments
    return CommandPlan([KeyEdit(key, _setting(text, _Options(if_present=False), 1, 0))])


COMMANDS.plan("GETSET", 2)(lambda arguments: _set([*arguments, b"GET"]))


def _texts(arguments: Request, command: str) -> dict[bytes, bytes]:
    if len(arguments) % 2:
        raise CommandError(f"ERR wrong number of arguments for '{command}' command")
    return dict(zip(arguments[::2], arguments[1::2], strict=True))


@COMMANDS.ordered("MSET", 2, MANY)
def _set_many(arguments: Request) -> CommandPlan:
    texts = _texts(arguments, "mset")
    steps = [KeyEdit(key, _setting(text, _Options())) for key, text in texts.items()]
    return CommandPlan(steps, lambda replies: OK)


@COMMANDS.ordered("MSETNX", 2, MANY)
def _set_many_if_absent(arguments: Request) -> CommandPlan:
    texts = _texts(arguments, "msetnx")
    if len(texts) == 1:
        return _set_if_absent([*texts.keys(), *texts.values()])
    there: set[bytes] = set()

    def look(key: bytes, document: Document | None, now_ms: int) -> KeyOutcome:
        there.discard(key) if document is None else there.add(key)
        return KeyOutcome(document, None)

    def set_(change: KeyChange, document: Document | None, now_ms: int) -> KeyOutcome:
        return KeyOutcome(document, None) if there else change(document, now_ms)

    steps = [KeyEdit(key, partial(look, key)) for key in texts]
    steps += [
        KeyEdit(key, partial(set_, _setting(text, _Options()))) for key, text in texts.items()
    ]
    return CommandPlan(steps, lambda replies: int(not there))


# Reading -----------------------------------------------------------------------------------


def _get(document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(document, _text(document))


COMMANDS.plan("GET", 1)(lambda arguments: looking(arguments[0], _get))


@COMMANDS.plan("MGET", 1, MANY)
def _get_many(arguments: Request) -> CommandPlan:
    def get(document: Document | None, now_ms: int) -> KeyOutcome:
        is_text = document is not None and isinstance(document.content, bytes)
        return KeyOutcome(document, _text(document) if is_text else None)

    keys = {key: number for number, key in enumerate(dict.fromkeys(arguments))}
    steps = [KeyEdit(key, get) for key in keys]
    return CommandPlan(
        steps, lambda replies: [replies[keys[key]] for key in arguments], may_overlap=True
    )


@COMMANDS.plan("GETDEL", 1)
def _get_and_delete(arguments: Request) -> CommandPlan:
    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        return KeyOutcome(None, _text(document), () if document is None else ("del",))

    return CommandPlan([KeyEdit(arguments[0], change)])


@COMMANDS.plan("GETEX", 1, MANY)
def _get_and_expire(arguments: Request) -> CommandPlan:
    key, *words = arguments
    options = _options(tuple(words), _OF_GETEX, "getex")

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        text = _text(document)
        if text is None or document is None or not words:
            return KeyOutcome(document, text)
        if options.expiry is None:
            if not document.expires_at_ms:
                return KeyOutcome(document, text)
            return KeyOutcome(Document(text), text, ("persist",))
        at_ms = options.expiry.at_ms(now_ms)
        is_exact = options.expiry.is_absolute
        return KeyOutcome(
            with_expiry(document, at_ms, now_ms, is_exact=is_exact), text, ("expire",)
        )

    is_brief = options.expiry is not None and not options.expiry.is_ahead
    return CommandPlan([KeyEdit(key, change)], may_overlap=not is_brief)


COMMANDS.plan("STRLEN", 1)(lambda arguments: read_plan(arguments[0], b"", len, preload=ON_DEMAND))


def _range(arguments: Request) -> CommandPlan:
    key, *ends = arguments
    start, end = map(integer, ends)

    def answer(text: bytes) -> Reply:
        first = max(0, start + len(text) if start < 0 else start)
        last = max(0, end + len(text) if end < 0 else end)
        is_empty = start < 0 and end < 0 and start > end
        return b"" if is_empty else text[first : last + 1]

    return read_plan(key, b"", answer, preload=ON_DEMAND)


COMMANDS.plan("GETRANGE", 3)(_range)
COMMANDS.plan("SUBSTR", 3)(_range)


# Changing ----------------------------------------------------------------------------------


def _rewriting(
    key: bytes, rewrite: Callable[[bytes | None], tuple[bytes, Reply]], event: str
) -> CommandPlan:
    """Return a plan in which `rewrite` makes the new text of `key` and the reply."""

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        text, reply = rewrite(_text(document))
        return KeyOutcome(with_content(document, text), reply, (event,))

    return CommandPlan([KeyEdit(key, change)])


@COMMANDS.plan("APPEND", 2)
def _append(arguments: Request) -> CommandPlan:
    key, more = arguments

    def append(text: bytes | None) -> tuple[bytes, Reply]:
        longer = (text or b"") + more
        return longer, len(longer)

    return _rewriting(key, append, "append")


@COMMANDS.plan("SETRANGE", 3)
def _set_range(arguments: Request) -> CommandPlan:
    key, at, more = arguments
    offset = integer(at)
    if offset < 0:
        raise CommandError("ERR offset is out of range")

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        text = _text(document) or b""
        if not more:
            return KeyOutcome(document, len(text))
        if offset + len(more) > STRING_BYTES_MAX:
            raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
        if offset + len(more) > VALUE_BYTES_MAX:
            raise CommandError(f"ERR a value may have at most {VALUE_BYTES_MAX} bytes")
        changed = text[:offset].ljust(offset, b"\0") + more + text[offset + len(more) :]
        return KeyOutcome(with_content(document, changed), len(changed), ("setrange",))

    return CommandPlan([KeyEdit(key, change)])


def added(text: bytes | None, amount: int, error: str = NO_INTEGER) -> int:
    """Return the sum of `amount` and the number in `text`, or 0 if that is None."""
    total = integer(b"0" if text is None else text, error) + amount
    if not INTEGER_MIN <= total <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    return total


def _adding(key: bytes, amount: int) -> CommandPlan:
    def add(text: bytes | None) -> tuple[bytes, Reply]:
        total = added(text, amount)
        return b"%d" % total, total

    return _rewriting(key, add, "incrby")


COMMANDS.plan("INCR", 1)(lambda arguments: _adding(arguments[0], 1))
COMMANDS.plan("DECR", 1)(lambda arguments: _adding(arguments[0], -1))
COMMANDS.plan("INCRBY", 2)(lambda arguments: _adding(arguments[0], integer(arguments[1])))


@COMMANDS.plan("DECRBY", 2)
def _subtract(arguments: Request) -> CommandPlan:
    amount = integer(arguments[1])
    if amount == INTEGER_MIN:
        raise CommandError("ERR decrement would overflow")
    return _adding(arguments[0], -amount)


@COMMANDS.plan("INCRBYFLOAT", 2)
def _add_fraction(arguments: Request) -> CommandPlan:
    key = arguments[0]
    amount = decimal(arguments[1])

    def add(text: bytes | None) -> tuple[bytes, Reply]:
        total = summed(decimal(b"0" if text is None else text), amount)
        return total, total

    return _rewriting(key, add, "incrbyfloat")
