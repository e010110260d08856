"""Dispatches the requests of Redis clients to the commands that implement them.

For each request, the client's connection first calls `look_up_call`, which looks up the command,
and checks its number of arguments and the login. `execute_and_encode` can then execute any command.
As a shortcut, the connection asks `single_step_plan` whether the request is a plain operation on
one key, which it can batch with other pipelined requests.
"""

from functools import partial
from typing import Final

from meshlb.errors import RedisLimit
from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands import clients, keys, pubsub, scripting, sorting, transactions
from meshlb.redis.commands.clients import excerpt_for_error
from meshlb.redis.commands.running import Call, run
from meshlb.redis.commands.table import Command
from meshlb.redis.commands.types import (
    combining,
    hashes,
    lists,
    sets,
    sorted_sets,
    streams,
    strings,
)
from meshlb.redis.keys.changes import CommandError, CommandPlan
from meshlb.redis.protocol.replies import ErrorReply, LongReply, Reply, StatusReply, encode_reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.transactions.transaction import QUEUED_BYTES_MAX, Transaction

COMMANDS: Final[dict[str, Command]] = {
    **clients.COMMANDS,
    **pubsub.COMMANDS,
    **keys.COMMANDS,
    **strings.COMMANDS,
    **hashes.COMMANDS,
    **lists.COMMANDS,
    **sets.COMMANDS,
    **sorted_sets.COMMANDS,
    **combining.COMMANDS,
    **sorting.COMMANDS,
    **streams.COMMANDS,
    **transactions.COMMANDS,
    **scripting.COMMANDS,
}

CONTAINER_COMMANDS: Final = (
    frozenset(name.partition("|")[0] for name in COMMANDS if "|" in name) - COMMANDS.keys()
)
"""Commands such as CLIENT, whose first argument selects a subcommand."""

QUEUED: Final = StatusReply("QUEUED")


def look_up_call(client: ClientState, request: Request) -> Call | ErrorReply:
    """Return the command of a request with its arguments, or the error that refuses it."""
    command_word, *arguments = request
    name = excerpt_for_error(command_word).upper()
    if name in CONTAINER_COMMANDS:
        if not arguments:
            return _arity_error(name)
        name = f"{name}|{excerpt_for_error(arguments[0]).upper()}"
        arguments = arguments[1:]

    command = COMMANDS.get(name)
    # A node without a keyspace offers only publish and subscribe.
    if command is None or (client.keyspace is None and command.needs_keys):
        return _unknown_command_error(client, name)
    if len(arguments) not in command.arity:
        return _refusal_of(name, _arity_error(name))
    if not client.is_authenticated and not command.no_auth:
        client.counters.logins_refused += 1
        return _refusal_of(name, ErrorReply("NOAUTH Authentication required."))
    # In RESP2, a client with subscriptions may use only a few commands.
    if not command.for_subscribers and client.is_in_subscriber_mode:
        error = ErrorReply(
            f"ERR Can't execute '{name.lower()}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / "
            "QUIT / RESET are allowed in this context"
        )
        return _refusal_of(name, error)
    return Call(command, arguments)


class _RefusedExec(ErrorReply):
    """The reply to an EXEC that cannot run; as in Redis, it ends the transaction all the same."""


def _refusal_of(name: str, error: ErrorReply) -> ErrorReply:
    """Return the reply to the command `name`, which is refused with `error`."""
    if name != "EXEC":
        return error
    return _RefusedExec(f"EXECABORT Transaction discarded because of: {error.removeprefix('ERR ')}")


async def execute_and_encode(client: ClientState, call: Call | ErrorReply) -> bytes | LongReply:
    """Execute a request, or queue it after MULTI; return the encoded reply.

    If the command has already sent a part of its reply, as a long SUBSCRIBE does, the result is
    only the remainder.
    """
    if isinstance(call, ErrorReply):
        if isinstance(call, _RefusedExec):
            client.transaction = Transaction()
        # As in Redis, a request that is refused after MULTI makes EXEC fail.
        client.transaction.is_faulty = client.transaction.is_open
        reply: Reply = call
    elif client.transaction.is_open and call.command.is_queued:
        reply = _queue_for_exec(client, call)
    elif _is_abandoned_script(client, call):
        reply = pubsub.drop_abandoned(client)
    elif client.keyspace is None:
        reply = await run(client, call)
    else:
        reply = await client.keyspace.account.run_with_room(partial(run, client, call))
    client.count_refusal(reply)
    return await encode_reply(reply, client.dialect)


def single_step_plan(client: ClientState, call: Call | ErrorReply) -> CommandPlan | None:
    """Return the plan of a request if that plan has exactly one step (an operation on one key).

    This includes commands such as RENAME, whose one step only signals that they need a transaction.
    None means that the caller has to execute the request in another way, such as with
    `execute_and_encode`.

    A plan describes a command as pure functions of what its keys hold, without running it.
    """
    if isinstance(call, ErrorReply) or call.command.plan is None or client.transaction.is_open:
        return None
    if call.command.script_text is not None and _is_abandoned_script(client, call):
        return None  # `execute_and_encode` drops it.
    try:
        plan = call.command.plan(call.arguments)
    except CommandError:
        return None  # `execute_and_encode` will meet the same error, and reply with it.
    return plan if len(plan.steps) == 1 else None


def _is_abandoned_script(client: ClientState, call: Call) -> bool:
    """Return whether `call` is a script that must not begin, since its messages would be outdated.

    Consensus only stops a script that writes. A script that has begun publishes all its messages.
    """
    return call.command.script_text is not None and client.has_abandoned() and call.may_publish()


def _queue_for_exec(client: ClientState, call: Call) -> Reply:
    is_counted = client.transaction.size_bytes > QUEUED_BYTES_MAX  # An earlier command was refused.
    if client.transaction.queue(call, call.arguments):
        return QUEUED
    return ErrorReply(
        f"ERR a transaction may have at most {QUEUED_BYTES_MAX:,} bytes",
        limit=None if is_counted else RedisLimit.TRANSACTION,
    )


def _unknown_command_error(client: ClientState, name: str) -> ErrorReply:
    capabilities = (
        "speaks publish and subscribe only"
        if client.keyspace is None
        else "supports strings, hashes, sets, lists, streams, transactions, publish and subscribe"
    )
    return ErrorReply(
        f"ERR unknown command '{name.replace('|', ' ')}': a meshlb node {capabilities}"
    )


def _arity_error(name: str) -> ErrorReply:
    return ErrorReply(f"ERR wrong number of arguments for '{name.lower()}' command")
