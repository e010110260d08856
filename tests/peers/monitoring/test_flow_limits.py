"""A node that evicts UDP flows names the limit that makes it do so."""

import itertools
import resource
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from tests.peers.conftest import StartNode
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port

OPEN_FILES = 800
"""A listener's flows may take a quarter of these, and those of all listeners a half."""


@pytest.fixture
def collector() -> Iterator[int]:
    """The port of a backend that never answers."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        yield sock.getsockname()[1]


def tables(ports: list[int], collector: int, option: str) -> str:
    listeners = "".join(
        f'[[listener]]\nname = "logs{number}"\nbind = "127.0.0.1:{port}"\nprotocol = "udp"\n'
        f'pool = "logs"\n{option}\n'
        for number, port in enumerate(ports)
    )
    return f"""{listeners}[pool.logs]
health = {{ protocol = "udp" }}
backend = [{{ name = "s1", address = "127.0.0.1:{collector}" }}]
"""


def limit_findings(node: Node) -> list[dict[str, Any]]:
    return [each for each in node.status()["findings"] if each["kind"].startswith("limits_")]


@pytest.mark.parametrize(
    ("listeners", "option", "limit", "remedy"),
    [
        (1, "max_connections = 20", "20 max_connections of listener logs0", "`max_connections`"),
        (1, "", "200 UDP flows of listener logs0", "the limit on open files"),
        (4, "", "400 UDP flows of all listeners", "the limit on open files"),
    ],
    ids=["option", "open-files", "all-listeners"],
)
def test_the_status_names_the_limit_that_ends_flows(
    start_node: StartNode, collector: int, listeners: int, option: str, limit: str, remedy: str
) -> None:
    ports = [free_port() for _ in range(listeners)]
    node = start_node(tables=lambda _: tables(ports, collector, option))
    resource.prlimit(node.pid, resource.RLIMIT_NOFILE, (OPEN_FILES, OPEN_FILES))
    assert meshlb(node, "reload").returncode == 0
    assert limit_findings(node) == []
    targets = itertools.cycle(ports)

    def has_named_a_limit() -> bool:
        for port in itertools.islice(targets, 100):
            with socket.socket(type=socket.SOCK_DGRAM) as sender:
                sender.sendto(b"line", ("127.0.0.1", port))
        return any(each["kind"] == "limits_reached" for each in limit_findings(node))

    wait_until(has_named_a_limit, "the status names a limit")
    (finding,) = limit_findings(node)
    assert finding["text"] == f"A limit is reached: {limit}"
    assert f"raise {remedy}" in finding["detail"]
    assert "limit reached" in node.output()
