"""Commands on sets, such as SADD and SMEMBERS.

Each command has a planner, which parses the arguments and returns a plan (see `keys.changes`). For
a write, the planner gives `write_plan` a function that changes the members in place, and returns
(whether it has changed anything, the reply). The string after it is the keyspace event, and
`preload` names the members that have to be loaded if the set is large; `long_write_plan` leaves
that to the function. The steps of an `atomic_plan` run in order and atomically.
"""

from typing import Final

from meshlb.redis.commands.table import MANY, CommandTable
from meshlb.redis.commands.types.elements import (
    RandomDraw,
    random_draw_planner,
    read_all_planner,
    read_each_planner,
    read_elements_planner,
    remove_planner,
    scan_planner,
)
from meshlb.redis.in_steps import Steps
from meshlb.redis.keys.changes import (
    CommandPlan,
    KeyOutcome,
    KeyStep,
    PutBackChange,
    content_of,
    long_write_plan,
    read_plan,
    write_plan,
)
from meshlb.redis.keys.document import Document, SetMembers
from meshlb.redis.protocol.numbers import NOT_POSITIVE, integer
from meshlb.redis.protocol.replies import Reply, SetReply
from meshlb.redis.protocol.resp import Request

COMMANDS: Final = CommandTable()

_EMPTY: Final = SetMembers()
"""The empty set, which stands in for a missing key."""


@COMMANDS.plan("SADD", 2, MANY)
def _add(arguments: Request) -> CommandPlan:
    key, *new_members = arguments

    def change(members: SetMembers) -> tuple[bool, Reply]:
        size_before = len(members)
        members.update(dict.fromkeys(new_members))
        added_count = len(members) - size_before
        return added_count > 0, added_count

    return write_plan(key, SetMembers, change, "sadd", preload=new_members)


COMMANDS.plan("SREM", 2, MANY)(remove_planner(SetMembers, "srem"))


@COMMANDS.plan("SPOP", 1, 2)
def _pop(arguments: Request) -> CommandPlan:
    key, *options = arguments
    count = integer(options[0], NOT_POSITIVE, least=0) if options else 1
    draw = RandomDraw(count)

    def change(members: SetMembers) -> Steps[tuple[bool, Reply]]:
        popped = yield from draw.pick_from(members)
        yield from members.remove_in_steps(popped)
        is_changed = bool(popped)
        if options:  # With a count, the reply is a set even if it has only one member.
            return is_changed, SetReply(popped)
        return is_changed, popped[0] if popped else None

    return long_write_plan(key, SetMembers, change, "spop")


@COMMANDS.atomic_plan("SMOVE", 3)
def _move(arguments: Request) -> CommandPlan:
    """Plan SMOVE in three steps: read the source, add to the target, remove from the source."""
    source, target, member = arguments
    # The first step records its findings in these one-element lists, for the second step.
    source_exists = [False]
    is_member = [False]

    def read_source(members: SetMembers) -> Reply:
        source_exists[0] = len(members) > 0
        is_member[0] = member in members
        return int(is_member[0])

    def add_to_target(document: Document | None, now_ms: int) -> KeyOutcome:
        if source_exists[0]:
            # This raises WRONGTYPE for a target of another type, even if there is nothing to move.
            content_of(document, SetMembers)
        if not is_member[0]:
            return KeyOutcome(document, 0)
        ((_, add),) = _add([target, member]).steps  # Reuse the only step of SADD.
        return add(document, now_ms)._replace(reply=1)

    read_steps = read_plan(source, _EMPTY, read_source, [member]).steps
    if source == target:
        return CommandPlan(read_steps)
    remove_steps = remove_planner(SetMembers, "srem")([source, member]).steps
    return CommandPlan(
        [*read_steps, KeyStep(target, PutBackChange(add_to_target)), *remove_steps],
        lambda replies: replies[0],
    )


COMMANDS.plan("SMEMBERS", 1)(read_all_planner(_EMPTY, SetReply))
COMMANDS.plan("SCARD", 1)(read_elements_planner(_EMPTY, len))
COMMANDS.plan("SISMEMBER", 2)(
    read_elements_planner(_EMPTY, lambda members, name: int(name in members))
)
COMMANDS.plan("SMISMEMBER", 2, MANY)(
    read_each_planner(_EMPTY, lambda members, name: int(name in members))
)


COMMANDS.plan("SRANDMEMBER", 1, 2)(random_draw_planner(_EMPTY))
COMMANDS.plan("SSCAN", 2, MANY)(scan_planner(_EMPTY, list))
