"""Implements EVAL, EVALSHA and SCRIPT, and executes the `redis.call`s of Lua scripts.

A script works on copies of its keys, and its changes are applied only when it has succeeded. So it
can be restarted if it needs data that is not in memory yet: a large key keeps most of its elements
in separate values, called parts, which are loaded on demand.

`_eval_planner` chooses between two ways to run a script:

- `_SingleKeyScript`: a script with one key in KEYS is a single atomic change of that key.
- `_run_in_transaction`: any other script runs in a transaction. So does a script that has once used
  a key which was not in KEYS.

In both, `_ScriptEffects` applies the script's commands to the copies. A command's planner turns its
arguments into a plan of steps. A step is a pure function of one key's `Document` (its content and
expiry).
"""

import math
import random
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from meshlb.core.consensus.value import Value, is_client_waiting
from meshlb.errors import RedisLimit, StoreFullError
from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands import clients, keys, sorting
from meshlb.redis.commands.pubsub import parse_publication
from meshlb.redis.commands.table import MANY, Command, CommandTable, Planner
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
    Clock,
    CommandError,
    CommandPlan,
    KeyOutcome,
    KeyStep,
    MultiKeyChange,
    RemovalChange,
    SeveralKeysError,
    SteppedChange,
    adds_no_data,
    transaction_plan,
)
from meshlb.redis.keys.document import ELEMENTS_MAX, Document
from meshlb.redis.keys.elements import Elements, MissingError
from meshlb.redis.keys.keyspace import Keyspace, error_reply
from meshlb.redis.keys.list_items import ListItems
from meshlb.redis.protocol.numbers import integer
from meshlb.redis.protocol.replies import OK, Reply, StatusReply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.pubsub.payloads import Publication
from meshlb.redis.pubsub.subscriptions import SubscriptionKind
from meshlb.redis.scripts.errors import DOES_NOT_COMPILE
from meshlb.redis.scripts.library import Script, ScriptCache, script_of
from meshlb.redis.scripts.limits import OUTPUT_BYTES_MAX
from meshlb.redis.scripts.runner import SCRIPT_SLICE_S, UncaughtError, check, run, wait_for_budget
from meshlb.redis.time_slices import ExternalWait, TaskPace, run_in_time_slices
from meshlb.redis.transactions.snapshot import uncommitted_bytes_max

ELEMENTS_PER_SCRIPT_MAX: Final = 8 * ELEMENTS_MAX
"""The most elements that the commands of one script may process.

A command that goes through a whole key is charged with the elements of that key. Any other command
is charged with the elements that it returns.
"""

SCRIPT_RUNS_MAX: Final = 64
"""The most runs of a multi-key script, which restarts whenever it needs data that is not loaded."""

GUESSED_BYTES_MAX: Final = 4 * 1024 * 1024
"""The size of the values that one run of a script gets as guesses; further keys count as missing.

Guesses are loaded without a pause, and are held in addition to the values that are read later.
"""

PART_MISSES_MAX: Final = 2
"""How often a multi-key script restarts to load some parts of a key, before all are loaded."""

SLOW_SCRIPT_S: Final = 2 * SCRIPT_SLICE_S
"""The run time above which a single-key script starts in a task the next time.

Other scripts are first tried directly in the round of consensus, in which the nodes agree on the
key's new value. That code cannot await.
"""

SEED_BITS: Final = 31
"""The size of the seed that Lua's random number generator accepts."""

COMMANDS: Final = CommandTable()

PUBLISH_KINDS: Final = {"PUBLISH": SubscriptionKind.CHANNEL, "SPUBLISH": SubscriptionKind.SHARD}

