"""Implements EVAL, EVALSHA and SCRIPT, and executes the `redis.call`s of Lua scripts.

A script works on copies of its keys, and its changes are applied only when it has succeeded. So it
can be restarted if it needs data that is not in memory yet: a large key keeps most of its elements
in separate values, called parts, which are loaded on demand.

`_planning` chooses between two ways to run a script:

- `_Script`: a script with one key in KEYS is a single atomic change of that key.
- `_evaluate`: any other script runs in a transaction. So does a script that has once used a key
  which was not in KEYS.

In both, `_Calls` applies the script's commands to the copies.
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
"""The most elements that the commands of one script may process.

A command that goes through a whole key is charged with the elements of that key. Any other command
is charged with the elements that it returns.
"""

ROUNDS_MAX: Final = 64
"""The most runs of a multi-key script, which restarts whenever it needs data that is not loaded."""

MISSES_MAX: Final = 2
"""How often a multi-key script restarts to load some parts of a key, before all are loaded."""

SLOW_S: Final = 2 * TURN_S
"""The run time above which a single-key script starts in a task the next time.

Other scripts are first tried directly in the round of consensus that changes their key.
"""

SEED_BITS: Final = 31
"""The size of the seed that Lua's random number generator accepts."""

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
"""The commands that a script may call, provided that they have a planner."""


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
"""Commands that no script may call, as in Redis: they block, or concern the connection."""

SCRIPTS: Final = Library()
"""The cache of scripts by their SHA-1 hashes, which all clients of this node share."""


def calls_unknown_script(request: Request) -> bool:
    """Return whether `request` calls a script by a hash that is not cached."""
    is_evalsha = len(request) > 1 and request[0].upper() in (b"EVALSHA", b"EVALSHA_RO")
    return is_evalsha and request[1] not in SCRIPTS


class _Run(NamedTuple):
    """One call of a script by a client; `keys` and `arguments` are the script's KEYS and ARGV."""

    script: Script
    keys: Request
    arguments: Request
    is_reading: bool
    """Whether the script must not change anything."""
    seed: int
    """The seed of the script's random numbers.

    The script may run several times before its change is committed, and draws the same numbers each
    time. The client's next call gets a new seed.
    """

    def begin(self, calls: "_Calls") -> Generator[Pending | None, None, Reply]:
        """Run the script once, with its commands going to `calls`; return its reply.

        This generator yields whenever other tasks may run; see `runner.run`.
        """
        redis_call = partial(calls.do, is_reading=self.is_reading)
        try:
            return (yield from run(self.script, self.keys, self.arguments, self.seed, redis_call))
        except CommandError as error:
            if str(error).startswith(DOES_NOT_COMPILE):
                SCRIPTS.reject(self.script.name)  # EVAL has cached it without compiling it.
            raise


def _asked(arguments: Request, *, is_known: bool, is_reading: bool) -> _Run:
    """Parse the arguments of EVAL, which also caches the script, or with `is_known` of EVALSHA."""
    source_or_sha, numkeys, *keys_and_argv = arguments
    if is_known:
        script = SCRIPTS.get(source_or_sha)
    else:
        script = script_of(source_or_sha)
        SCRIPTS.add(script)

    if integer(numkeys) < 0:
        raise CommandError("ERR Number of keys can't be negative")
    if int(numkeys) > len(keys_and_argv):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    keys, argv = keys_and_argv[: int(numkeys)], keys_and_argv[int(numkeys) :]

    seed = random.getrandbits(SEED_BITS)
    return _Run(script, keys, argv, is_reading or script.is_reading, seed)


def _planning(*, is_known: bool, is_reading: bool) -> Planner:
    """Return the planner of EVAL, or EVALSHA if `is_known`; `is_reading` selects the _RO form."""

    def plan(arguments: Request) -> CommandPlan:
        invocation = _asked(arguments, is_known=is_known, is_reading=is_reading)
        run_in_transaction = partial(_evaluate, invocation)
        # `roaming` has the scripts that have used a key outside KEYS before.
        if len(set(invocation.keys)) != 1 or invocation.script.name in SCRIPTS.roaming:
            return on_several(invocation.keys, run_in_transaction)
        # The transaction remains as a fallback, in case the script uses another key after all.
        step = KeyEdit(invocation.keys[0], _Script(invocation))
        return CommandPlan([step], several=MultiKeyChange(invocation.keys, run_in_transaction))

    return plan


