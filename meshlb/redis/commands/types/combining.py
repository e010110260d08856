"""Commands that combine several sets or sorted sets, such as SINTER and ZUNIONSTORE.

A small key has all its elements in one value, and is read completely. A large key keeps them in
separate values (parts), which are loaded on demand. For an intersection or a difference, only those
elements of a large key are read that can affect the result. So finding which of fifty friends are
among a hundred thousand users costs as much as reading fifty elements.

A plan is a list of steps. Each step gets the `Document` that one key holds (None for a missing
key), and returns `KeyOutcome(new document, reply)`. Those of an `atomic_plan` run in order and
atomically.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple

from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.table import MANY, CommandTable
from meshlb.redis.commands.types.elements import store_plan
from meshlb.redis.in_steps import (
    Steps,
    consume,
    dict_in_steps,
    for_each_batch,
    list_in_steps,
    sorted_in_steps,
    without_pauses,
)
from meshlb.redis.keys.changes import (
    SYNTAX_ERROR,
    WRONG_TYPE,
    CommandError,
    CommandPlan,
    KeyOutcome,
    KeyStep,
    PausableChange,
)
from meshlb.redis.keys.document import Document, SetMembers
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.keys.scores import Scores
from meshlb.redis.protocol.numbers import integer, score
from meshlb.redis.protocol.options import options_in
from meshlb.redis.protocol.replies import ErrorReply, MapReply, Reply, SetReply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.reply_budget import ReplyCounter
from meshlb.redis.time_slices import TaskPace, run_in_time_slices

COMMANDS: Final = CommandTable()

_READ_ROUNDS: Final = 3
"""The number of rounds of reads after which all necessary elements are known.

