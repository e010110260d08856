"""Pop commands that lists and sorted sets share, as used by job queues.

They pop from the first non-empty one of several keys (LMPOP, ZMPOP), or block until there is
something to pop (BLPOP, BZPOPMIN). Each function takes the planners of the plain pop for its type,
and builds on them. `commands.blocking` does the waiting.

A planner parses a command's arguments into a plan of steps. Each step gets the `Document` that one
key holds, and returns the new document and a reply; the same document means that nothing changed.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from trio import current_time

from meshlb.errors import ValuesError
from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.blocking import UndoPop, block_until_reply, deadline_of, first_reply_from
from meshlb.redis.commands.running import Call, run
from meshlb.redis.commands.table import AsyncHandler, Command, Planner
from meshlb.redis.in_steps import Steps
from meshlb.redis.keys.changes import (
    SYNTAX_ERROR,
    WRONG_TYPE,
    CommandError,
    CommandPlan,
    KeyOutcome,
    KeyStep,
    PausableChange,
    PutBackChange,
    SeveralKeysError,
    apply_in_steps,
)
from meshlb.redis.keys.document import Document
from meshlb.redis.keys.keyspace import Keyspace, error_reply
from meshlb.redis.protocol.numbers import INTEGER_MAX, decimal, integer
from meshlb.redis.protocol.replies import NULL_ARRAY, MapReply, Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.transactions.atomic import run_transaction
from meshlb.redis.transactions.point_in_time import SIZE_LIMITS

PREVIEWED_MAX: Final = 64
"""How many elements other clients may pop during a blocking pop from a later one of its keys.

