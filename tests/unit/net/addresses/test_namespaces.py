import subprocess
import sys

import pytest

from meshlb.net.addresses.namespaces import enter, ip
from tests.peers.harness.backends import require
from tests.peers.harness.network import spare_network

ISOLATED = """
import os, socket, sys
from meshlb.net.addresses.namespaces import NetworkNamespace, ip, isolate
before = os.readlink("/proc/self/ns/net")
try:
    isolate()
except OSError as error:
    sys.exit(f"no namespaces here: {error}")
assert os.readlink("/proc/self/ns/net") != before, "the process has kept its network"
beside = NetworkNamespace()
ip("link add here type veth peer name there netns " + beside.path)
print(*(name for _, name in socket.if_nameindex()))
with beside.entered():
    print(*(name for _, name in socket.if_nameindex()))
"""


def test_an_isolated_process_has_a_network_of_its_own_and_can_make_others() -> None:
    require("ip")
    command = [sys.executable, "-c", ISOLATED]
    with spare_network():
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    if done.stderr.startswith("no namespaces here"):
        pytest.skip(done.stderr.strip())
    assert done.returncode == 0, done.stderr
    here, there = done.stdout.splitlines()
    assert here.split() == ["lo", "here"]
    assert there.split() == ["lo", "there"]


def test_entering_a_file_that_is_not_a_namespace_fails() -> None:
    with open("/dev/null") as nothing, pytest.raises(OSError, match="Invalid argument"):
        enter(nothing.fileno())


def test_a_command_that_fails_says_why() -> None:
    with pytest.raises(OSError, match="ip: "):
        ip("nonsense of a test")
