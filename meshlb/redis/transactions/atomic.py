"""Executes commands on several keys atomically, with optimistic retries.

`run_transaction` runs the commands on a snapshot, and starts again if another client has changed
one of the keys before the commit. `execute_pipelined` also combines pipelined requests, such as
`SET a 1`, `SET b 2` and `SET c 3`, into one commit, which saves round trips through the cluster.

Commands come as plans (`CommandPlan`), which have one step for each key: a function from the key's
content to its new content and a reply. A command that needs a transaction has the placeholder
`require_transaction` as its step, and its real work in `plan.transaction`.
"""

import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from itertools import groupby
from typing import Final, cast

import trio

from meshlb.core.consensus.value import is_client_waiting
from meshlb.errors import RedisLimit, ValuesError
from meshlb.redis.keys.attempts import SLOW_ATTEMPT_S, NeedsTask
from meshlb.redis.keys.changes import (
    CombinedChange,
    CommandError,
    CommandPlan,
    KeyOutcome,
    NeedsLockError,
    SeveralKeysError,
    is_script,
    require_transaction,
)
from meshlb.redis.keys.keyspace import Keyspace, error_reply, plan_reply
from meshlb.redis.protocol.replies import Reply
from meshlb.redis.reply_budget import ReplyCounter, ReplyRefusedError, ReplyTooLargeError
from meshlb.redis.time_slices import TaskPace
from meshlb.redis.transactions.point_in_time import SIZE_LIMITS
from meshlb.redis.transactions.snapshot import HELD_LOCKS_MAX
from meshlb.redis.transactions.transaction import WatchedKeys

ATTEMPTS_MAX: Final = 12
"""The most attempts of a transaction that keeps meeting conflicts; then the reply is TRYAGAIN."""

OPTIMISTIC_ATTEMPTS_MAX: Final = 6
"""The number of attempts before a transaction locks its keys, which makes other clients wait."""

COMBINED_ATTEMPTS_MAX: Final = 2
"""The number of attempts for pipelined requests that are combined only for speed."""

FIRST_BACKOFF_S: Final = 0.001
"""The longest pause after the first attempt; the limit doubles with each further attempt."""

COMBINED_BYTES_MAX: Final = 16 * 1024 * 1024
"""The most bytes in the values of combined requests; a value counts once for each request on it.

Each request may go through the whole value. Beyond the limit, the requests are not combined.
"""

COMBINED_TRANSACTIONS_MAX: Final = 32
"""The most pipelined transactions of a client that are combined into one.

Other transactions on the same keys have to wait for all of them.
"""

PIPELINED_CHECKS_MAX: Final = 2
"""How often pipelined reads may find their keys changed, before they are read in two halves."""

READ_BATCH_MAX: Final = 64
"""How many keys are read between two checks of `COMBINED_BYTES_MAX`."""

_REFUSAL_CODES: Final = frozenset({"BUSY", "ERR", "OOM", "TRYAGAIN"})
"""The codes of a `ValuesError` after which it is certain that nothing was changed."""

type SendReplies = Callable[[Sequence[Reply]], Awaitable[None]]
"""Sends replies to the client, and waits if the client has too much left to read."""


