"""The elements of a hash, set or sorted set, which may be many more than fit into one value.

A key with few elements has them all inline, in its own value. Once they take more than
`INLINE_BYTES_MAX`, the key is divided: most elements move to parts, which are separate values that
are never changed. Each part covers a range of the CRC-32 hashes of element names. The key's value
then has the list of its parts, and the differences from them. So a change reads one part and writes
little, however many elements there are.

Suppose a part has `a=1, b=2`. After `HSET key a 5` and `HDEL key b` the part is unchanged. The
key's value has `a=5` as an inline element, and lists `b` as deleted. When such differences grow too
large, `plan_parts` merges them into new parts; the caller stores these, and calls `adopt_parts`.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Generator, Iterable, Mapping, Sequence
from itertools import chain, starmap
from random import Random
from typing import Any, Final, NamedTuple, Self
from zlib import crc32

from meshlb.redis.in_steps import (
    Steps,
    consume,
    dict_in_steps,
    for_each_batch,
    list_in_steps,
    sorted_in_steps,
)
from meshlb.redis.time_slices import in_batches

INLINE_BYTES_MAX: Final = 16 * 1024
"""The size that the elements in the key's own value may reach before they move to parts.

It is small because each change sends the whole value to the other cluster members.
"""

PART_BYTES_MAX: Final = 16 * 1024
"""The size of the elements in one part. A change of one element reads its whole part.

A single element may be larger.
"""

PARTS_MAX: Final = 4_096
"""The most parts of one key; a change that needs more is refused.

The list of the parts is written with each change of the key.
"""

PART_LIST_ENTRY_BYTES: Final = 16
"""The size of one part's entry in the list of a key's parts."""

PARTS_AT_ONCE_MAX: Final = 16
"""The most parts that are processed in one go; work on more is split into time slices."""

ELEMENTS_AT_ONCE_MAX: Final = 16_384
"""The most named elements that a read loads in one go; for more, it loads all, with pauses."""

MERGED_PARTS_MAX: Final = 16
"""The most adjacent parts that are merged, sorted and split again in one go during a rewrite."""

HASH_SPACE_SIZE: Final = 2**32
"""The number of possible CRC-32 hashes."""

DRAWS_MAX: Final = 1_000
"""The most random draws from parts in search of an element that still exists.

After that, all elements are loaded.
"""

ELEMENT_OVERHEAD_BYTES: Final = 4
"""The approximate storage overhead of an element, in addition to its name and value."""

type PartContent = Mapping[Any, Any]
"""The content of a part: values by element name, or list items or stream entries by index."""

type FindPart = Callable[[bytes], PartContent | None]
"""A function that returns a part's content, given its name; or None if it is not in memory."""

type PartsDiff[V] = tuple[dict[bytes, V], list[bytes]]
"""How a key differs from its parts: (added or changed elements, sorted deleted names)."""

_ABSENT: Final = object()


class PartList(NamedTuple):
    """The parts of a key, in the order of their hash ranges."""

    range_starts: Sequence[int]
    """The lowest CRC-32 of each part, starting with 0: `[0, 2**31]` stands for two equal ranges."""
    names: Sequence[bytes]
    """The name of each part: a random id, from which the key that stores the part is derived."""


NO_PARTS: Final = PartList((), ())


class MissingError(Exception):
    """A command cannot continue until parts are loaded, or some long work is done.

    The command has changed nothing yet. Its caller provides what is missing, and retries it.
    """

    def __init__(
        self,
        parts: Sequence[bytes],
        all_parts: Iterable[bytes] = (),
        work: Generator[None] | None = None,
    ) -> None:
        """Record what the command needs.

        Args:
            parts: the names of the missing parts.
            all_parts: the names of all parts of the key, for prefetching.
            work: if given, a generator that the caller runs in time slices instead of fetching
                parts.
        """
        super().__init__()
        self.parts = parts
        self.all_parts = all_parts
        self.work = work


