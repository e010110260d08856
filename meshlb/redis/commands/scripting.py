"""Implements EVAL, EVALSHA and SCRIPT, and executes the `redis.call`s of Lua scripts.

A script with one key is one change of that key; with several keys it is a transaction. It works on
copies of the keys, so it can be started again if it needs data that was not loaded yet.

`_planning` chooses between `_Script`, for one key, and `_evaluate`, the transaction. In both,
`_Calls` applies the script's commands to the copies. A script is *roaming* once it has used a key
that is not in KEYS; from then on it runs as a transaction.
"""

import random
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from meshlb.core.consensus.value import Value
from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands import clients, keys, sorting
from meshlb.redis.commands.pubsub import publication
from meshlb.redis.commands.table import MANY, CommandTable, Planner
from meshlb.redis.commands.types import (
    combining,
    hashes,
    lists,
    sets,
    sorted_sets,
    streams,
    strings,
)
from meshlb.redis.keys.changes import (
    CommandError,
    CommandPlan,
    KeyEdit,
    KeyOutcome,
    MultiKeyChange,
    SeveralKeysError,
    SteppedChange,
    on_several,
)
from meshlb.redis.keys.document import ELEMENTS_MAX, Document
from meshlb.redis.keys.elements import Elements, MissingError
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.keys.list_items import Items
from meshlb.redis.protocol.numbers import integer
from meshlb.redis.protocol.replies import OK, Reply, StatusReply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.pubsub.payloads import Publication
from meshlb.redis.pubsub.subscriptions import SubscriptionKind
from meshlb.redis.scripts.errors import DOES_NOT_COMPILE
from meshlb.redis.scripts.library import Library, Script, script_of
from meshlb.redis.scripts.runner import TURN_S, UncaughtError, check, run, until_turn
from meshlb.redis.turns import Pending, TaskPace, in_turns

ELEMENTS_CALLED_MAX: Final = 8 * ELEMENTS_MAX
"""Limit of the elements that one script uses.

It counts the size of the key for each call that goes through all its elements, and the returned
elements for the other calls.
"""

ROUNDS_MAX: Final = 64
"""The most runs of a multi-key script, which restarts whenever it needs data that is not loaded."""

MISSES_MAX: Final = 2
"""How often such a script restarts for some parts of one key; then all its parts are fetched."""

SLOW_S: Final = 2 * TURN_S
"""A script that has taken longer is not tried within consensus next time, but starts in a task."""

SEED_BITS: Final = 31
"""Lua's random numbers accept a seed of this size."""

COMMANDS: Final = CommandTable()

PUBLISHING: Final = {"PUBLISH": SubscriptionKind.CHANNEL, "SPUBLISH": SubscriptionKind.SHARD}

CALLABLE: Final = {
    **strings.COMMANDS,
    **keys.COMMANDS,
    **hashes.COMMANDS,
    **lists.COMMANDS,
    **sets.COMMANDS,
    **sorted_sets.COMMANDS,
    **combining.COMMANDS,
    **sorting.COMMANDS,
    **streams.COMMANDS,
}
"""Commands that a script may call, if they have a plan for their keys."""


READING: Final = {
    *("EXISTS", "EXPIRETIME", "GET", "GETRANGE", "HEXISTS", "HGET", "HGETALL", "HKEYS"),
    *("HLEN", "HMGET", "HRANDFIELD", "HSCAN", "HSTRLEN", "HVALS", "LINDEX", "LLEN", "LPOS"),
    *("LRANGE", "MGET", "PEXPIRETIME", "PTTL", "SCARD", "SDIFF", "SINTER", "SINTERCARD"),
    *("SISMEMBER", "SMEMBERS", "SMISMEMBER", "SORT_RO", "SRANDMEMBER", "SSCAN", "STRLEN"),
    *("SUBSTR", "SUNION", "TIME", "TOUCH", "TTL", "TYPE", "XLEN", "XRANGE", "XREAD"),
    *("XREVRANGE", "ZCARD", "ZCOUNT", "ZDIFF", "ZINTER", "ZINTERCARD", "ZLEXCOUNT", "ZMSCORE"),
    *("ZRANDMEMBER", "ZRANGE", "ZRANGEBYLEX", "ZRANGEBYSCORE", "ZRANK", "ZREVRANGE"),
    *("ZREVRANGEBYLEX", "ZREVRANGEBYSCORE", "ZREVRANK", "ZSCAN", "ZSCORE", "ZUNION"),
}
"""Commands that a read-only script may call."""

