"""Commands that combine several sets or sorted sets, such as SINTER and ZUNIONSTORE.

A small key has all its elements in one value, and is read completely. A large key keeps them in
separate values (parts), which are loaded on demand. For an intersection or a difference, only those
elements of a large key are read that can affect the result. So finding which of fifty friends are
among a hundred thousand users costs as much as reading fifty elements.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias

from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.table import MANY, CommandTable
from meshlb.redis.commands.types.elements import storing
from meshlb.redis.keys.changes import (
    SYNTAX,
    WRONG_TYPE,
    CommandError,
    CommandPlan,
    KeyEdit,
    KeyOutcome,
)
from meshlb.redis.keys.document import Document, Members
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.keys.scores import Scores
from meshlb.redis.protocol.numbers import integer, score
from meshlb.redis.protocol.replies import ErrorReply, MapReply, Reply, SetReply
from meshlb.redis.protocol.resp import Request

COMMANDS: Final = CommandTable()

_ROUNDS: Final = 3
"""The number of rounds of reads after which all necessary elements are known.

Most keys are read in the first round. If all keys are large, that round only learns their sizes,
the second reads the smallest key, and the third looks up its elements in the others.
"""

_Found: TypeAlias = dict[bytes, Any]
"""The elements of a key, each with its score; the members of a plain set have None instead."""

_Algebra: TypeAlias = Callable[[Sequence[_Found]], _Found]
"""Combines the elements of several keys: their union, intersection or difference."""


def _union(sources: Sequence[_Found]) -> _Found:
    union: _Found = {}
    for source in sources:
        union.update(source)
    return union


def _intersection(sources: Sequence[_Found]) -> _Found:
    first, *others = sorted(sources, key=len)
    return {name: first[name] for name in first if all(name in other for other in others)}


def _difference(sources: Sequence[_Found]) -> _Found:
    first, *others = sources
    return {name: first[name] for name in first if not any(name in other for other in others)}


_ALGEBRAS: Final = {"UNION": _union, "INTER": _intersection, "DIFF": _difference}


class _Reading:
    """Reads those elements of a command's source keys that its set operation needs.

    What is needed of a large key depends on the other keys, so reading may take several rounds.
    Each round has one step (a `KeyEdit` that changes nothing) for each key that is still unread.
    """

    def __init__(
        self, keys: Sequence[bytes], set_operation: _Algebra, kinds: tuple[type, ...]
    ) -> None:
        self._keys = keys
        self._algebra = set_operation
        self._kinds = kinds
        self._found: dict[bytes, _Found | int] = dict.fromkeys(keys, 0)
        """The elements of each key once they have been read.

        Until then it is the key's number of elements, or 0 if even that is not known yet.
        """

    def steps(self) -> list[KeyEdit]:
        """Return a step for each key of which elements are still to be read."""
        return [KeyEdit(key, partial(self._read, key)) for key in self._found if self._lacks(key)]

    def steps_in_order(self) -> list[KeyEdit]:
        """Return the steps of all rounds, for a caller that needs the complete list in advance.

        A step of a later round does nothing if its key has been read by then.
        """

        def step_of_later_round(key: bytes) -> KeyEdit:
            def read_if_unread(document: Document | None, now_ms: int) -> KeyOutcome:
                if self._lacks(key):
                    return self._read(key, document, now_ms)
                return KeyOutcome(document, None)

            return KeyEdit(key, read_if_unread)

        return [
            *self.steps(),
            *[step_of_later_round(key) for _ in range(1, _ROUNDS) for key in self._found],
        ]

    def result(self) -> list[_Found]:
        """Return the elements that were read of each key, in the order of the command's keys."""
        return [entry for key in self._keys if isinstance(entry := self._found[key], dict)]

    def _lacks(self, key: bytes) -> bool:
        return isinstance(self._found[key], int)

    def _read(self, key: bytes, document: Document | None, now_ms: int) -> KeyOutcome:
        """Read the necessary elements of `key`, or only its size if they are not known yet."""
        content = None if document is None else document.content
        if content is None:
            self._found[key] = {}
            return KeyOutcome(document, None)
        if not isinstance(content, self._kinds) or not isinstance(content, Members | Scores):
            raise CommandError(WRONG_TYPE)

        self._found[key] = len(content)
        is_small = content.division is None
        if is_small or self._needs_all(key):
            content.load()
            self._found[key] = dict(content)
        elif (names := self._possible(key)) is not None:
            content.load(names)
            self._found[key] = {name: content[name] for name in names if name in content}
        return KeyOutcome(document, None)

    def _needs_all(self, key: bytes) -> bool:
        """Return whether all elements of a large key are needed."""
        if self._algebra is not _intersection:
            # A union needs every key completely, and a difference needs its first key.
            return self._algebra is _union or key == self._keys[0]
        # An intersection needs one complete key. If no key is small, that is the smallest one.
        sizes = [entry for entry in self._found.values() if isinstance(entry, int)]
        are_all_large = len(sizes) == len(self._found) and all(sizes)
        return are_all_large and self._found[key] == min(sizes)

    def _possible(self, key: bytes) -> _Found | None:
        """Return the candidates to look up in a large key; None if no other key limits them yet."""
        # An intersection is a subset of every key; a difference is a subset of the first key.
        limiting_keys = self._keys if self._algebra is _intersection else self._keys[:1]
        supersets = [
            entry
            for limiting_key in limiting_keys
            if isinstance(entry := self._found[limiting_key], dict)
        ]
        return min(supersets, key=len) if supersets else None


