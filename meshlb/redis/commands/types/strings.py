"""Commands on strings, such as SET and INCR.

Each command has a planner, which parses the arguments and returns a `CommandPlan`. Each step of
that plan is a pure function. It gets the `Document` that one key holds (None for a missing key) and
the time, and returns `KeyOutcome(new document, reply, keyspace events)`. See `keys.changes`.

Planners are registered with their minimum and maximum number of arguments. The steps of an
`atomic_plan` run in order and atomically.
"""

# Without this, the annotations of inner functions would be evaluated for each request.
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Final, NamedTuple

from meshlb.core.consensus.value import VALUE_BYTES_MAX
from meshlb.errors import RedisLimit
from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.keys.changes import (
    ON_DEMAND,
    SYNTAX_ERROR,
    CommandError,
    CommandPlan,
    KeyChange,
    KeyOutcome,
    KeyStep,
    UniformSteps,
    content_of,
    read_only_plan,
    read_plan,
    with_content,
    with_expiry,
)
from meshlb.redis.keys.document import Document
from meshlb.redis.protocol.numbers import (
    INTEGER_MAX,
    INTEGER_MIN,
    NOT_AN_INTEGER,
    Expiry,
    add_as_long_double,
    decimal,
    expiry_option,
    integer,
)
from meshlb.redis.protocol.replies import OK, Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.reply_budget import within_limit

STRING_BYTES_MAX: Final = 512 * 1024 * 1024
"""The longest string that Redis allows.

The cluster's own limit, `VALUE_BYTES_MAX`, is lower. SETRANGE checks both before it allocates the
new string.
"""

CACHED_OPTIONS_MAX: Final = 256
"""How many parsed combinations of options are cached; an application sends the same few."""

COMMANDS: Final = CommandTable()


def _string_of(document: Document | None) -> bytes | None:
    """Return the string that a key holds, or None if it is missing; raise WRONGTYPE otherwise."""
    return content_of(document, bytes)


# SET and similar commands ------------------------------------------------------------------


class _SetOptions(NamedTuple):
    """The options of SET and GETEX."""

    expiry: Expiry | None = None
    keeps_expiry: bool = False
    removes_expiry: bool = False
    must_exist: bool | None = None
    """True for XX (only if the key exists), False for NX (only if it does not), else None."""
    returns_old_value: bool = False
    """Whether the option GET was given, which makes SET reply with the previous value."""


@lru_cache(CACHED_OPTIONS_MAX)
def _parse_options(
    words: tuple[bytes, ...], allowed: frozenset[bytes], command: str
) -> _SetOptions:
    options = _SetOptions()
    unparsed = deque(words)
    while unparsed:
        option = unparsed.popleft().upper()
        if option not in allowed:
            raise CommandError(SYNTAX_ERROR)
        has_expiry = options.expiry or options.keeps_expiry or options.removes_expiry
        if option in (b"NX", b"XX"):
            if options.must_exist is (option == b"NX"):  # NX after XX, or XX after NX.
                raise CommandError(SYNTAX_ERROR)
            options = options._replace(must_exist=option == b"XX")
        elif option == b"GET":
            options = options._replace(returns_old_value=True)
        elif has_expiry:  # The remaining options all concern the expiry, and exclude each other.
            raise CommandError(SYNTAX_ERROR)
        elif option == b"KEEPTTL":
            options = options._replace(keeps_expiry=True)
        elif option == b"PERSIST":
            options = options._replace(removes_expiry=True)
        elif unparsed:  # EX, PX, EXAT or PXAT, followed by its time.
            options = options._replace(expiry=expiry_option(option, unparsed.popleft(), command))
        else:
            raise CommandError(SYNTAX_ERROR)
    return options


_EXPIRY_OPTIONS: Final = frozenset({b"EX", b"PX", b"EXAT", b"PXAT"})
_SET_OPTIONS: Final = _EXPIRY_OPTIONS | {b"KEEPTTL", b"NX", b"XX", b"GET"}
_GETEX_OPTIONS: Final = _EXPIRY_OPTIONS | {b"PERSIST"}


def _set_change(
    value: bytes, options: _SetOptions, reply_if_set: Reply = OK, reply_if_skipped: Reply = None
) -> KeyChange:
    """Return the step that stores `value` in a key, for SET and similar commands.

    The reply is `reply_if_set`, or `reply_if_skipped` if NX or XX prevents the write. With the
    option GET, it is the previous value in both cases.
    """

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        old_value = _string_of(document) if options.returns_old_value else None
        # NX or XX was given, and the key's existence is not as required.
        if options.must_exist not in (None, document is not None):
            return KeyOutcome(
                document, old_value if options.returns_old_value else reply_if_skipped
            )

        expires_at_ms = 0
        if options.expiry is not None:
            expires_at_ms = options.expiry.at_ms(now_ms)
        elif options.keeps_expiry and document is not None:
            expires_at_ms = document.expires_at_ms
        events = ("set", "expire") if options.expiry else ("set",)
        reply = old_value if options.returns_old_value else reply_if_set
        return KeyOutcome(Document(value, expires_at_ms), reply, events)

    return change


