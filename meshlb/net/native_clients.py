"""Python's handle on native clients: those that exist only as structs in the C fast path.

The fast path is the event loop in C, which serves clients without calling Python. Python can count
these clients, or take them over. The structs are in `proxy/native/clients/clients.h`.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from meshlb.net.containment import Abortable


class NativeClient(Abortable, Protocol):
    """A connection, UDP flow or tunnel in the C code. Its methods do nothing once it has ended."""

    @property
    def began_at(self) -> float:
        """The time at which the client arrived, on the reactor's clock."""
        ...

    def to_python(self) -> Any:
        """Move the client to Python, if it is still in C. For a tunnel, return its `Tunnel`."""
        ...


def take_from_c(clients: Sequence[NativeClient]) -> None:
    """Move all `clients` from the C code to Python, which empties the sequence."""
    for client in list(clients):
        client.to_python()
