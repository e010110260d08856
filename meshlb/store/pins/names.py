"""Interns the names of pools, backends and nodes, so that a stored pin has only their numbers.

A few names recur in millions of pins, but each deployment may bring new ones. So unused numbers are
garbage-collected by mark and sweep: `begin_collection` makes every name a candidate for removal,
`mark` and any look-up in `numbers` keep it, and `end_collection` frees the other numbers. A new
name gets the lowest free number.

On disk there is a row for each number up to the highest in use.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final, Self

from meshlb.errors import StoreError

NAMES_MAX = 65_535
"""The most names that stored pins can have at a time, because a number takes two bytes. A pin that
needs one more is forgotten."""

NAMES_VERSION_KEY: Final = b"generation"
"""The metadata key of a version that changes with each commit that frees a number.

It tells other processes to forget the names that they have cached.
"""

_FREE: Final = "(free)"
"""The placeholder for a free number."""


def name_row_key(number: int) -> bytes:
    """Return the key of the row that has the name of `number`."""
    return number.to_bytes(2, "big")


class _NumbersInUse(dict[str, int]):
    """The number of each name that was used or marked since the last collection began.

    Looking up any other name adds it, with the number that `assign` returns.
    """

    __slots__ = ("_assign",)

    def __init__(self, assign: Callable[[str], int]) -> None:
        self._assign = assign

    def __missing__(self, name: str) -> int:
        number = self[name] = self._assign(name)
        return number


class NameNumbers:
    """The number of each name in a store, or in a copy of its table.

    Attributes:
        numbers: the number of each name. Looking up a new name gives it a number, or raises
            `StoreError` if all are taken.
        has_freed_numbers: whether numbers were freed since the names were last saved.
    """

    def __init__(self, known: Iterable[str] = ()) -> None:
        """Start with `known`, the rows on disk in the order of their numbers."""
        self._names = [_FREE if name == _FREE else name for name in known]  # One shared string.
        self.numbers = _NumbersInUse(self._assign)
        self.numbers.update(
            (name, number) for number, name in enumerate(self._names) if name != _FREE
        )
        self.has_freed_numbers = False
        self._candidates: dict[str, int] = {}
        """The names, with their numbers, that the running collection has not seen in use yet."""
        self._search_start = 0
        """Where the search for a free number starts; all lower numbers are taken."""
        self._unsaved_numbers: set[int] = set()
        """The numbers whose rows on disk are out of date."""

    @classmethod
    def load(cls, stored: Iterable[tuple[bytes, bytes]]) -> Self:
        """Read what `save` has written.

        Raises:
            UnicodeDecodeError: the names are damaged.
        """
        return cls(name.decode() for _, name in stored)

    def __getitem__(self, number: int) -> str:
        """Return the name of a number; raise IndexError if it is above all that are in use."""
        return self._names[number]

    def find(self, name: str) -> int | None:
        """Return the number of `name`, or None; unlike `numbers`, this does not count as a use."""
        return self.numbers.get(name, self._candidates.get(name))

    def names_from(self, number: int, limit: int) -> list[str]:
        """Return at most `limit` names, beginning with that of `number`."""
        return self._names[number : number + limit]

    def _assign(self, name: str) -> int:
        """Return the number of a name that `numbers` lacks: its old one, or the lowest free one."""
        if name in self._candidates:
            return self._candidates.pop(name)
        try:
            number = self._names.index(_FREE, self._search_start)
        except ValueError:  # There is no gap, so the list grows.
            number = self._search_start = len(self._names)
        if number >= NAMES_MAX:
            raise StoreError(f"pins use {NAMES_MAX} names of pools, backends and nodes, the limit")
        self._names[number : number + 1] = [name]  # This also appends, at the end of the list.
        self._search_start = number + 1
        self._unsaved_numbers.add(number)
        return number

    # Collecting --------------------------------------------------------------------------

    def begin_collection(self) -> None:
        """Consider every name unused, until it is marked or used."""
        self._candidates.update(self.numbers)
        self.numbers.clear()

    def mark(self, numbers: Iterable[int]) -> None:
        """Keep the names of `numbers`; those without a name are ignored."""
        for number in numbers:
            if number < len(self._names) and (name := self._names[number]) in self._candidates:
                self.numbers[name] = self._candidates.pop(name)

    @property
    def unmarked_count(self) -> int:
        """How many numbers `end_collection` would free."""
        return len(self._candidates)

    def end_collection(self) -> None:
        """Free the numbers that were neither marked nor used since `begin_collection`."""
        for number in self._candidates.values():
            self._names[number] = _FREE
            self._unsaved_numbers.add(number)
            self._search_start = 0
            self.has_freed_numbers = True
        self._candidates.clear()

        # Free numbers at the end need no placeholder, so `save` deletes their rows.
        while self._names and self._names[-1] == _FREE:
            self._names.pop()
            self._unsaved_numbers.add(len(self._names))

    # Saving ------------------------------------------------------------------------------

    def save(self, transaction: Any, table: Any, meta: Any) -> None:
        """Write the changed names to `table`; call `mark_saved` once `transaction` is committed.

        A name has to be saved no later than any pin that uses its number.
        """
        for number in sorted(self._unsaved_numbers):
            if number < len(self._names):
                transaction.put(name_row_key(number), self._names[number].encode(), db=table)
            else:
                transaction.delete(name_row_key(number), db=table)
        if self.has_freed_numbers:
            transaction.put(NAMES_VERSION_KEY, b"%d" % transaction.id(), db=meta)

    def unsaved_rows(self) -> dict[bytes, bytes]:
        """Return the rows of the new names, for a commit to the journal in place of `save`.

        Do not use this while `has_freed_numbers` is set, because only `save` records freed numbers.
        """
        if not self._unsaved_numbers:
            return {}
        return {
            name_row_key(number): self._names[number].encode() for number in self._unsaved_numbers
        }

    def mark_saved(self) -> None:
        """Note that all names are on disk."""
        self._unsaved_numbers.clear()
        self.has_freed_numbers = False
