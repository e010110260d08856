"""The elements of a hash, set or sorted set, which may be many more than fit into one value.

A key with few elements has them all in its value. Once they take more than `OWN_BYTES_MAX`, most of
them move to *parts*: separate values that are never changed. The value of the key then has the list
of its parts, and the differences from them. So a change reads one part and writes little, however
many elements there are. Each part has a range of *places*, which are hashes of elements.

Suppose a part has `a=1, b=2`. After `HSET key a 5` and `HDEL key b` the part is unchanged, and the
key's value has `a=5` as its *own* element, and `b` as *gone*. When such differences grow too large,
`plan_parts` merges them into new parts; the caller stores these, and calls `adopt_parts`.
"""

from bisect import bisect_right
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from random import Random
from typing import Any, Final, Generic, NamedTuple, Self, TypeAlias, TypeVar
from zlib import crc32

OWN_BYTES_MAX: Final = 16 * 1024
"""Size of the elements in the value itself: each change sends all of them to the other members.

Beyond it they move to parts.
"""

PART_BYTES_MAX: Final = 16 * 1024
"""Size of the elements in one part: a change of one element reads all of them.

A single element may be larger.
"""

PARTS_MAX: Final = 4_096
"""Parts of one key: their list is written with each change. A change that needs more is refused."""

PART_BYTES_LISTED: Final = 16
"""Size of a part's entry in that list."""

PARTS_AT_ONCE_MAX: Final = 16
"""The most parts that are processed in one go; work on more is split into time slices."""

PARTS_JOINED_MAX: Final = 16
"""Parts whose elements are sorted together when new parts are made of them."""

PLACES: Final = 2**32
"""Number of possible hashes."""

DRAWS_MAX: Final = 1_000
"""Random draws from parts to find an element that still exists.

After that, all elements are loaded.
"""

ELEMENT_BYTES: Final = 4
"""Approximate overhead of an element, in addition to its text."""

V = TypeVar("V")
Content: TypeAlias = Mapping[Any, Any]
"""The content of a part: elements, or the items of a list by their numbers."""

Find: TypeAlias = Callable[[bytes], Content | None]
"""Returns the content of the part with a name, or None if it is not loaded."""

_ABSENT: Final = object()


class PartList(NamedTuple):
    """The parts of a key, in the order of their places."""

    firsts: Sequence[int]
    """The lowest CRC-32 of each part, starting with 0: `[0, 2**31]` stands for two equal ranges."""
    names: Sequence[bytes]


UNDIVIDED: Final = PartList((), ())


class MissingError(Exception):
    """A command needs parts that are not loaded, or long work; it has changed nothing yet."""

    def __init__(
        self,
        parts: Sequence[bytes],
        others: Iterable[bytes] = (),
        work: Generator[None, None, None] | None = None,
    ) -> None:
        """`parts` names the missing parts; `others` names all of the key's, for prefetching.

        If `work` is given, the caller runs it in time slices instead of fetching parts.
        """
        super().__init__()
        self.parts = parts
        self.others = others
        self.work = work


def contents_of(
    parts: Iterable[bytes], find: Find, others: Sequence[bytes]
) -> dict[bytes, Content]:
    """Return the contents of the parts with these names; `others` are all parts of the key.

    Raises:
        MissingError: some of them are not loaded.
    """
    found = {part: find(part) for part in parts}
    if missing := [part for part, content in found.items() if content is None]:
        raise MissingError(missing, others)
    return {part: content for part, content in found.items() if content is not None}


class Rewriting(NamedTuple):
    """New parts that replace others once they are stored."""

    before: PartList
    """All parts of the key, as they must be before the change."""
    after: PartList
    """All parts of the key after the change."""
    contents: Mapping[bytes, Content]
    """Contents of the new parts, by their names."""
    settled: Sequence[bytes]
    """The elements whose pending changes or deletions have been merged into the new parts."""


class Division:
    """How elements are divided among parts."""

    __slots__ = ("blocks_loop", "find", "gone", "is_whole", "loaded", "parts")

    def __init__(self, parts: PartList, find: Find, gone: Iterable[bytes] = ()) -> None:
        """`gone` are elements that were deleted, although parts still have them."""
        self.parts = parts
        self.find = find
        self.gone = set(gone)
        self.loaded: dict[bytes, Any] = {}
        """The elements loaded from parts so far, with the values that are stored there."""
        self.is_whole = False
        """Whether all elements were loaded."""
        self.blocks_loop = False
        """Whether the caller blocks the event loop, so that loading many parts has to wait."""

    def part_of(self, element: bytes) -> bytes:
        """Return the name of the only part that may have `element`."""
        return self.parts.names[self.number_at(crc32(element))]

    def number_at(self, place: int) -> int:
        """Return the index of the part whose range contains the hash `place`."""
        return bisect_right(self.parts.firsts, place) - 1

    def contents(self, parts: Iterable[bytes]) -> dict[bytes, Content]:
        """Return the contents of the parts with these names."""
        return contents_of(parts, self.find, self.parts.names)