def contents_of(
    parts: Iterable[bytes], find_part: FindPart, all_parts: Sequence[bytes]
) -> dict[bytes, PartContent]:
    """Return the contents of the parts with the names `parts`, by name.

    Raises:
        MissingError: some of them are not in memory. The error passes on `all_parts`, the names of
            all parts of the key, for prefetching.
    """
    found = {part: find_part(part) for part in parts}
    if missing := [part for part, content in found.items() if content is None]:
        raise MissingError(missing, all_parts)
    return {part: content for part, content in found.items() if content is not None}


class PartRewrite(NamedTuple):
    """New parts for a key, which replace some of its parts once they are stored."""

    before: PartList
    """All parts of the key before the rewrite, which applies only while the key still has these."""
    after: PartList
    """All parts of the key after the rewrite."""
    contents: Mapping[bytes, PartContent]
    """Contents of the new parts, by their names."""
    merged_elements: Sequence[bytes]
    """The elements whose pending changes or deletions have been merged into the new parts."""


class Division:
    """The parts of a divided key, and what one command has loaded from them so far."""

    __slots__ = (
        "blocks_loop",
        "deleted",
        "find_part",
        "is_fully_loaded",
        "loaded",
        "may_pause",
        "parts",
    )

    def __init__(self, parts: PartList, find_part: FindPart, deleted: Iterable[bytes] = ()) -> None:
        """Start with nothing loaded. `deleted` names deleted elements that are still in parts."""
        self.parts = parts
        self.find_part = find_part
        self.deleted = set(deleted)
        """The names of deleted elements that are still in parts, and have not been loaded."""
        self.loaded: dict[bytes, Any] = {}
        """The elements loaded from parts so far, with the values that are stored there."""
        self.is_fully_loaded = False
        """Whether all elements were loaded."""
        self.blocks_loop = False
        """Whether the caller blocks the event loop, so that only a task may load many parts."""
        self.may_pause = False
        """Whether a task runs the command and retries it on this very object, unlike a script."""

    def part_of(self, element: bytes) -> bytes:
        """Return the name of the only part that may have `element`."""
        return self.parts.names[self.part_index_at(crc32(element))]

    def part_index_at(self, element_hash: int) -> int:
        """Return the index of the part whose range contains the hash `element_hash`."""
        return bisect_right(self.parts.range_starts, element_hash) - 1

    def part_contents(self, parts: Iterable[bytes]) -> dict[bytes, PartContent]:
        """Return the contents of the parts with these names."""
        return contents_of(parts, self.find_part, self.parts.names)


