"""The elements of a sorted set, and their order.

A large set is split into parts by the hashes of its elements (see `elements`), so its order is not
stored anywhere. A node sorts it once and caches the result as a `Ranking`. For each later command
it moves only the few elements whose score has changed since.
"""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from itertools import zip_longest
from typing import Final, Self, TypeAlias

from sortedcontainers import SortedList

from meshlb.redis.keys.elements import (
    PARTS_AT_ONCE_MAX,
    Content,
    Division,
    Elements,
    MissingError,
)

Item: TypeAlias = tuple[float, bytes]
"""A score, and the element that has it."""

_Placed: TypeAlias = Mapping[bytes, float | None]
"""Elements with their scores; None for those that do not exist."""


MOVED_PART: Final = 4
"""If more than one in this many elements have another score, all are sorted again.

Otherwise each of them is moved individually.
"""


class Scores(Elements[float]):
    """The content of a sorted set."""

    find_ranking: "Callable[[], Ranking] | None" = None
    """Returns the cached order of a divided key."""
    moved: dict[bytes, float | None] | None = None
    """Former scores of the elements that were changed; None until the order is first used."""
    _ranking: "Ranking | None" = None

    def __setitem__(self, element: bytes, score: float) -> None:
        if self.moved is not None:
            self.moved.setdefault(element, self.get(element))
        super().__setitem__(element, score)

    def __delitem__(self, element: bytes) -> None:
        if self.moved is not None:
            self.moved.setdefault(element, self[element])
        super().__delitem__(element)

    def copied(self) -> Self:
        """Return a copy that can be changed independently."""
        copy = super().copied()
        copy.find_ranking = self.find_ranking
        return copy

    def in_order(self) -> Sequence[Item]:
        """Return all elements by score, and then by name; valid until something is changed.

        Raises:
            MissingError: parts are not loaded, or have to be sorted first.
        """
        if self._ranking is None:
            is_shared = self.division is not None and self.find_ranking is not None
            self._ranking = self.find_ranking() if is_shared and self.find_ranking else Ranking()
        return self._ranking.of(self)


class Ranking:
    """The cached order of one sorted set, as the latest command has left it."""

    def __init__(self) -> None:
        self._items = SortedList()
        self._asker: Scores | None = None
        """The set as the latest command saw it; `_items` matches it, except for its `moved`."""
        self._work: tuple[object, Generator[None, None, None]] | None = None
        """An unfinished sort or comparison, as (part names, generator); commands share it."""
        self._compared: tuple[Sequence[bytes], Sequence[bytes], set[bytes]] | None = None
        """The last comparison: (old part names, new part names, elements whose scores differ)."""

    def __len__(self) -> int:
        return len(self._items)

    def of(self, scores: Scores) -> Sequence[Item]:
        """Return the elements of `scores` in order; see `Scores.in_order`."""
        if self._asker is not scores:
            if scores.division is None:
                self._items = SortedList(zip(scores.values(), scores.keys(), strict=True))
            else:
                self._turn_to(scores, scores.division)
            self._asker = scores
            scores.moved = {}
        elif scores.moved:
            moved = scores.moved
            scores.moved = {}
            self._move(moved, {name: scores.get(name) for name in moved})
        items: Sequence[Item] = self._items
        return items

    def _move(self, before: _Placed, after: _Placed) -> None:
        new: list[Item] = []
        for name, score in after.items():
            former = before[name]
            if former != score:
                if former is not None:
                    self._items.remove((former, name))
                if score is not None:
                    new.append((score, name))
        self._items.update(new)

    def _turn_to(self, scores: Scores, division: Division) -> None:
        """Update the cached order from the previous command's view of the set to `scores`."""
        names = self._differing(scores, division)
        if names is None:
            contents = division.contents(division.parts.names)
            self._do(division.parts.names, len(contents), self._sorting(division, contents))
            names = self._differing(scores, division)
        assert self._asker is not None
        assert names is not None
        before = {**self._asker.look_up(names), **(self._asker.moved or {})}
        self._move(before, scores.look_up(before))

    def _do(self, purpose: object, parts: int, steps: Generator[None, None, None]) -> None:
        """Run `steps` now if there are few parts, or raise an error to have them run in turns."""
        if parts > PARTS_AT_ONCE_MAX:
            if self._work is None or self._work[0] != purpose:
                self._work = purpose, steps
            raise MissingError((), work=self._work[1])
        for _ in steps:
            pass

    def _differing(self, scores: Scores, division: Division) -> set[bytes] | None:
        """Return the elements whose score may have changed, or None to sort all of them again."""
        before = self._asker
        if before is None or before.division is None:
            return None
        names = {name for name, _ in before.items() ^ scores.items()}
        names |= before.removed() ^ scores.removed()
        lists = before.parts.names, division.parts.names
        if lists[0] != lists[1]:
            there, here = map(set, lists)
            old = [before.division.find(part) for part in there - here]
            if None in old or there.isdisjoint(here):
                return None
            if self._compared is None or self._compared[:2] != lists:
                new = division.contents(here - there).values()
                contents = [*filter(None, old), *new]
                self._do(lists, len(contents), self._comparing(*lists, contents))
            assert self._compared is not None
            names |= self._compared[2]
            if len(names) > len(self._items) // MOVED_PART:
                return None
        return names

    def _comparing(
        self, before: Sequence[bytes], after: Sequence[bytes], contents: Iterable[Content]
    ) -> Generator[None, None, None]:
        """Find the elements that differ, from the `contents` of parts that only one list has."""
        items: set[tuple[bytes, float]] = set()
        for content in contents:
            items ^= content.items()  # Items in both versions cancel out.
            yield
        self._compared = (before, after, {name for name, _ in items})
        self._work = None

    def _sorting(
        self, division: Division, contents: Mapping[bytes, Content]
    ) -> Generator[None, None, None]:
        runs: list[Sequence[Item]] = []
        for content in contents.values():
            runs.append(sorted(zip(content.values(), content.keys(), strict=True)))
            yield
        while len(runs) > 1:  # Python merges two sorted lists in linear time.
            pairs = [*zip_longest(runs[::2], runs[1::2], fillvalue=())]
            runs = []
            for one, other in pairs:
                runs.append(sorted([*one, *other]))
                yield
        self._items, self._work = SortedList(*runs), None
        self._asker = Scores().divide(Division(division.parts, contents.get), len(self._items))
