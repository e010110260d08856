"""A base class for wrappers of `SharedValues`, the cluster's replicated key-value store."""

from collections.abc import Callable, Sequence

from meshlb.core.consensus.value import SharedValues, Standing, Value, VersionedAnswer


class ValueLayer[Wrapped: SharedValues](SharedValues):
    """Wraps a `SharedValues`, and forwards its notifications and status to the wrapped object.

    The subclasses, `Commits` and `TransactionSnapshot`, implement reading and changing keys.
    """

    def __init__(self, values: Wrapped) -> None:
        self._values = values
        self.clock_ms = values.clock_ms
        self.on_stored = values.on_stored
        self.on_expired = values.on_expired

    @property
    def size_bytes(self) -> int:
        """The size of all values and their keys, as far as this node knows them."""
        return self._values.size_bytes

    @property
    def room_bytes(self) -> int:
        """The quota for `size_bytes`; beyond it, writes are refused."""
        return self._values.room_bytes

    @property
    def value_bytes_max(self) -> int:
        """The limit on the size of one value."""
        return self._values.value_bytes_max

    def delete_hidden(self, key: bytes) -> None:
        """Permanently delete the value of `key` if it is hidden because it seems expired.

        Until the cluster's clock is set, such a value could come back.
        """
        self._values.delete_hidden(key)

    @property
    def standing(self) -> Standing:
        """Which other members share this node's view of the values at present."""
        return self._values.standing

    async def peek_with_peers(self, key: bytes) -> Sequence[Value] | None:
        """Return the values of `key` on which this node or a connected voter may still build."""
        return await self._values.peek_with_peers(key)

    def fetch_soon(
        self, key: bytes, on_done: Callable[[VersionedAnswer[Value | None] | Exception], None]
    ) -> None:
        """Read the stored value of `key`, which this layer has neither resolved nor changed."""
        self._values.fetch_soon(key, on_done)

    def peek(self, key: bytes) -> Sequence[Value]:
        """Return the values that `key` may have according to this node's own record."""
        return self._values.peek(key)

    def peek_marked(self, keys: Sequence[bytes], marker: bytes) -> dict[bytes, Value]:
        """Return the stored values of `keys` that have no expiry and begin with `marker`."""
        return self._values.peek_marked(keys, marker)

    def may_be_superseded(self, key: bytes) -> bool:
        """Return whether an absent voter may yet undo the last change of `key`."""
        return self._values.may_be_superseded(key)
