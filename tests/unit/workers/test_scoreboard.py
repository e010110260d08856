import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from meshlb.config.schema import BackendSettings
from meshlb.core.pins.digest import Buckets
from meshlb.model import BackendId, BackendName, PoolName
from meshlb.upstream.backend import Backend, set_addresses
from meshlb.workers import scoreboard as scoreboard_module
from meshlb.workers.scoreboard import WORKERS_MAX, BackendIndices, Scoreboard

APP, OTHER = PoolName("app"), PoolName("other")


@pytest.fixture
def scoreboard() -> Iterator[Scoreboard]:
    scoreboard = Scoreboard.create()
    yield scoreboard
    scoreboard.close()


def index_of(indices: BackendIndices, pool: PoolName, name: str) -> int:
    index = indices.assign(pool, BackendName(name))
    assert index is not None
    return index


def test_connection_counts_are_shared_among_workers(scoreboard: Scoreboard) -> None:
    first = scoreboard.occupancy(3, worker=1, workers=2)
    second = scoreboard.occupancy(3, worker=2, workers=2)
    first.own_counter[0] += 5
    second.own_counter[0] += 2
    first.own_counter[0] -= 1
    assert [first.node_total(), second.node_total(), first.cluster_total()] == [6, 6, 6]


def test_connections_of_other_nodes_are_in_the_total_but_not_the_local_count(
    scoreboard: Scoreboard,
) -> None:
    mine = scoreboard.occupancy(0, worker=1, workers=1)
    mine.own_counter[0] += 1
    scoreboard.set_remote_connections(0, 10)
    assert (mine.node_total(), mine.cluster_total()) == (1, 11)


def test_backends_do_not_mix(scoreboard: Scoreboard) -> None:
    last = scoreboard.occupancy(
        scoreboard_module.BACKENDS_MAX - 1, worker=WORKERS_MAX, workers=WORKERS_MAX
    )
    before = scoreboard.occupancy(scoreboard_module.BACKENDS_MAX - 2, worker=1, workers=WORKERS_MAX)
    last.own_counter[0] += 7
    assert (last.node_total(), before.node_total()) == (7, 0)


def test_the_connections_of_a_worker_that_is_gone_are_gone(scoreboard: Scoreboard) -> None:
    indices = BackendIndices(scoreboard)
    s1, s2 = index_of(indices, APP, "s1"), index_of(indices, APP, "s2")
    for index in (s1, s2):
        scoreboard.occupancy(index, worker=1, workers=2).own_counter[0] += 4
        scoreboard.occupancy(index, worker=2, workers=2).own_counter[0] += 1
    scoreboard.clear_worker(1, indices.assigned)
    assert [scoreboard.occupancy(p, worker=2, workers=2).node_total() for p in (s1, s2)] == [1, 1]