async def run_transaction[T](
    keyspace: Keyspace,
    work: Callable[[Keyspace], Awaitable[T]],
    keys: Iterable[tuple[int, bytes]] = (),
    *,
    watched: WatchedKeys | None = None,
    attempts_max: int = ATTEMPTS_MAX,
    has_lost_slowly: bool = False,
) -> T:
    """Run `work` on a snapshot of `keyspace`, commit its changes atomically, and return its result.

    Args:
        work: gets the snapshot, a `Keyspace` that records reads and buffers writes. It may be
            called several times; only the last call has an effect.
        keys: the (database, key) pairs that `work` certainly needs; reading them together is
            faster.
        watched: the versions that the keys named in WATCH must still have.
        attempts_max: how often to try while others change the same keys.
        has_lost_slowly: the work was slow outside a transaction, and lost to another writer.

    Raises:
        StaleError: a watched key has changed; nothing was done.
        ValuesError: nothing was done, or the outcome is unknown (the error says so).
    """
    keys = [*keys]
    async with AsyncExitStack() as stack:
        is_queued = False
        may_lock_early = len(keys) <= HELD_LOCKS_MAX
        for attempt in range(attempts_max):
            # After a conflict, or if a queue for these keys exists already, wait for this node's
            # other transactions on the keys instead of competing with them.
            if not is_queued and (attempt > 0 or keyspace.queue.is_contended(keys)):
                await stack.enter_async_context(keyspace.queue.hold(keys))
                is_queued = True

            snapshot = keyspace.begin()
            locks_late = attempt >= OPTIMISTIC_ATTEMPTS_MAX
            locks_early = has_lost_slowly and may_lock_early and not locks_late
            # If the locks do not fit, or are broken because the work takes too long for those who
            # wait, they would fail again. An optimistic attempt may still succeed.
            may_lock_early = may_lock_early and not locks_early
            try:
                result, is_slow = await _run_attempt(
                    snapshot, work, keys, watched or {}, lock_keys=locks_early or locks_late
                )
                if await snapshot.commit():
                    return result
                has_lost_slowly = is_slow
            except ValuesError as error:
                if not (locks_early and error.limit in SIZE_LIMITS):
                    raise
            await trio.sleep(random.uniform(0, FIRST_BACKOFF_S * 2**attempt))
    raise ValuesError(
        "TRYAGAIN",
        "other clients keep changing these keys; nothing was changed",
        limit=RedisLimit.CONFLICTS,
    )


async def _run_attempt[T](
    snapshot: Keyspace,
    work: Callable[[Keyspace], Awaitable[T]],
    keys: Iterable[tuple[int, bytes]],
    watched: WatchedKeys,
    *,
    lock_keys: bool,
) -> tuple[T, bool]:
    """Read `keys` and run `work`, but do not commit; return its result, and whether it was slow."""
    try:
        await snapshot.read_and_check_watched(keys, watched, lock_keys=lock_keys)
        started_at = trio.current_time()
        result = await work(snapshot)
    except BaseException:
        snapshot.abort()
        raise
    return result, trio.current_time() > started_at + SLOW_ATTEMPT_S


async def execute_pipelined(
    keyspace: Keyspace, plans: Sequence[CommandPlan], send_replies: SendReplies
) -> None:
    """Execute pipelined `plans` with one step each, and send their replies, including errors.

    Nobody sees the effect of a plan without the effects of those before it. Plans on different keys
    are combined into one atomic change. If that is impossible, each plan waits for those before it,
    and for `send_replies` to take their replies. Plans whose replies are too large together run in
    smaller groups.
    """
    # If any plan needs a transaction, the others run within transactions too.
    if any(plan.steps[0].change is require_transaction for plan in plans):
        for start in range(0, len(plans), COMBINED_TRANSACTIONS_MAX):
            batch = plans[start : start + COMBINED_TRANSACTIONS_MAX]
            if len(batch) == 1 or not await _try_together(
                _as_transaction, keyspace, batch, send_replies
            ):
                await _execute_one_by_one(keyspace, batch, send_replies)
        return

    if all(plan.may_run_concurrently for plan in plans):
        await _read_in_order(keyspace, plans, send_replies)
        return

    same_key_runs = [[*run] for _, run in groupby(plans, lambda plan: plan.steps[0].key)]
    if len(same_key_runs) > 1 and await _try_together(
        _execute_combined, keyspace, plans, send_replies
    ):
        return
    for run in same_key_runs:
        if len(run) == 1 or not await _try_together(_as_one_change, keyspace, run, send_replies):
            await _execute_one_by_one(keyspace, run, send_replies)