FORBIDDEN: Final = {
    *("BLMOVE", "BLMPOP", "BLPOP", "BRPOP", "BRPOPLPUSH", "BZMPOP", "BZPOPMAX", "BZPOPMIN"),
    *("DISCARD", "EVAL", "EVALSHA", "EVALSHA_RO", "EVAL_RO", "EXEC", "MULTI", "UNWATCH", "WATCH"),
    *("PSUBSCRIBE", "PUNSUBSCRIBE", "SSUBSCRIBE", "SUBSCRIBE", "SUNSUBSCRIBE", "UNSUBSCRIBE"),
}
"""Commands that no script may call, as with Redis: they wait, or concern the client."""

SCRIPTS: Final = Library()
"""The scripts of all clients of this node."""


def calls_unknown_script(request: Request) -> bool:
    """Return whether `request` calls a script by a hash that is not cached."""
    is_call = len(request) > 1 and request[0].upper() in (b"EVALSHA", b"EVALSHA_RO")
    return is_call and request[1] not in SCRIPTS


class _Run(NamedTuple):
    """A script that a client has called, with its arguments."""

    script: Script
    keys: Request
    arguments: Request
    is_reading: bool
    """Whether the script must not change anything."""
    seed: int
    """Seed of the script's random numbers.

    The script may run several times before its change is made: then it draws the same numbers, but
    others when a client calls it again.
    """

    def begin(self, calls: "_Calls") -> Generator[Pending | None, None, Reply]:
        """Run the script in steps; see `runner.run`."""
        call = partial(calls.do, is_reading=self.is_reading)
        try:
            return (yield from run(self.script, self.keys, self.arguments, self.seed, call))
        except CommandError as error:
            if str(error).startswith(DOES_NOT_COMPILE):
                SCRIPTS.reject(self.script.name)
            raise


def _asked(arguments: Request, *, is_known: bool, is_reading: bool) -> _Run:
    """Parse the arguments of EVAL, or with `is_known` those of EVALSHA."""
    text, count, *rest = arguments
    if is_known:
        script = SCRIPTS.get(text)
    else:
        script = script_of(text)
        SCRIPTS.add(script)
    if integer(count) < 0:
        raise CommandError("ERR Number of keys can't be negative")
    if int(count) > len(rest):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    keys, others = rest[: int(count)], rest[int(count) :]
    seed = random.getrandbits(SEED_BITS)
    return _Run(script, keys, others, is_reading or script.is_reading, seed)


def _planning(*, is_known: bool, is_reading: bool) -> Planner:
    """Return the planner of EVAL, or EVALSHA if `is_known`; `is_reading` selects the _RO form."""

    def plan(arguments: Request) -> CommandPlan:
        asked = _asked(arguments, is_known=is_known, is_reading=is_reading)
        evaluate = partial(_evaluate, asked)
        if len(set(asked.keys)) != 1 or asked.script.name in SCRIPTS.roaming:
            return on_several(asked.keys, evaluate)
        step = KeyEdit(asked.keys[0], _Script(asked))
        return CommandPlan([step], several=MultiKeyChange(asked.keys, evaluate))

    return plan