async def _evaluate(asked: _Run, keyspace: Keyspace) -> Reply:
    """Run a script on `keyspace`, the snapshot of a transaction, and write its changes there.

    A script cannot wait for a key to be read. So for a key that is not in KEYS, it gets a guess:
    the locally known value, or "missing". That is usually right, because such a key is typically
    one that a job queue's script is about to create. The key is read afterwards, and the script
    restarts if the guess was wrong.
    """
    documents = await _read(keyspace, asked.keys)
    misses_by_key: Counter[bytes] = Counter()
    for _ in range(ROUNDS_MAX):
        effects = _Calls(documents, keyspace.clock_ms(), guess=keyspace.guess)
        error: CommandError | None = None
        reply: Reply = None
        try:
            reply = await in_turns(asked.begin(effects))
        except MissingError as missing:
            # A command needs parts of a large key, or long work such as sorting that key.
            key = effects.step.key
            if missing.work is not None:
                await in_turns(missing.work)
            elif misses_by_key[key] >= MISSES_MAX:
                documents[key] = await keyspace.read(key, with_parts=True)
            else:
                await keyspace.prepare_for(effects.step)
                misses_by_key[key] += 1
            continue
        except CommandError as failure:
            error = failure

        # Check the guesses first: the script's error, too, may be due to a wrong guess.
        await keyspace.prefetch(effects.guessed)
        if not all(keyspace.holds(*guess) for guess in effects.guessed.items()):
            documents.update(await _read(keyspace, effects.guessed))
            continue
        if error is not None:
            raise error

        writes = [KeyEdit(key, partial(_put, document)) for key, document in effects.changed()]
        await keyspace.carry_out_at_once(CommandPlan(writes, lambda replies: None))
        for key, events in effects.events:
            keyspace.announce(key, events)
        return reply
    raise CommandError("ERR a script with several keys needs too much data from large keys")


async def _read(keyspace: Keyspace, keys: Iterable[bytes]) -> dict[bytes, Document | None]:
    pace = TaskPace()
    documents: dict[bytes, Document | None] = {}
    for key in keys:
        documents[key] = await keyspace.read(key)
        await pace.step()
    return documents


def _put(new: Document | None, document: Document | None, now_ms: int) -> KeyOutcome:
    return KeyOutcome(new, None)


class _Task(Pending):
    """A wait that ends immediately, which a change yields in order to be moved to a task.

    A round of consensus hands a change that wants to wait over to a task. That task can wait for a
    slow script without holding up the event loop.
    """

    async def wait(self) -> None:
        pass

    def block(self) -> None:
        pass


class _Script(SteppedChange):
    """The run of a script with a single key, as one atomic change of that key."""

    def __init__(self, asked: _Run) -> None:
        self._asked = asked
        self._is_left = False
        """Whether a run has started but not finished, as when it was abandoned for taking long."""

    def steps(
        self, document: Document | None, now_ms: int
    ) -> Generator[MissingError | Pending | None, None, KeyOutcome]:
        """Run the script, and restart it whenever it needs parts of the key that are not loaded.

        Raises:
            SeveralKeysError: the script uses another key, so it has to run in a transaction.
        """
        (key,) = {*self._asked.keys}
        sha = self._asked.script.name
        if self._is_left or sha in SCRIPTS.slow:
            yield _Task()
        yield from until_turn()  # Wait if scripts have kept the node from other work for too long.

        self._is_left = True
        while True:
            effects = _Calls({key: document}, now_ms)
            started_at = time.perf_counter()
            try:
                reply = yield from self._asked.begin(effects)
            except _UnreadError:
                SCRIPTS.roaming.add(sha)  # Its later calls go straight to a transaction.
                raise SeveralKeysError from None
            except MissingError as missing:
                yield missing  # The caller loads what is missing before it resumes this generator.
            else:
                self._is_left = False
                # A script that has left the cache in the meantime is not remembered as slow.
                is_slow = time.perf_counter() > started_at + SLOW_S and sha in SCRIPTS
                if is_slow:
                    SCRIPTS.slow.add(sha)
                else:
                    SCRIPTS.slow.discard(sha)

                changed = dict(effects.changed())
                events = [event for _, events in effects.events for event in events]
                return KeyOutcome(changed.get(key, document), reply, events)


class _UnreadError(Exception):
    """A single-key script has used another key, which was not read for it."""


