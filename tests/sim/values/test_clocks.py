"""Values keep their lifetimes when wall clocks are wrong, or step."""

import random

import pytest

from meshlb.core.clock.cluster_clock import DISAGREEMENT_WAIT_S, LONG_DOWNTIME_WAIT_S
from meshlb.core.consensus import guesses
from meshlb.core.consensus.events import Effect, KeyExpired
from meshlb.core.consensus.guesses import KEYS_PER_BATCH, UNDO_NOTE_PREFIX
from tests.sim.values.clocks import (
    HOUR_MS,
    MUTATIONS,
    SESSION_MS,
    ClockedHost,
    cut_power,
    draw_clock_plan,
    give_clocks,
    run_clock_plan,
)
from tests.sim.values.disk import Disk
from tests.sim.values.world import WALL_MS, Hosts

CAUGHT_BY = {"trusts-the-fastest-clock": 0, "deletes-by-its-guess": 28, "stores-dates": 0}
"""The seed that is tried first; which one shows a mutation changes with the core."""

WRONG = pytest.mark.parametrize("error_ms", [2 * HOUR_MS, -2 * HOUR_MS, -WALL_MS])


def with_session(count: int, error_ms: int = 0) -> tuple[Hosts, list[ClockedHost]]:
    world = Hosts(random.Random(1), [f"n{number}" for number in range(count)])
    world.mode, hosts = "available", give_clocks(world)
    for host in hosts:
        host.error_ms = error_ms
    world.begin([*hosts])
    world.pass_time(1)
    hosts[0].set(b"session", SESSION_MS)
    world.pass_time(1)
    return world, hosts


def minutes_left(host: ClockedHost, key: bytes = b"session") -> int:
    return round(float(host.left_ms(key) or 0) / 60_000)


@pytest.mark.parametrize("seed", [0, 21, 91, 224, 522])
def test_wrong_clocks_and_restored_disks_of_a_minority_end_no_value_early(seed: int) -> None:
    assert run_clock_plan(draw_clock_plan(seed)).violation is None


@pytest.mark.parametrize("name", MUTATIONS)
def test_a_broken_clock_is_noticed(name: str) -> None:
    seeds = (CAUGHT_BY[name], *range(40))
    with MUTATIONS[name].applied():
        found = (run_clock_plan(draw_clock_plan(seed)).violation for seed in seeds)
        assert any("ends early" in (each or "") for each in found)


@WRONG
@pytest.mark.parametrize("count", [1, 2, 3])
def test_a_lifetime_survives_the_correction_of_all_clocks_and_a_power_cut(
    count: int, error_ms: int
) -> None:
    world, hosts = with_session(count, error_ms)
    for host in hosts:
        host.error_ms = 0
    world.pass_time(6)
    assert len({host.clock.frame.offset_ms for host in hosts}) == 1
    assert hosts[-1].clock.date_ms(world.now) == pytest.approx(world.wall_ms(), abs=100)
    assert minutes_left(hosts[-1]) == 30
    cut_power(world, 600)
    world.begin([*hosts])
    assert minutes_left(hosts[-1]) == 20


@WRONG
def test_a_node_that_serves_alone_with_a_wrong_clock_changes_no_lifetime(error_ms: int) -> None:
    world, (wrong, *others) = with_session(3)
    cut_power(world, 600)
    effects: list[Effect] = []
    wrong.error_ms, wrong.on_effect = error_ms, lambda host, effect: effects.append(effect)
    world.boot(wrong)
    world.pass_time(2)
    wrong.set(b"lock", 1_000)
    wrong.set(b"new", 300_000)
    world.pass_time(1.01)
    assert wrong.left_ms(b"lock") is None
    world.pass_time(3)
    assert [each.key for each in effects if isinstance(each, KeyExpired)] == [b"lock"]
    assert minutes_left(wrong) == (0 if error_ms > 0 else 30)
    world.begin([*others])
    world.pass_time(3)
    assert [minutes_left(others[0], key) for key in (b"session", b"new", b"lock")] == [20, 5, 0]


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize(("error_ms", "minutes"), [(2 * HOUR_MS, 20), (-WALL_MS, 30)])
def test_of_two_clocks_that_disagree_the_slower_one_says_how_long_the_power_was_off(
    count: int, error_ms: int, minutes: int
) -> None:
    world, hosts = with_session(count)
    cut_power(world, 600)
    hosts[0].error_ms = error_ms
    world.begin([*hosts[:2]])
    world.pass_time(1)
    answers = hosts[0].set(b"new", SESSION_MS)
    world.pass_time(DISAGREEMENT_WAIT_S)
    assert ("disagree" in str(answers[0])) == (count == 3)
    assert minutes_left(hosts[0]) == minutes
    assert hosts[0].clock.date_ms(world.now) == pytest.approx(world.wall_ms(), abs=100)