async def _try_together(
    execute: Callable[[Keyspace, Sequence[CommandPlan]], Awaitable[list[Reply]]],
    keyspace: Keyspace,
    plans: Sequence[CommandPlan],
    send_replies: SendReplies,
) -> bool:
    """Run several `plans` with `execute`, or in halves if their replies are too large together.

    Returns:
        Whether their replies were sent; if the outcome is unknown, all get that error. Otherwise
        nothing was done, for example because the keys hold too much, or others keep changing them.
        The plans then have to run separately, so that each gets its own reply.
    """
    replies: list[Reply] | None
    try:
        replies = await execute(keyspace, plans)
    except ReplyTooLargeError:
        replies = None  # The exception refers to the replies so far, so do not wait within here.
    except (CommandError, ValuesError) as error:
        # On one key, any other refusal would meet each of the plans again.
        is_final = execute is _as_one_change and not may_succeed_separately(error)
        if not (is_final or _may_take_effect(error)):
            return False
        replies = [error_reply(error)] * len(plans)

    if replies is not None:
        await send_replies(replies)
        return True
    keyspace.account.release()
    half = len(plans) // 2
    await execute_pipelined(keyspace, plans[:half], send_replies)
    await execute_pipelined(keyspace, plans[half:], send_replies)
    return True


async def _read_in_order(
    keyspace: Keyspace, plans: Sequence[CommandPlan], send_replies: SendReplies
) -> None:
    """Execute reads so that none sees an earlier state than one before it."""
    if len(plans) <= 2:  # Two reads in a row take as many round trips as a snapshot.
        await _execute_one_by_one(keyspace, plans, send_replies)
        return
    try:
        keys = (plan.steps[0].key for plan in plans)
        snapshot = await keyspace.try_snapshot(keys, PIPELINED_CHECKS_MAX)
    except (CommandError, ValuesError) as error:
        if _may_take_effect(error):  # The cluster refuses, so do not wait for it once per plan.
            await send_replies([error_reply(error)] * len(plans))
        else:
            await _execute_one_by_one(keyspace, plans, send_replies)
        return
    if snapshot is None:
        half = len(plans) // 2
        await _read_in_order(keyspace, plans[:half], send_replies)
        await _read_in_order(keyspace, plans[half:], send_replies)
        return

    replies, is_cut_by_size = await _read_snapshot(keyspace, snapshot, plans)
    del snapshot  # Do not keep its values while the client reads.
    answered_count = len(replies)
    await send_replies(replies)
    del replies
    group_size = max(1, answered_count) if is_cut_by_size else 1
    for start in range(answered_count, len(plans), group_size):
        await _read_in_order(keyspace, plans[start : start + group_size], send_replies)


async def _read_snapshot(
    keyspace: Keyspace, snapshot: Keyspace, plans: Sequence[CommandPlan]
) -> tuple[list[Reply], bool]:
    """Execute `plans` on `snapshot`, up to the first one that has to load parts or takes long.

    Return their replies, and whether it has stopped earlier because these were large enough.
    """
    counter = ReplyCounter(is_pipeline=True)
    replies: list[Reply] = []
    answers: list[KeyOutcome | NeedsTask | Exception] = []
    pace = TaskPace()
    for plan in plans:
        (step,) = plan.steps
        snapshot.change_soon(step, answers.append)  # A snapshot answers at once.
        answer = answers.pop()
        if isinstance(answer, CommandError):
            replies.append(error_reply(answer))
        elif not isinstance(answer, KeyOutcome):
            break
        else:
            replies.append(plan_reply(plan, [answer.reply]))
            if answer.events:
                keyspace.publish_events(step.key, answer.events)
        try:
            await counter.add_in_slices(replies[-1], pace)
        except ReplyTooLargeError:
            return replies, True
    return replies, False


def _may_take_effect(error: CommandError | ValuesError) -> bool:
    """Return whether a change may take effect despite `error`, so that it must not run again."""
    return isinstance(error, ValuesError) and error.code not in _REFUSAL_CODES


