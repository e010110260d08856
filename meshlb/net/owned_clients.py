"""How Python sees the clients that the C code owns: it can count them, and ask for their objects.

`proxy/native/owned/clients.h` implements this (decision 76). Must not know protocols.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from meshlb.net.deadlines import Abortable


class OwnedClient(Abortable, Protocol):
    """A connection, flow or tunnel without objects. Its methods do nothing after its end."""

    @property
    def began_at(self) -> float:
        """When it began, on the reactor's clock."""
        ...

    def to_python(self) -> Any:
        """Make its objects, unless that has been done; return the `Tunnel`, if it is one."""
        ...


def take_from_c(clients: Sequence[OwnedClient]) -> None:
    """Make the objects of all `clients`, which is empty afterwards."""
    for client in list(clients):
        client.to_python()
