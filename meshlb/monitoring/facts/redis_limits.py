"""Describes the limits of the Redis port for operators, who cannot rely on clients to show errors.

The code that enforces a limit names it in its error, and the error's reply keeps that name.
`ClientState.count_refusal` counts such replies, and `reached_limits` reports the
counts with these descriptions. docs/redis-commands.md lists the same limits.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from meshlb.cluster.values.replicated_values import CHANGES_WAITING_MAX
from meshlb.core.consensus.proposer import ATTEMPTS_MAX as ACTIVE_KEYS_MAX
from meshlb.core.consensus.proposer import WAITING_PER_KEY_MAX
from meshlb.core.consensus.send_window import TURN_WAIT_S_MAX
from meshlb.core.consensus.value import VALUE_BYTES_MAX
from meshlb.errors import RedisLimit
from meshlb.redis.clients import blocked_client, connection, server
from meshlb.redis.commands import keys, scripting
from meshlb.redis.commands.types.elements import DRAWN_MAX, PATTERN_BYTES_MAX
from meshlb.redis.keys.document import ELEMENTS_MAX
from meshlb.redis.keys.elements import PARTS_MAX
from meshlb.redis.keys.keyspace import USER_KEY_BYTES_MAX
from meshlb.redis.protocol.resp import INLINE_BYTES_MAX
from meshlb.redis.pubsub.payloads import MESSAGE_BYTES_MAX
from meshlb.redis.pubsub.subscriptions import NAME_BYTES_MAX, SUBSCRIPTIONS_BYTES_MAX
from meshlb.redis.reply_budget import LARGE_SHARE_BYTES, ORDINARY_SHARE_BYTES, REPLY_BYTES_MAX
from meshlb.redis.scripts import limits as scripts
from meshlb.redis.scripts.library import SCRIPT_BYTES_MAX
from meshlb.redis.transactions import atomic, transaction


class LimitDescription(NamedTuple):
    """What the log and the status say about a limit."""

    name: str
    """The words that follow the limit's value."""
    most: int
    """The limit's value; 0 if only the configuration has it."""
    beyond: str
    """A sentence that says what happens beyond the limit."""


_REFUSED: Final = "such commands are refused"
_DISCONNECTED: Final = "the client gets an error, and is disconnected"
_RETRY: Final = "further commands are refused, and may be repeated"
_SCRIPT_FAILS: Final = "such scripts get an error"
_BACKLOG: Final = "such scripts fail; if they move due jobs, have the queue move them in batches"

