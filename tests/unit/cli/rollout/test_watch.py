"""How the counts of nodes become those of periods, and when a step may end."""

import time
from types import SimpleNamespace

import pytest

from meshlb.cli.rollout.report import BadReleaseError, RolloutStopError
from meshlb.cli.rollout.watch import HANG_DETECTION_S, ReleaseWatch, TrafficMeter
from meshlb.core.monitoring.comparison import Tally, Thresholds, summed
from meshlb.monitoring.decoded_views import decode
from meshlb.views import RemainderView


def skip_sleeps(monkeypatch) -> list[float]:
    """Make `time.sleep` advance the clock at once; return the list of its durations."""
    pauses: list[float] = []
    monkeypatch.setattr(time, "sleep", pauses.append)
    monkeypatch.setattr(time, "monotonic", lambda: sum(pauses))
    return pauses


def test_only_growth_counts_through_silence_restarts_and_new_nodes() -> None:
    served = [{"a": 100, "b": 50}, {"a": 101}, {"a": 3, "b": 57, "c": 900}, {"a": 5, "c": 901}]
    answers = ({node: {"s1": Tally(n)} for node, n in each.items()} for each in served)
    meter = TrafficMeter(SimpleNamespace(results=lambda pool: (next(answers), "")), ["app"])
    assert meter.counts_at_start["app", "s1"].served == 150
    assert [meter.read()["app", "s1"].served for _ in range(3)] == [1, 7, 3]


@pytest.mark.parametrize(
    ("new", "old", "expected"),
    [
        (Tally(60), Tally(900), "good"),
        (Tally(60, waiting=20), Tally(900), "failed"),
        (Tally(), Tally(900), "scarce"),
        (Tally(900, websockets=1, dropped=1), Tally(900, websockets=20), "good"),
        (Tally(900, websockets=2, dropped=2), Tally(900, websockets=20), "failed"),
        (Tally(2, active_s=48), Tally(900), "good"),
        (Tally(900, websockets=20, dropped=15), Tally(900, websockets=20), "failed"),
        (Tally(900, websockets=20, dropped=15), Tally(900, websockets=20, dropped=14), "good"),
        (Tally(9), Tally(900), "scarce"),
        (Tally(9, failed=1), Tally(900), "inconclusive"),
        (Tally(9, doubtful=1), Tally(900), "inconclusive"),
        (Tally(9, waiting=1), Tally(900), "inconclusive"),
        (Tally(0, failed=9), Tally(0, failed=900), "inconclusive"),
        (Tally(9, failed=1), Tally(800, failed=100), "1 of 10 failed"),
    ],
)
def test_neither_haste_nor_an_excuse_hides_failures(monkeypatch, new, old, expected) -> None:
    pauses = skip_sleeps(monkeypatch)

    def results(pool):
        seen = new if sum(pauses) > HANG_DETECTION_S - 1 else new._replace(waiting=0)
        return {"a": {"s1": seen, "s2": old} if pauses else {}}, ""

    cluster = SimpleNamespace(
        results=results,
        remainder=lambda *_: decode(RemainderView, {"in_flight": 1}),
        backends=lambda _: ["s1"],
    )
    narrator, limits = SimpleNamespace(waiting=print, warn=print), Thresholds(50, 0.01, 2, 0.05)
    watch = ReleaseWatch(cluster, narrator, limits, observe_s=1, timeout_s=20)
    places, meter = {"new": [("app", "s1")], "old": [("app", "s2")]}, TrafficMeter(cluster, ["app"])
    try:
        said = str(
            watch.judge(
                "s1", meter, **places, on_poll=lambda _: False, may_end_unjudged=lambda *_: True
            )
        )
    except BadReleaseError as error:
        said = error.outcome
    assert expected in said


def test_a_backend_that_has_passed_fails_if_it_drops_its_websockets_later() -> None:
    counts = {"s1": Tally(), "s2": Tally(900, websockets=20)}
    cluster = SimpleNamespace(results=lambda _: ({"a": dict(counts)}, ""), backends=lambda _: {})
    watch = ReleaseWatch(cluster, None, Thresholds(50, 0.01, 2, 0.05), observe_s=0, timeout_s=0)
    first, second, meter = [("app", "s1")], [("app", "s2")], TrafficMeter(cluster, ["app"])
    counts["s1"] = Tally(60, websockets=2)
    watch.judge("s1", meter, new=first, old=second, on_poll=lambda _: False)
    counts["s1"] = Tally(99, websockets=40, dropped=30)
    with pytest.raises(BadReleaseError, match="ended 30 of 40"):
        watch.judge(
            "s2", TrafficMeter(cluster, ["app"]), new=second, old=first, passed=first, on_poll=bool
        )


WELL, HALF, SLOW = Tally(20, 0, 0, 20, 10**5), Tally(10, 10), Tally(20, 0, 0, 20, 10**7)


@pytest.mark.parametrize(
    ("before", "new", "old", "expected"),
    [
        *((WELL, bad, bad, "failed") for bad in (HALF, SLOW, Tally(20, redirected=20))),
        (WELL, WELL, HALF, "stopped"),
        (WELL, WELL, WELL, "good"),
        (HALF, WELL, HALF, "good"),
        (HALF, HALF, HALF, "good"),
        (SLOW, WELL, SLOW, "good"),
    ],
)
def test_a_pool_may_be_repaired_but_not_get_worse(monkeypatch, before, new, old, expected) -> None:
    assert outcome_of(monkeypatch, summed([WELL] * 1_000), before, new, old) == expected


