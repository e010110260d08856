"""Dependency tracking for incremental translation, such as which Ingresses use which Secrets."""

from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from typing import Generic, TypeVar

from meshlb.config.schema.sites import patched

K = TypeVar("K", bound=Hashable)
V = TypeVar("V", bound=Hashable)
T = TypeVar("T")


class Relation(Generic[K, V]):
    """A relation between keys and values that can be read from both sides."""

    def __init__(self) -> None:
        self.values: dict[K, Collection[V]] = {}
        self.keys: dict[V, set[K]] = {}

    def relate(self, key: K, values: Collection[V]) -> set[V]:
        """Replace the values of `key`, and return the union of its old and new values."""
        before = self.values.pop(key, ())
        for value in before:
            self.keys[value].discard(key)
            if not self.keys[value]:
                del self.keys[value]
        if values:
            self.values[key] = values
        for value in values:
            self.keys.setdefault(value, set()).add(key)
        return {*before, *values}

    def keys_of(self, values: Iterable[V]) -> Iterator[K]:
        """Yield the keys that have one of `values`."""
        return (key for value in values for key in self.keys.get(value, ()))


def updated(old: Mapping[K, T], wanted: Mapping[K, T | None]) -> Mapping[K, T]:
    """Return `old` with `wanted` applied; None deletes a key, and equal values keep identity."""
    changes = {key: each for key, each in wanted.items() if old.get(key) != each}
    return patched(old, changes) if changes else old