def test_a_dead_battery_that_is_replaced_while_the_node_is_off_ends_nothing() -> None:
    world, (host,) = with_session(1)
    for error_ms, minutes in ((-WALL_MS, 30), (0, 20)):
        cut_power(world, 300)
        host.error_ms = error_ms
        world.boot(host)
        assert minutes_left(host) == minutes


def test_a_pause_that_was_not_counted_is_not_taken_from_later_sessions() -> None:
    world, hosts = with_session(2)
    for off_s, error_ms in ((36_000, -WALL_MS), (1, -2 * HOUR_MS)):
        cut_power(world, off_s)
        hosts[0].error_ms = error_ms
        world.begin([*hosts])
        world.pass_time(1)
        assert minutes_left(hosts[1]) == 30


@pytest.mark.parametrize(
    ("after_s", "minutes"), [(5, [30, 30, 30]), (LONG_DOWNTIME_WAIT_S + 5, [0, 0, 20])]
)
def test_a_single_node_that_boots_ahead_spares_values_until_its_clock_is_corrected(
    after_s: float, minutes: list[int]
) -> None:
    world, (host,) = with_session(1)
    host.set(b"asked", SESSION_MS)
    world.pass_time(1)
    cut_power(world, 1)
    host.error_ms = 2 * HOUR_MS
    world.boot(host)
    host.set(b"new", SESSION_MS)
    assert host.left_ms(b"asked") is None
    world.pass_time(after_s)
    host.error_ms = 0
    world.pass_time(1)
    assert [minutes_left(host, key) for key in (b"session", b"asked", b"new")] == minutes


WEEKEND_MS = 60 * HOUR_MS


def alone_after(off_ms: int, error_ms: int, count: int = 3) -> tuple[Hosts, list[ClockedHost]]:
    """Switch a cluster with a session off, and boot its first machine with that wrong clock."""
    world, hosts = with_session(count)
    for host in hosts:
        host.error_ms = off_ms
    boot_alone(world, hosts[0], off_ms + error_ms)
    return world, hosts


def boot_alone(world: Hosts, host: ClockedHost, error_ms: int) -> None:
    cut_power(world, 1)
    host.error_ms = error_ms
    world.boot(host)
    world.pass_time(2)


def meet(world: Hosts, hosts: list[ClockedHost]) -> None:
    world.begin([host for host in hosts if not host.is_up])
    world.pass_time(DISAGREEMENT_WAIT_S + 1)
    assert not [
        key for host in hosts for key in host.disk.records if key.startswith(UNDO_NOTE_PREFIX)
    ]


@pytest.mark.parametrize("is_corrected", [False, True])
def test_a_lone_node_with_a_slow_clock_revives_no_expired_session(is_corrected: bool) -> None:
    world, hosts = alone_after(WEEKEND_MS, -WALL_MS)
    assert minutes_left(hosts[0]) == 30
    hosts[0].set(b"session", SESSION_MS)
    hosts[0].set(b"new", SESSION_MS)
    world.pass_time(1)
    if is_corrected:
        hosts[0].error_ms = WEEKEND_MS
        world.pass_time(1)
    meet(world, hosts)
    assert [minutes_left(hosts[1], key) for key in (b"session", b"new")] == [0, 30]


def test_after_a_weekend_a_lone_node_serves_no_old_session_and_its_key_can_be_used_again() -> None:
    world, hosts = alone_after(WEEKEND_MS, 0)
    assert hosts[0].left_ms(b"session") is None
    hosts[0].set(b"session", 300_000)
    meet(world, hosts)
    assert minutes_left(hosts[1]) == 5


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("lasts_ms", [100, 300_000])
def test_a_lone_node_with_a_fast_clock_replaces_no_living_session(
    count: int, lasts_ms: int
) -> None:
    world, hosts = alone_after(0, WEEKEND_MS, count)
    answers = hosts[0].set(b"session", lasts_ms)
    world.pass_time(3)
    meet(world, hosts)
    assert (answers, minutes_left(hosts[1])) == ([True], 30)


