"""One port that leads each new connection to the next node, as a name in DNS round robin would.

Clients resume a TLS session only at the name and port where it began, so they need this to resume
one at another node.
"""

import contextlib
import itertools
import socket
import socketserver
import threading
from collections.abc import Iterator, Sequence

from tests.descriptors import readable
from tests.peers.harness.mesh import Node


class RoundRobin(socketserver.ThreadingTCPServer):
    """Passes bytes on unchanged."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.port = self.server_address[1]
        self._nodes = itertools.cycle(nodes)
        self._clients: list[socket.socket] = []

    def finish_request(self, client: socket.socket, _address: object) -> None:
        self._clients.append(client)
        with socket.create_connection(next(self._nodes).door) as node, contextlib.suppress(OSError):
            while True:
                source = readable([client, node])[0]
                if not (piece := source.recv(65_536)):
                    return
                (node if source is client else client).sendall(piece)

    def disconnect_clients(self) -> None:
        """End all connections."""
        while self._clients:
            with contextlib.suppress(OSError):
                self._clients.pop().shutdown(socket.SHUT_RDWR)


@contextlib.contextmanager
def round_robin(nodes: Sequence[Node]) -> Iterator[RoundRobin]:
    """Serve such a port for the duration of the block."""
    with RoundRobin(nodes) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
            server.disconnect_clients()