class _Calls:
    """Executes the `redis.call`s of one run of a script on private copies of the keys.

    Nobody else sees the effects until the script has succeeded, and the caller applies them.

    Attributes:
        events: the keyspace events and published messages so far, in order, each with its key.
        step: the step of a command that was started last. After a `MissingError`, it tells
            which key needs more data.
        guessed: the values that were assumed for keys that had not been read.
    """

    step: KeyEdit

    def __init__(
        self,
        present: Mapping[bytes, Document | None],
        now_ms: int,
        *,
        guess: Callable[[bytes], tuple[Value | None, Document | None]] | None = None,
    ) -> None:
        """Copy the documents in `present`, which has None for a key that does not exist.

        Args:
            now_ms: the time that all commands of this run see.
            guess: returns the probable stored value and document of any other key. Without it,
                the use of another key raises `_UnreadError`.
        """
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
        """Execute one command of the script completely, or not at all if it fails."""
        plan = _plan(request, is_reading=is_reading)
        for key, _ in plan.steps:
            if key not in self._documents:
                self._add_unread(key)

        if len(plan.steps) == 1:  # A single step that fails has changed nothing to roll back.
            reply = plan.reply([self._take(plan.steps[0], plan)])
        else:
            reply = self._take_all(plan)

        if plan.published:
            self.events.append((b"", plan.published))  # A published message belongs to no key.
        # A command that goes through its whole key has already been charged, in `_take`.
        if isinstance(reply, list) and not plan.takes_all:
            self._count(len(reply))
        return reply

    def _add_unread(self, key: bytes) -> None:
        if self._guess is None:
            raise _UnreadError
        self.guessed[key], document = self._guess(key)
        self._documents[key] = self._before[key] = document

    def _take_all(self, plan: CommandPlan) -> Reply:
        """Apply all steps of `plan` and return its reply; roll back if one of them fails."""
        saved_documents = {key: _copied(self._documents[key]) for key, _ in plan.steps}
        saved_event_count = len(self.events)
        try:
            return plan.reply([self._take(step, plan) for step in plan.steps])
        except CommandError:
            self._documents.update(saved_documents)
            del self.events[saved_event_count:]
            raise

    def _take(self, step: KeyEdit, plan: CommandPlan) -> Reply:
        """Apply one step of `plan` to the copy of its key, and return the step's reply."""
        self.step = step
        document = self._documents[step.key]
        content = None if document is None else document.content
        if plan.takes_all and isinstance(content, Elements | Items):
            self._count(content.count_here)  # The elements that are in memory.

        outcome = step.change(document, self._now_ms)
        new_document = outcome.document
        has_expired = new_document is not None and new_document.has_expired(self._now_ms)
        self._documents[step.key] = None if has_expired else new_document
        if outcome.events:
            self.events.append((step.key, outcome.events))
        return outcome.reply

    def _count(self, elements: int) -> None:
        """Charge the script with `elements`; at the limit, raise an error that Lua cannot catch."""
        self._elements += elements
        if self._elements > ELEMENTS_CALLED_MAX:
            raise UncaughtError("the script makes too many calls for a key of this size")


def _copied(document: Document | None) -> Document | None:
    if document is None or isinstance(document.content, bytes):  # These are immutable.
        return document
    return document._replace(content=document.content.copied())


def _plan(request: Request, *, is_reading: bool) -> CommandPlan:
    """Return the plan of a command that a script calls; raise an error if it is not allowed."""
    if not request:
        raise CommandError("ERR Please specify at least one argument for this redis.call()")
    name = request[0].decode(errors="replace").upper()
    is_write = name not in READING and (name in CALLABLE or name in PUBLISHING)
    if is_reading and is_write:
        raise CommandError("ERR Write commands are not allowed from read-only scripts.")

    # These three commands use no keys, so their plans have no steps.
    if name == "TIME":
        return CommandPlan([], lambda replies: clients.time_of_day())
    if name == "PING" and len(request) <= 2:
        reply = request[1] if len(request) == 2 else StatusReply("PONG")
        return CommandPlan([], lambda replies: reply)
    if name in PUBLISHING and len(request) == 3:
        message = publication(PUBLISHING[name], request[1:])
        # The message is published only after the script, so its receivers cannot be counted yet.
        return CommandPlan([], lambda replies: 0, published=[message])

    if name in FORBIDDEN:
        raise CommandError(f"ERR This Redis command is not allowed from script: {name}")
    command = CALLABLE.get(name)
    if command is None:
        raise CommandError(
            f"ERR Unknown Redis command called from script: {name[:40]} is not supported in a"
            " script"
        )
    planner: Planner | None = command.ordered or command.plan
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
    return [int(sha in SCRIPTS) for sha in arguments]


@COMMANDS.task("SCRIPT|FLUSH", 0, 1)
async def _forget(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    SCRIPTS.clear()
    # The client now expects NOSCRIPT, so an unknown hash no longer means a loss in an upgrade.
    client.may_have_lost_scripts = False
    return OK