SCRIPT_COMMANDS: Final = {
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


READ_ONLY_COMMANDS: Final = {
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

FORBIDDEN_COMMANDS: Final = {
    *("BLMOVE", "BLMPOP", "BLPOP", "BRPOP", "BRPOPLPUSH", "BZMPOP", "BZPOPMAX", "BZPOPMIN"),
    *("DISCARD", "EVAL", "EVALSHA", "EVALSHA_RO", "EVAL_RO", "EXEC", "MULTI", "UNWATCH", "WATCH"),
    *("PSUBSCRIBE", "PUNSUBSCRIBE", "SSUBSCRIBE", "SUBSCRIBE", "SUNSUBSCRIBE", "UNSUBSCRIBE"),
}
"""Commands that no script may call, as in Redis: they block, or concern the connection."""

SCRIPTS: Final = ScriptCache()
"""The cache of scripts by their SHA-1 hashes, which all clients of this node share."""


class _Invocation(NamedTuple):
    """One call of a script by a client; `keys` and `arguments` are the script's KEYS and ARGV."""

    script: Script
    keys: Request
    arguments: Request
    is_read_only: bool
    """Whether the script must not change anything."""
    seed: int
    """The seed of the script's random numbers.

    The script may run several times before its change is committed, and draws the same numbers each
    time. The client's next call gets a new seed.
    """

    def execute(self, effects: _ScriptEffects) -> Generator[ExternalWait | None, None, Reply]:
        """Run the script once, with its commands going to `effects`; return its reply.

        This generator yields whenever other tasks may run; see `runner.run`.
        """
        redis_call = partial(effects.redis_call, is_read_only=self.is_read_only)
        try:
            return (yield from run(self.script, self.keys, self.arguments, self.seed, redis_call))
        except CommandError as error:
            if str(error).startswith(DOES_NOT_COMPILE):
                SCRIPTS.reject(self.script.name)  # EVAL has cached it without compiling it.
            raise


def _parse_invocation(arguments: Request, *, is_evalsha: bool, is_read_only: bool) -> _Invocation:
    """Parse the arguments of EVAL or EVALSHA; for EVAL, also cache the script."""
    source_or_sha, numkeys, *keys_and_argv = arguments
    if is_evalsha:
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
    return _Invocation(script, keys, argv, is_read_only or script.is_read_only, seed)


def _eval_planner(*, is_evalsha: bool, is_read_only: bool) -> Planner:
    """Return the planner of EVAL, EVALSHA, EVAL_RO or EVALSHA_RO."""

    def plan(arguments: Request) -> CommandPlan:
        invocation = _parse_invocation(arguments, is_evalsha=is_evalsha, is_read_only=is_read_only)
        run_in_transaction = partial(_run_in_transaction, invocation)
        # `using_undeclared_keys` has the scripts that have used a key outside KEYS before.
        if (
            len(set(invocation.keys)) != 1
            or invocation.script.name in SCRIPTS.using_undeclared_keys
        ):
            return transaction_plan(invocation.keys, run_in_transaction)
        # The transaction remains as a fallback, in case the script uses another key after all.
        step = KeyStep(invocation.keys[0], _SingleKeyScript(invocation))
        return CommandPlan([step], transaction=MultiKeyChange(invocation.keys, run_in_transaction))

    return plan


async def _run_in_transaction(invocation: _Invocation, keyspace: Keyspace) -> Reply:
    """Run a script on `keyspace`, the snapshot of a transaction, and write its changes there.

    A script cannot wait for a key to be read. So for a key that is not in KEYS, it gets a guess:
    the locally known value, or "missing". That is usually right, because such a key is typically
    one that a job queue's script is about to create. The key is read afterwards, and the script
    restarts if the guess was wrong.
    """
    documents = await _read_documents(keyspace, invocation.keys)
    has_begun = is_client_waiting()
    misses_by_key: Counter[bytes] = Counter()
    for _ in range(SCRIPT_RUNS_MAX):
        effects = _ScriptEffects(
            documents,
            keyspace.clock_ms(),
            keyspace.clock_ms,
            guess=keyspace.guess,
            growth_bytes_max=uncommitted_bytes_max(keyspace.values),
            follows_new_data=keyspace.has_new_data,
        )
        error: CommandError | None = None
        reply: Reply = None
        try:
            reply = await run_in_time_slices(invocation.execute(effects))
        except MissingError as missing:
            # A command needs parts of a large key, or long work such as sorting that key.
            key = effects.last_step.key
            if missing.work is not None:
                await run_in_time_slices(missing.work)
            elif misses_by_key[key] >= PART_MISSES_MAX or _needs_most_parts(missing):
                documents[key] = await keyspace.read(key, with_parts=True)
            else:
                await keyspace.cache_parts(key, missing.parts)
                misses_by_key[key] += 1
            continue
        except CommandError as failure:
            error = failure

        # Check the guesses first: the script's error, too, may be due to a wrong guess.
        await keyspace.prefetch(effects.guessed)
        if not all(keyspace.has_value(*guess) for guess in effects.guessed.items()):
            documents.update(await _read_documents(keyspace, effects.guessed))
            has_begun = is_client_waiting()  # The script begins again, with values read later.
            continue
        if error is not None:
            keyspace.count_script_output(error_reply(error))
            raise error
        if effects.guessed:  # These keys were read only now, perhaps after the client has left.
            has_begun = is_client_waiting()

        await keyspace.execute_all_or_nothing(
            CommandPlan([*effects.writes()], lambda replies: None)
        )
        pace = TaskPace()
        for key, events in effects.events:
            keyspace.publish_events(key, events)
            await pace.yield_if_due()
        keyspace.count_script_output(reply)
        if has_begun:
            keyspace.outlive_client()
        return reply
    raise CommandError(
        "ERR a script with several keys needs too much data from large keys",
        limit=RedisLimit.SCRIPT_RUNS,
    )


def _needs_most_parts(missing: MissingError) -> bool:
    """Return whether a command lacks so many of a key's parts that it is best to load them all."""
    return 2 * len(missing.parts) > len([*missing.all_parts])


async def _read_documents(
    keyspace: Keyspace, keys: Iterable[bytes]
) -> dict[bytes, Document | None]:
    pace = TaskPace()
    documents: dict[bytes, Document | None] = {}
    for key in keys:
        documents[key] = await keyspace.read(key)
        await pace.yield_if_due()
    return documents


def _replace_document(
    new_document: Document | None, document: Document | None, now_ms: int
) -> KeyOutcome:
    return KeyOutcome(new_document, None)


class _ContinueInTask(ExternalWait):
    """A wait that ends immediately, which a change yields in order to be moved to a task.

    A round of consensus hands a change that wants to wait over to a task. That task can wait for a
    slow script without holding up the event loop.
    """

    async def wait(self) -> None:
        pass

    def block(self) -> None:
        pass


class _SingleKeyScript(SteppedChange):
    """The run of a script with a single key, as one atomic change of that key."""

    is_script = True

    def __init__(self, invocation: _Invocation) -> None:
        self._invocation = invocation
        self._has_unfinished_run = False
        """Whether a run has started but not finished, as when it was abandoned for taking long."""

    def steps(
        self, document: Document | None, now_ms: int, clock_ms: Clock
    ) -> Generator[MissingError | ExternalWait | None, None, KeyOutcome]:
        """Run the script, and restart it whenever it needs parts of the key that are not loaded.

        Raises:
            SeveralKeysError: the script uses another key, so it has to run in a transaction.
        """
        (key,) = {*self._invocation.keys}
        sha = self._invocation.script.name
        if self._has_unfinished_run or sha in SCRIPTS.slow:
            yield _ContinueInTask()
        # Wait if scripts have kept the node from other work for too long.
        yield from wait_for_budget()

        self._has_unfinished_run = True
        while True:
            effects = _ScriptEffects({key: document}, now_ms, clock_ms)
            started_at = time.perf_counter()
            try:
                reply = yield from self._invocation.execute(effects)
            except _UnreadError:
                # Later calls of this script go straight to a transaction.
                SCRIPTS.using_undeclared_keys.add(sha)
                raise SeveralKeysError from None
            except MissingError as missing:
                yield missing  # The caller loads what is missing before it resumes this generator.
            else:
                self._has_unfinished_run = False
                # A script that has left the cache in the meantime is not remembered as slow.
                is_slow = time.perf_counter() > started_at + SLOW_SCRIPT_S and sha in SCRIPTS
                if is_slow:
                    SCRIPTS.slow.add(sha)
                else:
                    SCRIPTS.slow.discard(sha)

                changed = dict(effects.changed_documents())
                events = [event for _, events in effects.events for event in events]
                return KeyOutcome(changed.get(key, document), reply, events)


class _UnreadError(Exception):
    """A single-key script has used another key, which was not read for it."""


class _ScriptEffects:
    """Executes the `redis.call`s of one run of a script on private copies of the keys.

    Nobody else sees the effects until the script has succeeded, and the caller applies them.

    Attributes:
        events: the keyspace events and published messages so far, in order, each with its key.
        last_step: the step of a command that was started last. After a `MissingError`, it tells
            which key needs more data.
        guessed: the values that were assumed for keys that had not been read.
    """

    last_step: KeyStep

    def __init__(
        self,
        documents: Mapping[bytes, Document | None],
        now_ms: int,
        clock_ms: Clock,
        *,
        guess: Callable[[bytes], tuple[Value | None, Document | None]] | None = None,
        growth_bytes_max: float = math.inf,
        follows_new_data: bool = False,
    ) -> None:
        """Copy the keys' `documents`, in which None stands for a key that does not exist.

        Args:
            now_ms: the time that all commands on keys see in this run.
            clock_ms: reads the time for TIME, which goes on while a script waits or runs.
            guess: returns the probable stored value and document of any other key. Without it,
                the use of another key raises `_UnreadError`.
            growth_bytes_max: by how much all strings together may grow. Beyond it, a command raises
                `StoreFullError`. A script with one key needs no such limit.
            follows_new_data: whether an earlier command of the script's transaction has added data.
        """
        self._follows_new_data = follows_new_data
        self._growth_bytes_left = growth_bytes_max
        self._now_ms = now_ms
        self._clock_ms = clock_ms
        self._guess = guess
        self.guessed: dict[bytes, Value | None] = {}
        self._guessed_bytes = 0
        self._documents = {key: _copy_document(document) for key, document in documents.items()}
        self._original_documents = dict(self._documents)
        self._elements_used = 0
        self._command_bytes = 0
        self._with_new_data: set[bytes] = set()
        """The keys to which commands have added data, for which a full store has no room."""
        self.events: list[tuple[bytes, Sequence[str | Publication]]] = []

    def changed_documents(self) -> Iterator[tuple[bytes, Document | None]]:
        """Yield the keys that were changed, and what they hold now."""
        for key, document in self._documents.items():
            if document is not self._original_documents[key]:
                yield key, document

    def writes(self) -> Iterator[KeyStep]:
        """Yield the steps that store the changed keys."""
        for key, document in self.changed_documents():
            change = partial(_replace_document, document)
            yield KeyStep(key, change if key in self._with_new_data else RemovalChange(change))

    def redis_call(self, request: list[bytes], *, is_read_only: bool) -> Reply:
        """Execute one command of the script completely, or not at all if it fails."""
        plan = _plan_redis_call(request, self._clock_ms, is_read_only=is_read_only)
        self._command_bytes += sum(map(len, request))
        if self._command_bytes > OUTPUT_BYTES_MAX:
            raise UncaughtError(
                f"the commands of a script may together have at most {OUTPUT_BYTES_MAX:,} bytes",
                limit=RedisLimit.SCRIPT_OUTPUT,
            )
        for key, _ in plan.steps:
            if key not in self._documents:
                self._add_guessed_key(key)

        if len(plan.steps) == 1:  # A single step that fails has changed nothing to roll back.
            reply = plan.combine_replies([self._apply_step(plan.steps[0], plan)])
        else:
            reply = self._apply_all_steps(plan)

        if plan.publications:
            self.events.append((b"", plan.publications))  # A published message belongs to no key.
        # A command that goes through its whole key has already been charged, in `_apply_step`.
        if isinstance(reply, list) and not plan.reads_all_elements:
            self._count_elements(len(reply))
        return reply

    def _add_guessed_key(self, key: bytes) -> None:
        if self._guess is None:
            raise _UnreadError
        may_guess = self._guessed_bytes <= GUESSED_BYTES_MAX
        value, document = self._guess(key) if may_guess else (None, None)
        self._guessed_bytes += 0 if value is None else len(value.data)
        self.guessed[key] = value
        self._documents[key] = self._original_documents[key] = document

    def _apply_all_steps(self, plan: CommandPlan) -> Reply:
        """Apply all steps of `plan` and return its reply; roll back if one of them fails."""
        saved_documents = {key: _copy_document(self._documents[key]) for key, _ in plan.steps}
        saved_event_count = len(self.events)
        saved_growth_bytes = self._growth_bytes_left
        try:
            return plan.combine_replies([self._apply_step(step, plan) for step in plan.steps])
        except CommandError:
            self._documents.update(saved_documents)
            del self.events[saved_event_count:]
            self._growth_bytes_left = saved_growth_bytes
            raise

    def _apply_step(self, step: KeyStep, plan: CommandPlan) -> Reply:
        """Apply one step of `plan` to the copy of its key, and return the step's reply."""
        self.last_step = step
        document = self._documents[step.key]
        content = None if document is None else document.content
        if plan.reads_all_elements and isinstance(content, Elements | ListItems):
            self._count_elements(content.loaded_count)  # The elements that are in memory.

        outcome = step.change(document, self._now_ms)
        new_document = outcome.document
        has_expired = new_document is not None and new_document.has_expired(self._now_ms)
        self._documents[step.key] = None if has_expired else new_document
        self._growth_bytes_left -= _string_size(self._documents[step.key]) - _string_size(document)
        if self._growth_bytes_left < 0:
            raise StoreFullError
        may_be_first_addition = new_document is not document and step.key not in self._with_new_data
        follows_new_data = self._follows_new_data or bool(self._with_new_data)
        if may_be_first_addition and not adds_no_data(
            step.change, outcome.events, follows_new_data=follows_new_data
        ):
            self._with_new_data.add(step.key)
        if outcome.events:
            self.events.append((step.key, outcome.events))
        return outcome.reply

    def _count_elements(self, elements: int) -> None:
        """Charge the script with `elements`; beyond the limit, end it with an `UncaughtError`."""
        self._elements_used += elements
        if self._elements_used > ELEMENTS_PER_SCRIPT_MAX:
            # The script cannot catch this error with `pcall`.
            raise UncaughtError(
                "the script makes too many calls for a key of this size",
                limit=RedisLimit.SCRIPT_ELEMENTS,
            )


def _string_size(document: Document | None) -> int:
    """Return the length of a string, or 0 for a collection, whose copies share their elements."""
    if document is not None and isinstance(document.content, bytes):
        return len(document.content)
    return 0


def _copy_document(document: Document | None) -> Document | None:
    if document is None or isinstance(document.content, bytes):  # These are immutable.
        return document
    return document._replace(content=document.content.copied())


def _plan_redis_call(request: Request, clock_ms: Clock, *, is_read_only: bool) -> CommandPlan:
    """Return the plan of a command that a script calls; raise an error if it is not allowed."""
    if not request:
        raise CommandError("ERR Please specify at least one argument for this redis.call()")
    name = request[0].decode(errors="replace").upper()
    is_write = name not in READ_ONLY_COMMANDS and (name in SCRIPT_COMMANDS or name in PUBLISH_KINDS)
    if is_read_only and is_write:
        raise CommandError("ERR Write commands are not allowed from read-only scripts.")

    # These three commands use no keys, so their plans have no steps.
    if name == "TIME":
        return CommandPlan([], lambda replies: clients.time_of_day(clock_ms()))
    if name == "PING" and len(request) <= 2:
        reply = request[1] if len(request) == 2 else StatusReply("PONG")
        return CommandPlan([], lambda replies: reply)
    if name in PUBLISH_KINDS and len(request) == 3:
        message = parse_publication(PUBLISH_KINDS[name], request[1:])
        # The message is published only after the script, so its receivers cannot be counted yet.
        return CommandPlan([], lambda replies: 0, publications=[message])

    if name in FORBIDDEN_COMMANDS:
        raise CommandError(f"ERR This Redis command is not allowed from script: {name}")
    command = SCRIPT_COMMANDS.get(name)
    if command is None:
        raise CommandError(
            f"ERR Unknown Redis command called from script: {name[:40]} is not supported in a"
            " script"
        )
    planner: Planner | None = command.script_planner or command.plan
    if planner is None:
        raise UncaughtError(f"{name} is not supported in a script")
    if len(request) - 1 not in command.arity:
        raise CommandError("ERR Wrong number of args calling Redis command from script")
    return planner(request[1:])


def _cached_text(sha: bytes) -> bytes:
    return SCRIPTS.get(sha).text if sha in SCRIPTS else b""


for _name, _script_text in (
    ("EVAL", bytes),
    ("EVALSHA", _cached_text),
    ("EVAL_RO", None),
    ("EVALSHA_RO", None),
):
    COMMANDS[_name] = Command(
        range(2, MANY + 1),
        plan=_eval_planner(is_evalsha="SHA" in _name, is_read_only=_name.endswith("_RO")),
        script_text=_script_text,
    )


@COMMANDS.task("SCRIPT|LOAD", 1)
async def _script_load(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    script = script_of(arguments[0])
    await run_in_time_slices(check(script))  # This raises if the script does not compile.
    SCRIPTS.add(script, from_script_load=True)
    return script.name


@COMMANDS.task("SCRIPT|EXISTS", 1, MANY)
async def _script_exists(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    return [int(sha in SCRIPTS) for sha in arguments]


@COMMANDS.task("SCRIPT|FLUSH", 0, 1)
async def _script_flush(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
    SCRIPTS.clear()
    return OK
