"""The items of a list, which may be many more than fit into one value.

A short list has all its items in the value of its key. The value of a long list has only the items
at both ends, where queues work. The items between them are in parts: separate values that are never
changed. So adding an item writes little, and popping one only occasionally reads a part.

When an end has grown, `plan_parts` proposes new parts, the caller stores them, and `adopt_parts`
removes their items from the value.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, takewhile
from typing import Final, NamedTuple, Self

from meshlb.redis.keys.elements import Content, Find, contents_of

END_BYTES_MAX: Final = 2 * 1024
"""Size of the items that stay at each end when others move to parts."""

PART_BYTES_MAX: Final = 8 * 1024
"""Size of the items of one part, unless a single item is larger.

An end that has loaded a part still has room, so items do not move back and forth.
"""

ITEM_BYTES: Final = 4
"""Approximate overhead of an item, in addition to its text."""


class ItemParts(NamedTuple):
    """The parts of a list, in its order."""

    names: Sequence[bytes]
    counts: Sequence[int]
    """The number of items in each part."""


class ItemMove(NamedTuple):
    """New parts for items that are still in the value of a list."""

    before: ItemParts
    """All parts of the list, as they must be before the change."""
    after: ItemParts
    """All parts of the list after the change."""
    contents: Mapping[bytes, Content]
    """Contents of the new parts, by their names: items by their numbers."""
    left: Sequence[bytes]
    """The items that move from `Items.left` into new parts."""
    right: Sequence[bytes]
    """The items that move from `Items.right` into new parts."""


class Items:
    """The items of a list, some of which may be in parts; the length counts all of them.

    An operation that needs parts which are not loaded raises a `MissingError`, and changes nothing.
    """

    def __init__(self, items: Iterable[bytes] = ()) -> None:
        self.left, self.right = [*items], list[bytes]()
        """The items in front of and behind all parts."""
        self.parts = ItemParts((), ())
        self._find: Find = lambda name: None

    def divide(self, parts: ItemParts, right: Iterable[bytes], find: Find) -> Self:
        """Put `parts` behind the present items, and the items `right` behind the parts."""
        self.parts, self.right, self._find = parts, [*right], find
        return self

    def __len__(self) -> int:
        return self.count_here + sum(self.parts.counts)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.between(0, len(self)))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Items) and [*self] == [*other]

    @property
    def count_here(self) -> int:
        """Number of items that are in the value itself, as with `Elements.count_here`."""
        return len(self.left) + len(self.right)

    def copied(self) -> "Items":
        """Return a copy that can be changed independently."""
        return Items(self.left).divide(self.parts, self.right, self._find)

    def undivided(self) -> "Items":
        """Return all items without parts, for another key."""
        return Items(self)

    def load(self, items: Iterable[bytes] | None = None) -> None:
        """Do nothing: each list command loads what it needs."""

    def confirm_count(self) -> None:
        """Do nothing: no release has stored a wrong length for a list."""

    def contents(self, parts: Iterable[bytes]) -> dict[bytes, Content]:
        """Return the contents of the parts with these names."""
        return contents_of(parts, self._find, self.parts.names)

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
        starts = self._part_starts()
        first = max(0, bisect_right(starts, start) - 1)
        names = self.parts.names[first : bisect_left(starts, stop)]
        contents = self.contents(names)
        middle = [item for name in names for item in contents[name].values()]
        return [
            *self.left[start:stop],
            *middle[max(0, start - starts[first]) : max(0, stop - starts[first])],
            *self.right[max(0, start - starts[-1]) : max(0, stop - starts[-1])],
        ]

    # Changing ----------------------------------------------------------------------------

    def add(self, new: Sequence[bytes], *, is_left: bool) -> None:
        """Add items at one end, one after the other, so that the last one is outermost."""
        if is_left:
            self.left[:0] = new[::-1]
        else:
            self.right += new

    def pop(self, count: int, *, is_left: bool) -> list[bytes]:
        """Remove and return `count` items from one end, the outermost one first."""
        length = len(self)
        count = min(count, length)
        if is_left:
            taken = self.between(0, count)
            self.trim(count, length)
            return taken
        taken = self.between(length - count, length)
        self.trim(0, length - count)
        return taken[::-1]

    def trim(self, start: int, stop: int) -> None:
        """Remove all items outside `start` to `stop`; parts are read only if they lose some."""
        if start >= stop:
            self.replace(())
            return
        starts = self._part_starts()
        first = bisect_left(starts, start)
        last = bisect_right(starts, stop) - 1
        if first >= last:
            self.replace(self.between(start, stop))
            return
        left = self.between(start, starts[first])
        right = self.between(starts[last], stop)
        self.left = left
        self.right = right
        names, counts = self.parts
        if last - first < len(names):
            self.parts = ItemParts(names[first:last], counts[first:last])

    def replace(self, items: Iterable[bytes]) -> None:
        """Replace all items with these."""
        self.left, self.right, self.parts = [*items], [], ItemParts((), ())

    def __setitem__(self, index: int, item: bytes) -> None:
        index_in_right = index - len(self) + len(self.right)
        if index < len(self.left):
            self.left[index] = item
        elif index_in_right >= 0:
            self.right[index_in_right] = item
        else:
            items = [*self]
            items[index] = item
            self.replace(items)

    # Parts -------------------------------------------------------------------------------

    def plan_parts(self, new_name: Callable[[], bytes]) -> Generator[None, None, ItemMove]:
        """Return new parts for all items except those at the ends. Yields after each part."""
        left = self.left[_count_within(END_BYTES_MAX, self.left) :]
        kept = _count_within(END_BYTES_MAX, reversed(self.right))
        right = self.right[: len(self.right) - kept]
        left_parts = yield from _split_into_parts(left, new_name)
        right_parts = yield from _split_into_parts(right, new_name)
        after = ItemParts(
            [*left_parts, *self.parts.names, *right_parts],
            [*map(len, left_parts.values()), *self.parts.counts, *map(len, right_parts.values())],
        )
        return ItemMove(self.parts, after, {**left_parts, **right_parts}, left, right)

    def adopt_parts(self, new: ItemMove) -> None:
        """Use the new parts, which are stored, unless the list has changed in the meantime."""
        left_start = max(0, len(self.left) - len(new.left))
        right_stop = len(new.right)
        has_items = self.left[left_start:] == new.left and self.right[:right_stop] == new.right
        if self.parts == new.before and has_items:
            del self.left[left_start:], self.right[:right_stop]
            self.parts = new.after


def _count_within(size_bytes_max: int, items: Iterable[bytes]) -> int:
    """Return how many items, counted from the first, fit into `size_bytes_max`."""
    sizes = accumulate(len(item) + ITEM_BYTES for item in items)
    return sum(1 for _ in takewhile(lambda size: size <= size_bytes_max, sizes))


def _split_into_parts(
    items: Sequence[bytes], new_name: Callable[[], bytes]
) -> Generator[None, None, dict[bytes, Content]]:
    """Return `items` divided into parts with new names."""
    parts: dict[bytes, Content] = {}
    start = 0
    while start < len(items):
        following = items[start : start + PART_BYTES_MAX // ITEM_BYTES]
        count = max(1, _count_within(PART_BYTES_MAX, following))
        parts[new_name()] = dict(enumerate(items[start : start + count]))
        start += count
        yield
    return parts
