"""Commands that combine several sets or sorted sets, such as SINTER and ZUNIONSTORE.

Small ones are read completely. For an intersection or a difference, only those elements of a large
one are read that are in the small ones: to find which of fifty friends are among a hundred thousand
users costs as much as reading fifty.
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
"""How often a key is read until everything necessary is known.

Most keys are read once. If all keys are large, the second round reads the smallest one, and the
third looks up its elements in the others.
"""

_Found: TypeAlias = dict[bytes, Any]
"""Elements, with their scores if they have any."""

_Algebra: TypeAlias = Callable[[Sequence[_Found]], _Found]


def _union(sources: Sequence[_Found]) -> _Found:
    together: _Found = {}
    for source in sources:
        together.update(source)
    return together


def _intersection(sources: Sequence[_Found]) -> _Found:
    first, *others = sorted(sources, key=len)
    return {name: first[name] for name in first if all(name in other for other in others)}


def _difference(sources: Sequence[_Found]) -> _Found:
    first, *others = sources
    return {name: first[name] for name in first if not any(name in other for other in others)}


_ALGEBRAS: Final = {"UNION": _union, "INTER": _intersection, "DIFF": _difference}


class _Reading:
    """Reads the necessary elements of several keys."""

    def __init__(self, keys: Sequence[bytes], algebra: _Algebra, kinds: tuple[type, ...]) -> None:
        self._keys = keys
        self._algebra = algebra
        self._kinds = kinds
        self._found: dict[bytes, _Found | int] = dict.fromkeys(keys, 0)
        """The elements of each key, or their number while some are still to be read."""

    def steps(self) -> list[KeyEdit]:
        """Return a step for each key of which elements are still to be read."""
        return [KeyEdit(key, partial(self._read, key)) for key in self._found if self._lacks(key)]

    def steps_in_order(self) -> list[KeyEdit]:
        """Return the steps of all rounds, for callers that need the complete list in advance."""

        def again(key: bytes) -> KeyEdit:
            def read(document: Document | None, now_ms: int) -> KeyOutcome:
                lacks = self._lacks(key)
                return self._read(key, document, now_ms) if lacks else KeyOutcome(document, None)

            return KeyEdit(key, read)

        return [*self.steps(), *[again(key) for _ in range(1, _ROUNDS) for key in self._found]]

    def result(self) -> list[_Found]:
        """Return the elements of each key."""
        return [found for key in self._keys if isinstance(found := self._found[key], dict)]

    def _lacks(self, key: bytes) -> bool:
        return isinstance(self._found[key], int)

    def _read(self, key: bytes, document: Document | None, now_ms: int) -> KeyOutcome:
        content = None if document is None else document.content
        if content is None:
            self._found[key] = {}
            return KeyOutcome(document, None)
        if not isinstance(content, self._kinds) or not isinstance(content, Members | Scores):
            raise CommandError(WRONG_TYPE)
        self._found[key] = len(content)
        if content.division is None or self._needs_all(key):
            content.load()
            self._found[key] = dict(content)
        elif (names := self._possible(key)) is not None:
            content.load(names)
            self._found[key] = {name: content[name] for name in names if name in content}
        return KeyOutcome(document, None)

    def _needs_all(self, key: bytes) -> bool:
        """Return whether all elements of a large key are needed."""
        if self._algebra is not _intersection:
            return self._algebra is _union or key == self._keys[0]
        sizes = [found for found in self._found.values() if isinstance(found, int)]
        are_all_large = len(sizes) == len(self._found) and all(sizes)
        return are_all_large and self._found[key] == min(sizes)

    def _possible(self, key: bytes) -> _Found | None:
        """Return the candidates to look up in a large key; None if no other key limits them yet."""
        others = self._keys if self._algebra is _intersection else self._keys[:1]
        read = [found for other in others if isinstance(found := self._found[other], dict)]
        return min(read, key=len) if read else None


# Parsing of arguments ----------------------------------------------------------------------


class _Asked(NamedTuple):
    """The sources of a command, and a function that combines them."""

    reading: _Reading
    combined: Callable[[], _Found]


_Parser: TypeAlias = Callable[[Request], tuple[_Asked, Callable[[_Found], Reply]]]
"""Parses the arguments of a command, and returns a function that makes the reply."""


def _sets(keys: Request, algebra: _Algebra) -> _Asked:
    reading = _Reading(keys, algebra, (Members,))
    return _Asked(reading, lambda: algebra(reading.result()))


def _answering(name: str, least: int, parse: _Parser) -> None:
    """Declare a command that changes nothing."""

    def plan(arguments: Request) -> CommandPlan:
        (reading, combined), answer = parse(arguments)
        steps = reading.steps_in_order()
        return CommandPlan(steps, lambda replies: answer(combined()), takes_all=True)

    @COMMANDS.task(name, least, MANY, ordered=plan)
    async def run(client: ClientState, keyspace: Keyspace, arguments: Request) -> Reply:
        (reading, combined), answer = parse(arguments)
        while steps := reading.steps():
            for reply in await keyspace.change_all(steps):
                if isinstance(reply, ErrorReply):
                    return reply
        return answer(combined())


# Sets --------------------------------------------------------------------------------------


def _declare_sets(operation: str, algebra: _Algebra) -> None:
    _answering(operation, 1, lambda arguments: (_sets(arguments, algebra), SetReply))

    @COMMANDS.ordered(f"{operation}STORE", 2, MANY)
    def store(arguments: Request) -> CommandPlan:
        target, *keys = arguments
        reading, combined = _sets(keys, algebra)
        steps = reading.steps_in_order()
        event = f"{operation.lower()}store"
        return storing(steps, target, lambda: Members(dict.fromkeys(combined())), event)


def _with_number(arguments: Request, command: str) -> tuple[Request, Request]:
    """Return the keys, whose number is the first argument, and the arguments after them."""
    number, *rest = arguments
    if (count := integer(number)) < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{command}' command")
    if count > len(rest):
        raise CommandError(SYNTAX)
    return rest[:count], rest[count:]


def _check_number(arguments: Request) -> None:
    """Raise an error if the number of keys is invalid; SINTERCARD has error texts of its own."""
    error = "ERR numkeys should be greater than 0"
    if integer(arguments[0], error, least=1) >= len(arguments):
        raise CommandError("ERR Number of keys can't be greater than number of args")


def _counting(
    ask: Callable[[Request], _Asked], check: Callable[[Request], None] = lambda arguments: None
) -> _Parser:
    def parse(arguments: Request) -> tuple[_Asked, Callable[[_Found], Reply]]:
        check(arguments)
        keys, words = _with_number(arguments, "zintercard")
        limit = 0
        if words:
            if len(words) != 2 or words[0].upper() != b"LIMIT":
                raise CommandError(SYNTAX)
            limit = integer(words[1], "ERR LIMIT can't be negative", least=0)
        return ask(keys), lambda found: min(len(found), limit or len(found))

    return parse


_answering("SINTERCARD", 2, _counting(lambda keys: _sets(keys, _intersection), _check_number))

for _operation, _algebra in _ALGEBRAS.items():
    _declare_sets(f"S{_operation}", _algebra)


# Sorted sets -------------------------------------------------------------------------------


def _number(value: float) -> float:
    """Return a number, or 0 for NaN: in Redis, infinity minus infinity is 0."""
    return 0.0 if math.isnan(value) else value


_AGGREGATES: Final[Mapping[bytes, Callable[[float, float], float]]] = {
    b"SUM": lambda one, other: _number(one + other),
    b"MIN": min,
    b"MAX": max,
}


class _Scoring(NamedTuple):
    """How to compute the score of an element that several keys have."""

    weights: Sequence[float]
    aggregate: Callable[[float, float], float] = _AGGREGATES[b"SUM"]

    def of(self, sources: Sequence[_Found], algebra: _Algebra) -> _Found:
        """Combine `sources`, and compute the scores; the members of a set have the score 1."""
        weighted = [
            {name: _number(weight * (1.0 if own is None else own)) for name, own in found.items()}
            for found, weight in zip(sources, self.weights, strict=True)
        ]
        combined = algebra(weighted)
        if algebra is _difference:
            return combined
        scores: dict[bytes, float] = {}
        for source in sorted(weighted, key=len):
            for name in source.keys() & combined.keys():
                own = source[name]
                scores[name] = self.aggregate(scores[name], own) if name in scores else own
        return scores


def _scored(keys: Request, algebra: _Algebra, scoring: _Scoring | None = None) -> _Asked:
    reading = _Reading(keys, algebra, (Members, Scores))
    scoring = scoring or _Scoring([1.0] * len(keys))
    return _Asked(reading, lambda: scoring.of(reading.result(), algebra))


def _sorted_sets(
    arguments: Request, algebra: _Algebra, command: str, *, may_list: bool
) -> tuple[_Asked, bool]:
    """Parse the sources, and whether the reply includes scores."""
    keys, words = _with_number(arguments, command)
    weights = [1.0] * len(keys)
    aggregate = _AGGREGATES[b"SUM"]
    is_with_scores = False
    while words:
        match [words[0].upper(), *words[1:]]:
            case [b"WITHSCORES", *words] if may_list:
                is_with_scores = True
            case [b"WEIGHTS", *rest] if algebra is not _difference and len(rest) >= len(keys):
                texts, words = rest[: len(keys)], rest[len(keys) :]
                weights = [score(text, "ERR weight value is not a float") for text in texts]
            case [b"AGGREGATE", how, *words] if (
                algebra is not _difference and how.upper() in _AGGREGATES
            ):
                aggregate = _AGGREGATES[how.upper()]
            case _:
                raise CommandError(SYNTAX)
    return _scored(keys, algebra, _Scoring(weights, aggregate)), is_with_scores


def _declare_sorted_sets(operation: str, algebra: _Algebra) -> None:
    command = operation.lower()

    def parse(arguments: Request) -> tuple[_Asked, Callable[[_Found], Reply]]:
        asked, is_with_scores = _sorted_sets(arguments, algebra, command, may_list=True)

        def answer(found: _Found) -> Reply:
            items = sorted(found.items(), key=lambda item: (item[1], item[0]))
            return MapReply(items) if is_with_scores else [name for name, _ in items]

        return asked, answer

    _answering(operation, 2, parse)

    @COMMANDS.ordered(f"{operation}STORE", 3, MANY)
    def store(arguments: Request) -> CommandPlan:
        target, *rest = arguments
        (reading, combined), _ = _sorted_sets(rest, algebra, f"{command}store", may_list=False)
        steps = reading.steps_in_order()
        return storing(steps, target, lambda: Scores(combined()), f"{command}store")


_answering("ZINTERCARD", 2, _counting(lambda keys: _scored(keys, _intersection)))

for _operation, _algebra in _ALGEBRAS.items():
    _declare_sorted_sets(f"Z{_operation}", _algebra)
