"""Executes commands on several keys atomically, with optimistic retries.

`at_once` runs the commands on a snapshot, and starts again if another client has changed one of the
keys before the commit. `carry_out_in_order` also combines pipelined requests, such as `SET a 1`,
`SET b 2` and `SET c 3`, into one commit, which saves round trips through the cluster.
"""

import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from itertools import groupby
from typing import Final, TypeAlias, TypeVar, cast

import trio

from meshlb.errors import NoMajorityError, ValuesError
from meshlb.redis.keys.changes import (
    CombinedChange,
    CommandError,
    CommandPlan,
    SeveralKeysError,
    several_keys,
)
from meshlb.redis.keys.keyspace import Keyspace, failure, reply_of
from meshlb.redis.protocol.replies import Reply
from meshlb.redis.transactions.transaction import Watched
from meshlb.redis.turns import TaskPace

ATTEMPTS_MAX: Final = 12
"""The most tries of a transaction whose keys others keep changing; then the reply is TRYAGAIN."""

QUICK_ATTEMPTS_MAX: Final = 6
"""The number of tries before a transaction locks its keys, which takes a round trip per key."""

TOGETHER_ATTEMPTS_MAX: Final = 2
"""The number of tries for pipelined requests that are combined only for speed."""

PAUSE_S: Final = 0.001
"""The longest pause after the first try; after each further one it may be twice as long."""

TOGETHER_BYTES_MAX: Final = 16 * 1024 * 1024
"""The most bytes in the values of combined requests; a value counts once for each request on it.

The reply to each request may contain all of it. Beyond the limit, each request waits until its
client has read the replies before.
"""

TRANSACTIONS_MAX: Final = 32
"""The most transactions of a client that are combined; others on the same keys wait for all."""

READ_AT_ONCE_MAX: Final = 64
"""How many keys are read between two checks of `TOGETHER_BYTES_MAX`."""

Tell: TypeAlias = Callable[[Sequence[Reply]], Awaitable[None]]

T = TypeVar("T")


async def at_once(
    keyspace: Keyspace,
    work: Callable[[Keyspace], Awaitable[T]],
    keys: Iterable[tuple[int, bytes]] = (),
    *,
    watched: Watched | None = None,
    attempts_max: int = ATTEMPTS_MAX,
) -> T:
    """Run `work` on a copy of `keyspace`, and commit its changes atomically.

    Args:
        work: may be called several times; only the last call has an effect.
        keys: those that `work` certainly needs, by database: it is faster to read them together.
        watched: the versions that other keys must have.
        attempts_max: how often to try while others change the same keys.

    Raises:
        StaleError: a watched key has changed; nothing was done.
        ValuesError: nothing was done, or the outcome is unknown (the error says so).
    """
    keys = [*keys]
    async with AsyncExitStack() as stack:
        is_queued = False
        for number in range(attempts_max):
            if not is_queued and (number or keyspace.queue.is_wanted(keys)):
                await stack.enter_async_context(keyspace.queue.turn(keys))
                is_queued = True
            copy = keyspace.begin()
            is_patient = number >= QUICK_ATTEMPTS_MAX
            try:
                await copy.look_at(keys, watched or {}, is_patient=is_patient)
                answer = await work(copy)
            except BaseException:
                copy.abort()
                raise
            if await copy.commit():
                return answer
            await trio.sleep(random.uniform(0, PAUSE_S * 2**number))
    raise ValuesError("TRYAGAIN", "other clients keep changing these keys; nothing was changed")


async def carry_out_in_order(keyspace: Keyspace, plans: Sequence[CommandPlan], tell: Tell) -> None:
    """Execute `plans` with one step each, and pass the replies to `tell`, including errors.

    Nobody sees the effect of a plan without the effects of those before it. Plans on different keys
    are combined into one change. If that is impossible, each waits for those before it, and for
    `tell`.
    """
    if any(plan.steps[0].change is several_keys for plan in plans):
        for start in range(0, len(plans), TRANSACTIONS_MAX):
            await tell(await _as_transaction(keyspace, plans[start : start + TRANSACTIONS_MAX]))
        return
    runs = [[*run] for _, run in groupby(plans, lambda plan: plan.steps[0].key)]
    if len(runs) > 1 and keyspace.values.may_divide:
        try:
            await tell(await _together(keyspace, plans))
            return
        except NoMajorityError as error:
            await tell([failure(error)] * len(plans))
            return
        except (CommandError, ValuesError):
            pass  # They hold too much: execute them separately, so that each has its own reply.
    for run in runs:
        await tell(await _one_by_one(keyspace, run))


async def _as_transaction(keyspace: Keyspace, plans: Sequence[CommandPlan]) -> list[Reply]:
    """Run `plans` as one transaction; if that fails, run each as a transaction of its own.

    After a `NoMajorityError` none is run again: all get that error.
    """
    named = {(keyspace.number, key) for plan in plans for key in plan.keys}

    async def work(copy: Keyspace) -> list[Reply]:
        return [await _within(copy, plan) for plan in plans]

    try:
        return await at_once(keyspace, work, named)
    except (CommandError, ValuesError) as error:
        if len(plans) == 1 or isinstance(error, NoMajorityError):
            return [failure(error)] * len(plans)
    return [reply for plan in plans for reply in await _as_transaction(keyspace, [plan])]


