"""Commands on hashes, such as HSET and HGETALL.

Each command has a planner, which parses the arguments and returns a plan (see `keys.changes`). For
a write, the planner gives `write_plan` a function that changes the fields in place, and returns
(whether it has changed anything, the reply). The string after it is the keyspace event, and
`preload` names the fields that have to be loaded if the hash is large.
"""

from collections.abc import Callable
from typing import Final

from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.commands.types.elements import (
    random_draw_planner,
    read_all_planner,
    read_each_planner,
    read_elements_planner,
    remove_planner,
    scan_planner,
)
from meshlb.redis.commands.types.strings import add_to_integer
from meshlb.redis.keys.changes import CommandError, CommandPlan, write_plan
from meshlb.redis.keys.document import HashFields
from meshlb.redis.protocol.numbers import add_as_long_double, decimal, integer
from meshlb.redis.protocol.replies import OK, Reply
from meshlb.redis.protocol.resp import Request

COMMANDS: Final = CommandTable()

_EMPTY: Final = HashFields()
"""The empty hash, which stands in for a missing key."""


# Changing ----------------------------------------------------------------------------------


def _hset_planner(command: str, make_reply: Callable[[int], Reply]) -> Planner:
    """Return the planner of HSET or HMSET; `make_reply` gets the number of new fields."""

    def plan(arguments: Request) -> CommandPlan:
        key, *pairs = arguments
        if len(pairs) % 2:
            raise CommandError(f"ERR wrong number of arguments for '{command}' command")
        new_fields = dict(zip(pairs[::2], pairs[1::2], strict=True))

        def change(fields: HashFields) -> tuple[bool, Reply]:
            size_before = len(fields)
            fields.update(new_fields)
            return True, make_reply(len(fields) - size_before)

        return write_plan(key, HashFields, change, "hset", preload=new_fields)

    return plan


COMMANDS.plan("HSET", 3, MANY)(_hset_planner("hset", lambda added_count: added_count))
COMMANDS.plan("HMSET", 3, MANY)(_hset_planner("hmset", lambda added_count: OK))


@COMMANDS.plan("HSETNX", 3)
def _set_if_absent(arguments: Request) -> CommandPlan:
    key, field, value = arguments

    def change(fields: HashFields) -> tuple[bool, Reply]:
        if field in fields:
            return False, 0
        fields[field] = value
        return True, 1

    return write_plan(key, HashFields, change, "hset", preload=[field])


COMMANDS.plan("HDEL", 2, MANY)(remove_planner(HashFields, "hdel"))


@COMMANDS.plan("HINCRBY", 3)
def _increment(arguments: Request) -> CommandPlan:
    key, field, amount = arguments
    increment = integer(amount)

    def change(fields: HashFields) -> tuple[bool, Reply]:
        total = add_to_integer(fields.get(field), increment, "ERR hash value is not an integer")
        fields[field] = b"%d" % total
        return True, total

    return write_plan(key, HashFields, change, "hincrby", preload=[field])


@COMMANDS.plan("HINCRBYFLOAT", 3)
def _increment_float(arguments: Request) -> CommandPlan:
    key, field, amount = arguments
    increment = decimal(amount)
    if not increment.is_finite():
        raise CommandError("ERR value is NaN or Infinity")

    def change(fields: HashFields) -> tuple[bool, Reply]:
        old_value = decimal(fields.get(field, b"0"), "ERR hash value is not a float")
        text = fields[field] = add_as_long_double(old_value, increment)
        return True, text

    return write_plan(key, HashFields, change, "hincrbyfloat", preload=[field])


# Reading -----------------------------------------------------------------------------------


# A read's planner takes the stand-in for a missing key, and a function that builds the reply.
# `read_elements_planner` loads only the named fields of a large hash; `read_all_planner` loads all.
COMMANDS.plan("HGET", 2)(read_elements_planner(_EMPTY, HashFields.get))
COMMANDS.plan("HMGET", 2, MANY)(read_each_planner(_EMPTY, HashFields.get))
COMMANDS.plan("HGETALL", 1)(read_all_planner(_EMPTY, dict))
COMMANDS.plan("HKEYS", 1)(read_all_planner(_EMPTY, list))
COMMANDS.plan("HVALS", 1)(read_all_planner(_EMPTY, lambda fields: [*fields.values()]))
COMMANDS.plan("HLEN", 1)(read_elements_planner(_EMPTY, len))
COMMANDS.plan("HEXISTS", 2)(
    read_elements_planner(_EMPTY, lambda fields, field: int(field in fields))
)
COMMANDS.plan("HSTRLEN", 2)(
    read_elements_planner(_EMPTY, lambda fields, field: len(fields.get(field, b"")))
)


COMMANDS.plan("HSCAN", 2, MANY)(
    scan_planner(_EMPTY, lambda fields: [text for pair in fields.items() for text in pair])
)
COMMANDS.plan("HRANDFIELD", 1, 3)(random_draw_planner(_EMPTY, b"WITHVALUES"))