async def _evaluate(asked: _Run, keyspace: Keyspace) -> Reply:
    """Run a script within a transaction.

    For a key that is not in KEYS, the script gets a guess: the locally known value, or "missing".
    That is usually right, as job queues create such keys. The key is read afterwards, and the
    script restarts if the guess was wrong.
    """
    present = await _read(keyspace, asked.keys)
    misses: Counter[bytes] = Counter()
    for _ in range(ROUNDS_MAX):
        calls = _Calls(present, keyspace.clock_ms(), guess=keyspace.guess)
        error: CommandError | None = None
        reply: Reply = None
        try:
            reply = await in_turns(asked.begin(calls))
        except MissingError as missing:
            key = calls.step.key
            if missing.work is not None:
                await in_turns(missing.work)
            elif misses[key] >= MISSES_MAX:
                present[key] = await keyspace.read(key, with_parts=True)
            else:
                await keyspace.prepare_for(calls.step)
                misses[key] += 1
            continue
        except CommandError as failure:
            error = failure
        await keyspace.prefetch(calls.guessed)
        if not all(keyspace.holds(*guess) for guess in calls.guessed.items()):
            present.update(await _read(keyspace, calls.guessed))
            continue
        if error is not None:
            raise error
        puts = [KeyEdit(key, partial(_put, document)) for key, document in calls.changed()]
        await keyspace.carry_out_at_once(CommandPlan(puts, lambda replies: None))
        for key, events in calls.events:
            keyspace.announce(key, events)
        return reply
    raise CommandError("ERR a script with several keys needs too much data from large keys")


async def _read(keyspace: Keyspace, keys: Iterable[bytes]) -> dict[bytes, Document | None]:
    pace = TaskPace()
    found: dict[bytes, Document | None] = {}
    for key in keys:
        found[key] = await keyspace.read(key)
        await pace.step()
    return found