@pytest.mark.parametrize(
    ("now", "expected"),
    [(Tally(20, doubtful=6), "good"), (HALF, "failed"), (Tally(20, redirected=20), "failed")],
)
def test_a_very_short_past_stops_only_a_bad_release(monkeypatch, now, expected) -> None:
    assert outcome_of(monkeypatch, Tally(1), Tally(), now, now) == expected


def outcome_of(monkeypatch, ever: Tally, before: Tally, new: Tally, old: Tally) -> str:
    skip_sleeps(monkeypatch)
    rates = {"s1": before, "s2": before}
    totals = dict.fromkeys(rates, ever)

    def results(pool):
        totals.update({name: summed((totals[name], rates[name])) for name in rates})
        return {"a": dict(totals)}, ""

    cluster = SimpleNamespace(results=results, backends=lambda _: {})
    narrator, limits = SimpleNamespace(waiting=print, warn=print), Thresholds(50, 0.01, 2, 0.05)
    watch = ReleaseWatch(cluster, narrator, limits, observe_s=5, timeout_s=20)
    watch.measure_before_rollout(["app"])
    rates.update(s1=new, s2=old)
    places, meter = {"new": [("app", "s1")], "old": [("app", "s2")]}, TrafficMeter(cluster, ["app"])
    try:
        said = watch.judge("s1", meter, **places, on_poll=lambda _: False).result
    except RolloutStopError as error:
        said = error.outcome
    return said


REFUSED = Tally(20, doubtful=20)


@pytest.mark.parametrize(
    ("moved_to", "first", "later", "expected"),
    [
        ("s1", REFUSED, WELL, "good"),
        ("s1", Tally(20, denied=20), WELL, "good"),
        ("s1", REFUSED, REFUSED, "failed"),
        ("s1", REFUSED, Tally(20, doubtful=3), "failed"),
        ("s1", REFUSED, Tally(), "failed"),
        ("s1", Tally(10, failed=10, doubtful=10), WELL, "failed"),
        ("", REFUSED, WELL, "failed"),
        ("s2", REFUSED, WELL, "good"),
        ("s2", REFUSED, REFUSED, "stopped"),
    ],
)
def test_moved_clients_may_be_refused_only_briefly(monkeypatch, moved_to, first, later, expected):
    assert outcome_after_move(monkeypatch, moved_to, first, later) == expected


def test_excused_refusals_of_the_old_release_do_not_hide_those_of_the_new_one(monkeypatch):
    new = Tally(100, doubtful=15)
    assert outcome_after_move(monkeypatch, "s2", Tally(900, doubtful=900), WELL, new) == "failed"


def outcome_after_move(monkeypatch, moved_to, first, later, new=WELL) -> str:
    pauses = skip_sleeps(monkeypatch)
    totals, moved_at = dict.fromkeys(("s1", "s2"), summed([WELL] * 1_000)), None

    def results(pool):
        rates = dict.fromkeys(totals, WELL)
        if moved_at is not None:
            rates["s1"] = new
            rates[moved_to or "s1"] = first if sum(pauses) < moved_at + 3 else later
        totals.update({name: summed((totals[name], rates[name])) for name in totals})
        return {"a": dict(totals)}, ""

    cluster = SimpleNamespace(results=results, backends=lambda _: {})
    narrator, limits = SimpleNamespace(waiting=print, warn=print), Thresholds(50, 0.01, 2, 0.05)
    watch = ReleaseWatch(cluster, narrator, limits, observe_s=1, timeout_s=5)
    watch.measure_before_rollout(["app"])
    watch.begin_step(has_moved=moved_to == "s2")
    if moved_to == "s1":
        watch.note_move()
    places, moved_at = {"new": [("app", "s1")], "old": [("app", "s2")]}, sum(pauses)
    try:
        said = watch.judge(
            "s1", TrafficMeter(cluster, ["app"]), **places, on_poll=lambda _: False
        ).result
    except RolloutStopError as error:
        said = error.outcome
    return said


@pytest.mark.parametrize(
    ("clients", "websockets", "took_ms", "has_moved", "expected"),
    [
        (12, 12, 240, True, "good"),
        (500, 500, 600, True, "good"),
        (12, 12, 900, True, "failed"),
        (12, 12, 240, False, "failed"),
        (500, 12, 240, True, "failed"),
        (40, 1, 700, True, "failed"),
    ],
)
def test_one_burst_of_moved_websockets_may_be_a_little_slow(
    monkeypatch, clients, websockets, took_ms, has_moved, expected
):
    skip_sleeps(monkeypatch)
    counts = {"s2": Tally(60, timed=60, time_us=60 * 80_000, websockets=60)}
    cluster = SimpleNamespace(results=lambda _: ({"a": dict(counts)}, ""), backends=lambda _: {})
    narrator, limits = SimpleNamespace(waiting=print, warn=print), Thresholds(50, 0.01, 2, 0.05)
    watch = ReleaseWatch(cluster, narrator, limits, observe_s=1, timeout_s=5)
    watch.measure_before_rollout(["app"])
    places, meter = {"new": [("app", "s1")], "old": [("app", "s2")]}, TrafficMeter(cluster, ["app"])
    if has_moved:
        watch.note_move()
    time_us = clients * took_ms * 1000
    counts["s1"] = Tally(
        clients, timed=clients, time_us=time_us, active_s=99, websockets=websockets
    )
    try:
        result = watch.judge("s1", meter, **places, on_poll=lambda _: False).result
    except RolloutStopError as error:
        result = error.outcome
    assert result == expected
