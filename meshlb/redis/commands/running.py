"""Executes Redis commands, individually or as the transaction between MULTI and EXEC.

A transaction takes the cheapest of three ways that is possible:

1. If all commands use the same key, they are combined into a single change of that key.
2. If each command uses one key, the keys may be changed together without being read first.
3. Otherwise the commands run on a snapshot of the keys. The snapshot is committed only if nobody
   has changed the keys that were read from it; else the commands run again.

Exactly one attribute of a `Command` implements it: `run` if it uses no keys; `plan`, which returns
its steps, each a pure function of what one key holds; or `task`, an async function.
"""

from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from meshlb.errors import ValuesError
from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.table import Command
from meshlb.redis.keys.changes import CommandError, CommandPlan
from meshlb.redis.keys.keyspace import Keyspace, error_reply
from meshlb.redis.protocol.replies import Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.reply_budget import NO_ROOM, NoRoomError, ReplyCounter
from meshlb.redis.time_slices import TaskPace
from meshlb.redis.transactions.atomic import execute_plan, execute_without_snapshot, run_transaction
from meshlb.redis.transactions.transaction import WatchedKeys

COMMANDS_WITHOUT_SNAPSHOT_MAX: Final = 512
"""The most commands in a multi-key transaction that runs without reading a snapshot first.

A longer transaction runs on a snapshot, which lets other tasks run in the meantime.
"""


class Call(NamedTuple):
    """A command that a client has sent, with its arguments, whose number has been checked."""

    command: Command
    arguments: Request

    def may_publish(self) -> bool:
        """Return whether this is PUBLISH or SPUBLISH, or a script that names one of them."""
        if self.command.script_text is None:
            return self.command.is_publish
        return b"publish" in self.command.script_text(self.arguments[0]).lower()


def may_run_without_task(client: ClientState, call: Call) -> bool:
    """Return whether `run_without_task` can start `call`, outside the connection's task.

    That saves a switch from the callback that has read the request. It applies to a command without
    keys from a client that has logged in, unless the command has to be queued for EXEC, or is one
    of those that are allowed before the login.
    """
    command = call.command
    must_be_queued = client.transaction.is_open and command.is_queued
    return (
        command.run is not None
        and not command.no_auth
        and client.is_authenticated
        and not must_be_queued
    )


def run_without_task(client: ClientState, call: Call) -> Reply | Awaitable[Reply]:
    """Start a command without keys; return its reply, or an awaitable if it has not finished."""
    assert call.command.run is not None
    return call.command.run(client, call.arguments)


async def run(client: ClientState, call: Call) -> Reply:
    """Execute a command; return errors as replies."""
    try:
        return await _run_or_raise(client, call)
    except (CommandError, ValuesError) as error:
        return error_reply(error)


async def _run_or_raise(client: ClientState, call: Call) -> Reply:
    command, arguments = call
    if command.run is not None:
        reply = command.run(client, arguments)
        return await reply if isinstance(reply, Awaitable) else reply
    keyspace = client.keyspace
    assert keyspace is not None
    if command.task is not None:
        return await command.task(client, keyspace, arguments)
    assert command.plan is not None
    return await execute_plan(keyspace, command.plan(arguments))


async def run_together(
    client: ClientState, calls: Sequence[Call], watched: WatchedKeys
) -> list[Reply]:
    """Run the commands of a transaction atomically and in order; return their replies.

    PUBLISH and SPUBLISH are the exception: they run after all other commands have been committed.

    Raises:
        StaleError: a key in `watched` has changed; nothing was done.
        ValuesError: either nothing was done, or the outcome is unknown; the error says which.
    """
    assert client.keyspace is not None
    atomic_calls = [call for call in calls if not call.command.is_publish]
    # Only a snapshot checks the versions of watched keys.
    plans = None if watched else await _single_key_plans(atomic_calls)

    client.may_block = False  # As in Redis, commands such as BLPOP do not block in a transaction.
    try:
        replies = None if plans is None else await _run_without_snapshot(client.keyspace, plans)
        if replies is None:
            replies = await _run_on_snapshot(client, atomic_calls, watched)
    finally:
        client.may_block = True

    # Publish now, and merge those replies with the others in the order of the requests.
    atomic_replies = iter(replies)
    return [
        await run(client, call) if call.command.is_publish else next(atomic_replies)
        for call in calls
    ]


