"""Python's handle on clients that the C fast path serves ("owns") as plain structs.

Python can count them, or take them over. See `proxy/native/clients/clients.h` and decision 76.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from meshlb.net.containment import Abortable


class NativeClient(Abortable, Protocol):
    """A connection, UDP flow or tunnel in the C code. Its methods do nothing once it has ended."""

    @property
    def began_at(self) -> float:
        """When it began, on the reactor's clock."""
        ...

    def to_python(self) -> Any:
        """Move it to Python, unless that has been done; return the `Tunnel`, if it is one."""
        ...


def take_from_c(clients: Sequence[NativeClient]) -> None:
    """Move all `clients` from the C code to Python, which empties the sequence."""
    for client in list(clients):
        client.to_python()