@pytest.mark.parametrize("count", [1, 3])
def test_a_hidden_session_is_back_once_the_lone_nodes_clock_is_corrected(count: int) -> None:
    world, (host, *_) = alone_after(0, WEEKEND_MS, count)
    host.set(b"session", 100)
    host.set(b"new", 300_000)
    world.pass_time(5)
    host.error_ms = 0
    world.pass_time(1)
    assert [minutes_left(host, key) for key in (b"session", b"new")] == [30, 5]


@pytest.mark.parametrize(
    "errors_ms",
    [(0, 0), (WEEKEND_MS, 0), (0, WEEKEND_MS), (WEEKEND_MS, WEEKEND_MS), (-WALL_MS, -WALL_MS)],
)
def test_what_a_lone_node_writes_expires_on_time_after_another_start(
    errors_ms: tuple[int, int],
) -> None:
    world, hosts = alone_after(WEEKEND_MS, errors_ms[0])
    hosts[0].set(b"new", 300_000)
    hosts[0].set(b"lock", 2_000)
    world.pass_time(1)
    boot_alone(world, hosts[0], WEEKEND_MS + errors_ms[1])
    assert hosts[0].left_ms(b"lock") is None
    meet(world, hosts)
    assert [minutes_left(hosts[1], key) for key in (b"session", b"new", b"lock")] == [0, 5, 0]


@WRONG
def test_a_correction_that_a_crash_interrupts_moves_each_expiry_once(
    error_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(guesses, "BATCH_PAUSE_S", 0.2)
    world, (wrong, *others) = alone_after(WEEKEND_MS, error_ms)
    keys = [b"%d" % number for number in range(4 * KEYS_PER_BATCH)]
    for key in keys:
        wrong.set(key, 300_000)
    world.pass_time(1)
    machine = wrong.machine
    assert machine is not None
    for host in others:
        world.boot(host)
    world.pass_time(10, lambda: machine.undo_note_count < len(keys))
    assert 0 < machine.undo_note_count < len(keys)
    world.kill(wrong)
    meet(world, [wrong, *others])
    assert {minutes_left(others[0], key) for key in keys[::32]} == {5}


@pytest.mark.parametrize("first_error_ms", [-400 * 24 * HOUR_MS, 400 * 24 * HOUR_MS])
@pytest.mark.parametrize("copy_is_first", [False, True])
def test_a_backup_keeps_its_lifetimes_in_any_order_of_starts(
    first_error_ms: int, copy_is_first: bool
) -> None:
    world, hosts = with_session(3, first_error_ms)
    for host in hosts:
        host.error_ms = 0
    world.pass_time(6)
    cut_power(world, 600)
    copied, *others = hosts
    for host in others:
        host.disk = Disk()
    for host in [copied] if copy_is_first else others:
        world.boot(host)
    world.pass_time(5)
    meet(world, hosts)
    assert [minutes_left(host) for host in hosts] == [20] * 3


def test_an_undone_write_does_not_undo_a_logout_at_another_lone_node() -> None:
    world, hosts = alone_after(0, WEEKEND_MS)
    hosts[0].set(b"session", 300_000)
    world.pass_time(1)
    boot_alone(world, hosts[1], 0)
    hosts[1].ask(1, b"session", lambda _: (None, None))
    meet(world, hosts)
    assert [minutes_left(host) for host in hosts] == [0] * 3


@pytest.mark.parametrize("first_error_ms", [0, 600_000])
def test_a_fast_clock_at_a_second_lone_start_replaces_no_renewed_session(
    first_error_ms: int,
) -> None:
    world, hosts = alone_after(0, first_error_ms)
    hosts[0].set(b"session", 2 * SESSION_MS)
    world.pass_time(1)
    boot_alone(world, hosts[0], WEEKEND_MS)
    hosts[0].set(b"session", 300_000)
    world.pass_time(1)
    meet(world, hosts)
    assert minutes_left(hosts[1]) == 60


def test_a_crash_before_a_write_is_undone_loses_no_session() -> None:
    world, hosts = alone_after(0, WEEKEND_MS)
    hosts[0].set(b"session", 300_000)
    world.pass_time(1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            guesses.ClockGuesses,
            "correct_next_batch",
            lambda self, now: setattr(self, "due_at", now + 1),
        )
        world.begin([*hosts[1:]])
        world.pass_time(1)
    boot_alone(world, hosts[0], WEEKEND_MS)
    meet(world, hosts)
    assert minutes_left(hosts[1]) == 30
