"""A node that is starting or stopping refuses an upgrade, and says which of the two it is."""

import signal
import socket
from contextlib import suppress

from tests.peers.conftest import StartMesh, StartNode
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Node


def refusal_of(node: Node) -> str:
    """Return the answer to a request to upgrade; empty while the admin port is closed."""
    with suppress(OSError):
        return str(node.ask("/v1/upgrade", method="POST", body={})[1])
    return ""


def test_a_node_that_waits_for_a_member_says_that_it_is_starting(start_mesh: StartMesh) -> None:
    node, member = start_mesh(size=2, echo=1).nodes
    member.signal(signal.SIGSTOP)
    try:
        node.kill()
        node.start()
        wait_until(lambda: "is still starting; try again" in refusal_of(node), "it refuses")
    finally:
        member.signal(signal.SIGCONT)


def test_a_node_that_drains_its_clients_says_that_it_is_stopping(start_node: StartNode) -> None:
    node = start_node(echo=1)
    with socket.create_connection(node.door) as client:
        # The unfinished upload keeps the node draining.
        client.sendall(b"POST / HTTP/1.1\r\nHost: shop\r\nContent-Length: 9\r\n\r\n1")
        node.signal(signal.SIGTERM)
        wait_until(lambda: "this node is shutting down" in node.output(), "it drains")
        assert "the node is stopping; start it again" in refusal_of(node)