class Elements(dict[bytes, V], Generic[V]):
    """Elements by their names. Some may be in parts that are not loaded; the length counts all.

    Elements have to be loaded with `load` before they are used. An operation that needs parts which
    are not loaded raises a `MissingError`, and changes nothing.
    """

    division: Division | None = None
    """None if the value of the key has all elements."""
    _elsewhere = 0
    """Number of elements that are only in parts."""

    def __len__(self) -> int:
        return super().__len__() + self._elsewhere

    @property
    def count_here(self) -> int:
        """Number of elements that were loaded, or are in the value of the key."""
        return super().__len__()

    def contents(self, parts: Iterable[bytes]) -> dict[bytes, Content]:
        """Return the contents of the parts with these names."""
        return {} if self.division is None else self.division.contents(parts)

    @property
    def parts(self) -> PartList:
        """The parts that have the elements which are not in the value of the key."""
        return UNDIVIDED if self.division is None else self.division.parts

    def divide(self, division: Division, count: int) -> Self:
        """Treat these elements as differences from parts; `count` is the number of all elements."""
        self.division, self._elsewhere = division, count - super().__len__()
        return self

    def undivided(self) -> Self:
        """Return the loaded elements without parts, for another key."""
        return type(self)(self)

    def copied(self) -> Self:
        """Return a copy that can be changed independently."""
        copy = type(self)(self)
        if self.division is not None:
            division = self.division
            copy.division = Division(division.parts, division.find, division.gone)
            copy.division.loaded = dict(division.loaded)
            copy.division.is_whole = division.is_whole
            copy.division.blocks_loop = division.blocks_loop
            copy._elsewhere = self._elsewhere
        return copy

    # Reading -----------------------------------------------------------------------------

    def load(self, elements: Iterable[bytes] | None = None) -> None:
        """Load these elements, as far as they exist; without an argument, load all."""
        division = self.division
        if division is None or division.is_whole:
            return
        if elements is None:
            self._load_all(division)
            return
        places = {name: division.part_of(name) for name in elements if name not in division.loaded}
        contents = division.contents(set(places.values()))
        for name, part in places.items():
            if name in contents[part]:
                self._load_one(division, name, contents[part][name])

    def _load_one(self, division: Division, name: bytes, value: V) -> None:
        division.loaded[name] = value
        if name in division.gone:
            # From now on the deletion shows as "loaded, but not in this dict"; see `removed`.
            division.gone.remove(name)
        elif name not in self:
            super().__setitem__(name, value)
            self._elsewhere -= 1

    def _load_all(self, division: Division) -> None:
        parts = division.parts.names
        if division.blocks_loop and len(parts) > PARTS_AT_ONCE_MAX:
            raise MissingError(parts)
        for content in division.contents(parts).values():
            names = content.keys()
            # An element that was loaded and then deleted is only in `loaded`.
            if all(map(names.isdisjoint, (self.keys(), division.gone, division.loaded.keys()))):
                self.update(content)
                division.loaded.update(content)
                self._elsewhere -= len(content)
            else:
                for name in [name for name in names if name not in division.loaded]:
                    self._load_one(division, name, content[name])
        division.is_whole = True
        self._elsewhere = 0

    def confirm_count(self) -> None:
        """Load all elements if the count says that the parts have no further ones.

        Releases up to 0.8.0 could store too low a count. The key must not be deleted for that.
        """
        if self._elsewhere <= 0:
            self.load()

    def look_up(self, elements: Iterable[bytes]) -> dict[bytes, V | None]:
        """Return the values of these elements without loading them; None for missing ones."""
        found: dict[bytes, V | None] = {name: self.get(name) for name in elements}
        division = self.division
        if division is not None:
            places = {
                name: division.part_of(name)
                for name in found
                if not (name in self or name in division.gone or name in division.loaded)
            }
            contents = division.contents({*places.values()})
            found.update((name, contents[part].get(name)) for name, part in places.items())
        return found

    def removed(self) -> set[bytes]:
        """Return the elements that were deleted, although parts still have them."""
        division = self.division
        return set() if division is None else division.gone | (division.loaded.keys() - self.keys())

    def near(self, place: int) -> tuple[dict[bytes, V], int]:
        """Return one part's elements from the hash `place` on, and the next part's first hash."""
        division = self.division
        found: dict[bytes, V] = {}
        end = PLACES
        if division is not None:
            number = division.number_at(place)
            (content,) = division.contents([division.parts.names[number]]).values()
            known = division.loaded.keys() | division.gone
            found.update((name, content[name]) for name in content if name not in known)
            end = [*division.parts.firsts, PLACES][number + 1]
        found.update((name, value) for name, value in self.items() if crc32(name) < end)
        return {name: found[name] for name in found if crc32(name) >= place}, end

    def drawn(self, chance: Random) -> bytes:
        """Return a random element, each with about the same probability; there has to be one."""
        division = self.division
        if division is None or chance.randrange(len(self)) < self.count_here:
            return chance.choice([*self])
        for _ in range(DRAWS_MAX):
            part = division.parts.names[division.number_at(chance.randrange(PLACES))]
            (content,) = division.contents([part]).values()
            name: bytes = chance.choice([*content])
            if not (name in self or name in division.gone or name in division.loaded):
                return name
        self.load()
        return chance.choice([*self])

    # Writing -----------------------------------------------------------------------------

    def differing(self) -> tuple[dict[bytes, V], list[bytes]]:
        """Return the differences from the parts: (added or changed elements, deleted names)."""
        own = dict(self)
        if self.division is None:
            return own, []
        for name, value in self.division.loaded.items():
            if own.get(name, _ABSENT) == value:
                del own[name]
        return own, sorted(self.removed())

    def plan_parts(self, new_name: Callable[[], bytes]) -> Generator[None, None, Rewriting]:
        """Build replacements for the parts with the most pending changes, to shrink the value.

        Yields after each part.
        """
        own, gone = self.differing()
        division = self.division or Division(PartList([0], [b""]), lambda name: {})
        differing: dict[bytes, list[bytes]] = {}
        for name in (*own, *gone):
            differing.setdefault(division.part_of(name), []).append(name)
        chosen = _most_differing(differing, own)
        contents: dict[bytes, dict[bytes, Any]] = {}
        for part, former in division.contents(chosen).items():
            yield
            content = contents[part] = dict(former)
            for name in differing[part]:
                if name in own:
                    content[name] = own[name]
                else:
                    content.pop(name, None)
        starts: list[int] = []
        parts: list[bytes] = []
        new: dict[bytes, Content] = {}
        run: dict[bytes, Any] = {}
        """Elements of consecutive parts that are rewritten: a few of them become one part."""
        first = run_parts = 0
        firsts, names = division.parts
        for place, part, following in zip(firsts, names, [*names[1:], None], strict=True):
            if part not in contents:
                starts.append(place)
                parts.append(part)
                continue
            first = first if run else place
            run.update(contents[part])
            run_parts += 1
            if following not in contents or run_parts == PARTS_JOINED_MAX:
                for start, piece in _pieces(run, first):
                    yield
                    starts.append(start)
                    parts.append(new_name())
                    new[parts[-1]] = piece
                run = {}
                run_parts = 0
        starts[:1] = [0]  # The parts before it may have become empty.
        settled = [name for part in chosen for name in differing[part]]
        return Rewriting(self.parts, PartList(starts, parts), new, settled)

    def adopt_parts(self, new: Rewriting) -> None:
        """Use the new parts, which are stored, unless the list of parts has changed meanwhile."""
        if new.before != self.parts:
            return
        # An element may have been changed back meanwhile, and so differ only from the new parts.
        self.load(new.settled)
        former = self.division or Division(UNDIVIDED, new.contents.get)
        division = Division(new.after, former.find)
        for name in {*self, *former.loaded, *former.gone, *new.settled}:
            content = new.contents.get(division.part_of(name))
            if content is None and name in former.loaded:
                division.loaded[name] = former.loaded[name]
            elif content is None and name in former.gone:
                division.gone.add(name)
            elif content is not None and name in content:
                division.loaded[name] = content[name]
        division.is_whole = former.is_whole or self.division is None
        self.division = division


