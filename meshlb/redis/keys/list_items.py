"""The items of a Redis list, which may be many more than fit into one stored value.

A short list has all its items in the value of its key. The value of a long list has only the items
at both ends, where queues push and pop. The items between them are in parts: separate values that
are never changed. So adding an item writes little, and popping one only occasionally reads a part.

A change between the ends first takes the parts up to the nearer end back into the value. So its
cost, like that of a search, grows with the distance from an end, and not with the list's length.

When an end has grown, `plan_parts` builds new parts, the caller stores them, and `adopt_parts`
removes their items from the value.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, pairwise, takewhile
from typing import Final, NamedTuple, Self

from meshlb.redis.keys.elements import FindPart, MissingError, PartContent, contents_of

END_BYTES_MAX: Final = 2 * 1024
"""The size of the items that stay in the key's value, at each end, when others move to parts."""

PART_BYTES_MAX: Final = 8 * 1024
"""The size of the items in one part, except for a larger item or `BULK_BYTES`.

A pop may move a part's items back into the key's value. That value then usually has space to
spare, so the items stay there.
"""

BULK_BYTES: Final = 256 * 1024
"""If more than this moves to parts at once, they are twice as large.

That halves the writes for a backlog of jobs, and lets the list take all that a sorted set holds.
The price is that a pop may overfill the key's value, so that some items move to a part again.
"""

ITEM_OVERHEAD_BYTES: Final = 4
"""The approximate storage overhead of an item, in addition to its bytes."""


class ItemParts(NamedTuple):
    """The parts of a list, from left to right."""

    names: Sequence[bytes]
    counts: Sequence[int]
    """The number of items in each part."""


class ItemMove(NamedTuple):
    """New parts for items that are still in the value of a list."""

    before: ItemParts
    """All parts of the list before the move, which applies only while the list still has these."""
    after: ItemParts
    """All parts of the list after the move."""
    contents: Mapping[bytes, PartContent]
    """The contents of the new parts, by their names. Each maps an index to an item."""
    left: Sequence[bytes]
    """The items that move from `ListItems.left` into new parts."""
    right: Sequence[bytes]
    """The items that move from `ListItems.right` into new parts."""