If they pop more, it starts again; see `_FirstKeyPop`.
"""

PREVIEWS_MAX: Final = 4
"""How often such a pop finds other elements than it has previewed, before it uses a transaction."""

_BAD_NUMKEYS: Final = "ERR numkeys should be greater than 0"
_BAD_COUNT: Final = "ERR count should be greater than 0"


def multi_pop_plan(arguments: Request, pop_planners: Mapping[bytes, Planner]) -> CommandPlan:
    """Return the plan of LMPOP or ZMPOP, which pops from the first key that is not empty.

    Args:
        arguments: `numkeys key [key ...] direction [COUNT count]`.
        pop_planners: for each direction, such as `LEFT` or `MIN`, the planner that pops from one
            key. Its arguments are the key and the count.
    """
    numkeys, *keys_and_options = arguments
    key_count = integer(numkeys, _BAD_NUMKEYS)
    if key_count < 1:
        raise CommandError(_BAD_NUMKEYS)
    keys, options = keys_and_options[:key_count], keys_and_options[key_count:]
    if len(options) not in (1, 3) or (len(options) == 3 and options[1].upper() != b"COUNT"):
        raise CommandError(SYNTAX_ERROR)
    if (pop := pop_planners.get(options[0].upper())) is None:
        raise CommandError(SYNTAX_ERROR)
    count = options[2] if len(options) == 3 else b"1"
    if integer(count, _BAD_COUNT) < 1:
        raise CommandError(_BAD_COUNT)

    # The key that a step has popped from, with that step's reply; it has at most one entry.
    popped_by_key: dict[bytes, Reply] = {}

    def step_for(key: bytes) -> KeyStep:
        ((_, change),) = pop([key, count]).steps

        def pop_unless_done(document: Document | None, now_ms: int) -> Steps[KeyOutcome]:
            popped_by_key.pop(key, None)  # A step may run again, so forget its earlier result.
            if popped_by_key:
                return KeyOutcome(document, None)
            outcome = yield from apply_in_steps(change, document, now_ms)
            has_popped = outcome.document is not document
            if has_popped:
                popped_by_key[key] = outcome.reply
            return outcome

        return KeyStep(key, PausableChange(pop_unless_done))

    def reply(replies: Sequence[Reply]) -> Reply:
        for key, popped in popped_by_key.items():
            # ZMPOP nests each member with its score even in RESP2, where a `MapReply` is flat.
            return [key, [[*pair] for pair in popped] if isinstance(popped, MapReply) else popped]
        return NULL_ARRAY

    return CommandPlan([step_for(key) for key in dict.fromkeys(keys)], reply)


# Waiting -----------------------------------------------------------------------------------


def _parse_timeout_s(text: bytes) -> float:
    """Parse a timeout in seconds; 0 means to wait for ever."""
    error = "ERR timeout is not a float or out of range"
    seconds = decimal(text, error)
    if not seconds.is_finite() or seconds * 1_000 > INTEGER_MAX:
        raise CommandError(error)
    if seconds < 0:
        raise CommandError("ERR timeout is negative")
    return float(seconds)


type PutBack = Callable[[bytes, Sequence[Any]], CommandPlan]
"""Returns a plan that puts elements back into a key, in the order in which they were popped."""


def _undo_pop_with(keyspace: Keyspace, put_back: PutBack) -> UndoPop:
    """Return a function that undoes a blocking pop, given its reply `[key, *popped]`."""

    async def undo_pop(reply: Reply) -> None:
        assert isinstance(reply, list)
        key, *popped = reply
        (step,) = put_back(key, popped).steps
        await keyspace.change(key, PutBackChange(step.change))

    return undo_pop


class _FirstKeyPop(NamedTuple):
    """Pops from the first of several keys that is not empty; job queues list them by priority.

    A transaction would make the workers of a queue take turns. So an element of a later key is
    usually popped by a plain change, on condition that it was there before the earlier keys were
    found empty, and that this node has heard of no push to them since. It then overtakes nothing
    that was pushed before it, or together with it.
    """

    keyspace: Keyspace
    keys: Sequence[bytes]
    plan: Callable[[bytes], CommandPlan]
    """Plans the pop from one key; its reply is None or `NULL_ARRAY` if that is empty."""
    preview_plan: Callable[[bytes], CommandPlan]
    """Plans a pop of `PREVIEWED_MAX` further elements, which is computed but never made."""
    deadline: float

    async def attempt(self, has_waited: bool) -> Reply:
        """Pop once, or return None if all keys are empty; this is a `TryOnce`."""
        if self.keyspace.is_within_transaction or len(self.keys) == 1:
            return await self._pop(self.keys, has_waited, self.keyspace)
        own_copy = self.keyspace.own_copy(self.keys[1:])
        reply = await self._pop(self.keys[:1], has_waited, self.keyspace)
        for index in range(1, len(self.keys)):
            if reply is not None:
                break
            try:
                reply = await self._pop_if_previewed(index, own_copy)
            except CommandError as error:
                if not (has_waited and str(error) == WRONG_TYPE):
                    reply = await self._pop_in_transaction(self.keys[: index + 1], has_waited)
        # A client gets the null reply only if all keys were empty at one moment.
        is_last_chance = reply is None and current_time() >= self.deadline
        if is_last_chance and await self.keyspace.read_together(self.keys, self._count_keys):
            return await self._pop_in_transaction(self.keys, has_waited)
        return reply

    async def _count_keys(self, view: Keyspace) -> int:
        return sum([await view.read(key) is not None for key in self.keys])

    async def _pop(self, keys: Sequence[bytes], has_waited: bool, view: Keyspace) -> Reply:
        """Try one key after the other; return an error as the reply."""
        try:
            if has_waited:
                return await first_reply_from(keys, lambda key: view.execute(self.plan(key)))
            for key in keys:
                if (reply := await view.execute(self.plan(key))) not in (None, NULL_ARRAY):
                    return reply
        except CommandError as error:
            return error_reply(error)
        return None

    async def _pop_if_previewed(self, index: int, own_copy: Keyspace) -> Reply:
        """Pop from the key with this `index` without a transaction; return None if it is empty.

        `own_copy` has the key from before the earlier keys were tried.

        Raises:
            CommandError: nothing was changed, and a transaction has to decide.
        """
        key = self.keys[index]
        plan = self.plan(key)
        ((_, pop_many),) = self.preview_plan(key).steps

        def preview(document: Document | None, now_ms: int) -> KeyOutcome:
            return KeyOutcome(document, pop_many(document, now_ms).reply)

        def pop(document: Document | None, now_ms: int) -> KeyOutcome:
            outcome = plan.steps[0].change(document, now_ms)
            has_rival = any(map(self.keyspace.seems_to_exist, self.keys[:index]))
            if has_rival or not previewed.issuperset(_elements_in(outcome.reply)):
                raise SeveralKeysError
            return outcome

        async def pop_previewed() -> Reply:
            reply = plan.combine_replies([await self.keyspace.change(key, pop)])
            return None if reply is NULL_ARRAY else reply

        # This node's copy saves two round trips, unless it is outdated.
        with suppress(CommandError):
            if previewed := {*_elements_in(await own_copy.change(key, preview))}:
                return await pop_previewed()
        for _ in range(PREVIEWS_MAX):
            if not (previewed := {*_elements_in(await self.keyspace.change(key, preview))}):
                return None
            for earlier_key in self.keys[:index]:
                if await self.keyspace.read(earlier_key) is not None:
                    raise SeveralKeysError
            with suppress(SeveralKeysError):
                return await pop_previewed()
        raise SeveralKeysError

    async def _pop_in_transaction(self, keys: Sequence[bytes], has_waited: bool) -> Reply:
        work = partial(self._pop, keys, has_waited)
        try:
            return await run_transaction(
                self.keyspace, work, [(self.keyspace.number, key) for key in keys]
            )
        except ValuesError as error:
            if error.limit not in SIZE_LIMITS:
                raise
            return await work(self.keyspace)  # An element is too large for a transaction.


def _elements_in(reply: Reply) -> Iterator[bytes | float]:
    """Yield the items, members and scores in the reply of a pop."""
    if isinstance(reply, bytes | float):
        yield reply
    elif isinstance(reply, list | tuple):
        for part in reply:
            yield from _elements_in(part)


def blocking_pop_handler(pop: Planner, put_back: PutBack) -> AsyncHandler:
    """Return the handler of a command such as BLPOP or BZPOPMIN: `key [key ...] timeout`.

    `pop` plans the non-blocking pop from one key. `put_back` undoes it if the client has left.
    """

    def plan(key: bytes) -> CommandPlan:
        plain = pop([key])

        def add_key(replies: Sequence[Reply]) -> Reply:
            popped = plain.combine_replies(replies)
            if popped is None or popped == []:  # The replies of LPOP and ZPOPMIN for a missing key.
                return None
            # A list yields one item, and a sorted set yields [member, score].
            return [key, *(popped if isinstance(popped, list) else [popped])]

        return CommandPlan(plain.steps, add_key)

    def preview_plan(key: bytes) -> CommandPlan:
        return pop([key, b"%d" % (1 + PREVIEWED_MAX)])

    async def handle(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
        *keys, timeout = arguments
        timeout_s = _parse_timeout_s(timeout)
        keys = [*dict.fromkeys(keys)]
        deadline = deadline_of(client, timeout_s)
        attempt = _FirstKeyPop(keyspace, keys, plan, preview_plan, deadline).attempt
        undo_pop = _undo_pop_with(keyspace, put_back)
        reply = await block_until_reply(client, keyspace, keys, attempt, timeout_s, undo_pop)
        return NULL_ARRAY if reply is None else reply

    return handle


async def block_on_call(
    client: ClientState,
    keyspace: Keyspace,
    call: Call,
    keys: Request,
    timeout: bytes,
    undo_pop: UndoPop,
    pop_from: Callable[[bytes], Awaitable[Reply]],
) -> Reply:
    """Retry the non-blocking `call`, such as LMOVE, until it pops from `keys` or times out.

    Args:
        timeout: the command's argument, in seconds.
        undo_pop: undoes the pop if the client has left.
        pop_from: does the same as `call` for a single key, and raises an error if that key has
            the wrong type. It replaces `call` once the client has blocked.
    """

    async def attempt(has_waited: bool) -> Reply:
        if has_waited:
            return await first_reply_from(keys, pop_from)
        reply = await run(client, call)
        return None if reply is NULL_ARRAY else reply

    final_reply = await block_until_reply(
        client, keyspace, keys, attempt, _parse_timeout_s(timeout), undo_pop
    )
    # A timeout gives the null array. In a transaction, which cannot block, it is a plain null.
    return NULL_ARRAY if final_reply is None and client.may_block else final_reply


def blocking_multi_pop_handler(command: Command, put_back: Mapping[bytes, PutBack]) -> AsyncHandler:
    """Return the handler of BLMPOP or BZMPOP; `command` is LMPOP or ZMPOP.

    `put_back` maps each direction, such as `LEFT` or `MIN`, to the function that undoes the pop.
    """

    async def handle(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
        timeout, *pop_arguments = arguments
        planner = command.script_planner
        assert planner is not None
        # Planning the non-blocking command validates the arguments, and yields the distinct keys.
        # `script_planner` gives a step for each key, whereas `plan` would wrap them in a
        # transaction.
        keys = [key for key, _ in planner(pop_arguments).steps]
        # Skip `numkeys` arguments, not `len(keys)`: the client may have repeated a key.
        options = pop_arguments[1 + integer(pop_arguments[0]) :]
        direction = options[0].upper()
        # The reply is `[key, [elements]]`, so the elements are nested one level deeper than usual.
        undo_pop = _undo_pop_with(keyspace, lambda key, popped: put_back[direction](key, popped[0]))

        count = integer(options[2]) if len(options) == 3 else 1
        preview_options = [direction, b"COUNT", b"%d" % min(count + PREVIEWED_MAX, INTEGER_MAX)]
        timeout_s = _parse_timeout_s(timeout)
        attempt = _FirstKeyPop(
            keyspace,
            keys,
            plan=lambda key: planner([b"1", key, *options]),
            preview_plan=lambda key: planner([b"1", key, *preview_options]),
            deadline=deadline_of(client, timeout_s),
        ).attempt
        reply = await block_until_reply(client, keyspace, keys, attempt, timeout_s, undo_pop)
        return NULL_ARRAY if reply is None else reply  # Unlike BLMOVE, also in a transaction.

    return handle
