"""Commands on hashes, such as HSET and HGETALL; `keys.changes` explains their plans."""

from collections.abc import Callable
from typing import Final

from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.commands.types.elements import asking, asking_about, drawing, removing, scanning
from meshlb.redis.commands.types.strings import added
from meshlb.redis.keys.changes import CommandError, CommandPlan, write_plan
from meshlb.redis.keys.document import Fields
from meshlb.redis.protocol.numbers import decimal, integer, summed
from meshlb.redis.protocol.replies import OK, Reply
from meshlb.redis.protocol.resp import Request

COMMANDS: Final = CommandTable()

_NONE: Final = Fields()


# Changing ----------------------------------------------------------------------------------


def _setting(command: str, done: Callable[[int], Reply]) -> Planner:
    def plan(arguments: Request) -> CommandPlan:
        key, *pairs = arguments
        if len(pairs) % 2:
            raise CommandError(f"ERR wrong number of arguments for '{command}' command")
        new = dict(zip(pairs[::2], pairs[1::2], strict=True))

        def change(fields: Fields) -> tuple[bool, Reply]:
            before = len(fields)
            fields.update(new)
            return True, done(len(fields) - before)

        return write_plan(key, Fields, change, "hset", preload=new)

    return plan


COMMANDS.plan("HSET", 3, MANY)(_setting("hset", lambda added: added))
COMMANDS.plan("HMSET", 3, MANY)(_setting("hmset", lambda added: OK))


@COMMANDS.plan("HSETNX", 3)
def _set_if_absent(arguments: Request) -> CommandPlan:
    key, field, text = arguments

    def change(fields: Fields) -> tuple[bool, Reply]:
        if field in fields:
            return False, 0
        fields[field] = text
        return True, 1

    return write_plan(key, Fields, change, "hset", preload=[field])


COMMANDS.plan("HDEL", 2, MANY)(removing(Fields, "hdel"))


@COMMANDS.plan("HINCRBY", 3)
def _add(arguments: Request) -> CommandPlan:
    key, field, amount = arguments
    more = integer(amount)

    def change(fields: Fields) -> tuple[bool, Reply]:
        total = added(fields.get(field), more, "ERR hash value is not an integer")
        fields[field] = b"%d" % total
        return True, total

    return write_plan(key, Fields, change, "hincrby", preload=[field])


@COMMANDS.plan("HINCRBYFLOAT", 3)
def _add_fraction(arguments: Request) -> CommandPlan:
    key, field, amount = arguments
    more = decimal(amount)
    if not more.is_finite():
        raise CommandError("ERR value is NaN or Infinity")

    def change(fields: Fields) -> tuple[bool, Reply]:
        present = decimal(fields.get(field, b"0"), "ERR hash value is not a float")
        text = fields[field] = summed(present, more)
        return True, text

    return write_plan(key, Fields, change, "hincrbyfloat", preload=[field])


# Reading -----------------------------------------------------------------------------------


COMMANDS.plan("HGET", 2)(asking_about(_NONE, Fields.get))
COMMANDS.plan("HMGET", 2, MANY)(
    asking_about(_NONE, lambda fields, *names: [*map(fields.get, names)])
)
COMMANDS.plan("HGETALL", 1)(asking(_NONE, dict))
COMMANDS.plan("HKEYS", 1)(asking(_NONE, list))
COMMANDS.plan("HVALS", 1)(asking(_NONE, lambda fields: [*fields.values()]))
COMMANDS.plan("HLEN", 1)(asking_about(_NONE, len))
COMMANDS.plan("HEXISTS", 2)(asking_about(_NONE, lambda fields, field: int(field in fields)))
COMMANDS.plan("HSTRLEN", 2)(asking_about(_NONE, lambda fields, field: len(fields.get(field, b""))))


COMMANDS.plan("HSCAN", 2, MANY)(
    scanning(_NONE, lambda fields: [text for pair in fields.items() for text in pair])
)
COMMANDS.plan("HRANDFIELD", 1, 3)(drawing(_NONE, b"WITHVALUES"))
