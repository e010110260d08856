"""A node's phases: what a supervisor hears of a reload, and how a shutdown shares its time."""

import socket
import threading
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest
import trio.lowlevel
from trio.testing import MockClock

from meshlb.lifecycle.phases import REDIS_FRACTION_MIN, Phases
from meshlb.lifecycle.stage import Stage
from meshlb.net import start_progress
from meshlb.workers.supervisor import DRAIN_GRACE_S_MIN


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


@pytest.mark.parametrize("total_s", [1.0, 3.0, 10.0])
@pytest.mark.parametrize("overrun_s", [0.0, DRAIN_GRACE_S_MIN], ids=["in time", "stuck worker"])
async def test_redis_clients_get_their_part_of_a_shutdown_although_the_other_drain_is_late(
    autojump_clock: MockClock, total_s: float, overrun_s: float
) -> None:
    async def drain(*, timeout_s: float) -> None:
        await trio.sleep(timeout_s + overrun_s)

    node = MagicMock(addresses=AsyncMock(give_up=MagicMock()))
    node.reloader.settings.node.shutdown_timeout_s = total_s
    node.mesh.membership.voters = set()
    node.stage.takeover_complete.wait = trio.lowlevel.checkpoint
    node.serving.drain = drain
    node.redis.close = AsyncMock()
    node.voting = None
    node.mesh.leave = trio.sleep_forever

    began_at = trio.current_time()
    await Phases(node)._leave()

    redis_s = node.redis.close.await_args.kwargs["timeout_s"]
    assert redis_s == pytest.approx(total_s * REDIS_FRACTION_MIN)
    assert trio.current_time() - began_at + redis_s == pytest.approx(total_s + overrun_s)