def may_succeed_separately(outcome: object) -> bool:
    """Return whether a combined change was refused for a reason that may concern only a part."""
    is_too_large = isinstance(outcome, ValuesError) and outcome.limit in SIZE_LIMITS
    return is_too_large or isinstance(outcome, (CommandError, ReplyRefusedError))


async def _as_transaction(
    keyspace: Keyspace, plans: Sequence[CommandPlan], *, has_lost_slowly: bool = False
) -> list[Reply]:
    """Run `plans` as one transaction, and return their replies; see `run_transaction`."""
    named_keys = {(keyspace.number, key) for plan in plans for key in plan.keys}

    async def work(snapshot: Keyspace) -> list[Reply]:
        counter = ReplyCounter(is_pipeline=len(plans) > 1)
        pace = TaskPace()
        replies: list[Reply] = []
        for plan in plans:
            replies.append(await _execute_in_transaction(snapshot, plan))
            await counter.add_in_slices(replies[-1], pace)
        return replies

    return await run_transaction(keyspace, work, named_keys, has_lost_slowly=has_lost_slowly)


async def _execute_in_transaction(snapshot: Keyspace, plan: CommandPlan) -> Reply:
    """Execute `plan` within a transaction; return an error as its reply."""
    try:
        return await execute_plan(snapshot, plan)
    except CommandError as error:
        return error_reply(error)


async def execute_plan(keyspace: Keyspace, plan: CommandPlan) -> Reply:
    """Execute `plan` like `Keyspace.execute`, but start a transaction if it needs one."""
    if plan.transaction is None:
        return await keyspace.execute(plan)
    has_lost_slowly = False
    # The command may get by with its own steps; they raise if they need other keys after all.
    if plan.steps and plan.steps[0].change is not require_transaction:
        try:
            if keyspace.is_within_transaction and is_script(plan.steps[0].change):
                return await _execute_single_key_script(keyspace, plan)
            return await keyspace.execute(plan)
        except SeveralKeysError as error:
            has_lost_slowly = isinstance(error, NeedsLockError)
    if keyspace.is_within_transaction:
        return await plan.transaction.run(keyspace)
    try:
        (reply,) = await _as_transaction(keyspace, [plan], has_lost_slowly=has_lost_slowly)
    except (CommandError, ValuesError) as error:
        return error_reply(error)
    return reply


async def _execute_single_key_script(snapshot: Keyspace, plan: CommandPlan) -> Reply:
    """Execute a script with one key in a transaction, which may then outlive its client."""
    await snapshot.prefetch(plan.keys)
    has_begun = is_client_waiting()
    try:
        reply = await snapshot.execute(plan)
    except CommandError as error:
        snapshot.count_script_output(error_reply(error))
        raise
    snapshot.count_script_output(reply)
    if has_begun:
        snapshot.outlive_client()
    return reply


async def execute_without_snapshot(
    keyspace: Keyspace, plans: Sequence[CommandPlan], *, is_pipeline: bool = False
) -> list[Reply] | None:
    """Execute `plans` with one step each atomically, without reading a snapshot first.

    Each key is read and locked in a single change; see `Commits.change_atomically`. `is_pipeline`
    says that the plans could also run separately.

    Returns:
        Their replies, including errors. None if nothing was done, because the plans need a full
        transaction (`run_transaction`).

    Raises:
        CommandError, ValuesError: nothing was done, or the outcome is unknown (the error says so).
    """
    by_key = _indexes_by_key(plans)
    for key, indexes in by_key.items():
        writes = [plans[index] for index in indexes if not plans[index].may_run_concurrently]
        only_renews = all(plan.is_renewal for plan in writes)
        if not writes or (only_renews and not keyspace.seems_to_exist(key)):
            return None  # The key is only read, and locking it would be a write.
    changes = {
        key: _combined_change(plans, indexes, is_pipeline=is_pipeline)
        for key, indexes in by_key.items()
    }
    replies_by_key = await keyspace.change_atomically(
        changes, read_bytes_max=COMBINED_BYTES_MAX, counter=ReplyCounter(is_pipeline=is_pipeline)
    )
    if replies_by_key is None:
        return None
    return _replies_in_order(plans, zip(by_key.values(), replies_by_key, strict=True))