@COMMANDS.plan("SET", 2, MANY)
def _set(arguments: Request) -> CommandPlan:
    key, value, *option_words = arguments
    return CommandPlan(
        [KeyStep(key, _set_change(value, _parse_options(tuple(option_words), _SET_OPTIONS, "set")))]
    )


def _setex_planner(command: str, expiry_word: bytes) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, amount, value = arguments
        options = _SetOptions(expiry=expiry_option(expiry_word, amount, command))
        return CommandPlan([KeyStep(key, _set_change(value, options))])

    return plan


COMMANDS.plan("SETEX", 3)(_setex_planner("setex", b"EX"))
COMMANDS.plan("PSETEX", 3)(_setex_planner("psetex", b"PX"))


@COMMANDS.plan("SETNX", 2)
def _set_if_absent(arguments: Request) -> CommandPlan:
    key, value = arguments
    change = _set_change(value, _SetOptions(must_exist=False), 1, 0)  # Replies 1 if set, else 0.
    return CommandPlan([KeyStep(key, change)])


COMMANDS.plan("GETSET", 2)(lambda arguments: _set([*arguments, b"GET"]))


def _parse_pairs(arguments: Request, command: str) -> dict[bytes, bytes]:
    if len(arguments) % 2:
        raise CommandError(f"ERR wrong number of arguments for '{command}' command")
    return dict(zip(arguments[::2], arguments[1::2], strict=True))


@COMMANDS.atomic_plan("MSET", 2, MANY)
def _set_many(arguments: Request) -> CommandPlan:
    value_by_key = _parse_pairs(arguments, "mset")
    steps = [KeyStep(key, _set_change(value, _SetOptions())) for key, value in value_by_key.items()]
    return CommandPlan(steps, lambda replies: OK)


@COMMANDS.atomic_plan("MSETNX", 2, MANY)
def _set_many_if_absent(arguments: Request) -> CommandPlan:
    value_by_key = _parse_pairs(arguments, "msetnx")
    if len(value_by_key) == 1:  # A single key needs no transaction.
        return _set_if_absent([*value_by_key.keys(), *value_by_key.values()])

    # The first steps check all keys. The later steps write only if none of the keys exists.
    existing_keys: set[bytes] = set()

    def check_key(key: bytes, document: Document | None, now_ms: int) -> KeyOutcome:
        if document is None:
            existing_keys.discard(key)
        else:
            existing_keys.add(key)
        return KeyOutcome(document, None)

    def set_unless_any_exists(
        change: KeyChange, document: Document | None, now_ms: int
    ) -> KeyOutcome:
        return KeyOutcome(document, None) if existing_keys else change(document, now_ms)

    steps = [KeyStep(key, partial(check_key, key)) for key in value_by_key]
    steps += [
        KeyStep(key, partial(set_unless_any_exists, _set_change(value, _SetOptions())))
        for key, value in value_by_key.items()
    ]
    return CommandPlan(steps, lambda replies: int(not existing_keys))


# Reading -----------------------------------------------------------------------------------


