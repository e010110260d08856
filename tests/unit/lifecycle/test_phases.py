"""What a supervisor hears of a reload in each phase of a node."""

import socket
import threading
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio.lowlevel

from meshlb.lifecycle.phases import Phases
from meshlb.lifecycle.stage import Stage
from meshlb.net import start_progress


@pytest.mark.parametrize(
    ("phase", "expected"),
    [("starting", []), ("serving", [b"RELOADING=1", b"READY=1"]), ("stopping", [])],
)
async def test_a_reload_reports_readiness_only_while_the_node_serves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, phase: str, expected: list[bytes]
) -> None:
    # An earlier test may have ended the start of this process.
    monkeypatch.setattr(start_progress, "_start_ended", threading.Event())
    monkeypatch.setenv(start_progress.NOTIFY_SOCKET, str(tmp_path / "n"))
    node = SimpleNamespace(
        stage=Stage(has_previous_process=False),
        serving=SimpleNamespace(handover=SimpleNamespace(is_paused=False)),
        reloader=SimpleNamespace(reload=trio.lowlevel.checkpoint),
    )
    if phase != "starting":
        start_progress.end_extending()
    if phase == "stopping":
        node.stage.leave()

    messages = []
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as supervisor:
        supervisor.bind(str(tmp_path / "n"))
        await Phases(node)._reload()
        with suppress(BlockingIOError):
            while True:
                messages.append(supervisor.recv(100, socket.MSG_DONTWAIT).split()[0])
    assert messages == expected
