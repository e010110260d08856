from collections.abc import Iterable

import pytest
from structlog.testing import capture_logs

from meshlb.cluster.backends import overrides as backend_states
from meshlb.cluster.backends.overrides import (
    OVERRIDES_MAX,
    VALUE_BYTES_MAX,
    WEIGHT,
    LocalTarget,
    OverrideLimitError,
    Setting,
)
from meshlb.errors import StoreError
from meshlb.model import BackendName, BackendState, NodeName, PoolName
from meshlb.store.files import ClusterFile
from meshlb.wire.messages import BackendOverride, Payload, SettingOverride
from meshlb.wire.topics import pack
from tests.fakes.collaborators import Targets, bare_overrides

APP, S1 = PoolName("app"), BackendName("s1")
A, B = NodeName("a"), NodeName("b")


def an_override(state: BackendState, stamp_ms: int, by: NodeName = B) -> BackendOverride:
    return BackendOverride(APP, S1, state, stamp_ms, by)


class Kept(ClusterFile[Iterable[BackendOverride]]):
    """A disk; `is_full` makes it fail."""

    def __init__(self) -> None:
        self.overrides: tuple[BackendOverride, ...] = ()
        self.saves = 0
        self.is_full = False

    def load(self) -> tuple[BackendOverride, ...]:
        return self.overrides

    def save(self, overrides: Iterable[BackendOverride]) -> None:
        if self.is_full:
            raise StoreError("no space left on device")
        self.saves += 1
        self.overrides = tuple(overrides)


def test_the_latest_override_wins_in_any_arrival_order() -> None:
    early, late = an_override(BackendState.DRAINING, 1), an_override(BackendState.UP, 2)
    for order in ((early, late), (late, early), (late, early, late)):
        known = bare_overrides(A, Kept())
        for heard in order:
            known.merge([heard])
        assert known.all() == (late,)


def test_the_greater_node_name_breaks_a_tie_between_overrides() -> None:
    known = bare_overrides(A, Kept())
    assert known.merge([an_override(BackendState.UP, 5, A)])
    assert known.merge([an_override(BackendState.DRAINING, 5, B)])
    assert not known.merge([an_override(BackendState.UP, 5, A)])


def test_a_new_override_is_stamped_after_all_known_ones_despite_the_clock() -> None:
    known = bare_overrides(A, Kept())
    known.merge([an_override(BackendState.DRAINING, 10_000)])
    [said] = known.make(APP, [S1], BackendState.UP, wall_ms=5)
    assert said.stamp_ms == 10_001
    assert known.all() == (said,)


def test_the_largest_stamp_does_not_overflow() -> None:
    known = bare_overrides(A, Kept())
    known.merge([an_override(BackendState.DRAINING, 2**64 - 1)])
    assert known.make(APP, [S1], BackendState.UP, wall_ms=5)[0].stamp_ms == 2**64 - 1


def test_down_is_not_accepted_as_an_override() -> None:
    assert not bare_overrides(A, Kept()).merge([an_override(BackendState.DOWN, 1)])


def test_overrides_are_bounded() -> None:
    known = bare_overrides(A, Kept())
    for number in range(OVERRIDES_MAX):
        name = BackendName(f"s{number}")
        assert known.merge([BackendOverride(APP, name, BackendState.UP, 1, B)])
    assert not known.merge([BackendOverride(APP, BackendName("more"), BackendState.UP, 1, B)])
    assert known.merge([BackendOverride(APP, BackendName("s0"), BackendState.UP, 2, B)])
    assert len(known.all()) == backend_states.OVERRIDES_MAX


def test_a_local_override_is_saved_at_once_and_survives_a_restart() -> None:
    kept = Kept()
    [said] = bare_overrides(A, kept).make(APP, [S1], BackendState.DRAINING, wall_ms=5)
    assert kept.overrides == (said,)
    again = bare_overrides(A, kept)
    assert again.latest(APP, S1) == said
    assert not again.merge([said])


def test_received_overrides_are_saved_in_one_write_and_only_if_new() -> None:
    kept = Kept()
    known = bare_overrides(A, kept)
    for number in range(3):
        name = BackendName(f"s{number}")
        known.merge([BackendOverride(APP, name, BackendState.UP, 1, B)])
    known.save()
    known.merge([an_override(BackendState.UP, 1)])
    known.save()
    assert (kept.saves, len(kept.overrides)) == (1, 3)


def test_an_override_applies_despite_a_full_disk_and_is_saved_later() -> None:
    kept = Kept()
    kept.is_full = True
    known = bare_overrides(A, kept)
    with capture_logs() as lines:
        [said] = known.make(APP, [S1], BackendState.DRAINING, wall_ms=5)
        known.save()
    assert [line["log_level"] for line in lines] == ["error"]
    assert known.latest(APP, S1) == said
    kept.is_full = False
    known.save()
    assert kept.overrides == (said,)


def test_the_latest_value_of_a_setting_wins_and_a_reset_outlasts_older_values() -> None:
    kept = Kept()
    known = bare_overrides(A, kept)
    [state] = known.make(APP, [S1], BackendState.DRAINING, wall_ms=9)
    weight = known.make_setting(WEIGHT, APP, S1, 0, wall_ms=5)
    assert WEIGHT.value_of(bare_overrides(A, kept).setting(WEIGHT, APP, S1)) == 0
    reset = known.make_setting(WEIGHT, APP, S1, None, wall_ms=5)
    restarted = bare_overrides(A, kept)
    assert not restarted.merge([weight])
    assert restarted.all() == (state, reset)
    assert restarted.settings(WEIGHT) == [reset]
    assert WEIGHT.value_of(reset) is None