class ListItems:
    """The items of a list: those in `left`, then those in `parts`, then those in `right`.

    Only `left` and `right` are in the key's own value, but `len` counts all items. An operation
    that needs parts which are not in memory raises a `MissingError`, and changes nothing.
    """

    def __init__(self, items: Iterable[bytes] = ()) -> None:
        self.left = [*items]
        self.right = list[bytes]()
        self.parts = ItemParts((), ())
        self._find_part: FindPart = lambda name: None

    def attach_parts(self, parts: ItemParts, right: Iterable[bytes], find_part: FindPart) -> Self:
        """Append `parts` and then the items `right` to this list, and return the list."""
        self.parts = parts
        self.right = [*right]
        self._find_part = find_part
        return self

    def __len__(self) -> int:
        return self.loaded_count + sum(self.parts.counts)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.between(0, len(self)))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ListItems) and [*self] == [*other]

    @property
    def loaded_count(self) -> int:
        """The number of items that are in the key's own value, and not in parts."""
        return len(self.left) + len(self.right)

    def copied(self) -> ListItems:
        """Return a copy that can be changed independently."""
        return ListItems(self.left).attach_parts(self.parts, self.right, self._find_part)

    def without_parts(self) -> ListItems:
        """Return a copy of all items that refers to no parts, such as for RENAME."""
        return ListItems(self)

    def load(self, items: Iterable[bytes] | None = None) -> None:
        """Do nothing: each list command loads what it needs. This method mirrors `Elements`."""

    def verify_count(self) -> None:
        """Do nothing: no release has stored a wrong list length. This method mirrors `Elements`."""

    def part_contents(self, parts: Iterable[bytes]) -> dict[bytes, PartContent]:
        """Return the contents of the parts with these names."""
        return contents_of(parts, self._find_part, self.parts.names)

    # Reading -----------------------------------------------------------------------------

    def _part_starts(self) -> list[int]:
        """Return the index at which each part begins, and then the index behind the last one."""
        return [*accumulate(self.parts.counts, initial=len(self.left))]

    def between(self, start: int, stop: int) -> list[bytes]:
        """Return the items from index `start` up to, but not including, `stop`."""
        if start >= stop:
            return []
        if stop <= len(self.left):
            return self.left[start:stop]

        # Read only the parts that overlap the range. Then slice `left`, those parts and `right`.
        starts = self._part_starts()
        first_part = max(0, bisect_right(starts, start) - 1)
        names = self.parts.names[first_part : bisect_left(starts, stop)]
        contents = self.part_contents(names)
        middle = [item for name in names for item in contents[name].values()]
        return [
            *self.left[start:stop],
            *middle[max(0, start - starts[first_part]) : max(0, stop - starts[first_part])],
            *self.right[max(0, start - starts[-1]) : max(0, stop - starts[-1])],
        ]

    def lazily(self) -> Iterator[bytes]:
        """Return an iterator over all items without a copy; the list must not change meanwhile."""
        contents = self.part_contents(self.parts.names)
        return chain(self.left, *(contents[name].values() for name in self.parts.names), self.right)

    def indexes_of(self, wanted: bytes, *, from_left: bool, examined_max: int = 0) -> Iterator[int]:
        """Yield the indexes of the items that equal `wanted`; read each part only when it is due.

        The search begins at one end, and stops after `examined_max` items unless that is 0.
        """
        length = len(self)
        examined_count = 0
        runs = self._runs(from_left=from_left)
        while examined_count < min(length, examined_max or length):
            run = next(runs)
            if wanted in run:
                for distance, item in enumerate(run, examined_count):
                    if item == wanted and distance < (examined_max or length):
                        yield distance if from_left else length - 1 - distance
            examined_count += len(run)

    def _runs(self, *, from_left: bool) -> Iterator[list[bytes]]:
        """Yield all items from one end to the other, one part at a time."""
        step = 1 if from_left else -1
        near_end, far_end = (self.left, self.right)[::step]
        names = self.parts.names[::step]
        yield near_end[::step]
        for index, name in enumerate(names):
            content = self._find_part(name)
            if content is None:
                raise MissingError([name], names[index:])  # Prefetch in the search's direction.
            yield [*content.values()][::step]
        yield far_end[::step]

    # Changing ----------------------------------------------------------------------------

    def add(self, new_items: Sequence[bytes], *, is_left: bool) -> None:
        """Push `new_items` onto one end, one after the other, so that the last is outermost."""
        if is_left:
            self.left[:0] = new_items[::-1]
        else:
            self.right += new_items

    def pop(self, count: int, *, is_left: bool) -> list[bytes]:
        """Remove and return `count` items from one end, the outermost one first."""
        length = len(self)
        count = min(count, length)
        if is_left:
            popped = self.between(0, count)
            self.trim(count, length)
            return popped
        popped = self.between(length - count, length)
        self.trim(0, length - count)
        return popped[::-1]

    def trim(self, start: int, stop: int) -> None:
        """Keep only the items from index `start` to before `stop`; read only the parts to cut."""
        if start >= stop:
            self.replace(())
            return

        # The parts from `first_part` to before `stop_part` lie wholly within the range, and are
        # kept. The other items within the range go into the key's value.
        starts = self._part_starts()
        first_part = bisect_left(starts, start)
        stop_part = bisect_right(starts, stop) - 1
        if first_part >= stop_part:  # No whole part is kept.
            self.replace(self.between(start, stop))
            return
        left = self.between(start, starts[first_part])
        right = self.between(starts[stop_part], stop)
        self.left = left
        self.right = right
        names, counts = self.parts
        if stop_part - first_part < len(names):
            self.parts = ItemParts(names[first_part:stop_part], counts[first_part:stop_part])

    def replace(self, items: Iterable[bytes]) -> None:
        """Replace all items with these."""
        self.left = [*items]
        self.right = []
        self.parts = ItemParts((), ())

    def __setitem__(self, index: int, item: bytes) -> None:
        self._move_to_ends([index])
        end, index_in_end = self._place_of(index)
        end[index_in_end] = item

    def insert_next_to(self, index: int, item: bytes, *, is_after: bool) -> None:
        """Insert `item` before or after the item at `index`."""
        self._move_to_ends([index])
        end, index_in_end = self._place_of(index)
        end.insert(index_in_end + (1 if is_after else 0), item)

    def remove_at(self, indexes: Collection[int]) -> None:
        """Remove the items at these indexes."""
        self._move_to_ends(indexes)
        removed = {*indexes}
        right_start = len(self) - len(self.right)
        self.left = [it for index, it in enumerate(self.left) if index not in removed]
        self.right = [
            it for index, it in enumerate(self.right, right_start) if index not in removed
        ]

    def _place_of(self, index: int) -> tuple[list[bytes], int]:
        """Return the end that has the item at `index`, and the item's index within that end."""
        if index < len(self.left):
            return self.left, index
        return self.right, index - len(self) + len(self.right)

    def _move_to_ends(self, indexes: Iterable[int]) -> None:
        """Move the items at `indexes` into `left` or `right`, because parts never change.

        The longest run of parts without any of these items is kept, and is not read.
        """
        starts = self._part_starts()
        in_parts = (index for index in indexes if starts[0] <= index < starts[-1])
        touched = sorted({bisect_right(starts, index) - 1 for index in in_parts})
        if not touched:
            return
        names, counts = self.parts
        before_run, stop_part = max(
            pairwise([-1, *touched, len(names)]), key=lambda bounds: bounds[1] - bounds[0]
        )
        first_part = before_run + 1
        left = self.between(0, starts[first_part])
        right = self.between(starts[stop_part], len(self))
        self.left = left
        self.right = right
        self.parts = ItemParts(names[first_part:stop_part], counts[first_part:stop_part])

    # Parts -------------------------------------------------------------------------------

    def plan_parts(self, new_name: Callable[[], bytes]) -> Generator[None, None, ItemMove]:
        """Build new parts for the items in the key's value, except the outermost ones.

        Nothing is stored or changed yet. The generator yields after each part, so that it can be
        paused. `new_name` returns a unique name for a new part.
        """
        moved_left = self.left[_count_within(END_BYTES_MAX, self.left) :]
        kept_right_count = _count_within(END_BYTES_MAX, reversed(self.right))
        moved_right = self.right[: len(self.right) - kept_right_count]
        left_parts = yield from _split_into_parts(moved_left, new_name, is_left=True)
        right_parts = yield from _split_into_parts(moved_right, new_name, is_left=False)
        all_parts = ItemParts(
            [*left_parts, *self.parts.names, *right_parts],
            [*map(len, left_parts.values()), *self.parts.counts, *map(len, right_parts.values())],
        )
        return ItemMove(
            self.parts, all_parts, {**left_parts, **right_parts}, moved_left, moved_right
        )

    def adopt_parts(self, move: ItemMove) -> None:
        """Switch to the parts of `move`, which the caller has stored, and drop their items here.

        Nothing happens if the list's parts, or the items that move, have changed since
        `plan_parts`.
        """
        left_start = max(0, len(self.left) - len(move.left))
        right_stop = len(move.right)
        still_has_items = (
            self.left[left_start:] == move.left and self.right[:right_stop] == move.right
        )
        if self.parts == move.before and still_has_items:
            del self.left[left_start:], self.right[:right_stop]
            self.parts = move.after