async def _within(copy: Keyspace, plan: CommandPlan) -> Reply:
    """Execute `plan` within a transaction; return an error as its reply."""
    try:
        return await carry_out(copy, plan)
    except CommandError as error:
        return failure(error)


async def carry_out(keyspace: Keyspace, plan: CommandPlan) -> Reply:
    """Execute `plan` like `Keyspace.carry_out`, even if it needs a transaction."""
    if plan.several is None:
        return await keyspace.carry_out(plan)
    if plan.steps and plan.steps[0].change is not several_keys:
        with suppress(SeveralKeysError):
            return await keyspace.carry_out(plan)
    if keyspace.is_within_transaction:
        return await plan.several.run(keyspace)
    (reply,) = await _as_transaction(keyspace, [plan])
    return reply


async def change_at_once(keyspace: Keyspace, plans: Sequence[CommandPlan]) -> list[Reply] | None:
    """Execute `plans` with one step each atomically; each key is read when it is written.

    Returns:
        Their replies, including errors; None if nothing was done, because it needs `at_once`.

    Raises:
        CommandError, ValuesError: nothing was done, or the outcome is unknown (the error says so).
    """
    by_key = _numbers_by_key(plans)
    if any(all(plans[number].may_overlap for number in numbers) for numbers in by_key.values()):
        return None  # A claim on a key that is only read would make others wait.
    changes = {key: _changes_of(plans, numbers) for key, numbers in by_key.items()}
    found = await keyspace.change_at_once(changes, read_bytes_max=TOGETHER_BYTES_MAX)
    if found is None:
        return None
    return _replies_to(plans, zip(by_key.values(), found, strict=True))


def _numbers_by_key(plans: Sequence[CommandPlan]) -> dict[bytes, list[int]]:
    """Return the indexes of the `plans` for each key."""
    by_key: dict[bytes, list[int]] = {}
    for number, plan in enumerate(plans):
        by_key.setdefault(plan.steps[0].key, []).append(number)
    return by_key


def _changes_of(plans: Sequence[CommandPlan], numbers: Sequence[int]) -> CombinedChange:
    return CombinedChange([plans[number].steps[0].change for number in numbers])


def _replies_to(
    plans: Sequence[CommandPlan], found: Iterable[tuple[Sequence[int], Sequence[Reply]]]
) -> list[Reply]:
    """Return the replies in the order of `plans`; `found` has them with their plans' indexes."""
    replies: list[Reply] = [None] * len(plans)
    for numbers, some in found:
        for number, reply in zip(numbers, some, strict=True):
            replies[number] = reply_of(plans[number], [reply])
    return replies


async def _together(keyspace: Keyspace, plans: Sequence[CommandPlan]) -> list[Reply]:
    """Execute `plans` atomically: each key is read and written once.

    Raises:
        CommandError: the keys hold too much.
        ValuesError: nothing was done, or the outcome is unknown (the error says so).
    """
    done = await change_at_once(keyspace, plans)
    if done is not None:
        return done
    by_key = _numbers_by_key(plans)

    async def work(copy: Keyspace) -> list[Reply]:
        held_bytes = 0
        keys = [*by_key]
        for start in range(0, len(keys), READ_AT_ONCE_MAX):
            some = keys[start : start + READ_AT_ONCE_MAX]
            await copy.prefetch(some)
            held_bytes += sum(copy.held_bytes(key) * len(by_key[key]) for key in some)
            if held_bytes > TOGETHER_BYTES_MAX:
                raise CommandError("ERR these keys are too large to be changed at once")
        found: list[tuple[list[int], list[Reply]]] = []
        pace = TaskPace()
        for key, numbers in by_key.items():
            replies = await copy.change(key, _changes_of(plans, numbers))
            found.append((numbers, cast("list[Reply]", replies)))
            await pace.step()
        return _replies_to(plans, found)

    return await at_once(keyspace, work, attempts_max=TOGETHER_ATTEMPTS_MAX)


async def _one_by_one(keyspace: Keyspace, plans: Sequence[CommandPlan]) -> list[Reply]:
    """Execute `plans`, all of which are about the same key."""
    if len(plans) > 1:
        together = CombinedChange([plan.steps[0].change for plan in plans])
        try:
            found = cast("list[Reply]", await keyspace.change(plans[0].steps[0].key, together))
            return [reply_of(plan, [reply]) for plan, reply in zip(plans, found, strict=True)]
        except CommandError:
            pass  # All together are too much, but some of them may not be.
        except ValuesError as error:
            return [failure(error)] * len(plans)
    replies: list[Reply] = []
    for plan in plans:
        try:
            replies.append(await carry_out(keyspace, plan))
        except (CommandError, ValuesError) as error:
            replies.append(failure(error))
    return replies
