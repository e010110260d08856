"""The elements of a sorted set, and their order by score.

A large set is divided into parts, which are separate stored values, by the hashes of its elements'
names (see `elements`). So its order is not stored anywhere. A node sorts the set once and caches
the result as a `Ranking`. For each later command it moves only the few elements whose score has
changed since.

Parts never change. The key's own value has the differences from them: added, changed and deleted
elements. A set's `division` describes its parts, and is None if it has none.
"""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from inspect import GEN_CLOSED, getgeneratorstate
from itertools import chain
from typing import Final, Self

from sortedcontainers import SortedList

from meshlb.redis.in_steps import sorted_in_steps
from meshlb.redis.keys.elements import (
    PARTS_AT_ONCE_MAX,
    Division,
    Elements,
    MissingError,
    PartContent,
)

type ScoredElement = tuple[float, bytes]
"""A score, and the name of the element that has it."""

type _ScoresByName = Mapping[bytes, float | None]
"""The scores of elements by their names; None for an element that does not exist."""


FULL_SORT_DIVISOR: Final = 4
"""The threshold for sorting a set again after some of its parts were rewritten.

That happens if more than one in this many elements have changed. Otherwise each changed element is
moved individually.
"""


class Scores(Elements[float]):
    """The content of a sorted set: the score of each element, by its name."""

    find_ranking: Callable[[], Ranking] | None = None
    """A function that returns the node's cached order of this key, if the key has parts."""
    old_scores: dict[bytes, float | None] | None = None
    """The previous scores of the elements that were changed since the order was last updated.

    A new element has the previous score None. The dict itself is None until the order is first
    used; before that, changes need no tracking.
    """
    _ranking: Ranking | None = None

    def __setitem__(self, element: bytes, score: float) -> None:
        if self.old_scores is not None:
            self.old_scores.setdefault(element, self.get(element))
        super().__setitem__(element, score)

    def __delitem__(self, element: bytes) -> None:
        if self.old_scores is not None:
            self.old_scores.setdefault(element, self[element])
        super().__delitem__(element)

    def copied(self) -> Self:
        """Return a copy that can be changed independently."""
        copy = super().copied()
        copy.find_ranking = self.find_ranking
        return copy

    def _begin_bulk_change(self) -> None:
        if self._ranking is not None:
            self._ranking.detach(self)

    def in_order(self) -> Sequence[ScoredElement]:
        """Return all elements by score, and then by name; the result is valid until a change.

        Raises:
            MissingError: parts are not in memory, or a task has to sort them first.
        """
        if self._ranking is None:
            # Only a set with parts is large enough to share its order with later commands.
            if self.division is not None and self.find_ranking is not None:
                self._ranking = self.find_ranking()
            else:
                self._ranking = Ranking()
        return self._ranking.sorted_elements(self)


