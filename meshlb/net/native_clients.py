"""Python's handle on native clients: those that exist only as structs in the C fast path.

Python can count them, or take them over. See `proxy/native/clients/clients.h` and decision 76 in
docs/adr/.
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