class Elements[V](dict[bytes, V]):
    """A dict of a key's elements by their names, of which some may be in parts and not loaded.

    `len` counts all elements. The other dict operations see only the inline and the loaded ones, so
    call `load` for an element before using it. A method that needs parts which are not in memory
    raises a `MissingError`, and changes nothing.
    """

    division: Division | None = None
    """The key's parts; None if all elements are inline, in the value of the key."""
    _unloaded_count = 0
    """The number of elements that exist only in parts, and are not in this dict yet."""

    def __len__(self) -> int:
        return super().__len__() + self._unloaded_count

    @property
    def loaded_count(self) -> int:
        """The number of elements in this dict: the inline ones, and those loaded from parts."""
        return super().__len__()

    def part_contents(self, parts: Iterable[bytes]) -> dict[bytes, PartContent]:
        """Return the contents of the parts with these names."""
        return {} if self.division is None else self.division.part_contents(parts)

    @property
    def parts(self) -> PartList:
        """The parts that have the elements which are not in the value of the key."""
        return NO_PARTS if self.division is None else self.division.parts

    def attach_parts(self, division: Division, total_count: int) -> Self:
        """Treat the elements in this dict as differences from the parts of `division`; return self.

        `total_count` is the key's total number of elements.
        """
        self.division = division
        self._unloaded_count = total_count - super().__len__()
        return self

    def without_parts(self) -> Self:
        """Return a copy of the loaded elements that refers to no parts, such as for RENAME."""
        return type(self)(self)

    def copied(self) -> Self:
        """Return a copy that can be changed independently."""
        copy = type(self)(self)
        if self.division is not None:
            division = self.division
            copy.division = Division(division.parts, division.find_part, division.deleted)
            copy.division.loaded = dict(division.loaded)
            copy.division.is_fully_loaded = division.is_fully_loaded
            copy.division.blocks_loop = division.blocks_loop
            copy._unloaded_count = self._unloaded_count
        return copy

    # Reading -----------------------------------------------------------------------------

    def load(self, elements: Iterable[bytes] | None = None) -> None:
        """Load the named `elements` from their parts, if they exist; with None, load all."""
        division = self.division
        if division is None or division.is_fully_loaded:
            return
        if elements is None:
            self._load_all(division)
            return
        part_by_element = {
            name: division.part_of(name) for name in elements if name not in division.loaded
        }
        contents = division.part_contents(set(part_by_element.values()))
        for name, part in part_by_element.items():
            if name in contents[part]:
                self._load_one(division, name, contents[part][name])

    def load_with_pauses(self, elements: Collection[bytes] | None = None) -> None:
        """Load like `load`; if that is long work, leave it to the task through a `MissingError`."""
        division = self.division
        if division is None or division.is_fully_loaded:
            return
        if elements is None:
            is_long = len(division.parts.names) > PARTS_AT_ONCE_MAX
        else:
            is_long = len(elements) > ELEMENTS_AT_ONCE_MAX
        if is_long and division.blocks_loop:
            raise MissingError(())  # The caller retries in a task.
        if is_long and division.may_pause:
            contents = division.part_contents(division.parts.names)
            raise MissingError((), work=self._load_parts(division, contents.values()))
        self.load(elements)

    def _load_one(self, division: Division, name: bytes, value: V) -> None:
        """Note a part's `value` for `name`; add it unless the element is deleted or inline."""
        division.loaded[name] = value
        if name in division.deleted:
            # From now on the deletion shows as "loaded, but not in this dict"; see `deleted_names`.
            division.deleted.remove(name)
        elif name not in self:  # An inline value is newer than the one in the part.
            super().__setitem__(name, value)
            self._unloaded_count -= 1

    def _load_all(self, division: Division) -> None:
        parts = division.parts.names
        if division.blocks_loop and len(parts) > PARTS_AT_ONCE_MAX:
            raise MissingError(parts)  # The caller retries in a task, even if they are in memory.
        for _ in self._load_parts(division, division.part_contents(parts).values()):
            pass

    def _load_parts(self, division: Division, contents: Iterable[PartContent]) -> Generator[None]:
        """Load the `contents` of all parts, and yield after each one."""
        for content in contents:
            names = content.keys()
            # If no element of this part is inline, deleted or loaded, add all of them in bulk.
            # An element that was loaded and then deleted is only in `loaded`.
            if all(map(names.isdisjoint, (self.keys(), division.deleted, division.loaded.keys()))):
                self.update(content)
                division.loaded.update(content)
                self._unloaded_count -= len(content)
            else:
                for name in [name for name in names if name not in division.loaded]:
                    self._load_one(division, name, content[name])
            yield
        division.is_fully_loaded = True
        self._unloaded_count = 0

    def verify_count(self) -> None:
        """Load all elements, which corrects the count, if it says that the parts have no more.

        Releases up to 0.8.0 could store too low a count. A key that only seems to be empty must not
        be deleted.
        """
        if self._unloaded_count <= 0:
            self.load()

    def peek(
        self, elements: Iterable[bytes], other: Elements[V] | None = None
    ) -> dict[bytes, V | None]:
        """Return the values of the named `elements`, without adding them to this dict.

        The value is None for an element that does not exist. `other` is another version of this
        key; if it has the same parts, what it has loaded from them is not looked up again.
        """
        found: dict[bytes, V | None] = {name: self.get(name) for name in elements}
        division = self.division
        if division is not None:
            # Only elements that are not inline, deleted or loaded have to be read from parts.
            unread = [
                name
                for name in found
                if not (name in self or name in division.deleted or name in division.loaded)
            ]
            if other is not None and other.division is not None and other.parts == self.parts:
                known = other.division.loaded
                found.update({name: known[name] for name in unread if name in known})
                unread = [name for name in unread if name not in known]
            part_by_element = {name: division.part_of(name) for name in unread}
            contents = division.part_contents({*part_by_element.values()})
            found.update((name, contents[part].get(name)) for name, part in part_by_element.items())
        return found

    def deleted_names(self) -> set[bytes]:
        """Return the names of the elements that were deleted, although parts still have them."""
        division = self.division
        if division is None:
            return set()
        return division.deleted | (division.loaded.keys() - self.keys())

    def scan_from(self, start_hash: int) -> tuple[dict[bytes, V], int]:
        """Return one page for HSCAN and similar commands, as (elements, next hash).

        The page has the elements from the hash `start_hash` to the end of the part that covers this
        hash. The next hash is where the following part begins, or `HASH_SPACE_SIZE` after the last
        part. A key without parts is a single page.
        """
        division = self.division
        found: dict[bytes, V] = {}
        end_hash = HASH_SPACE_SIZE
        if division is not None:
            part_index = division.part_index_at(start_hash)
            (content,) = division.part_contents([division.parts.names[part_index]]).values()
            # Loaded elements are taken from this dict below, which has their current values.
            loaded_or_deleted = division.loaded.keys() | division.deleted
            found.update((name, content[name]) for name in content if name not in loaded_or_deleted)
            end_hash = [*division.parts.range_starts, HASH_SPACE_SIZE][part_index + 1]
        found.update((name, value) for name, value in self.items() if crc32(name) < end_hash)
        return {name: found[name] for name in found if crc32(name) >= start_hash}, end_hash

    def random_name(self, rng: Random) -> bytes:
        """Return the name of a random element, each with about the same probability.

        There must be at least one element.
        """
        division = self.division
        # Draw from this dict in proportion to its share of all elements.
        if division is None or rng.randrange(len(self)) < self.loaded_count:
            return rng.choice([*self])
        # Otherwise draw from a random part, until the element is neither in this dict nor deleted.
        for _ in range(DRAWS_MAX):
            part = division.parts.names[division.part_index_at(rng.randrange(HASH_SPACE_SIZE))]
            (content,) = division.part_contents([part]).values()
            name: bytes = rng.choice([*content])
            if not (name in self or name in division.deleted or name in division.loaded):
                return name
        self.load()
        return rng.choice([*self])

    # Writing -----------------------------------------------------------------------------

    def remove_in_steps(self, names: Sequence[bytes]) -> Steps[None]:
        """Load and remove the distinct elements `names`, which all exist.

        A `MissingError` can only come before the first removal.
        """
        division = self.division
        if division is not None and len(names) > ELEMENTS_AT_ONCE_MAX:
            if division.blocks_loop:
                raise MissingError(())  # The caller retries in a task.
            contents = division.part_contents(division.parts.names)
            self._begin_bulk_change()
            # Most of a set, such as a backlog of jobs, is loaded faster by whole parts.
            if 2 * len(names) > len(self) and not division.is_fully_loaded:
                yield from self._load_parts(division, contents.values())
        yield from for_each_batch(names, self.load)
        self.verify_count()
        yield from for_each_batch(names, self._remove)

    def _begin_bulk_change(self) -> None:
        """Prepare for loading and changing many elements; a subclass may have to."""

    def _remove(self, names: Iterable[bytes]) -> None:
        for name in names:
            del self[name]

    def diff_from_parts(self) -> Steps[PartsDiff[V]]:
        """Return the differences from the parts."""
        inline = dict(self)
        if self.division is None:
            return inline, []
        deleted = [*self.division.deleted]

        def compare(loaded: list[tuple[bytes, V]]) -> None:
            for name, stored_value in loaded:
                value = inline.get(name, _ABSENT)
                if value is _ABSENT:
                    deleted.append(name)
                elif value == stored_value:  # The part has it, so it need not be stored inline.
                    del inline[name]

        yield from for_each_batch(self.division.loaded.items(), compare)
        return inline, (yield from sorted_in_steps(deleted))

    def plan_parts(self, new_name: Callable[[], bytes]) -> Generator[None, None, PartRewrite]:
        """Build replacements for the parts with the most pending changes, to shrink the value.

        Nothing is stored or changed yet. The generator yields at each part, so that it can be
        paused. `new_name` returns a unique name for a new part.
        """
        inline, deleted = yield from self.diff_from_parts()
        # A key without parts is treated as having one empty part, which covers all hashes.
        division = self.division or Division(PartList([0], [b""]), lambda name: {})
        changed_by_part: dict[bytes, list[bytes]] = {}
        for batch in in_batches([*inline, *deleted]):
            yield
            for name in batch:
                changed_by_part.setdefault(division.part_of(name), []).append(name)
        if self.division is None:  # That empty part is not stored, so it must not be kept.
            parts_to_rewrite = {*changed_by_part}
        else:
            parts_to_rewrite = yield from _choose_parts_to_rewrite(changed_by_part, inline)

        # Apply the pending changes and deletions to copies of those parts.
        updated_contents: dict[bytes, dict[bytes, Any]] = {}
        for part, old_content in division.part_contents(parts_to_rewrite).items():
            content = updated_contents[part] = dict(old_content)
            for batch in in_batches(changed_by_part[part]):
                yield
                for name in batch:
                    if name in inline:
                        content[name] = inline[name]
                    else:
                        content.pop(name, None)

        # Build the new list of parts. Adjacent parts that are rewritten form a group, whose
        # elements are merged and then split again into parts of similar size.
        new_starts: list[int] = []
        new_names: list[bytes] = []
        new_contents: dict[bytes, PartContent] = {}
        group: dict[bytes, Any] = {}
        group_start = group_part_count = 0
        starts, names = division.parts
        for range_start, part, next_part in zip(starts, names, [*names[1:], None], strict=True):
            if part not in updated_contents:  # This part is kept as it is.
                new_starts.append(range_start)
                new_names.append(part)
                continue
            group_start = group_start if group else range_start
            group.update(updated_contents[part])
            group_part_count += 1
            if next_part not in updated_contents or group_part_count == MERGED_PARTS_MAX:
                for piece_start, piece in (yield from _split_by_hash(group, group_start)):
                    new_starts.append(piece_start)
                    new_names.append(new_name())
                    new_contents[new_names[-1]] = piece
                group = {}
                group_part_count = 0

        # The first range has to begin at 0, even if the parts before it have become empty.
        new_starts[:1] = [0]
        merged_elements = yield from list_in_steps(
            chain.from_iterable(changed_by_part[part] for part in parts_to_rewrite)
        )
        return PartRewrite(
            self.parts, PartList(new_starts, new_names), new_contents, merged_elements
        )

    def move_all_to(self, rewrite: PartRewrite) -> None:
        """Adopt the first parts of a key, which were planned from exactly these elements.

        Unlike `adopt_parts`, this leaves nothing loaded that would have to be compared with them.
        """
        assert self.division is None
        count = len(self)
        self.clear()
        self.attach_parts(Division(rewrite.after, rewrite.contents.get), count)

    def adopt_parts(self, rewrite: PartRewrite) -> Steps[None]:
        """Switch to the parts of `rewrite`, which the caller has stored.

        Nothing happens if the key's list of parts has changed since `plan_parts` built them.
        """
        if rewrite.before != self.parts:
            return

        # Another writer may have reset a merged element to its value in the old part. It is then
        # no longer inline, but differs from the new part, so it has to be in this dict.
        yield from for_each_batch(rewrite.merged_elements, self.load)
        merged: set[bytes] = set()
        yield from for_each_batch(rewrite.merged_elements, merged.update)

        # Work out again what is loaded and deleted, now relative to the new list of parts.
        old_division = self.division or Division(NO_PARTS, rewrite.contents.get)
        division = Division(rewrite.after, old_division.find_part)
        if old_division.is_fully_loaded or self.division is None:
            # Only the merged elements differ between the old and the new parts. Handling them in
            # bulk saves finding the part of each element.
            division.loaded = yield from dict_in_steps(
                old_division.loaded.items(), lambda name: name not in merged
            )
            new_items = chain.from_iterable(it.items() for it in rewrite.contents.values())
            yield from for_each_batch(new_items, division.loaded.update)
            division.is_fully_loaded = True
            self.division = division
            return

        def carry_over(names: list[bytes]) -> None:
            for name in names:
                # This is None if the element's part was not rewritten.
                content = rewrite.contents.get(division.part_of(name))
                if content is None and name in merged:
                    continue  # Its part has become empty, and a neighbour has taken that range.
                if content is None and name in old_division.loaded:
                    division.loaded[name] = old_division.loaded[name]
                elif content is None and name in old_division.deleted:
                    division.deleted.add(name)
                elif content is not None and name in content:
                    division.loaded[name] = content[name]

        known = {*self, *old_division.loaded, *old_division.deleted, *merged}
        yield from for_each_batch(known, carry_over)
        self.division = division