def _get(document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(document, _string_of(document))


COMMANDS.plan("GET", 1)(lambda arguments: read_only_plan(arguments[0], _get))


@COMMANDS.plan("MGET", 1, MANY)
def _get_many(arguments: Request) -> CommandPlan:
    def get(document: Document | None, now_ms: int) -> KeyOutcome:
        # Unlike GET, MGET replies null for a key of another type.
        is_string = document is not None and isinstance(document.content, bytes)
        return KeyOutcome(document, _string_of(document) if is_string else None)

    steps = UniformSteps(arguments, get)  # A repeated key is read only once.
    if len(steps) == 1:  # Pipelines count the replies of steps, so this one has all.

        def get_repeatedly(document: Document | None, now_ms: int) -> KeyOutcome:
            strings = [get(document, now_ms).reply] * len(arguments)
            return KeyOutcome(document, within_limit(strings))

        return read_only_plan(arguments[0], get_repeatedly)

    def in_order_of_arguments(replies: Sequence[Reply]) -> Reply:
        if len(replies) < len(arguments):
            replies = [*map(dict(zip(steps.distinct_keys, replies, strict=True)).get, arguments)]
        return within_limit(replies)

    return CommandPlan(
        steps,
        in_order_of_arguments,
        may_run_concurrently=True,
        returns_strings=True,
    )


@COMMANDS.plan("GETDEL", 1)
def _get_and_delete(arguments: Request) -> CommandPlan:
    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        return KeyOutcome(None, _string_of(document), () if document is None else ("del",))

    return CommandPlan([KeyStep(arguments[0], change)])


@COMMANDS.plan("GETEX", 1, MANY)
def _get_and_expire(arguments: Request) -> CommandPlan:
    key, *option_words = arguments
    options = _parse_options(tuple(option_words), _GETEX_OPTIONS, "getex")

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        value = _string_of(document)
        if value is None or document is None or not option_words:
            return KeyOutcome(document, value)
        if options.expiry is None:  # The option is PERSIST.
            if not document.expires_at_ms:
                return KeyOutcome(document, value)
            return KeyOutcome(Document(value), value, ("persist",))
        return KeyOutcome(with_expiry(document, options.expiry.at_ms(now_ms)), value, ("expire",))

    return CommandPlan(
        [KeyStep(key, change)], may_run_concurrently=not option_words, is_renewal=True
    )


# `b""` stands in for a missing key. `ON_DEMAND` says that no elements have to be loaded first.
COMMANDS.plan("STRLEN", 1)(lambda arguments: read_plan(arguments[0], b"", len, preload=ON_DEMAND))


def _get_range(arguments: Request) -> CommandPlan:
    key, *index_texts = arguments
    start, end = map(integer, index_texts)

    def answer(text: bytes) -> Reply:
        first = max(0, start + len(text) if start < 0 else start)
        last = max(0, end + len(text) if end < 0 else end)
        # Clamping could make both indexes 0, so a reversed negative range needs its own check.
        is_empty = start < 0 and end < 0 and start > end
        return b"" if is_empty else text[first : last + 1]

    return read_plan(key, b"", answer, preload=ON_DEMAND)


COMMANDS.plan("GETRANGE", 3)(_get_range)
COMMANDS.plan("SUBSTR", 3)(_get_range)


# Changing ----------------------------------------------------------------------------------


def _rewrite_plan(
    key: bytes, rewrite: Callable[[bytes | None], tuple[bytes, Reply]], event: str
) -> CommandPlan:
    """Return a plan that replaces the string of `key`, and keeps its expiry.

    `rewrite` gets the old string, or None for a missing key, and returns the new string and the
    reply. `event` is the name of the keyspace notification.
    """

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        text, reply = rewrite(_string_of(document))
        return KeyOutcome(with_content(document, text), reply, (event,))

    return CommandPlan([KeyStep(key, change)])


@COMMANDS.plan("APPEND", 2)
def _append(arguments: Request) -> CommandPlan:
    key, suffix = arguments

    def append(text: bytes | None) -> tuple[bytes, Reply]:
        longer = (text or b"") + suffix
        return longer, len(longer)

    return _rewrite_plan(key, append, "append")


@COMMANDS.plan("SETRANGE", 3)
def _set_range(arguments: Request) -> CommandPlan:
    key, offset_text, patch = arguments
    offset = integer(offset_text)
    if offset < 0:
        raise CommandError("ERR offset is out of range")

    def change(document: Document | None, now_ms: int) -> KeyOutcome:
        text = _string_of(document) or b""
        if not patch:  # As in Redis, an empty value neither creates nor pads the string.
            return KeyOutcome(document, len(text))
        if offset + len(patch) > STRING_BYTES_MAX:
            raise CommandError(
                "ERR string exceeds maximum allowed size (proto-max-bulk-len)",
                limit=RedisLimit.VALUE,
            )
        if offset + len(patch) > VALUE_BYTES_MAX:
            raise CommandError(
                f"ERR a value may have at most {VALUE_BYTES_MAX} bytes", limit=RedisLimit.VALUE
            )
        changed = text[:offset].ljust(offset, b"\0") + patch + text[offset + len(patch) :]
        return KeyOutcome(with_content(document, changed), len(changed), ("setrange",))

    return CommandPlan([KeyStep(key, change)])


def add_to_integer(text: bytes | None, amount: int, error: str = NOT_AN_INTEGER) -> int:
    """Return `amount` plus the integer in `text`; a missing value (None) counts as 0.

    Raises:
        CommandError: the sum overflows, or `text` is not an integer, with `error` as the message.
    """
    total = integer(b"0" if text is None else text, error) + amount
    if not INTEGER_MIN <= total <= INTEGER_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    return total


def _increment_plan(key: bytes, amount: int) -> CommandPlan:
    def add(text: bytes | None) -> tuple[bytes, Reply]:
        total = add_to_integer(text, amount)
        return b"%d" % total, total

    return _rewrite_plan(key, add, "incrby")


COMMANDS.plan("INCR", 1)(lambda arguments: _increment_plan(arguments[0], 1))
COMMANDS.plan("DECR", 1)(lambda arguments: _increment_plan(arguments[0], -1))
COMMANDS.plan("INCRBY", 2)(lambda arguments: _increment_plan(arguments[0], integer(arguments[1])))


@COMMANDS.plan("DECRBY", 2)
def _decrement_by(arguments: Request) -> CommandPlan:
    amount = integer(arguments[1])
    if amount == INTEGER_MIN:  # Its negation does not fit into 64 bits.
        raise CommandError("ERR decrement would overflow")
    return _increment_plan(arguments[0], -amount)


@COMMANDS.plan("INCRBYFLOAT", 2)
def _increment_float(arguments: Request) -> CommandPlan:
    key = arguments[0]
    amount = decimal(arguments[1])

    def add(text: bytes | None) -> tuple[bytes, Reply]:
        total = add_as_long_double(decimal(b"0" if text is None else text), amount)
        return total, total

    return _rewrite_plan(key, add, "incrbyfloat")