def _put(new: Document | None, document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(new, None)


class _Task(Pending):
    """Moves the rest of a change to a task, which can wait for the script."""

    async def wait(self) -> None:
        pass

    def block(self) -> None:
        pass


class _Script(SteppedChange):
    """A script that changes one key."""

    def __init__(self, asked: _Run) -> None:
        self._asked = asked
        self._is_left = False
        """Whether the script was started, and then abandoned because it takes long."""

    def steps(
        self, document: Document | None, now_ms: int
    ) -> Generator[MissingError | Pending | None, None, KeyOutcome]:
        """Run the script, and start it again whenever something was missing."""
        (key,) = {*self._asked.keys}
        name = self._asked.script.name
        if self._is_left or name in SCRIPTS.slow:
            yield _Task()
        yield from until_turn()
        self._is_left = True
        while True:
            calls = _Calls({key: document}, now_ms)
            began = time.perf_counter()
            try:
                reply = yield from self._asked.begin(calls)
            except _UnreadError:
                SCRIPTS.roaming.add(name)
                raise SeveralKeysError from None
            except MissingError as missing:
                yield missing
            else:
                self._is_left = False
                is_slow = time.perf_counter() > began + SLOW_S and name in SCRIPTS
                (SCRIPTS.slow.add if is_slow else SCRIPTS.slow.discard)(name)
                changed = dict(calls.changed())
                events = [event for _, events in calls.events for event in events]
                return KeyOutcome(changed.get(key, document), reply, events)


class _UnreadError(Exception):
    """A script uses a key that was not read for it."""


class _Calls:
    """The effects of one run's commands on its keys, which are applied if the script succeeds.

    Until then, nobody else sees them.

    Attributes:
        events: the events of keys, in their order.
        step: the latest step.
        guessed: the values that were assumed for keys that were not read.
    """

    step: KeyEdit

    def __init__(
        self,
        present: Mapping[bytes, Document | None],
        now_ms: int,
        *,
        guess: Callable[[bytes], tuple[Value | None, Document | None]] | None = None,
    ) -> None:
        self._now_ms = now_ms
        self._guess = guess
        self.guessed: dict[bytes, Value | None] = {}
        self._documents = {key: _copied(document) for key, document in present.items()}
        self._before = dict(self._documents)
        self._elements = 0
        self.events: list[tuple[bytes, Sequence[str | Publication]]] = []

    def changed(self) -> Iterator[tuple[bytes, Document | None]]:
        """Yield the keys that were changed, and what they hold now."""
        for key, document in self._documents.items():
            if document is not self._before[key]:
                yield key, document

    def do(self, request: list[bytes], *, is_reading: bool) -> Reply:
        """Execute a command completely, or not at all if it fails."""
        plan = _plan(request, is_reading=is_reading)
        for key, _ in plan.steps:
            if key not in self._documents:
                self._add_unread(key)
        if len(plan.steps) == 1:  # A single step fails without a change.
            reply = plan.reply([self._take(plan.steps[0], plan)])
        else:
            reply = self._take_all(plan)
        if plan.published:
            self.events.append((b"", plan.published))
        if isinstance(reply, list) and not plan.takes_all:
            self._count(len(reply))
        return reply

    def _add_unread(self, key: bytes) -> None:
        if self._guess is None:
            raise _UnreadError
        self.guessed[key], document = self._guess(key)
        self._documents[key] = self._before[key] = document

    def _take_all(self, plan: CommandPlan) -> Reply:
        before = {key: _copied(self._documents[key]) for key, _ in plan.steps}
        count_events = len(self.events)
        try:
            return plan.reply([self._take(step, plan) for step in plan.steps])
        except CommandError:
            self._documents.update(before)
            del self.events[count_events:]
            raise

    def _take(self, step: KeyEdit, plan: CommandPlan) -> Reply:
        self.step = step
        document = self._documents[step.key]
        content = None if document is None else document.content
        if plan.takes_all and isinstance(content, Elements | Items):
            self._count(content.count_here)
        outcome = step.change(document, self._now_ms)
        after = outcome.document
        has_expired = after is not None and after.has_expired(self._now_ms)
        self._documents[step.key] = None if has_expired else after
        if outcome.events:
            self.events.append((step.key, outcome.events))
        return outcome.reply

    def _count(self, elements: int) -> None:
        self._elements += elements
        if self._elements > ELEMENTS_CALLED_MAX:
            raise UncaughtError("the script makes too many calls for a key of this size")


def _copied(document: Document | None) -> Document | None:
    if document is None or isinstance(document.content, bytes):
        return document
    return document._replace(content=document.content.copied())


def _plan(request: Request, *, is_reading: bool) -> CommandPlan:
    if not request:
        raise CommandError("ERR Please specify at least one argument for this redis.call()")
    name = request[0].decode(errors="replace").upper()
    if is_reading and name not in READING and (name in CALLABLE or name in PUBLISHING):
        raise CommandError("ERR Write commands are not allowed from read-only scripts.")
    if name == "TIME":
        return CommandPlan([], lambda replies: clients.time_of_day())
    if name == "PING" and len(request) <= 2:
        reply = request[1] if len(request) == 2 else StatusReply("PONG")
        return CommandPlan([], lambda replies: reply)
    if name in PUBLISHING and len(request) == 3:
        news = publication(PUBLISHING[name], request[1:])
        return CommandPlan([], lambda replies: 0, published=[news])  # It is published later.
    if name in FORBIDDEN:
        raise CommandError(f"ERR This Redis command is not allowed from script: {name}")
    command = CALLABLE.get(name)
    planner: Planner | None = None if command is None else command.ordered or command.plan
    if command is None:
        raise CommandError(
            f"ERR Unknown Redis command called from script: {name[:40]} is not supported in a"
            " script"
        )
    if planner is None:
        raise UncaughtError(f"{name} is not supported in a script")
    if len(request) - 1 not in command.arguments:
        raise CommandError("ERR Wrong number of args calling Redis command from script")
    return planner(request[1:])


for _name in ("EVAL", "EVAL_RO", "EVALSHA", "EVALSHA_RO"):
    COMMANDS.plan(_name, 2, MANY)(
        _planning(is_known="SHA" in _name, is_reading=_name.endswith("_RO"))
    )


@COMMANDS.task("SCRIPT|LOAD", 1)
async def _load(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    script = script_of(arguments[0])
    await in_turns(check(script))
    SCRIPTS.add(script, is_loaded=True)
    return script.name


@COMMANDS.task("SCRIPT|EXISTS", 1, MANY)
async def _are_known(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    return [int(name in SCRIPTS) for name in arguments]


@COMMANDS.task("SCRIPT|FLUSH", 0, 1)
async def _forget(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    SCRIPTS.clear()
    client.may_have_lost_scripts = False
    return OK