def _choose_parts_to_rewrite(
    changed_by_part: Mapping[bytes, Sequence[bytes]], inline: Mapping[bytes, object]
) -> Steps[set[bytes]]:
    """Return the parts to rewrite, so that the key's value shrinks to half of its size limit.

    Args:
        changed_by_part: the names of the added, changed and deleted elements of each part.
        inline: the values of the added and changed elements, by name.
    """
    sizes: dict[bytes, int] = {}
    for part, names in changed_by_part.items():
        sizes[part] = sum([_size_bytes(name, inline.get(name)) for name in names])
        yield
    remaining_bytes = sum(sizes.values())
    chosen: set[bytes] = set()
    for part in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if remaining_bytes <= INLINE_BYTES_MAX // 2:
            break
        chosen.add(part)
        remaining_bytes -= sizes[part]
    return chosen


def _split_by_hash[V](
    elements: Mapping[bytes, V], range_start: int
) -> Steps[list[tuple[int, dict[bytes, V]]]]:
    """Split `elements` by hash into pieces of similar size, each as (start of hash range, piece).

    The first piece's range starts at `range_start`.
    """
    sizes = yield from list_in_steps(starmap(_size_bytes, elements.items()))
    total_bytes = sum(sizes)
    piece_count = max(1, -(-total_bytes // PART_BYTES_MAX))  # The double negation rounds up.
    target_bytes = total_bytes / piece_count
    pieces: list[tuple[int, dict[bytes, V]]] = []
    piece: dict[bytes, V] = {}
    filled_bytes = 0
    previous_hash = range_start
    by_hash = yield from sorted_in_steps(zip(map(crc32, elements), elements, sizes, strict=True))
    for element_hash, name, size_bytes in consume(by_hash):
        # Elements with the same hash have to stay in one piece.
        if filled_bytes >= target_bytes and element_hash != previous_hash:
            pieces.append((range_start, piece))
            yield
            range_start = element_hash
            piece = {}
            filled_bytes = 0
        piece[name] = elements[name]
        filled_bytes += size_bytes
        previous_hash = element_hash
    if piece:
        pieces.append((range_start, piece))
    return pieces


def _size_bytes(name: bytes, value: object) -> int:
    """Estimate an element's stored size. A score, or a set member's None, counts as 8 bytes."""
    return len(name) + ELEMENT_OVERHEAD_BYTES + (len(value) if isinstance(value, bytes) else 8)