def _most_differing(
    differing: Mapping[bytes, Sequence[bytes]], own: Mapping[bytes, object]
) -> set[bytes]:
    """Return the parts to rewrite, so that the value has room for further elements."""
    sizes = {
        part: sum([_size_bytes(name, own.get(name)) for name in names])
        for part, names in differing.items()
    }
    left_bytes = sum(sizes.values())
    chosen: set[bytes] = set()
    for part in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if left_bytes <= OWN_BYTES_MAX // 2:
            break
        chosen.add(part)
        left_bytes -= sizes[part]
    return chosen


def _pieces(elements: Mapping[bytes, V], first: int) -> Iterator[tuple[int, dict[bytes, V]]]:
    """Split `elements` by hash into pieces of similar size; yield (start of hash range, piece).

    The first piece's range starts at `first`.
    """
    sizes = {name: _size_bytes(name, value) for name, value in elements.items()}
    total = sum(sizes.values())
    piece_bytes = total / max(1, -(-total // PART_BYTES_MAX))
    piece: dict[bytes, V] = {}
    taken = 0
    last = first
    for place, name in sorted([(crc32(name), name) for name in elements]):
        # Elements with the same hash have to stay in one piece.
        if taken >= piece_bytes and place != last:
            yield first, piece
            first = place
            piece = {}
            taken = 0
        piece[name] = elements[name]
        taken += sizes[name]
        last = place
    if piece:
        yield first, piece


def _size_bytes(name: bytes, value: object) -> int:
    return len(name) + ELEMENT_BYTES + (len(value) if isinstance(value, bytes) else 8)