Most keys are read in the first round. If all keys are large, that round only learns their sizes,
the second reads the smallest key, and the third looks up its elements in the others.
"""

type _ElementMap = dict[bytes, Any]
"""The elements of a key, each with its score; the members of a plain set have None instead."""

type _SetOperation = Callable[[Sequence[_ElementMap]], Steps[_ElementMap]]
"""Combines the elements of several keys: their union, intersection or difference."""


def _union(sources: Sequence[_ElementMap]) -> Steps[_ElementMap]:
    return dict_in_steps(chain.from_iterable(source.items() for source in sources))


def _intersection(sources: Sequence[_ElementMap]) -> Steps[_ElementMap]:
    result, *others = sorted(sources, key=len)
    for other in others:
        result = yield from dict_in_steps(result.items(), other.__contains__)
        yield
    return result


def _difference(sources: Sequence[_ElementMap]) -> Steps[_ElementMap]:
    result, *others = sources
    for other in others:
        result = yield from dict_in_steps(result.items(), partial(_lacks, other))
        yield
    return result


def _lacks(elements: _ElementMap, name: bytes) -> bool:
    return name not in elements


_OPERATIONS: Final = {"UNION": _union, "INTER": _intersection, "DIFF": _difference}


class _SourceReader:
    """Reads those elements of a command's source keys that its set operation needs.

    What is needed of a large key depends on the other keys, so reading may take several rounds.
    Each round has one step (a `KeyStep` that changes nothing) for each key that is still unread.
    """

    def __init__(
        self, keys: Sequence[bytes], set_operation: _SetOperation, allowed_types: tuple[type, ...]
    ) -> None:
        self.keys = keys
        self._operation = set_operation
        self._allowed_types = allowed_types
        self._elements_or_size: dict[bytes, _ElementMap | int] = dict.fromkeys(keys, 0)
        """The elements of each key once they have been read.

        Until then it is the key's number of elements, or 0 if even that is not known yet.
        """

    def pending_steps(self) -> list[KeyStep]:
        """Return a step for each key of which elements are still to be read."""
        return [
            KeyStep(key, PausableChange(partial(self._read, key)))
            for key in self._elements_or_size
            if self._is_unread(key)
        ]

    def steps_of_all_rounds(self) -> list[KeyStep]:
        """Return the steps of all rounds, for a caller that needs the complete list in advance.

        A step of a later round does nothing if its key has been read by then.
        """

        def step_of_later_round(key: bytes) -> KeyStep:
            def read_if_unread(document: Document | None, now_ms: int) -> Steps[KeyOutcome]:
                if self._is_unread(key):
                    return (yield from self._read(key, document, now_ms))
                return KeyOutcome(document, None)

            return KeyStep(key, PausableChange(read_if_unread))

        return [
            *self.pending_steps(),
            *[
                step_of_later_round(key)
                for _ in range(1, _READ_ROUNDS)
                for key in self._elements_or_size
            ],
        ]

    def sources(self) -> list[_ElementMap]:
        """Return the elements that were read of each key, in the order of the command's keys."""
        return [
            entry for key in self.keys if isinstance(entry := self._elements_or_size[key], dict)
        ]

    def _is_unread(self, key: bytes) -> bool:
        return isinstance(self._elements_or_size[key], int)

    def _read(self, key: bytes, document: Document | None, now_ms: int) -> Steps[KeyOutcome]:
        """Read the necessary elements of `key`; until it is known which they are, only its size."""
        content = None if document is None else document.content
        if content is None:
            self._elements_or_size[key] = {}
            return KeyOutcome(document, None)
        if not isinstance(content, self._allowed_types) or not isinstance(
            content, SetMembers | Scores
        ):
            raise CommandError(WRONG_TYPE)

        self._elements_or_size[key] = len(content)
        is_small = content.division is None  # The key has no parts.
        if is_small or self._needs_all(key):
            content.load_with_pauses()
            self._elements_or_size[key] = dict(content)
        elif (names := self._candidates(key)) is not None:
            content.load_with_pauses(names)
            found = ((name, content.get(name)) for name in names)
            self._elements_or_size[key] = yield from dict_in_steps(found, content.__contains__)
        return KeyOutcome(document, None)

    def _needs_all(self, key: bytes) -> bool:
        """Return whether all elements of a large key are needed."""
        if self._operation is not _intersection:
            # A union needs every key completely, and a difference needs its first key.
            return self._operation is _union or key == self.keys[0]
        # An intersection needs one complete key. If no key is small, that is the smallest one.
        sizes = [entry for entry in self._elements_or_size.values() if isinstance(entry, int)]
        are_all_large = len(sizes) == len(self._elements_or_size) and all(sizes)
        return are_all_large and self._elements_or_size[key] == min(sizes)

    def _candidates(self, key: bytes) -> _ElementMap | None:
        """Return the candidates to look up in a large key; None if no other key limits them yet."""
        # An intersection is a subset of every key; a difference is a subset of the first key.
        limiting_keys = self.keys if self._operation is _intersection else self.keys[:1]
        supersets = [
            entry
            for limiting_key in limiting_keys
            if isinstance(entry := self._elements_or_size[limiting_key], dict)
        ]
        return min(supersets, key=len) if supersets else None


# Parsing of arguments ----------------------------------------------------------------------


class _Query(NamedTuple):
    """A parsed command: the reader of its source keys, and a function that combines them.

    That function may be called once the reader's steps have run.
    """

    reader: _SourceReader
    combine: Callable[[], Steps[_ElementMap]]


type _MakeReply = Callable[[Steps[_ElementMap]], Steps[Reply]]
"""Runs the steps that combine the keys, and returns the reply for their result."""

type _Parser = Callable[[Request], tuple[_Query, _MakeReply]]
"""Parses a command's arguments into its query, and a function from the result to the reply."""


def _set_query(keys: Request, set_operation: _SetOperation) -> _Query:
    reader = _SourceReader(keys, set_operation, (SetMembers,))
    return _Query(reader, lambda: set_operation(reader.sources()))


