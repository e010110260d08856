"""Dependency tracking for incremental translation, such as which Ingresses use which Secrets."""

from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping

from meshlb.config.schema.sites import apply_diff


class Relation[K: Hashable, V: Hashable]:
    """A many-to-many relation between keys and values, indexed in both directions.

    Attributes:
        values_by_key: maps each key to its values.
        keys_by_value: maps each value to the keys that have it.
    """

    def __init__(self) -> None:
        self.values_by_key: dict[K, Collection[V]] = {}
        self.keys_by_value: dict[V, set[K]] = {}

    def relate(self, key: K, values: Collection[V]) -> set[V]:
        """Replace the values of `key`, and return the union of its old and new values."""
        old_values = self.values_by_key.pop(key, ())
        for value in old_values:
            self.keys_by_value[value].discard(key)
            if not self.keys_by_value[value]:
                del self.keys_by_value[value]
        if values:
            self.values_by_key[key] = values
        for value in values:
            self.keys_by_value.setdefault(value, set()).add(key)
        return {*old_values, *values}

    def keys_of(self, values: Iterable[V]) -> Iterator[K]:
        """Yield the keys that have one of `values`."""
        return (key for value in values for key in self.keys_by_value.get(value, ()))


def updated[K: Hashable, T](old: Mapping[K, T], updates: Mapping[K, T | None]) -> Mapping[K, T]:
    """Return a copy of `old` with `updates` applied, where None deletes a key.

    A value that equals its update keeps its identity. If nothing changes, `old` itself is returned.
    """
    changes = {key: value for key, value in updates.items() if old.get(key) != value}
    return apply_diff(old, changes) if changes else old
