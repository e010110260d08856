"""The commands of Redis transactions: MULTI, EXEC, DISCARD, WATCH and UNWATCH.

`COMMANDS.task` registers an async function as a command, with its minimum and maximum number of
arguments. Commands with `is_queued=False` run immediately even after MULTI. The module `running`
executes the queued commands atomically.
"""

from typing import Final

from meshlb.errors import RedisLimit
from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.pubsub import drop_abandoned
from meshlb.redis.commands.running import run_together
from meshlb.redis.commands.table import MANY, CommandTable
from meshlb.redis.keys.changes import CommandError
from meshlb.redis.keys.keyspace import Keyspace, StaleError
from meshlb.redis.protocol.replies import NULL_ARRAY, OK, Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.transactions.transaction import WATCHED_MAX, Transaction

COMMANDS: Final = CommandTable()


@COMMANDS.task("MULTI", is_queued=False)
async def _multi(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    if client.transaction.is_open:
        raise CommandError("ERR MULTI calls can not be nested")
    client.transaction.is_open = True
    return OK


@COMMANDS.task("EXEC", is_queued=False)
async def _exec(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    transaction = client.transaction
    if not transaction.is_open:
        raise CommandError("ERR EXEC without MULTI")
    client.transaction = Transaction()  # EXEC ends the transaction and all watches, also on errors.
    if transaction.is_faulty:  # A command was refused instead of being queued.
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    # This is decided before anything is written, so writes that take effect have their messages.
    if client.has_abandoned() and any(call.may_publish() for call in transaction.calls):
        return drop_abandoned(client)
    try:
        replies = await run_together(client, transaction.calls, transaction.watched)
    except StaleError:  # A watched key has changed, which Redis reports with a null array.
        return NULL_ARRAY
    for reply in replies:
        client.count_refusal(reply)
    return replies


@COMMANDS.task("DISCARD", is_queued=False)
async def _discard(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    if not client.transaction.is_open:
        raise CommandError("ERR DISCARD without MULTI")
    client.transaction = Transaction()
    return OK


@COMMANDS.task("WATCH", 1, MANY, is_queued=False)
async def _watch(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    if client.transaction.is_open:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    watched = client.transaction.watched
    for key in arguments:
        database_and_key = (keyspace.number, key)
        if database_and_key not in watched:  # A key that is watched again keeps its first version.
            if len(watched) >= WATCHED_MAX:
                raise CommandError(
                    f"ERR a client can watch at most {WATCHED_MAX:,} keys",
                    limit=RedisLimit.WATCHED_KEYS,
                )
            watched[database_and_key] = await keyspace.version_of(key)
    return OK


@COMMANDS.task("UNWATCH")
async def _unwatch(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    client.transaction.watched.clear()
    return OK