class Ranking:
    """The cached order of one sorted set, as the latest command has left it.

    Each command decodes a `Scores` object of its own. When another such object asks for the order,
    it is compared with the previous one, and the elements that differ are moved.
    """

    def __init__(self) -> None:
        self._items = SortedList()
        """The (score, name) of all elements, in order."""
        self._latest_set: Scores | None = None
        """The set as the latest command saw it.

        `_items` matches this set, except for the changes that it has noted in `Scores.old_scores`.
        """
        self._unfinished_work: tuple[object, Generator[None]] | None = None
        """An unfinished sort or comparison, as (the part names that it is for, its generator).

        Commands that need the same work share the generator.
        """
        self._last_comparison: tuple[Sequence[bytes], Sequence[bytes], set[bytes]] | None = None
        """The last comparison: (old part names, new part names, elements whose scores differ)."""

    def __len__(self) -> int:
        return len(self._items)

    def sorted_elements(self, scores: Scores) -> Sequence[ScoredElement]:
        """Return the elements of `scores` in order; see `Scores.in_order`."""
        if self._latest_set is not scores:
            if scores.division is None:
                self._items = SortedList(zip(scores.values(), scores.keys(), strict=True))
            else:
                self._update_to(scores, scores.division)
            self._latest_set = scores
            scores.old_scores = {}
        elif scores.old_scores:  # The same command asks again, after it has changed some scores.
            old_scores = scores.old_scores
            scores.old_scores = {}
            self._move(old_scores, {name: scores.get(name) for name in old_scores})
        items: Sequence[ScoredElement] = self._items
        return items

    def detach(self, scores: Scores) -> None:
        """Stop following the changes of `scores`, as they will be too many to move one by one.

        The order stays that of the stored key, which other commands may read in the meantime.
        """
        if self._latest_set is scores:
            self._latest_set = scores.copied()
            self._latest_set.old_scores = scores.old_scores
            scores.old_scores = None

    def _move(self, before: _ScoresByName, after: _ScoresByName) -> None:
        """Move each element in `after` from its score in `before` to its new score."""
        to_insert: list[ScoredElement] = []
        for name, new_score in after.items():
            old_score = before[name]
            if old_score != new_score:
                if old_score is not None:
                    self._items.remove((old_score, name))
                if new_score is not None:
                    to_insert.append((new_score, name))
        self._items.update(to_insert)

    def _update_to(self, scores: Scores, division: Division) -> None:
        """Update the cached order from the previous command's view of the set to `scores`."""
        changed_names = self._changed_names(scores, division)
        if changed_names is None:
            # Sort the parts from scratch. Then only the changes in the key's own value remain.
            contents = division.part_contents(division.parts.names)
            self._run_or_defer(
                division.parts.names, len(contents), self._sort_parts(division, contents)
            )
            changed_names = self._changed_names(scores, division)
        assert self._latest_set is not None
        assert changed_names is not None

        # If the previous command changed an element after it last used the order, the order still
        # has the score from before that change.
        # `peek` reads scores without loading the elements, and gives None for a missing one.
        previous = self._latest_set
        noted_scores = previous.old_scores or {}
        old_scores = {**previous.peek(changed_names - noted_scores.keys()), **noted_scores}
        self._move(old_scores, scores.peek(old_scores, previous))

    def _run_or_defer(self, work_id: object, part_count: int, steps: Generator[None]) -> None:
        """Run the generator `steps` now, unless it has to process too many parts.

        Args:
            work_id: identifies the work, so that an unfinished generator for it is continued.
            part_count: the number of parts that the work processes.

        Raises:
            MissingError: the caller has to run the error's `work` in time slices, and then retry.
        """
        if part_count > PARTS_AT_ONCE_MAX:
            if (
                self._unfinished_work is None
                or self._unfinished_work[0] != work_id
                # A task that is cancelled closes the generator, also for those that share it.
                or getgeneratorstate(self._unfinished_work[1]) == GEN_CLOSED
            ):
                self._unfinished_work = work_id, steps
            raise MissingError((), work=self._unfinished_work[1])
        for _ in steps:
            pass

    def _changed_names(self, scores: Scores, division: Division) -> set[bytes] | None:
        """Return the names of the elements whose score may differ from the cached order.

        None means that the whole set has to be sorted again.
        """
        previous = self._latest_set
        if previous is None or previous.division is None:
            return None

        # Compare the elements and deletions that the two versions have outside their parts.
        names = {name for name, _ in previous.items() ^ scores.items()}
        names |= previous.deleted_names() ^ scores.deleted_names()

        # If parts were rewritten, also compare the contents of the removed and the added parts.
        part_lists = previous.parts.names, division.parts.names
        if part_lists[0] != part_lists[1]:
            old_parts, new_parts = map(set, part_lists)
            removed_contents = [previous.division.find_part(part) for part in old_parts - new_parts]
            # Give up if a removed part is no longer in memory, or if all parts are new.
            if None in removed_contents or old_parts.isdisjoint(new_parts):
                return None
            if self._last_comparison is None or self._last_comparison[:2] != part_lists:
                added_contents = division.part_contents(new_parts - old_parts).values()
                contents = [*filter(None, removed_contents), *added_contents]
                self._run_or_defer(
                    part_lists, len(contents), self._compare_parts(*part_lists, contents)
                )
            assert self._last_comparison is not None
            names |= self._last_comparison[2]
            if len(names) > len(self._items) // FULL_SORT_DIVISOR:
                return None
        return names

    def _compare_parts(
        self,
        old_parts: Sequence[bytes],
        new_parts: Sequence[bytes],
        contents: Iterable[PartContent],
    ) -> Generator[None]:
        """Note in `_last_comparison` which elements differ between two lists of parts.

        `contents` are those of the parts that only one of the lists has. The generator yields after
        each of them.
        """
        items: set[tuple[bytes, float]] = set()
        for content in contents:
            items ^= content.items()  # Items in both versions cancel out.
            yield
        self._last_comparison = (old_parts, new_parts, {name for name, _ in items})
        self._unfinished_work = None

    def _sort_parts(
        self, division: Division, contents: Mapping[bytes, PartContent]
    ) -> Generator[None]:
        """Rebuild the order from the `contents` of all parts, in steps.

        The result lacks the changes that are only in the key's own value.
        """
        items = chain.from_iterable(zip(it.values(), it, strict=True) for it in contents.values())
        in_order = yield from sorted_in_steps(items)
        yield
        self._items = SortedList(in_order)
        self._unfinished_work = None
        # The order now matches a set that has these parts and no other changes.
        self._latest_set = Scores().attach_parts(
            Division(division.parts, contents.get), len(self._items)
        )
        yield
