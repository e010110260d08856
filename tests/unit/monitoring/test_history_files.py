"""The sums of moves on disk: a restart, a damaged file, an older release and a full disk."""

import threading
import time
from pathlib import Path

import pytest
import trio

from meshlb.cluster.pins.move_log import MoveLog
from meshlb.core.protocols.http.forwarded_guard import FORWARDED, ForwardedGuard
from meshlb.logs.recent_events import RecentEvents
from meshlb.logs.recent_moves import RecentMoves
from meshlb.monitoring.history_files import (
    MOVES_FILE,
    HistoryFile,
    keep_saving_history,
    restore_forwarded_guard,
    restore_moves,
)
from meshlb.upstream.discovery.host_names import AddressAges

SAVED = [0.0, [60.0, 61.0, "app", "s1", "down", 7, "a column of a later release"]]
OWN = {"version": "0.10.0"}
"""The fields of `node started` in a release that counts moves."""


@pytest.mark.parametrize(
    ("saved", "handed_over", "is_upgrade", "last_start", "sessions", "is_complete"),
    [
        pytest.param(None, (), False, None, [], True, id="first start"),
        pytest.param(SAVED, (), False, OWN, [7], True, id="restart"),
        pytest.param(None, SAVED, True, OWN, [7], True, id="upgrade"),
        pytest.param(None, (), False, {}, [], False, id="restart after 0.9.1"),
        pytest.param(SAVED, (), False, {}, [7], False, id="restart after a downgrade"),
        pytest.param(SAVED, (), True, {}, [7], False, id="upgrade after a downgrade"),
        pytest.param([0.0, [1, 2]], (), False, OWN, [], False, id="rows of another form"),
        pytest.param([0.0, [1, None, 3, 4, 5, 6]], (), False, OWN, [], False, id="other types"),
    ],
)
def test_a_node_knows_whether_it_has_all_moves(
    tmp_path: Path, saved, handed_over, is_upgrade, last_start, sessions, is_complete
) -> None:
    events, moves = RecentEvents(), RecentMoves()
    if last_start is not None:
        events.add("info", "node started", last_start)
    if saved:
        HistoryFile(tmp_path / MOVES_FILE).write(saved)
    restore_moves(tmp_path, handed_over, is_upgrade=is_upgrade, events=events, moves=moves)
    assert [each.sessions for each in moves.all()] == sessions
    assert (moves.incomplete_until == 0) == is_complete


async def test_moves_are_saved_once_the_disk_works_again(tmp_path: Path, autojump_clock) -> None:
    moves = RecentMoves()
    moves.add("app", "s1", "down", time.time())
    folder = tmp_path / "missing"
    async with trio.open_nursery() as nursery:
        guard = ForwardedGuard(float, print)
        nursery.start_soon(
            keep_saving_history, folder, AddressAges(), guard, MoveLog(), RecentEvents(), moves
        )
        await trio.sleep(5)
        folder.mkdir()
        with trio.fail_after(100_000):
            while len(HistoryFile(folder / MOVES_FILE).load()) != 2:  # noqa: ASYNC110 - no event
                await trio.sleep(1)
        nursery.cancel_scope.cancel()


async def test_a_hung_disk_does_not_hold_up_the_caller_and_gets_the_latest_rows_later(
    tmp_path: Path,
) -> None:
    disk_works = threading.Event()
    attempts = []

    class FileOnHungDisk(HistoryFile):
        def write(self, rows, *, is_durable=False):
            attempts.append(rows)
            disk_works.wait()
            return super().write(rows, is_durable=is_durable)

    file = FileOnHungDisk(tmp_path / "webhook")
    try:
        for rows in ([1], [2], [3]):
            await file.save_unless_stuck(rows)
    finally:
        disk_works.set()
    while not file.has([3]):
        await trio.sleep(0.01)
        await file.save_unless_stuck([3])
    assert (attempts, file.load()) == ([[1], [3]], [3])


async def test_a_proxy_stays_listed_over_restarts_until_it_is_dropped(tmp_path: Path) -> None:
    def restarted() -> ForwardedGuard:
        guard = ForwardedGuard(float, lambda: None)
        restore_forwarded_guard(tmp_path, guard)
        return guard

    async def stop(guard: ForwardedGuard) -> None:
        with trio.move_on_after(0):
            await keep_saving_history(
                tmp_path, AddressAges(), guard, MoveLog(), RecentEvents(), RecentMoves()
            )

    guard = restarted()
    guard.observe("web", b"fd00::9", FORWARDED)
    await stop(guard)
    guard = restarted()
    assert guard.listed() == [("web", "fd00::9")]
    guard.keep_only(())
    await stop(guard)
    assert restarted().listed() == []
