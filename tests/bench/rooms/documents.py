"""Documents that a server holds in memory, and saves to a common store with a delay."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

SAVE_S = 2.0
"""The time from a document's first unsaved edit to its save."""

Store = dict[str, frozenset[bytes]]
"""The saved edits of each document. The last save wins."""


class Documents:
    """The copies of one server. It drops a copy that is saved and has no editors."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._copies: dict[str, set[bytes]] = {}
        self._editors: Counter[str] = Counter()
        self._saves: dict[str, asyncio.TimerHandle] = {}

    @contextmanager
    def opened(self, name: str) -> Iterator[None]:
        self._copies.setdefault(name, set(self._store.get(name, ())))
        self._editors[name] += 1
        try:
            yield
        finally:
            self._editors[name] -= 1
            self._drop_if_unused(name)

    def edit(self, name: str, edit: bytes) -> None:
        self._copies[name].add(edit)
        if name not in self._saves:
            self._saves[name] = asyncio.get_running_loop().call_later(SAVE_S, self._save, name)

    def cancel_saves(self) -> None:
        for name in [*self._saves]:
            self._saves.pop(name).cancel()
            self._drop_if_unused(name)

    def _save(self, name: str) -> None:
        del self._saves[name]
        self._store[name] = frozenset(self._copies[name])
        self._drop_if_unused(name)

    def _drop_if_unused(self, name: str) -> None:
        if not self._editors[name] and name not in self._saves:
            del self._copies[name]
