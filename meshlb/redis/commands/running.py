"""Executes commands, individually or several as one transaction.

A transaction on one key is a single change of that key. One on several keys may need a snapshot,
which is committed only if nobody has changed the keys that it has read.
"""

from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from meshlb.errors import ValuesError
from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.table import Command
from meshlb.redis.keys.changes import CommandError, CommandPlan
from meshlb.redis.keys.keyspace import Keyspace, failure
from meshlb.redis.protocol.replies import Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.transactions.atomic import at_once, carry_out, change_at_once
from meshlb.redis.transactions.transaction import Watched
from meshlb.redis.turns import TaskPace

TOGETHER_MAX: Final = 512
"""The most commands in a multi-key transaction that runs without reading a snapshot first.

For more commands, the keys are read first, which gives other tasks their turn meanwhile.
"""


class Call(NamedTuple):
    """A command and its arguments, all of which have been checked."""

    command: Command
    arguments: Request


def may_run_now(client: ClientState, call: Call) -> bool:
    """Return whether `run_now` can execute a command, whose client has given its password."""
    command = call.command
    is_alone = not (client.transaction.is_open and command.is_queued)
    return command.run is not None and not command.no_auth and client.is_authenticated and is_alone


def run_now(client: ClientState, call: Call) -> Reply | Awaitable[Reply]:
    """Start a command; most that concern no key are complete when this returns."""
    assert call.command.run is not None
    return call.command.run(client, call.arguments)


async def run(client: ClientState, call: Call) -> Reply:
    """Execute a command; return errors as replies."""
    try:
        return await _run(client, call)
    except (CommandError, ValuesError) as error:
        return failure(error)


async def _run(client: ClientState, call: Call) -> Reply:
    command, arguments = call
    if command.run is not None:
        reply = command.run(client, arguments)
        return await reply if isinstance(reply, Awaitable) else reply
    keyspace = client.keyspace
    assert keyspace is not None
    if command.task is not None:
        return await command.task(client, keyspace, arguments)
    assert command.plan is not None
    return await carry_out(keyspace, command.plan(arguments))


async def run_together(client: ClientState, calls: Sequence[Call], watched: Watched) -> list[Reply]:
    """Run `calls` atomically, in their order.

    Messages are published after everything else.

    Raises:
        StaleError: a watched key has changed; nothing was done.
        ValuesError: nothing was done, or the outcome is unknown (the error says so).
    """
    assert client.keyspace is not None
    earlier = [call for call in calls if not call.command.is_last]
    plans = None if watched else await _plans_of(earlier)
    client.may_wait = False
    try:
        replies = None if plans is None else await _carry_out(client.keyspace, plans)
        if replies is None:
            replies = await _commit(client, earlier, watched)
    finally:
        client.may_wait = True
    done = iter(replies)
    return [await run(client, call) if call.command.is_last else next(done) for call in calls]


async def _plans_of(calls: Sequence[Call]) -> list[CommandPlan] | None:
    """Return the plans of `calls`, or None if one of them uses more than one key."""
    plans: list[CommandPlan] = []
    pace = TaskPace()
    for command, arguments in calls:
        if command.plan is None:
            return None
        try:
            plans.append(command.plan(arguments))
        except CommandError as error:
            plans.append(_failed(error))
        if plans[-1].several is not None or len(plans[-1].keys) > 1:
            return None
        await pace.step()
    return plans


async def _carry_out(keyspace: Keyspace, plans: Sequence[CommandPlan]) -> list[Reply] | None:
    """Execute `plans` atomically without a snapshot; return None if they need one."""
    if len({key for plan in plans for key, _ in plan.steps}) <= 1:
        return await keyspace.carry_out_together(plans)
    if len(plans) > TOGETHER_MAX or not all(len(plan.steps) == 1 for plan in plans):
        return None
    try:
        return await change_at_once(keyspace, plans)
    except CommandError:
        return None


def _failed(error: CommandError) -> CommandPlan:
    return CommandPlan([], lambda replies: failure(error))


async def _commit(client: ClientState, calls: Sequence[Call], watched: Watched) -> list[Reply]:
    """Execute `calls` atomically, even if they select another database."""
    keyspace = client.keyspace
    assert keyspace is not None

    async def work(copy: Keyspace) -> tuple[list[Reply], int]:
        client.keyspace = copy
        try:
            replies = await _try(client, calls)
            return replies, client.keyspace.number
        finally:
            client.keyspace = keyspace

    keys = await _keys_of(keyspace.number, calls)
    replies, number = await at_once(keyspace, work, keys, watched=watched)
    client.keyspace = keyspace.database(number)
    return replies


async def _try(client: ClientState, calls: Sequence[Call]) -> list[Reply]:
    replies: list[Reply] = []
    pace = TaskPace()
    for call in calls:
        try:
            replies.append(await _run(client, call))
        except CommandError as error:
            replies.append(failure(error))
        await pace.step()
    return replies


async def _keys_of(database: int, calls: Sequence[Call]) -> set[tuple[int, bytes]]:
    """Return the keys that are certainly needed: it is faster to read them together."""
    keys: set[tuple[int, bytes]] = set()
    pace = TaskPace()
    for command, arguments in calls:
        await pace.step()
        if command.plan is None:
            continue
        with suppress(CommandError):
            keys.update((database, key) for key in command.plan(arguments).keys)
    return keys