def _count_within(size_bytes_max: int, items: Iterable[bytes]) -> int:
    """Return how many items, counted from the first, fit into `size_bytes_max`."""
    sizes = accumulate(len(item) + ITEM_OVERHEAD_BYTES for item in items)
    return sum(1 for _ in takewhile(lambda size: size <= size_bytes_max, sizes))


def _split_into_parts(
    items: Sequence[bytes], new_name: Callable[[], bytes], *, is_left: bool
) -> Generator[None, None, dict[bytes, PartContent]]:
    """Return the `items` of one end split into parts, by their new names; yield after each part.

    Only the outermost part may be small. The next change between the ends takes that one back, so
    that repeated insertions leave no trail of small parts.
    """
    step = -1 if is_left else 1
    outwards = items[::step]
    parts: list[tuple[bytes, PartContent]] = []
    part_bytes = PART_BYTES_MAX * (2 if sum(map(len, items)) > BULK_BYTES else 1)
    start = 0
    while start < len(items):
        # No part can hold more items than this, even if they are empty.
        candidates = outwards[start : start + part_bytes // ITEM_OVERHEAD_BYTES]
        count = max(1, _count_within(part_bytes, candidates))
        parts.append((new_name(), dict(enumerate(candidates[:count][::step]))))
        start += count
        yield
    return dict(parts[::step])