# Parsing of arguments ----------------------------------------------------------------------


class _Asked(NamedTuple):
    """A parsed command: the reader of its source keys, and a function that combines them.

    That function may be called once the reader's steps have run.
    """

    reading: _Reading
    combined: Callable[[], _Found]


_Parser: TypeAlias = Callable[[Request], tuple[_Asked, Callable[[_Found], Reply]]]
"""Parses a command's arguments into its query, and a function from the result to the reply."""


def _sets(keys: Request, set_operation: _Algebra) -> _Asked:
    reader = _Reading(keys, set_operation, (Members,))
    return _Asked(reader, lambda: set_operation(reader.result()))


def _answering(name: str, arguments_min: int, parse: _Parser) -> None:
    """Declare a command that returns the combined elements, or their number, without storing them.

    For a client, the command reads round by round until nothing is missing. A Lua script needs a
    plan with all steps in advance.
    """

    def plan_for_script(arguments: Request) -> CommandPlan:
        (reader, combine), make_reply = parse(arguments)
        steps = reader.steps_in_order()
        return CommandPlan(steps, lambda replies: make_reply(combine()), takes_all=True)

    @COMMANDS.task(name, arguments_min, MANY, ordered=plan_for_script)
    async def run(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
        (reader, combine), make_reply = parse(arguments)
        while steps := reader.steps():
            for reply in await keyspace.change_all(steps):
                if isinstance(reply, ErrorReply):
                    return reply
        return make_reply(combine())


# Sets --------------------------------------------------------------------------------------


def _declare_sets(command_name: str, set_operation: _Algebra) -> None:
    """Declare a command on sets, such as SINTER, and its STORE form."""
    _answering(command_name, 1, lambda arguments: (_sets(arguments, set_operation), SetReply))

    @COMMANDS.ordered(f"{command_name}STORE", 2, MANY)
    def store(arguments: Request) -> CommandPlan:
        target, *keys = arguments
        reader, combine = _sets(keys, set_operation)
        steps = reader.steps_in_order()
        event = f"{command_name.lower()}store"
        return storing(steps, target, lambda: Members(dict.fromkeys(combine())), event)


def _with_number(arguments: Request, command: str) -> tuple[Request, Request]:
    """Parse `numkeys key [key ...]`; return the keys, and the arguments after them."""
    numkeys, *keys_and_options = arguments
    if (count := integer(numkeys)) < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{command}' command")
    if count > len(keys_and_options):
        raise CommandError(SYNTAX)
    return keys_and_options[:count], keys_and_options[count:]


def _check_number(arguments: Request) -> None:
    """Raise an error if the number of keys is invalid; SINTERCARD has error texts of its own."""
    error = "ERR numkeys should be greater than 0"
    if integer(arguments[0], error, least=1) >= len(arguments):
        raise CommandError("ERR Number of keys can't be greater than number of args")


def _counting(
    make_query: Callable[[Request], _Asked],
    check_numkeys: Callable[[Request], None] = lambda arguments: None,
) -> _Parser:
    """Return the parser of SINTERCARD or ZINTERCARD.

    `check_numkeys` runs first, for a command that has other error texts than ZINTERCARD.
    """

    def parse(arguments: Request) -> tuple[_Asked, Callable[[_Found], Reply]]:
        check_numkeys(arguments)
        keys, options = _with_number(arguments, "zintercard")
        limit = 0  # As in Redis, 0 means no limit.
        if options:
            if len(options) != 2 or options[0].upper() != b"LIMIT":
                raise CommandError(SYNTAX)
            limit = integer(options[1], "ERR LIMIT can't be negative", least=0)
        return make_query(keys), lambda result: min(len(result), limit or len(result))

    return parse


_answering("SINTERCARD", 2, _counting(lambda keys: _sets(keys, _intersection), _check_number))

for _operation, _algebra in _ALGEBRAS.items():
    _declare_sets(f"S{_operation}", _algebra)


# Sorted sets -------------------------------------------------------------------------------


def _number(value: float) -> float:
    """Return `value`, or 0 for NaN: in Redis, infinity minus infinity is 0."""
    return 0.0 if math.isnan(value) else value


_AGGREGATES: Final[Mapping[bytes, Callable[[float, float], float]]] = {
    b"SUM": lambda one, other: _number(one + other),
    b"MIN": min,
    b"MAX": max,
}


class _Scoring(NamedTuple):
    """The options WEIGHTS and AGGREGATE: a factor for each key, and how scores are merged."""

    weights: Sequence[float]
    aggregate: Callable[[float, float], float] = _AGGREGATES[b"SUM"]

    def of(self, sources: Sequence[_Found], set_operation: _Algebra) -> _Found:
        """Combine `sources`, and compute the scores; the members of a set have the score 1."""
        weighted = [
            {
                name: _number(weight * (1.0 if source_score is None else source_score))
                for name, source_score in elements.items()
            }
            for elements, weight in zip(sources, self.weights, strict=True)
        ]
        combined = set_operation(weighted)
        if set_operation is _difference:  # Each remaining element is only in the first key.
            return combined

        scores: dict[bytes, float] = {}
        for source in sorted(weighted, key=len):
            for name in source.keys() & combined.keys():
                source_score = source[name]
                scores[name] = (
                    self.aggregate(scores[name], source_score) if name in scores else source_score
                )
        return scores


def _scored(keys: Request, set_operation: _Algebra, scoring: _Scoring | None = None) -> _Asked:
    """Return a query on sorted sets; as in Redis, plain sets are accepted as sources, too."""
    reader = _Reading(keys, set_operation, (Members, Scores))
    scoring = scoring or _Scoring([1.0] * len(keys))
    return _Asked(reader, lambda: scoring.of(reader.result(), set_operation))


def _sorted_sets(
    arguments: Request, set_operation: _Algebra, command: str, *, may_list: bool
) -> tuple[_Asked, bool]:
    """Parse `numkeys`, the keys and the options of ZUNION and similar commands.

    Returns the query, and whether WITHSCORES was given. `may_list` allows that option, which the
    STORE forms do not have.
    """
    keys, options = _with_number(arguments, command)
    weights = [1.0] * len(keys)
    aggregate = _AGGREGATES[b"SUM"]
    with_scores = False
    while options:
        match [options[0].upper(), *options[1:]]:
            case [b"WITHSCORES", *options] if may_list:
                with_scores = True
            case [b"WEIGHTS", *tail] if set_operation is not _difference and len(tail) >= len(keys):
                weight_texts = tail[: len(keys)]
                options = tail[len(keys) :]
                weights = [score(text, "ERR weight value is not a float") for text in weight_texts]
            case [b"AGGREGATE", aggregate_name, *options] if (
                set_operation is not _difference and aggregate_name.upper() in _AGGREGATES
            ):
                aggregate = _AGGREGATES[aggregate_name.upper()]
            case _:
                raise CommandError(SYNTAX)
    return _scored(keys, set_operation, _Scoring(weights, aggregate)), with_scores


def _declare_sorted_sets(command_name: str, set_operation: _Algebra) -> None:
    """Declare a command on sorted sets, such as ZINTER, and its STORE form."""
    lowercase_name = command_name.lower()

    def parse(arguments: Request) -> tuple[_Asked, Callable[[_Found], Reply]]:
        query, with_scores = _sorted_sets(arguments, set_operation, lowercase_name, may_list=True)

        def make_reply(result: _Found) -> Reply:
            items = sorted(result.items(), key=lambda item: (item[1], item[0]))  # Score, then name.
            return MapReply(items) if with_scores else [name for name, _ in items]

        return query, make_reply

    _answering(command_name, 2, parse)

    @COMMANDS.ordered(f"{command_name}STORE", 3, MANY)
    def store(arguments: Request) -> CommandPlan:
        target, *source_arguments = arguments
        (reader, combine), _ = _sorted_sets(
            source_arguments, set_operation, f"{lowercase_name}store", may_list=False
        )
        steps = reader.steps_in_order()
        return storing(steps, target, lambda: Scores(combine()), f"{lowercase_name}store")


_answering("ZINTERCARD", 2, _counting(lambda keys: _scored(keys, _intersection)))

for _operation, _algebra in _ALGEBRAS.items():
    _declare_sorted_sets(f"Z{_operation}", _algebra)
