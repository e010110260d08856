"""Pops that lists and sorted sets share: from several keys (LMPOP), and blocking (BZPOPMIN)."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.blocking import GiveBack, find_in, until_found
from meshlb.redis.commands.running import Call, run
from meshlb.redis.commands.table import Command, Planner, Task
from meshlb.redis.keys.changes import SYNTAX, CommandError, CommandPlan, KeyEdit, KeyOutcome
from meshlb.redis.keys.document import Document
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.protocol.numbers import INTEGER_MAX, decimal, integer
from meshlb.redis.protocol.replies import NO_ARRAY, MapReply, Reply
from meshlb.redis.protocol.resp import Request

_NO_KEYS: Final = "ERR numkeys should be greater than 0"
_NO_COUNT: Final = "ERR count should be greater than 0"


def popping_first(arguments: Request, pops: Mapping[bytes, Planner]) -> CommandPlan:
    """Return a plan that pops from the first of several keys that has something.

    Args:
        arguments: the number of keys, the keys, one of the words in `pops`, and perhaps a count.
        pops: planners that pop from one key; their arguments are the key and the count.
    """
    number, *rest = arguments
    count_keys = integer(number, _NO_KEYS)
    if count_keys < 1:
        raise CommandError(_NO_KEYS)
    keys, options = rest[:count_keys], rest[count_keys:]
    if len(options) not in (1, 3) or (len(options) == 3 and options[1].upper() != b"COUNT"):
        raise CommandError(SYNTAX)
    if (pop := pops.get(options[0].upper())) is None:
        raise CommandError(SYNTAX)
    count = options[2] if len(options) == 3 else b"1"
    if integer(count, _NO_COUNT) < 1:
        raise CommandError(_NO_COUNT)
    found: dict[bytes, Reply] = {}

    def taking(key: bytes) -> KeyEdit:
        ((_, change),) = pop([key, count]).steps

        def take_unless_found(document: Document | None, now_ms: int) -> KeyOutcome:
            found.pop(key, None)
            if found:
                return KeyOutcome(document, None)
            outcome = change(document, now_ms)
            if outcome.document is not document:
                found[key] = outcome.reply
            return outcome

        return KeyEdit(key, take_unless_found)

    def reply(replies: Sequence[Reply]) -> Reply:
        for key, taken in found.items():
            return [key, [[*pair] for pair in taken] if isinstance(taken, MapReply) else taken]
        return NO_ARRAY

    return CommandPlan([taking(key) for key in dict.fromkeys(keys)], reply)


# Waiting -----------------------------------------------------------------------------------


def _parse_timeout_s(text: bytes) -> float:
    """Parse a timeout in seconds; 0 means none."""
    error = "ERR timeout is not a float or out of range"
    seconds = decimal(text, error)
    if not seconds.is_finite() or seconds * 1_000 > INTEGER_MAX:
        raise CommandError(error)
    if seconds < 0:
        raise CommandError("ERR timeout is negative")
    return float(seconds)


PutBack: TypeAlias = Callable[[bytes, Sequence[Any]], CommandPlan]
"""Returns a plan that puts elements back into a key, in the order in which they were popped."""


def _giving_back(keyspace: Keyspace, put_back: PutBack) -> GiveBack:
    async def give_back(reply: Reply) -> None:
        assert isinstance(reply, list)
        key, *taken = reply
        await keyspace.carry_out(put_back(key, taken))

    return give_back


def blocking_pop(pop: Planner, put_back: PutBack) -> Task:
    """Return a command that waits until `pop` takes something from one of its keys."""

    async def take(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
        *keys, timeout = arguments
        timeout_s = _parse_timeout_s(timeout)

        async def take_from(key: bytes) -> Reply:
            taken = await keyspace.carry_out(pop([key]))
            if taken is None or taken == []:
                return None
            return [key, *(taken if isinstance(taken, list) else [taken])]

        async def attempt(has_waited: bool) -> Reply:
            if has_waited:
                return await find_in(keys, take_from)
            for key in keys:
                if (found := await take_from(key)) is not None:
                    return found
            return None

        give_back = _giving_back(keyspace, put_back)
        found = await until_found(client, keyspace, keys, attempt, timeout_s, give_back)
        return NO_ARRAY if found is None else found

    return take


async def until_done(
    client: ClientState,
    keyspace: Keyspace,
    call: Call,
    keys: Request,
    timeout: bytes,
    give_back: GiveBack,
    take_from: Callable[[bytes], Awaitable[Reply]],
) -> Reply:
    """Retry the non-blocking `call`, such as LMOVE, until it pops from `keys` or times out.

    `take_from` does the same for a single key, and raises an error if that has another type.
    """

    async def attempt(has_waited: bool) -> Reply:
        if has_waited:
            return await find_in(keys, take_from)
        reply = await run(client, call)
        return None if reply is NO_ARRAY else reply

    found = await until_found(client, keyspace, keys, attempt, _parse_timeout_s(timeout), give_back)
    return NO_ARRAY if found is None and client.may_wait else found


def blocking_pop_of_first(command: Command, put_back: Mapping[bytes, PutBack]) -> Task:
    """Return the blocking form of `command`, which has to be made with `popping_first`.

    `put_back` maps each direction, such as `LEFT` or `MIN`, to the function that undoes the pop.
    """

    async def take(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
        timeout, *request = arguments
        assert command.ordered is not None
        keys = [key for key, _ in command.ordered(request).steps]
        options = request[1 + integer(request[0]) :]  # `keys` has a repeated key only once.
        word = options[0].upper()
        give_back = _giving_back(keyspace, lambda key, taken: put_back[word](key, taken[0]))

        async def take_from(key: bytes) -> Reply:
            assert command.plan is not None
            return await keyspace.carry_out(command.plan([b"1", key, *options]))

        call = Call(command, request)
        return await until_done(client, keyspace, call, keys, timeout, give_back, take_from)

    return take