@pytest.mark.parametrize("value", [pack(1_001), pack(-1), pack(1.5), pack(True), b"\xc1", b"\x92"])
def test_a_malformed_weight_leaves_the_configured_one(value: bytes) -> None:
    assert WEIGHT.value_of(SettingOverride("weight", APP, S1, Payload(value), 1, B)) is None


def test_a_value_that_is_too_long_is_refused() -> None:
    known = bare_overrides(A, Kept())
    with pytest.raises(OverrideLimitError, match="2,048 bytes"):
        known.make_setting(Setting("long", bytes), APP, S1, bytes(VALUE_BYTES_MAX), wall_ms=5)
    assert known.all() == ()


def test_a_drain_reaches_a_member_after_years_of_other_drains() -> None:
    here, there = bare_overrides(A, Kept()), bare_overrides(B, Kept())
    targets = Targets(lambda override: LocalTarget() if override.backend == S1 else None)
    here.targets.bind(targets)
    there.targets.bind(targets)
    gone = [BackendName(f"pod-{number}") for number in range(OVERRIDES_MAX)]
    for names, wall_ms in ((gone, 1), ([S1], 10**11)):
        for override in here.make(APP, names, BackendState.DRAINING, wall_ms=wall_ms):
            there.merge([override])
    assert there.latest(APP, S1) is not None


S2, ADDED = BackendName("s2"), BackendName("added")


def closed_pool(*backends: BackendName) -> backend_states.Overrides:
    known = bare_overrides(A, Kept())
    known.make(APP, backends, BackendState.MAINTENANCE, wall_ms=1_000, is_whole_pool=True)
    assert known.latest(APP, ADDED).state is BackendState.MAINTENANCE
    return known


@pytest.mark.parametrize("state", [BackendState.UP, BackendState.DRAINING])
def test_any_backend_that_returns_to_service_opens_its_pool_despite_the_clock(
    state: BackendState,
) -> None:
    known = closed_pool(S1)
    known.make(APP, [S2], state, wall_ms=5)
    assert known.latest(APP, ADDED) is None
    assert known.latest(APP, S1).state is BackendState.MAINTENANCE


def test_maintenance_of_one_backend_and_older_states_leave_a_pool_closed() -> None:
    known = closed_pool(S2)
    known.make(APP, [S2], BackendState.MAINTENANCE, wall_ms=2_000)
    known.merge([an_override(BackendState.UP, 999)])
    assert {known.latest(APP, name).state for name in (S1, ADDED)} == {BackendState.MAINTENANCE}


def test_a_pool_closes_although_an_absent_backend_has_a_state_from_a_fast_clock() -> None:
    known = bare_overrides(A, Kept())
    known.merge([an_override(BackendState.UP, 10_000)])
    known.make(APP, [S2], BackendState.MAINTENANCE, wall_ms=5, is_whole_pool=True)
    assert {known.latest(APP, name).state for name in (S1, ADDED)} == {BackendState.MAINTENANCE}


@pytest.mark.parametrize("is_reversed", [False, True])
def test_a_pool_stays_open_after_the_state_that_opened_it_has_expired(is_reversed: bool) -> None:
    heard = [*closed_pool(S2).all(), an_override(BackendState.UP, 2_000)]
    known = bare_overrides(B, Kept())
    for override in reversed(heard) if is_reversed else heard:
        known.merge([override])
    known.targets.get().locate = lambda override: (
        None if isinstance(override, BackendOverride) else LocalTarget()
    )
    known.review(backend_states.ABSENT_S_MAX)
    assert known.of((APP, S1)) is None
    assert known.latest(APP, ADDED) is None


@pytest.mark.parametrize("closed_with", [(), (S1,)])
def test_a_pool_that_has_no_backends_for_now_opens_for_all_of_them(
    closed_with: tuple[BackendName, ...],
) -> None:
    known = closed_pool(*closed_with)
    known.make(APP, [], BackendState.UP, wall_ms=2_000, is_whole_pool=True)
    assert known.latest(APP, ADDED) is None
    assert [known.latest(APP, name).state for name in closed_with] in ([], [BackendState.UP])


def test_a_pool_that_was_closed_twice_opens_for_a_backend_that_left_in_between() -> None:
    known = closed_pool(S1, S2)
    known.make(APP, [S2], BackendState.MAINTENANCE, wall_ms=2_000, is_whole_pool=True)
    known.make(APP, [S2], BackendState.UP, wall_ms=3_000, is_whole_pool=True)
    assert known.latest(APP, S1).state is BackendState.UP


def test_a_pool_that_an_older_release_has_opened_is_open_after_the_upgrade() -> None:
    disk = Kept()
    disk.save(closed_pool(S1).all())
    assert bare_overrides(A, disk).latest(APP, ADDED).state is BackendState.MAINTENANCE

    _, closure = disk.overrides
    disk.save([an_override(BackendState.UP, 2_000), closure])
    assert bare_overrides(A, disk).latest(APP, ADDED) is None
