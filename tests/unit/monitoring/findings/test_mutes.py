"""Which findings a mute covers, and when."""

from types import SimpleNamespace

import pytest

from meshlb.cluster.backends.mute_overrides import MUTE, MUTE_S_MAX, Mute
from meshlb.monitoring.findings.finding import ERROR, WARNING, Finding, Wording
from meshlb.monitoring.findings.mutes import (
    MUTES_MAX,
    free_slot,
    idle_mutes,
    mutes_in_force,
    with_mutes,
)


@pytest.mark.parametrize(
    ("now", "for_s", "applies"),
    [(1_000, 60, True), (1_060, 60, False), (0, 60, False), (1_000, MUTE_S_MAX + 1, False)],
)
def test_a_mute_applies_only_in_its_time(now: int, for_s: int, applies: bool) -> None:
    value = MUTE.pack(Mute("disk", 1_000, 1_000 + for_s, covers_errors=True))
    overrides = SimpleNamespace(settings=lambda _: [SimpleNamespace(scope="7", value=value)])
    assert bool(mutes_in_force(overrides, now)) == applies


def test_a_muted_warning_returns_as_an_error_unless_its_kind_is_muted() -> None:
    warning = Finding(WARNING, "disk", Wording("The disk fills up"))
    found = [warning, warning._replace(severity=ERROR), warning._replace(subject="another")]
    single = with_mutes(found, [Mute(warning.id, 0, 9, covers_errors=False)])
    assert [each.is_muted for each in single] == [True, False, False]
    assert all(it.is_muted for it in with_mutes(found, [Mute("disk", 0, 9, covers_errors=True)]))


def test_a_muted_outage_returns_if_more_backends_fail() -> None:
    one = Finding(ERROR, "errors", Wording("Clients fail"), backends=(("app", "s1"),))
    found = [one, one._replace(backends=(("app", "s1"), ("app", "s2")))]
    marked = with_mutes(found, [Mute(one.id, 0, 9, covers_errors=True, backends=1)])
    assert [each.is_muted for each in marked] == [True, False]


def test_a_mute_is_idle_only_while_its_finding_is_absent() -> None:
    hidden = Finding(WARNING, "disk", Wording("The disk fills up"))
    worse = Finding(ERROR, "sick", Wording("A node is sick"))
    targets = (hidden.id, "disk", worse.id, "clocks", "clocks")
    mutes = [Mute(target, 0, 9, covers_errors=False) for target in targets]
    idle = idle_mutes(with_mutes([hidden, worse], mutes), mutes)
    assert [mute.target for mute in idle] == ["clocks"]
    assert worse.id in [mute.target for mute in idle_mutes([hidden], mutes)]


def test_mutes_share_a_fixed_number_of_slots() -> None:
    slots = [str(number) for number in range(MUTES_MAX)]
    assert (free_slot("disk", slots[1:]), free_slot("disk", slots)) == ("0", None)
