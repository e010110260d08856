"""Listeners that order their certificates from Pebble, and the certificates that they show."""

import json
from collections.abc import Callable, Sequence

from tests.peers.harness.authority import Pebble, shown
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Mesh, Node

ADDRESSES = ["127.0.0.1", "127.0.0.2", "127.0.0.3"]


def address_of(node: Node) -> str:
    return f"127.0.0.{node.name.removeprefix('lb-')}"


def tables(
    pebble: Pebble, *lines: str, names: Sequence[str] = ("shop.test", "www.shop.test")
) -> Callable[[Node], str]:
    """A listener that sends everybody to TLS, and one that speaks it."""

    def write(node: Node) -> str:
        return f"""
[[listener]]
name = "plain"
bind = "{address_of(node)}:{pebble.http_port}"
routes = [{{ redirect = "https://{{host}}" }}]

[[listener]]
name = "web"
bind = "{address_of(node)}:{pebble.tls_port}"
routes = [{{ refuse = 403 }}]

[listener.tls.acme]
names = {json.dumps([*names])}
directory = "{pebble.directory}"
ca_file = "{pebble.ca}"
contact = "ops@shop.test"
accept_terms = true
{chr(10).join(lines)}
"""

    return write


def seen(mesh: Mesh, pebble: Pebble, root: str) -> set[bytes | None]:
    """What clients of all nodes see."""
    return {
        shown(address_of(node), pebble.tls_port, "shop.test", root)
        for node in mesh.nodes
        if node.is_running
    }


def wait_issued(mesh: Mesh, pebble: Pebble) -> bytes:
    """Wait until all nodes show one certificate that the authority has issued."""
    root = pebble.root()
    wait_until(
        lambda: None not in (now := seen(mesh, pebble, root)) and len(now) == 1,
        "all nodes show one certificate",
    )
    (certificate,) = seen(mesh, pebble, root)
    assert certificate is not None
    return certificate
