"""What a small process does once the one that it waits for has ended."""

import os
import signal
import socket
import subprocess
import sys
import time
from ipaddress import ip_interface
from pathlib import Path

import pytest

from meshlb.net.addresses.interfaces import Interfaces, removal_request
from meshlb.net.crash_cleanup import INSTRUCTIONS_BYTES_MAX, CrashCleanup
from tests.peers.harness.child import wait_until
from tests.peers.harness.network import Network

ADDRESS = ip_interface("10.77.0.101/24")
SILENCE_S = 0.5

TESTATOR = """
import os, sys, time
from meshlb.net.crash_cleanup import CrashCleanup
will = CrashCleanup(os.open("/dev/stderr", os.O_WRONLY))
will.write([], b"earlier", eval(sys.argv[1]), b"earlier")
will.write(eval(sys.argv[2]), b"farewell", eval(sys.argv[1]), b"what is left")
if len(sys.argv) > 3:
    will.revoke()
print("written", flush=True)
time.sleep(600)
"""


def killed(*words: object) -> bytes:
    """A process writes its will, and is killed; returns what the next one finds."""
    argv = [sys.executable, "-c", TESTATOR, *map(repr, words)]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as testator:
        assert testator.stdout is not None
        testator.stdout.readline()
        testator.send_signal(signal.SIGKILL)
        assert testator.stderr is not None
        return testator.stderr.read()


@pytest.fixture
def member():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        yield sock


def place_of(member: socket.socket) -> tuple[int, tuple[str, int]]:
    return int(member.family), member.getsockname()


def test_others_hear_of_the_end_of_a_killed_process(member):
    assert killed([place_of(member)], []) == b"what is left"
    member.settimeout(60.0)
    assert member.recv(99) == b"farewell"


def test_the_helper_survives_a_kill_of_the_whole_process_group(member):
    argv = [sys.executable, "-c", TESTATOR, repr([place_of(member)]), "[]"]
    with subprocess.Popen(
        argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, process_group=0
    ) as testator:
        testator.stdout.readline()
        os.killpg(testator.pid, signal.SIGKILL)
        assert testator.stderr.read() == b"what is left"


@pytest.mark.parametrize("stop", [signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU])
def test_no_signal_of_a_terminal_can_stop_the_helper(stop: signal.Signals):
    cleanup = CrashCleanup(None)
    cleanup.write([], b"", [], b"")
    try:
        status = Path(f"/proc/{cleanup._helper_pid}/status").read_text()
    finally:
        cleanup.revoke()
    blocked = int(status.partition("SigBlk:")[2].split()[0], 16)
    assert blocked >> (stop - 1) & 1


def assert_nothing_arrives(member: socket.socket) -> None:
    member.settimeout(SILENCE_S)
    with pytest.raises(TimeoutError):
        member.recv(99)


def test_revoked_cleanup_sends_nothing_when_the_process_is_killed(member):
    assert killed([place_of(member)], [], "revoke") == b""
    assert_nothing_arrives(member)


def test_an_address_goes_before_others_hear_of_it():
    with Network() as network, network.host().entered():
        interfaces = Interfaces()
        index = socket.if_nametoindex("eth0")
        interfaces.add(ADDRESS, index, valid_s=600)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as member:
            member.bind(("127.0.0.1", 0))
            member.settimeout(60.0)
            killed([place_of(member)], [removal_request(ADDRESS, index)])
            assert member.recv(99) == b"farewell"
        assert ADDRESS not in [each.address for each in interfaces.addresses()]
        interfaces.close()


def test_another_process_takes_the_place_of_one_that_is_gone(member):
    will = CrashCleanup()
    will.write([], b"first", [place_of(member)])
    os.kill(will._helper_pid, signal.SIGKILL)
    deadline = time.monotonic() + 60.0
    while time.monotonic() < deadline and will._sock is not None:
        will.write([], b"next", [place_of(member)])
        time.sleep(0.01)
    will.write([], b"last", [place_of(member)])
    will.revoke()
    assert_nothing_arrives(member)


def test_a_will_that_is_too_long_is_refused_and_leaves_none(member):
    will = CrashCleanup()
    will.write([], b"first", [place_of(member)])
    with pytest.raises(OSError, match="too long"):
        will.write([], bytes(INSTRUCTIONS_BYTES_MAX), [place_of(member)])
    assert_nothing_arrives(member)


def test_the_helper_finds_the_libraries_of_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LD_LIBRARY_PATH", "/opt/python/lib")
    cleanup = CrashCleanup()
    cleanup.write([], b"", [])
    try:
        environment = Path(f"/proc/{cleanup._helper_pid}/environ")
        wait_until(lambda: b"MESHLB_PROGRAM=" in environment.read_bytes(), "the helper runs")
        assert b"LD_LIBRARY_PATH=/opt/python/lib" in environment.read_bytes().split(b"\0")
    finally:
        cleanup.revoke()
