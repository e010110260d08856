"""What a supervisor hears."""

import os
import socket
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from meshlb.net.start_progress import NOTIFY_SOCKET
from meshlb.node.supervision.sd_notify import (
    QUEUED_MAX,
    notify_ready,
    notify_reloading,
    notify_stopping,
    notify_wait_ended,
    notify_waiting,
)


@pytest.mark.parametrize("kind", ["path", "abstract"])
def test_ready_and_stopping_are_sent_to_the_notify_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    place = str(tmp_path / "n") if kind == "path" else f"@meshlb-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as heard:
        heard.bind("\0" + place[1:] if kind == "abstract" else place)
        monkeypatch.setenv(NOTIFY_SOCKET, place)
        notify_ready()
        notify_stopping()
        assert heard.recv(100) == b"READY=1"
        assert heard.recv(100) == b"STOPPING=1"


def test_a_waiting_node_sends_its_status_and_extends_the_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as heard:
        heard.bind(str(tmp_path / "n"))
        monkeypatch.setenv(NOTIFY_SOCKET, str(tmp_path / "n"))
        notify_waiting("waits for rain", extend_s=30)
        notify_wait_ended()
        assert heard.recv(100) == b"STATUS=waits for rain\nEXTEND_TIMEOUT_USEC=30000000"
        assert heard.recv(100) == b"STATUS="


@pytest.mark.parametrize("place", [None, "", "nonsense", "/nowhere/at/all"])
def test_a_missing_notify_socket_is_not_an_error(
    monkeypatch: pytest.MonkeyPatch, place: str | None
) -> None:
    monkeypatch.delenv(NOTIFY_SOCKET, raising=False)
    if place is not None:
        monkeypatch.setenv(NOTIFY_SOCKET, place)
    notify_ready()
    notify_stopping()


async def test_notifications_to_a_full_socket_arrive_later_in_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as heard,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as others,
    ):
        heard.bind(str(tmp_path / "n"))
        monkeypatch.setenv(NOTIFY_SOCKET, str(tmp_path / "n"))
        others.setblocking(False)
        others.connect(str(tmp_path / "n"))
        count = 0
        with suppress(BlockingIOError):
            while True:
                others.send(b"of another unit")
                count += 1
        for tell in (notify_ready, notify_reloading, notify_ready, notify_stopping):
            tell()
        hear = partial(trio.to_thread.run_sync, heard.recv, 100)
        assert [await hear() for _ in range(count)] == [b"of another unit"] * count
        words = [(await hear()).partition(b"\n")[0] for _ in range(4)]
        assert words == [b"READY=1", b"RELOADING=1", b"READY=1", b"STOPPING=1"]


async def test_only_the_latest_messages_wait_for_a_supervisor_that_does_not_read(
    tmp_path, monkeypatch
) -> None:
    with trio.socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as heard:
        await heard.bind(str(tmp_path / "n"))
        monkeypatch.setenv(NOTIFY_SOCKET, str(tmp_path / "n"))
        sent, received = 50 * QUEUED_MAX, 0
        for _ in range(sent):
            notify_wait_ended()
        notify_ready()
        while await heard.recv(100) != b"READY=1":
            received += 1
    assert QUEUED_MAX <= received < sent