def _declare_read_command(name: str, arguments_min: int, parse: _Parser) -> None:
    """Declare a command that returns the combined elements, or their number, without storing them.

    For a client, the command reads round by round until nothing is missing. A Lua script needs a
    plan with all steps in advance.
    """

    def plan_for_script(arguments: Request) -> CommandPlan:
        (reader, combine), make_reply = parse(arguments)
        steps = reader.steps_of_all_rounds()
        return CommandPlan(
            steps, lambda replies: without_pauses(make_reply(combine())), reads_all_elements=True
        )

    @COMMANDS.task(name, arguments_min, MANY, script_planner=plan_for_script)
    async def run(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
        async def read(snapshot: Keyspace) -> Reply:
            (reader, combine), make_reply = parse(arguments)
            while steps := reader.pending_steps():
                for reply in await snapshot.change_all(steps):
                    if isinstance(reply, ErrorReply):
                        raise CommandError(reply, limit=reply.limit)
            result = await run_in_time_slices(make_reply(combine()))
            if len(set(reader.keys)) > 1:
                await ReplyCounter().add_in_slices(result, TaskPace())
            return result

        query, _ = parse(arguments)
        return await keyspace.read_together(dict.fromkeys(query.reader.keys), read)


# Sets --------------------------------------------------------------------------------------


def _set_reply(combining: Steps[_ElementMap]) -> Steps[Reply]:
    return SetReply((yield from combining))


def _declare_set_commands(command_name: str, set_operation: _SetOperation) -> None:
    """Declare a command on sets, such as SINTER, and its STORE form."""
    _declare_read_command(
        command_name, 1, lambda arguments: (_set_query(arguments, set_operation), _set_reply)
    )

    @COMMANDS.atomic_plan(f"{command_name}STORE", 2, MANY)
    def store(arguments: Request) -> CommandPlan:
        target, *keys = arguments
        reader, combine = _set_query(keys, set_operation)
        steps = reader.steps_of_all_rounds()

        def make_content() -> Steps[SetMembers]:
            return SetMembers((yield from combine()))

        return store_plan(steps, target, make_content, f"{command_name.lower()}store")


def _split_at_numkeys(arguments: Request, command: str) -> tuple[Request, Request]:
    """Parse `numkeys key [key ...]`; return the keys, and the arguments after them."""
    numkeys, *keys_and_options = arguments
    if (count := integer(numkeys)) < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{command}' command")
    if count > len(keys_and_options):
        raise CommandError(SYNTAX_ERROR)
    return keys_and_options[:count], keys_and_options[count:]


def _check_sintercard_numkeys(arguments: Request) -> None:
    """Raise an error if the number of keys is invalid; SINTERCARD has error texts of its own."""
    error = "ERR numkeys should be greater than 0"
    if integer(arguments[0], error, least=1) >= len(arguments):
        raise CommandError("ERR Number of keys can't be greater than number of args")


def _intercard_parser(
    make_query: Callable[[Request], _Query],
    check_numkeys: Callable[[Request], None] = lambda arguments: None,
) -> _Parser:
    """Return the parser of SINTERCARD or ZINTERCARD.

    `check_numkeys` runs first, for a command that has other error texts than ZINTERCARD.
    """

    def parse(arguments: Request) -> tuple[_Query, _MakeReply]:
        check_numkeys(arguments)
        keys, options = _split_at_numkeys(arguments, "zintercard")
        limit = 0  # As in Redis, 0 means no limit.
        if options:
            if len(options) != 2 or options[0].upper() != b"LIMIT":
                raise CommandError(SYNTAX_ERROR)
            limit = integer(options[1], "ERR LIMIT can't be negative", least=0)

        def make_reply(combining: Steps[_ElementMap]) -> Steps[Reply]:
            count = len((yield from combining))
            return min(count, limit or count)

        return make_query(keys), make_reply

    return parse


_declare_read_command(
    "SINTERCARD",
    2,
    _intercard_parser(lambda keys: _set_query(keys, _intersection), _check_sintercard_numkeys),
)

for _name, _operation in _OPERATIONS.items():
    _declare_set_commands(f"S{_name}", _operation)


# Sorted sets -------------------------------------------------------------------------------


def _nan_to_zero(value: float) -> float:
    """Return `value`, or 0 for NaN: in Redis, infinity minus infinity is 0."""
    return 0.0 if math.isnan(value) else value


_AGGREGATES: Final[Mapping[bytes, Callable[[float, float], float]]] = {
    b"SUM": lambda one, other: _nan_to_zero(one + other),
    b"MIN": min,
    b"MAX": max,
}


class _Scoring(NamedTuple):
    """The options WEIGHTS and AGGREGATE: a factor for each key, and how scores are merged."""

    weights: Sequence[float]
    aggregate: Callable[[float, float], float] = _AGGREGATES[b"SUM"]

    def combine(
        self, sources: Sequence[_ElementMap], set_operation: _SetOperation
    ) -> Steps[_ElementMap]:
        """Combine `sources`, and compute the scores; the members of a set have the score 1."""
        weighted: list[_ElementMap] = []
        for elements, weight in zip(sources, self.weights, strict=True):
            weighted_items = (
                (name, _nan_to_zero(weight * (1.0 if source_score is None else source_score)))
                for name, source_score in elements.items()
            )
            weighted.append((yield from dict_in_steps(weighted_items)))
            yield
        combined = yield from set_operation(weighted)
        if set_operation is _difference:  # Each remaining element is only in the first key.
            return combined

        scores: dict[bytes, float] = {}

        def add(batch: list[tuple[bytes, float]]) -> None:
            for name, source_score in batch:
                if name in scores:
                    scores[name] = self.aggregate(scores[name], source_score)
                elif name in combined:
                    scores[name] = source_score

        in_order = (source.items() for source in sorted(weighted, key=len))
        yield from for_each_batch(chain.from_iterable(in_order), add)
        return scores


def _sorted_set_query(
    keys: Request, set_operation: _SetOperation, scoring: _Scoring | None = None
) -> _Query:
    """Return a query on sorted sets; as in Redis, plain sets are accepted as sources, too."""
    reader = _SourceReader(keys, set_operation, (SetMembers, Scores))
    scoring = scoring or _Scoring([1.0] * len(keys))
    return _Query(reader, lambda: scoring.combine(reader.sources(), set_operation))


def _parse_sorted_set_query(
    arguments: Request, set_operation: _SetOperation, command: str, *, allows_withscores: bool
) -> tuple[_Query, bool]:
    """Parse `numkeys`, the keys and the options of ZUNION and similar commands.

    Returns the query, and whether WITHSCORES was given. `allows_withscores` allows that option,
    which the STORE forms do not have.
    """
    keys, options = _split_at_numkeys(arguments, command)
    weights = [1.0] * len(keys)
    aggregate = _AGGREGATES[b"SUM"]
    with_scores = False
    for option in options_in(options, {b"WEIGHTS": len(keys), b"AGGREGATE": 1}):
        match option:
            case [b"WITHSCORES"] if allows_withscores:
                with_scores = True
            case [b"WEIGHTS", *weight_texts] if set_operation is not _difference and len(
                weight_texts
            ) == len(keys):
                weights = [score(text, "ERR weight value is not a float") for text in weight_texts]
            case [b"AGGREGATE", aggregate_name] if (
                set_operation is not _difference and aggregate_name.upper() in _AGGREGATES
            ):
                aggregate = _AGGREGATES[aggregate_name.upper()]
            case _:
                raise CommandError(SYNTAX_ERROR)
    return _sorted_set_query(keys, set_operation, _Scoring(weights, aggregate)), with_scores


def _declare_sorted_set_commands(command_name: str, set_operation: _SetOperation) -> None:
    """Declare a command on sorted sets, such as ZINTER, and its STORE form."""
    lowercase_name = command_name.lower()

    def parse(arguments: Request) -> tuple[_Query, _MakeReply]:
        query, with_scores = _parse_sorted_set_query(
            arguments, set_operation, lowercase_name, allows_withscores=True
        )

        def make_reply(combining: Steps[_ElementMap]) -> Steps[Reply]:
            result = yield from combining
            items = yield from sorted_in_steps(zip(result.values(), result, strict=True))
            if with_scores:
                return MapReply((yield from list_in_steps(item[::-1] for item in consume(items))))
            return (yield from list_in_steps(name for _, name in consume(items)))

        return query, make_reply

    _declare_read_command(command_name, 2, parse)

    @COMMANDS.atomic_plan(f"{command_name}STORE", 3, MANY)
    def store(arguments: Request) -> CommandPlan:
        target, *source_arguments = arguments
        (reader, combine), _ = _parse_sorted_set_query(
            source_arguments, set_operation, f"{lowercase_name}store", allows_withscores=False
        )
        steps = reader.steps_of_all_rounds()

        def make_content() -> Steps[Scores]:
            return Scores((yield from combine()))

        return store_plan(steps, target, make_content, f"{lowercase_name}store")


_declare_read_command(
    "ZINTERCARD", 2, _intercard_parser(lambda keys: _sorted_set_query(keys, _intersection))
)

for _name, _operation in _OPERATIONS.items():
    _declare_sorted_set_commands(f"Z{_name}", _operation)