async def _single_key_plans(calls: Sequence[Call]) -> list[CommandPlan] | None:
    """Return the plans of `calls`, or None if a command has no plan, or may use several keys."""
    plans: list[CommandPlan] = []
    pace = TaskPace()
    for command, arguments in calls:
        if command.plan is None:
            return None
        try:
            plans.append(command.plan(arguments))
        except CommandError as error:
            plans.append(_error_plan(error))
        may_need_transaction = plans[-1].transaction is not None
        if may_need_transaction or len(plans[-1].keys) > 1:
            return None
        await pace.yield_if_due()
    return plans


async def _run_without_snapshot(
    keyspace: Keyspace, plans: Sequence[CommandPlan]
) -> list[Reply] | None:
    """Execute `plans` atomically without a snapshot; return None if they need one."""
    keys = {key for plan in plans for key, _ in plan.steps}
    try:
        if len(keys) <= 1:
            return await keyspace.execute_grouped_by_key(plans)
        if len(plans) > COMMANDS_WITHOUT_SNAPSHOT_MAX or not all(
            len(plan.steps) == 1 for plan in plans
        ):
            return None
        return await execute_without_snapshot(keyspace, plans)
    except CommandError:
        return None  # Nothing was changed. On a snapshot, each command gets its own reply.


def _error_plan(error: CommandError) -> CommandPlan:
    """Return a plan that changes nothing, and replies with `error`."""
    return CommandPlan([], lambda replies: error_reply(error))


async def _run_on_snapshot(
    client: ClientState, calls: Sequence[Call], watched: WatchedKeys
) -> list[Reply]:
    """Execute `calls` on a snapshot, and commit it; start again if another writer interferes.

    If the calls include SELECT, the client's database changes only once the commit has succeeded.
    """
    keyspace = client.keyspace
    assert keyspace is not None

    async def run_calls(snapshot: Keyspace) -> tuple[list[Reply], int]:
        client.keyspace = snapshot  # Commands find their keys through the client.
        try:
            replies = await _run_each(client, calls)
            return replies, client.keyspace.number
        finally:
            client.keyspace = keyspace

    keys = await _keys_to_prefetch(keyspace.number, calls)
    replies, selected_database = await run_transaction(keyspace, run_calls, keys, watched=watched)
    client.keyspace = keyspace.database(selected_database)
    return replies


async def _run_each(client: ClientState, calls: Sequence[Call]) -> list[Reply]:
    """Execute `calls` in order; as in Redis, the error of one command does not stop the others."""
    replies: list[Reply] = []
    counter = ReplyCounter()
    pace = TaskPace()
    for call in calls:
        try:
            replies.append(await _run_or_raise(client, call))
        except CommandError as error:
            replies.append(error_reply(error))
        if replies[-1] is NO_ROOM:  # BLMOVE returns all errors as its reply.
            raise NoRoomError
        await counter.add_in_slices(replies[-1], pace)
    return replies


async def _keys_to_prefetch(database: int, calls: Sequence[Call]) -> set[tuple[int, bytes]]:
    """Return the keys that `calls` certainly need, each as (database, key).

    Reading them together in advance is faster than reading each one when its command runs.
    """
    keys: set[tuple[int, bytes]] = set()
    pace = TaskPace()
    for command, arguments in calls:
        await pace.yield_if_due()
        if command.plan is None:
            continue
        with suppress(CommandError):  # The error is reported when the command runs.
            keys.update((database, key) for key in command.plan(arguments).keys)
    return keys
