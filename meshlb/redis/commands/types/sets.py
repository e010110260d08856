"""Commands on sets, such as SADD and SMEMBERS; `keys.changes` explains their plans."""

from typing import Final

from meshlb.redis.commands.table import MANY, CommandTable
from meshlb.redis.commands.types.elements import (
    Draw,
    asking,
    asking_about,
    drawing,
    remove_all,
    removing,
    scanning,
)
from meshlb.redis.keys.changes import (
    ON_DEMAND,
    CommandPlan,
    KeyEdit,
    KeyOutcome,
    content_of,
    read_plan,
    write_plan,
)
from meshlb.redis.keys.document import Document, Members
from meshlb.redis.protocol.numbers import NOT_POSITIVE, integer
from meshlb.redis.protocol.replies import Reply, SetReply
from meshlb.redis.protocol.resp import Request

COMMANDS: Final = CommandTable()

_NONE: Final = Members()


@COMMANDS.plan("SADD", 2, MANY)
def _add(arguments: Request) -> CommandPlan:
    key, *new = arguments

    def change(members: Members) -> tuple[bool, Reply]:
        before = len(members)
        members.update(dict.fromkeys(new))
        more = len(members) - before
        return more > 0, more

    return write_plan(key, Members, change, "sadd", preload=new)


COMMANDS.plan("SREM", 2, MANY)(removing(Members, "srem"))


@COMMANDS.plan("SPOP", 1, 2)
def _pop(arguments: Request) -> CommandPlan:
    key, *options = arguments
    count = integer(options[0], NOT_POSITIVE, least=0) if options else 1
    draw = Draw(count)

    def change(members: Members) -> tuple[bool, Reply]:
        found = draw.of(members)
        members.load(found)
        is_changed = remove_all(members, found) > 0
        if options:
            return is_changed, SetReply(found)
        return is_changed, found[0] if found else None

    return write_plan(key, Members, change, "spop", preload=ON_DEMAND)


@COMMANDS.ordered("SMOVE", 3)
def _move(arguments: Request) -> CommandPlan:
    source, target, member = arguments
    has_members = [False]
    is_member = [False]

    def look(members: Members) -> Reply:
        has_members[0], is_member[0] = len(members) > 0, member in members
        return int(is_member[0])

    def put(document: Document | None, now_ms: int) -> KeyOutcome:
        if has_members[0]:
            content_of(document, Members)  # Raises WRONGTYPE, even without the member.
        if not is_member[0]:
            return KeyOutcome(document, 0)
        ((_, add),) = _add([target, member]).steps
        return add(document, now_ms)._replace(reply=1)

    looking_at_source = read_plan(source, _NONE, look, [member]).steps
    if source == target:
        return CommandPlan(looking_at_source)
    removing_it = removing(Members, "srem")([source, member]).steps
    return CommandPlan(
        [*looking_at_source, KeyEdit(target, put), *removing_it], lambda replies: replies[0]
    )


COMMANDS.plan("SMEMBERS", 1)(asking(_NONE, SetReply))
COMMANDS.plan("SCARD", 1)(asking_about(_NONE, len))
COMMANDS.plan("SISMEMBER", 2)(asking_about(_NONE, lambda members, each: int(each in members)))
COMMANDS.plan("SMISMEMBER", 2, MANY)(
    asking_about(_NONE, lambda members, *asked: [int(each in members) for each in asked])
)


COMMANDS.plan("SRANDMEMBER", 1, 2)(drawing(_NONE))
COMMANDS.plan("SSCAN", 2, MANY)(scanning(_NONE, list))