_ROWS: Final = {
    RedisLimit.KEY: ("bytes in a Redis key", USER_KEY_BYTES_MAX, _REFUSED),
    RedisLimit.VALUE: (
        "bytes in a Redis value or element",
        VALUE_BYTES_MAX,
        "larger ones are not stored, and some clients hide that error",
    ),
    RedisLimit.ATOMIC_VALUE: (
        "bytes in the old and the new Redis value together",
        VALUE_BYTES_MAX,
        "a transaction or script that changes several keys is refused",
    ),
    RedisLimit.COLLECTION: (
        "parts of a Redis collection",
        PARTS_MAX,
        "a list, hash, set or stream of 32 to 64 MiB takes no more elements, nor does a stream that"
        " is larger than the free part of `redis.max_total`",
    ),
    RedisLimit.UNDIVIDED_ELEMENTS: (
        "elements of a Redis collection that cannot be divided at present",
        ELEMENTS_MAX,
        "it takes no more elements",
    ),
    RedisLimit.STORE: ("bytes of values of Redis clients", 0, "writes are refused"),
    RedisLimit.REQUEST: ("bytes in a Redis request", connection.REQUEST_BYTES_MAX, _DISCONNECTED),
    RedisLimit.ARGUMENTS: ("arguments of a Redis request", connection.ARGUMENTS_MAX, _DISCONNECTED),
    RedisLimit.INLINE_REQUEST: (
        "bytes in an inline Redis request",
        INLINE_BYTES_MAX,
        _DISCONNECTED,
    ),
    RedisLimit.REPLY: (
        "bytes in a Redis reply",
        REPLY_BYTES_MAX,
        "such commands and transactions are refused; a single key can still be read whole",
    ),
    RedisLimit.REPLY_BUDGET: (
        "bytes of replies and messages for all Redis clients",
        ORDINARY_SHARE_BYTES + LARGE_SHARE_BYTES,
        "clients that do not read are disconnected, and large replies wait or are refused",
    ),
    RedisLimit.TRANSACTION: (
        "bytes in a Redis transaction",
        transaction.QUEUED_BYTES_MAX,
        "none of its commands is run",
    ),
    RedisLimit.WATCHED_KEYS: (
        "keys that a Redis client watches",
        transaction.WATCHED_MAX,
        "WATCH is refused",
    ),
    RedisLimit.CONFLICTS: (
        "attempts of a Redis transaction or script",
        atomic.ATTEMPTS_MAX,
        "it is refused, because other clients keep changing its keys",
    ),
    RedisLimit.WAITING_COMMANDS: ("waiting Redis commands", CHANGES_WAITING_MAX, _RETRY),
    RedisLimit.UNSENT_VALUES: (
        "seconds that a Redis write waits behind large values for other nodes",
        round(TURN_WAIT_S_MAX),
        "it is refused, and may be repeated",
    ),
    RedisLimit.ACTIVE_KEYS: ("Redis keys in use at a time", ACTIVE_KEYS_MAX, _RETRY),
    RedisLimit.WAITING_PER_KEY: (
        "Redis commands that wait for one key",
        WAITING_PER_KEY_MAX,
        _RETRY,
    ),
    RedisLimit.PATTERN: ("bytes in the pattern of a Redis scan", PATTERN_BYTES_MAX, _REFUSED),
    RedisLimit.DRAWN_ELEMENTS: ("random elements in a Redis reply", DRAWN_MAX, _REFUSED),
    RedisLimit.LISTED_KEYS: (
        "Redis keys that KEYS returns",
        keys.KEYS_LISTED_MAX,
        "KEYS is refused; use SCAN",
    ),
    RedisLimit.CHANNEL: ("bytes in the name of a Redis channel", NAME_BYTES_MAX, _REFUSED),
    RedisLimit.MESSAGE: ("bytes in a Redis message", MESSAGE_BYTES_MAX, "it is not published"),
    RedisLimit.SUBSCRIPTIONS: (
        "bytes of Redis subscriptions",
        SUBSCRIPTIONS_BYTES_MAX,
        "further ones are refused",
    ),
    RedisLimit.UNREAD_MESSAGES: (
        "bytes that a Redis subscriber has not read",
        connection.OUTBOX_BYTES_MAX,
        "the subscriber is disconnected",
    ),
    RedisLimit.BLOCKED_INPUT: (
        "bytes that a blocked Redis client has sent",
        blocked_client.BLOCKED_INPUT_BYTES_MAX,
        "the client is disconnected",
    ),
    RedisLimit.CLIENTS: ("Redis clients", server.CLIENTS_MAX, "further ones are refused"),
    RedisLimit.LOGINS: (
        "Redis clients that have not logged in",
        server.UNAUTHENTICATED_MAX,
        "the oldest is disconnected",
    ),
    RedisLimit.SCRIPT_TEXT: ("bytes in a Redis script", SCRIPT_BYTES_MAX, _SCRIPT_FAILS),
    RedisLimit.SCRIPT_COMMANDS: ("commands of a Redis script", scripts.CALLS_MAX, _BACKLOG),
    RedisLimit.SCRIPT_COMMAND_SIZE: (
        "bytes in a command of a Redis script",
        scripts.CALL_BYTES_MAX,
        _SCRIPT_FAILS,
    ),
    RedisLimit.SCRIPT_INSTRUCTIONS: (
        "instructions of a Redis script",
        scripts.INSTRUCTIONS_MAX,
        _SCRIPT_FAILS,
    ),
    RedisLimit.SCRIPT_CPU: (
        "seconds of CPU time for a Redis script",
        round(scripts.CPU_S_MAX),
        _SCRIPT_FAILS,
    ),
    RedisLimit.SCRIPT_TIME: (
        "seconds for a Redis script and its commands",
        round(scripts.SCRIPT_S_MAX),
        _SCRIPT_FAILS,
    ),
    RedisLimit.SCRIPT_MEMORY: (
        "bytes of memory for a Redis script",
        scripts.MEMORY_BYTES_MAX,
        _BACKLOG,
    ),
    RedisLimit.SCRIPT_RESULT: (
        "bytes in the result of a Redis script",
        scripts.REPLY_BYTES_MAX,
        _BACKLOG,
    ),
    RedisLimit.SCRIPT_OUTPUT: (
        "bytes that the Redis scripts of a transaction produce",
        scripts.OUTPUT_BYTES_MAX,
        "the script or transaction is refused",
    ),
    RedisLimit.SCRIPT_DEPTH: (
        "levels of tables in a Redis script",
        scripts.DEPTH_MAX,
        _SCRIPT_FAILS,
    ),
    RedisLimit.SCRIPT_ELEMENTS: (
        "elements that a Redis script reads",
        scripting.ELEMENTS_PER_SCRIPT_MAX,
        _SCRIPT_FAILS,
    ),
    RedisLimit.SCRIPT_RUNS: (
        "restarts of a Redis script to load keys",
        scripting.SCRIPT_RUNS_MAX,
        _SCRIPT_FAILS,
    ),
}

LIMITS: Final[Mapping[RedisLimit, LimitDescription]] = {
    limit: LimitDescription(*row) for limit, row in _ROWS.items()
}
