"""What users of a node's machine may do there, where its admin API has no token."""

import os
import subprocess

import pytest

from tests.peers.conftest import StartNode
from tests.peers.harness.backends import tool
from tests.peers.harness.mesh import Node

STRANGER = 54_321

ORDERS = (
    ("GET", "/v1/status"),
    ("GET", "/v1/pins"),
    ("GET", "/v1/keys"),
    ("POST", "/v1/keys"),
    ("PUT", "/v1/configuration"),
    ("PUT", "/v1/pools/app/state"),
    ("DELETE", "/v1/pins?pool=app&key=a"),
    ("POST", "/v1/reload"),
    ("POST", "/v1/upgrade"),
    ("POST", "/v1/leave"),
)


def as_stranger(node: Node, *requests: tuple[str, str]) -> list[str]:
    """The statuses that another user gets, all by one connection."""
    argv = [tool("curl"), "--silent", "--output", "/dev/null"]
    for method, path in requests:
        url = f"http://127.0.0.1:{node.admin_port}{path}"
        argv += ["--write-out", "%{http_code} ", "--request", method, url, "--next", "--silent"]
        argv += ["--output", "/dev/null"]
    done = subprocess.run(
        argv[:-4], capture_output=True, text=True, timeout=60, user=STRANGER, extra_groups=[]
    )
    return done.stdout.split()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can be another user")
def test_other_users_watch_a_node_and_steer_nothing(start_node: StartNode) -> None:
    node = start_node(nginx=1)
    assert as_stranger(node, ("GET", "/metrics"), ("GET", "/readyz")) == ["200", "200"]
    assert as_stranger(node, ("GET", "/metrics"), *ORDERS) == ["200", *["403"] * len(ORDERS)]
    assert node.is_ready