def _indexes_by_key(plans: Sequence[CommandPlan]) -> dict[bytes, list[int]]:
    """Return, for each key, the indexes of the `plans` that concern it."""
    by_key: dict[bytes, list[int]] = {}
    for index, plan in enumerate(plans):
        by_key.setdefault(plan.steps[0].key, []).append(index)
    return by_key


def _combined_change(
    plans: Sequence[CommandPlan], indexes: Sequence[int], *, is_pipeline: bool
) -> CombinedChange:
    return CombinedChange(
        [plans[index].steps[0].change for index in indexes], is_pipeline=is_pipeline
    )


def _replies_in_order(
    plans: Sequence[CommandPlan], replies_by_key: Iterable[tuple[Sequence[int], Sequence[Reply]]]
) -> list[Reply]:
    """Return the replies in the order of `plans`.

    `replies_by_key` has a pair for each key: the indexes of its plans, and their steps' replies.
    """
    replies: list[Reply] = [None] * len(plans)
    for indexes, step_replies in replies_by_key:
        for index, reply in zip(indexes, step_replies, strict=True):
            replies[index] = plan_reply(plans[index], [reply])
    return replies


async def _execute_combined(keyspace: Keyspace, plans: Sequence[CommandPlan]) -> list[Reply]:
    """Execute pipelined `plans` as one atomic change, in which each key is read and written once.

    Raises:
        CommandError: the keys hold more than `COMBINED_BYTES_MAX`.
        ValuesError: nothing was done, or the outcome is unknown (the error says so).
    """
    direct_replies = await execute_without_snapshot(keyspace, plans, is_pipeline=True)
    if direct_replies is not None:
        return direct_replies
    by_key = _indexes_by_key(plans)

    async def work(snapshot: Keyspace) -> list[Reply]:
        held_bytes = 0
        keys = [*by_key]
        for start in range(0, len(keys), READ_BATCH_MAX):
            batch = keys[start : start + READ_BATCH_MAX]
            await snapshot.prefetch(batch)
            held_bytes += sum(snapshot.value_size_bytes(key) * len(by_key[key]) for key in batch)
            if held_bytes > COMBINED_BYTES_MAX:
                raise CommandError("ERR these keys are too large to be changed at once")

        replies_by_key: list[tuple[list[int], list[Reply]]] = []
        counter = ReplyCounter(is_pipeline=True)
        pace = TaskPace()
        for key, indexes in by_key.items():
            replies = await snapshot.change(key, _combined_change(plans, indexes, is_pipeline=True))
            replies_by_key.append((indexes, cast("list[Reply]", replies)))
            await counter.add_in_slices(replies, pace)
        return _replies_in_order(plans, replies_by_key)

    return await run_transaction(keyspace, work, attempts_max=COMBINED_ATTEMPTS_MAX)


async def _execute_one_by_one(
    keyspace: Keyspace, plans: Sequence[CommandPlan], send_replies: SendReplies
) -> None:
    async def execute_one(plan: CommandPlan) -> Reply:
        try:
            return await execute_plan(keyspace, plan)
        except (CommandError, ValuesError) as error:
            return error_reply(error)

    for plan in plans:
        await send_replies([await keyspace.account.run_with_room(partial(execute_one, plan))])


async def _as_one_change(keyspace: Keyspace, plans: Sequence[CommandPlan]) -> list[Reply]:
    """Execute `plans` as one change of their key, and return the replies."""
    combined = CombinedChange([plan.steps[0].change for plan in plans], is_pipeline=True)
    replies = cast("list[Reply]", await keyspace.change(plans[0].steps[0].key, combined))
    return [plan_reply(plan, [reply]) for plan, reply in zip(plans, replies, strict=True)]
