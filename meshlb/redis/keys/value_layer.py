"""A base class for wrappers of `SharedValues`, which delegates what they do not override."""

from collections.abc import Callable
from typing import Generic, TypeVar

from meshlb.core.consensus.value import SharedValues

Below = TypeVar("Below", bound=SharedValues)


class ValueLayer(SharedValues, Generic[Below]):
    """Base class of `Commits` and `TransactionSnapshot`."""

    def __init__(self, values: Below) -> None:
        self._values = values
        self.clock_ms = values.clock_ms

    @property
    def on_stored(self) -> Callable[[bytes], None]:
        """See `SharedValues`."""
        return self._values.on_stored

    @on_stored.setter
    def on_stored(self, listener: Callable[[bytes], None]) -> None:
        self._values.on_stored = listener

    @property
    def on_expired(self) -> Callable[[bytes], None]:
        """See `SharedValues`."""
        return self._values.on_expired

    @on_expired.setter
    def on_expired(self, listener: Callable[[bytes], None]) -> None:
        self._values.on_expired = listener

    @property
    def size_bytes(self) -> int:
        """See `SharedValues`."""
        return self._values.size_bytes

    @property
    def room_bytes(self) -> int:
        """See `SharedValues`."""
        return self._values.room_bytes

    @property
    def may_divide(self) -> bool:
        """See `SharedValues`."""
        return self._values.may_divide

    def delete_hidden(self, key: bytes) -> None:
        """See `SharedValues`."""
        self._values.delete_hidden(key)

    @property
    def is_final(self) -> bool:
        """See `SharedValues`."""
        return self._values.is_final
