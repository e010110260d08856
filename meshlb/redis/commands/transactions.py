"""The commands of Redis transactions: MULTI, EXEC, DISCARD, WATCH and UNWATCH.

`COMMANDS.task` registers an async function as a command, with its minimum and maximum number of
arguments. Commands with `is_queued=False` run immediately even after MULTI. The module `running`
executes the queued commands atomically.
"""

from contextlib import suppress
from functools import partial
from typing import Final

import trio

from meshlb.core.consensus.upkeep import FORGET_AFTER_S
from meshlb.errors import RedisLimit, ValuesError
from meshlb.net.containment import keep_running
from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.pubsub import drop_abandoned
from meshlb.redis.commands.running import run_together
from meshlb.redis.commands.table import MANY, CommandTable
from meshlb.redis.keys.changes import CommandError
from meshlb.redis.keys.keyspace import Keyspace, StaleError
from meshlb.redis.protocol.replies import NULL_ARRAY, OK, Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.reply_budget import NO_ROOM, NoRoomError
from meshlb.redis.time_slices import for_each_concurrently
from meshlb.redis.transactions.multi_key_commit import CONCURRENT_READS_MAX
from meshlb.redis.transactions.snapshot import CHANGED
from meshlb.redis.transactions.transaction import WATCHED_MAX, Transaction, WatchedKeys

CHECK_MISSING_EVERY_S: Final = FORGET_AFTER_S / 3
"""How often a watched key that is missing is read again.

If it is set and deleted, the cluster remembers that only for `FORGET_AFTER_S`.
"""

MISSING_CHECKS_MAX: Final = 300
"""The most such checks of one transaction, which last ten minutes; then its EXEC is aborted.

A client that never ends its WATCH must not keep the cluster busy.
"""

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

    async def run_once() -> Reply:
        try:
            replies = await run_together(client, transaction.calls, transaction.watched)
        except StaleError:  # A watched key has changed, which Redis reports with a null array.
            return NULL_ARRAY
        except NoRoomError:
            return NO_ROOM
        for reply in replies:
            client.count_refusal(reply)
        return replies

    # The dispatcher could not repeat this command, because the transaction has ended.
    return await keyspace.account.run_with_room(run_once)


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
            if not watched[database_and_key].exists:
                keep_checking_missing_keys(client)
    return OK


def keep_checking_missing_keys(client: ClientState) -> None:
    """Start the task that notices if a watched key is set and deleted again, unless it runs."""
    if client.transaction.watched and not client.is_checking_watched:
        client.is_checking_watched = True
        trio.lowlevel.spawn_system_task(keep_running, "Redis server", _keep_checking, client)


async def _keep_checking(client: ClientState) -> None:
    """Check the missing keys that `client` watches, until it has none, or has left."""
    while True:
        await trio.sleep(CHECK_MISSING_EVERY_S)
        transaction = client.transaction
        missing = [key for key, version in transaction.watched.items() if not version.exists]
        has_ended = client not in client.hub.clients or client.keyspace is None
        if has_ended or not missing or transaction.missing_check_count >= MISSING_CHECKS_MAX:
            client.is_checking_watched = False
            return
        transaction.missing_check_count += 1
        check = partial(_check_missing_key, client, transaction.watched)
        with suppress(ValuesError):  # If the next check fails too, EXEC is aborted.
            await for_each_concurrently(missing, check, at_a_time=CONCURRENT_READS_MAX)


async def _check_missing_key(
    client: ClientState, watched: WatchedKeys, database_and_key: tuple[int, bytes]
) -> None:
    """Renew the version of a watched key that was missing, or note that it has changed."""
    before = watched.get(database_and_key)
    # During EXEC, the client's keyspace is a snapshot.
    if before is None or client.keyspace is None or client.keyspace.is_within_transaction:
        return
    database, key = database_and_key
    version = await client.keyspace.database(database).version_of(key)
    if watched.get(database_and_key) is before:
        watched[database_and_key] = version if version.is_unchanged_since(before) else CHANGED


@COMMANDS.task("UNWATCH")
async def _unwatch(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    client.transaction.watched.clear()
    client.transaction.missing_check_count = 0
    return OK
