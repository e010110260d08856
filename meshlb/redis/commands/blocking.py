"""Waits for keys on behalf of blocking commands, such as `BLPOP jobs 5`.

The command is tried again whenever one of its keys changes. As in Redis, a blocked client has left
once it closes its side, whatever it has sent before. If it leaves while an element is being popped,
the element is put back. If the node has to disconnect a blocked client, for example to shut down,
it sends no reply: the client's Redis library reconnects, and blocks again.
"""

import math
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import Final

import trio

from meshlb.core.consensus.value import WAITS_SINCE_MS, client_check
from meshlb.errors import MeshlbError, ValuesError
from meshlb.redis.clients.client import ClientState
from meshlb.redis.keys.changes import WRONG_TYPE, CommandError
from meshlb.redis.keys.keyspace import Keyspace, error_reply
from meshlb.redis.protocol.replies import NULL_ARRAY, ErrorReply, Reply

POLL_KEYS_S: Final = 1.0
"""How often a blocked command checks its keys even without a notification.

Polling is needed because only the voters, the nodes that take part in the consensus on Redis data,
are notified of changes.
"""


type UndoPop = Callable[[Reply], Awaitable[object]]
"""Puts popped elements back; its argument is the reply that the client can no longer receive."""

type TryOnce = Callable[[bool], Awaitable[Reply]]
"""Tries a blocking command once; returns its reply, or None if it has to keep waiting.

Its argument is False for the first attempt, and True once the client has blocked. In later attempts
a key of the wrong type is treated as missing, because there was no such key when the client sent
its request.
"""

_TRY_AGAIN_PREFIX: Final = "TRYAGAIN "
"""The start of an error which means that nothing was done, and that a retry may succeed."""


class NoReplyError(MeshlbError):
    """A blocked client gets no reply, and nothing was changed.

    The client is being disconnected, or handed over to the new process in a hot upgrade.
    """


def deadline_of(client: ClientState, timeout_s: float) -> float:
    """Return when the blocking command that `client` begins or resumes now times out."""
    return trio.current_time() - client.blocked_s + (timeout_s or math.inf)


async def block_until_reply(
    client: ClientState,
    keyspace: Keyspace,
    keys: Collection[bytes],
    attempt: TryOnce,
    timeout_s: float,
    undo_pop: UndoPop | None = None,
) -> Reply:
    """Retry `attempt` until it returns a reply, and return that reply; None after the timeout.

    Within a transaction the client may not block, so `attempt` is called just once. An attempt is
    never cancelled, neither at the timeout nor when the client leaves, because it may already have
    popped an element.

    Args:
        keys: `attempt` is called whenever one of them has changed.
        attempt: tries the command once. It also sees values of `keys` that have expired since the
            request, because a value meant for the waiting client may have a very short TTL.
        timeout_s: the timeout; 0 to wait for ever.
        undo_pop: is called with the reply to undo the pop, if the client has left by then.

    Raises:
        NoReplyError: the node is closing the connection or handing it over, or the client has
            left. Its further requests must not run.
    """
    if not client.may_block:
        return await attempt(False)

    client.has_blocked = True  # This affects when the node disconnects the client gracefully.
    # If the client was handed over in a hot upgrade, part of its timeout has already passed.
    blocked_since = trio.current_time() - client.blocked_s
    deadline = deadline_of(client, timeout_s)
    # This context variable keeps values visible that expire while the client is blocked.
    since_ms = keyspace.clock_ms() - int(client.blocked_s * 1_000)
    context_token = WAITS_SINCE_MS.set(dict.fromkeys(keyspace.stored_keys(keys), since_ms))
    is_blocked = client.blocked_s > 0

    def has_left() -> bool:
        # Before it blocks, a client that has half-closed still gets an element that is there.
        return not client.is_connected() or (is_blocked and client.has_closed())

    async def attempt_unless_left(has_waited: bool) -> Reply:
        # Further requests, such as QUIT, may hide a close from `wait_until_gone` for a moment.
        if has_left():
            return None
        reply = await _attempt_once(attempt, has_waited)
        has_popped = reply is not None and not isinstance(reply, ErrorReply)
        if has_popped and undo_pop is not None and has_left():
            # Otherwise the change is refused, as its client has left.
            with client_check(None), keyspace.account.exempt():
                await undo_pop(reply)
            reply = None
        return reply

    async def attempt_with_room(has_waited: bool) -> Reply:
        nonlocal is_blocked
        # Repeating the whole command would restart its timeout, and move the `$` of XREAD.
        reply = await keyspace.account.run_with_room(partial(attempt_unless_left, has_waited))
        is_blocked = True
        return reply

    try:
        reply = await _retry_on_changes(client, keyspace, keys, attempt_with_room, deadline)
    finally:
        WAITS_SINCE_MS.reset(context_token)

    client.blocked_s = 0.0
    if reply is None and (client.is_draining or has_left()):
        # In a hot upgrade, the next process continues the timeout from here.
        client.blocked_s = trio.current_time() - blocked_since
        raise NoReplyError
    return reply


async def _attempt_once(attempt: TryOnce, has_waited: bool) -> Reply:
    """Return the reply of `attempt`, or its error as a reply; None means to keep waiting."""
    try:
        reply = await attempt(has_waited)
    except (CommandError, ValuesError) as error:
        reply = error_reply(error)
    should_retry = isinstance(reply, ErrorReply) and reply.startswith(_TRY_AGAIN_PREFIX)
    return None if should_retry else reply


async def first_reply_from(
    keys: Iterable[bytes], try_key: Callable[[bytes], Awaitable[Reply]]
) -> Reply:
    """Call `try_key` on one key after the other; return the first non-null reply, or None.

    This is for a client that has already blocked, so keys of the wrong type are skipped instead of
    causing an error (see `TryOnce`).
    """
    for key in keys:
        try:
            reply = await try_key(key)
        except CommandError as error:
            if str(error) == WRONG_TYPE:
                continue
            raise
        if reply is not None and reply is not NULL_ARRAY:
            return reply
    return None


async def _retry_on_changes(
    client: ClientState,
    keyspace: Keyspace,
    keys: Iterable[bytes],
    attempt: TryOnce,
    deadline: float,
) -> Reply:
    """Retry `attempt` when a key changes; return None at `deadline`, or if the connection ends."""
    is_disconnecting = False

    async def watch_disconnect() -> None:
        nonlocal is_disconnecting
        await client.wait_until_gone()
        is_disconnecting = True
        watch.changed.set()  # Wake the loop below.

    # Watch before the first attempt, so that a change during that attempt is not missed.
    with keyspace.watch(keys) as watch:
        if (reply := await attempt(False)) is not None:
            return reply

        client.counters.waiting += 1
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch_disconnect)
                while reply is None and not is_disconnecting and trio.current_time() < deadline:
                    keyspace.account.release()
                    with trio.move_on_at(min(deadline, trio.current_time() + POLL_KEYS_S)):
                        await watch.changed.wait()
                    watch.changed = trio.Event()
                    if not is_disconnecting:
                        reply = await attempt(True)
                nursery.cancel_scope.cancel()
        finally:
            client.counters.waiting -= 1
    return reply