def test_another_process_sees_what_is_written_here(scoreboard: Scoreboard) -> None:
    program = (
        "import sys; from meshlb.workers.scoreboard import Scoreboard;"
        "s = Scoreboard(int(sys.argv[1]));"
        "s.occupancy(2, worker=1, workers=1).own_counter[0] += 9;"
        "print(s.write_count(), s.is_degraded())"
    )
    scoreboard.publish_write(True, Buckets().change_counters, set())
    scoreboard.publish_write(True, Buckets().change_counters, set())
    scoreboard.set_degraded(True)
    told = subprocess.run(
        [sys.executable, "-c", program, str(scoreboard.fd)],
        pass_fds=[scoreboard.fd],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    assert told.split() == ["2", "True"]
    assert scoreboard.occupancy(2, worker=0, workers=1).node_total() == 9


def test_workers_learn_of_the_moves_of_a_write_and_of_no_others(scoreboard: Scoreboard) -> None:
    moves, moved = Buckets().change_counters, {7}
    moves[7] = moves[8] = 2
    scoreboard.publish_write(True, moves, moved)
    assert ([scoreboard.change_counters[index] for index in (0, 7, 8)], moved) == ([1, 2, 0], set())


def test_a_failed_write_marks_the_store_degraded_and_is_not_a_change(
    scoreboard: Scoreboard,
) -> None:
    scoreboard.publish_write(False, Buckets().change_counters, set())
    assert (scoreboard.write_count(), scoreboard.is_degraded()) == (0, True)
    scoreboard.set_degraded(False)
    assert not scoreboard.is_degraded()


def test_a_backend_keeps_its_slot_and_a_full_board_has_none_to_give(
    scoreboard: Scoreboard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scoreboard_module, "BACKENDS_MAX", 2)
    indices = BackendIndices(scoreboard)
    s1 = indices.assign(APP, BackendName("s1"))
    s2 = indices.assign(OTHER, BackendName("s1"))
    assert s1 is not None
    assert s2 is not None
    assert s1 != s2
    assert indices.assign(APP, BackendName("s3")) is None
    assert indices.assign(APP, BackendName("s1")) == s1


def backends(*names: str, pool: PoolName = APP) -> list[BackendId]:
    return [(pool, BackendName(name)) for name in names]


def test_the_slot_of_a_removed_backend_is_reused_after_its_last_connection(
    scoreboard: Scoreboard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scoreboard_module, "BACKENDS_MAX", 2)
    indices = BackendIndices(scoreboard)
    first = index_of(indices, APP, "s1")
    index_of(indices, APP, "s2")
    indices.set_backends(backends("s1", "s2"))
    left = scoreboard.occupancy(first, worker=1, workers=1)
    left.own_counter[0] += 1
    scoreboard.set_remote_connections(first, 7)
    indices.set_backends(backends("s2"))
    assert indices.assign(APP, BackendName("s3")) is None, "its last tunnel is still open"
    left.own_counter[0] -= 1
    assert indices.assign(APP, BackendName("s3")) == first
    assert indices.assigned.keys() == {*backends("s2", "s3")}
    assert left.cluster_total() == 0, "what other nodes had at the one before does not count"


def test_a_returning_backend_gets_its_old_slot(
    scoreboard: Scoreboard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scoreboard_module, "BACKENDS_MAX", 2)
    indices = BackendIndices(scoreboard)
    first, _ = index_of(indices, APP, "s1"), index_of(indices, APP, "s2")
    indices.set_backends(backends("s2"))
    assert indices.present.keys() == {*backends("s2")}
    assert indices.assign(APP, BackendName("s1")) == first
    assert indices.assign(APP, BackendName("s3")) is None


def test_backends_that_a_reload_prepares_share_no_place(
    scoreboard: Scoreboard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scoreboard_module, "BACKENDS_MAX", 3)
    indices = BackendIndices(scoreboard)
    for name in ("s1", "s2", "s3"):
        index_of(indices, APP, name)
    indices.set_backends(backends("s1"))
    prepared = {index_of(indices, APP, "s4"), index_of(indices, OTHER, "s5")}
    assert len(prepared) == 2
    indices.set_backends_of_pools(
        {APP}, backends("s1")
    )  # The name of the pool is looked up meanwhile.
    assert indices.assign(APP, BackendName("s6")) is None


def test_new_names_each_minute_fill_no_board(
    scoreboard: Scoreboard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scoreboard_module, "BACKENDS_MAX", 8)
    indices = BackendIndices(scoreboard)
    index_of(indices, OTHER, "s1")
    indices.set_backends(backends("s1", pool=OTHER))
    for minute in range(100):
        names = [f"pod-{minute}", f"pod-{minute + 1}"]
        taken = {index_of(indices, APP, name) for name in names}
        assert len(taken) == 2
        indices.set_backends_of_pools({APP}, backends(*names))
    for number in range(100):
        pool = PoolName(f"pool-{number}")
        index_of(indices, pool, "s1")
        indices.set_backends([*backends("s1", pool=pool), *backends("s1", pool=OTHER)])
    assert len(indices.assigned) == 8
    assert (OTHER, "s1") in indices.assigned


def test_a_replaced_backend_shares_its_count_with_its_successor(scoreboard: Scoreboard) -> None:
    before, after = (scoreboard.occupancy(3, worker=1, workers=1) for _ in range(2))
    before.own_counter[0] += 2
    after.own_counter[0] += 1
    before.own_counter[0] -= 1
    assert after.node_total() == 2


def test_all_processes_see_the_activity_at_an_address(scoreboard: Scoreboard) -> None:
    def backend(index: int, worker: int, address: str) -> Backend:
        settings = BackendSettings.model_validate({"name": "s1", "address": address})
        return Backend(settings, occupancy=scoreboard.occupancy(index, worker=worker, workers=2))

    named = backend(0, 1, "app.test:80")
    set_addresses(named, [("10.0.0.1", 0), ("10.0.0.2", 0)])
    in_worker, other_address = named.endpoints
    in_other_pool = backend(1, 3, "10.0.0.1:80")

    in_worker.activity.note_timeout(5.0, in_worker.activity.accepted_count)
    other_address.activity.note_accepted()
    backend(2, 2, "10.0.0.1:81").activity.note_accepted()
    assert in_other_pool.activity.silent_s >= 5.0
    assert not in_other_pool.activity.served_count
    in_other_pool.activity.note_accepted()
    assert in_worker.activity.served_count
    assert not in_worker.activity.silent_s
