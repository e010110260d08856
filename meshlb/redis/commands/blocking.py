"""Waits for keys on behalf of blocking commands, such as `BLPOP jobs 5`.

The command is tried again whenever one of its keys changes. If it pops an element for a client that
has disconnected meanwhile, the element is put back. A waiting client that the node has to
disconnect gets no reply: its library reconnects, and waits again.
"""

import math
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final, TypeAlias

import trio

from meshlb.core.consensus.value import WAITS_SINCE_MS
from meshlb.errors import MeshlbError, ValuesError
from meshlb.redis.clients.client import ClientState
from meshlb.redis.keys.changes import WRONG_TYPE, CommandError
from meshlb.redis.keys.keyspace import Keyspace, failure
from meshlb.redis.protocol.replies import NO_ARRAY, ErrorReply, Reply

POLL_KEYS_S: Final = 1.0
"""How often a blocked command checks its keys.

A node that does not vote on values is not notified of changes.
"""


GiveBack: TypeAlias = Callable[[Reply], Awaitable[object]]

TryOnce: TypeAlias = Callable[[bool], Awaitable[Reply]]
"""Tries a blocking command once; returns its reply, or None if it has to keep waiting.

Its argument tells whether the client has waited already. If so, a key of another type is treated as
missing, because the client sent its request when there was no such key.
"""

_TRY_AGAIN: Final = "TRYAGAIN "
"""Beginning of a reply which means that nothing was done, and that the next try may succeed."""


class NoReplyError(MeshlbError):
    """A blocked client is disconnected or handed over without a reply; nothing was changed."""


async def until_found(
    client: ClientState,
    keyspace: Keyspace,
    keys: Iterable[bytes],
    attempt: TryOnce,
    timeout_s: float,
    give_back: GiveBack | None = None,
) -> Reply:
    """Retry `attempt` until it returns a reply, and return that; None after the timeout.

    If the client may not wait, `attempt` is called once. It is never cancelled, neither at the
    timeout nor when the client leaves, because it may already have popped an element.

    Args:
        keys: `attempt` is called whenever one of them has changed.
        attempt: tries the command once. It also sees values that have expired since the
            request, because a value meant for the waiting client may have a very short TTL.
        timeout_s: the timeout; 0 for none.
        give_back: undoes what `attempt` has done, by its reply, if the client has left by then.

    Raises:
        NoReplyError: the client has to go or has left, so its further requests must not run.
    """
    if not client.may_wait:
        return await attempt(False)
    client.has_waited = True
    began_at = trio.current_time() - client.waited_s
    deadline = began_at + (timeout_s or math.inf)
    waits_since = WAITS_SINCE_MS.set(keyspace.clock_ms() - int(client.waited_s * 1_000))
    try:
        reply = await _wait(client, keyspace, keys, partial(_reply_of, attempt), deadline)
        has_popped = reply is not None and not isinstance(reply, ErrorReply)
        if has_popped and give_back is not None and not client.is_connected():
            await give_back(reply)
    finally:
        WAITS_SINCE_MS.reset(waits_since)
    client.waited_s = 0.0
    if reply is None and (client.has_to_go or not client.is_connected()):
        client.waited_s = trio.current_time() - began_at
        raise NoReplyError
    return reply


async def _reply_of(attempt: TryOnce, has_waited: bool) -> Reply:
    try:
        reply = await attempt(has_waited)
    except (CommandError, ValuesError) as error:
        reply = failure(error)
    is_undecided = isinstance(reply, ErrorReply) and reply.startswith(_TRY_AGAIN)
    return None if is_undecided else reply


async def find_in(keys: Iterable[bytes], take: Callable[[bytes], Awaitable[Reply]]) -> Reply:
    """Try `take` on each key, and return the first non-null reply; skip keys of the wrong type.

    This is for clients that have waited already.
    """
    for key in keys:
        try:
            reply = await take(key)
        except CommandError as error:
            if str(error) == WRONG_TYPE:
                continue
            raise
        if reply is not None and reply is not NO_ARRAY:
            return reply
    return None


async def _wait(
    client: ClientState,
    keyspace: Keyspace,
    keys: Iterable[bytes],
    attempt: TryOnce,
    deadline: float,
) -> Reply:
    has_left = False

    async def watch_disconnect() -> None:
        nonlocal has_left
        await client.until_gone()
        has_left = True
        watch.changed.set()

    with keyspace.watch(keys) as watch:
        if (reply := await attempt(False)) is not None:
            return reply
        client.counters.waiting += 1
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch_disconnect)
                while reply is None and not has_left and trio.current_time() < deadline:
                    with trio.move_on_at(min(deadline, trio.current_time() + POLL_KEYS_S)):
                        await watch.changed.wait()
                    watch.changed = trio.Event()
                    if not has_left:
                        reply = await attempt(True)
                nursery.cancel_scope.cancel()
        finally:
            client.counters.waiting -= 1
    return reply
