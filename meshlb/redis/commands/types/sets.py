"""Commands on sets, such as SADD and SMEMBERS.

Each command has a planner, which parses the arguments and returns a plan (see `keys.changes`). For
a write, the planner gives `write_plan` a function that changes the members in place, and returns
(whether it has changed anything, the reply). The string after it is the keyspace event, and
`preload` names the members that have to be loaded if the set is large.
"""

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
"""The empty set, which stands in for a missing key."""


@COMMANDS.plan("SADD", 2, MANY)
def _add(arguments: Request) -> CommandPlan:
    key, *new_members = arguments

    def change(members: Members) -> tuple[bool, Reply]:
        size_before = len(members)
        members.update(dict.fromkeys(new_members))
        added_count = len(members) - size_before
        return added_count > 0, added_count

    return write_plan(key, Members, change, "sadd", preload=new_members)


COMMANDS.plan("SREM", 2, MANY)(removing(Members, "srem"))


@COMMANDS.plan("SPOP", 1, 2)
def _pop(arguments: Request) -> CommandPlan:
    key, *options = arguments
    count = integer(options[0], NOT_POSITIVE, least=0) if options else 1
    draw = Draw(count)

    def change(members: Members) -> tuple[bool, Reply]:
        popped = draw.of(members)
        members.load(popped)
        is_changed = remove_all(members, popped) > 0
        if options:  # With a count, the reply is a set even if it has only one member.
            return is_changed, SetReply(popped)
        return is_changed, popped[0] if popped else None

    return write_plan(key, Members, change, "spop", preload=ON_DEMAND)


@COMMANDS.ordered("SMOVE", 3)
def _move(arguments: Request) -> CommandPlan:
    """Plan SMOVE in three steps: read the source, add to the target, remove from the source."""
    source, target, member = arguments
    # The first step records its findings in these one-element lists, for the second step.
    source_exists = [False]
    is_member = [False]

    def read_source(members: Members) -> Reply:
        source_exists[0] = len(members) > 0
        is_member[0] = member in members
        return int(is_member[0])

    def add_to_target(document: Document | None, now_ms: int) -> KeyOutcome:
        if source_exists[0]:
            # This raises WRONGTYPE for a target of another type, even if there is nothing to move.
            content_of(document, Members)
        if not is_member[0]:
            return KeyOutcome(document, 0)
        ((_, add),) = _add([target, member]).steps  # Reuse the only step of SADD.
        return add(document, now_ms)._replace(reply=1)

    read_steps = read_plan(source, _NONE, read_source, [member]).steps
    if source == target:
        return CommandPlan(read_steps)
    remove_steps = removing(Members, "srem")([source, member]).steps
    return CommandPlan(
        [*read_steps, KeyEdit(target, add_to_target), *remove_steps], lambda replies: replies[0]
    )


COMMANDS.plan("SMEMBERS", 1)(asking(_NONE, SetReply))
COMMANDS.plan("SCARD", 1)(asking_about(_NONE, len))
COMMANDS.plan("SISMEMBER", 2)(asking_about(_NONE, lambda members, name: int(name in members)))
COMMANDS.plan("SMISMEMBER", 2, MANY)(
    asking_about(_NONE, lambda members, *names: [int(name in members) for name in names])
)


COMMANDS.plan("SRANDMEMBER", 1, 2)(drawing(_NONE))
COMMANDS.plan("SSCAN", 2, MANY)(scanning(_NONE, list))
