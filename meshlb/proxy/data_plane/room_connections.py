"""Finds the connections of rooms in one process, and closes them when a room has to move.

All clients of a room must be at the same backend.
"""

from collections.abc import Iterable
from typing import Any

from meshlb.net.reactor import Reactor
from meshlb.proxy.admission.client_register import ClientRegister
from meshlb.proxy.context.pins_during_upgrade import PinsDuringUpgrade
from meshlb.proxy.exchange.exchange import Exchange
from meshlb.proxy.exchange.streams.room_streams import (
    end_after_room_move,
    register_existing_streams,
)
from meshlb.tunnel.backend_closing import BackendClosing
from meshlb.tunnel.registry import as_python_tunnel
from meshlb.tunnel.room_census import RoomCensus
from meshlb.tunnel.room_register import RoomBackend


class RoomConnections:
    """The tunnels and event streams of a data plane that belong to rooms.

    Attributes:
        census: scans the tunnels periodically, or at once after `expedite`. It finds those whose
            backend differs from the one in the stick table, and registers the tunnels of a sticky
            rule that has become `shared`.
    """

    def __init__(
        self,
        reactor: Reactor,
        clients: ClientRegister,
        table: PinsDuringUpgrade,
        backend_closing: BackendClosing,
    ) -> None:
        self._reactor = reactor
        self._clients = clients
        self._backend_closing = backend_closing
        self.census = RoomCensus(clients.tunnels, table, table.now)

    def register_open_connections(self) -> None:
        """Register open connections with their rooms, after a sticky rule has become `shared`."""
        # The census registers the tunnels; the event streams are registered here, in batches.
        self.census.expedite()
        self._reactor.for_each_in_batches(self._clients.busy_clients(), register_existing_streams)

    def close_rooms(self, room_backends: Iterable[RoomBackend]) -> None:
        """End the tunnels and streams of these rooms and backends, so that clients reconnect.

        A `RoomBackend` is a room together with a backend at which it has connections.
        """
        rooms = self._clients.tunnels.rooms

        def close_connection(connection: Any) -> None:
            if isinstance(connection, Exchange):  # An HTTP request with its response.
                # Check again, since the exchange may have been reused for the client's next
                # request.
                if rooms.backend_of.get(connection) in to_close:
                    end_after_room_move(connection)
            elif (tunnel := as_python_tunnel(connection)) is not None:  # Take it from the C code.
                self._backend_closing.close_quickly(tunnel)

        to_close = set(room_backends)
        connections: list[Any] = [
            connection_of_room
            for room_backend in to_close
            for connection_of_room in rooms.connections_at(room_backend)
        ]
        self._reactor.update_time()
        self._reactor.for_each_in_batches(connections, close_connection)
