"""The order in which a rolling deployment takes the backends, and where their sessions go."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshlb.cli.rollout.rolling import RollingDeployment
from meshlb.cli.rollout.steering import PoolSteering
from meshlb.monitoring.decoded_views import decode
from meshlb.monitoring.facts.rollout_record import RolloutProgress
from meshlb.views import BackendView, PoolView, RemainderView


def test_backends_that_only_a_panic_keeps_up_come_before_the_healthy_one():
    known = {
        name: decode(BackendView, {"state": "up", "order": None, "in_panic": name != "s1"})
        for name in ("s1", "s2", "s3")
    }
    steering = SimpleNamespace(
        pool="shop",
        standbys=set(),
        backends=lambda: known,
        is_out_by_operator=lambda backend: False,
        require_not_last=lambda name: None,
        fails_over=lambda: True,
    )
    journal = SimpleNamespace(progress=RolloutProgress())
    assert RollingDeployment(steering, None, None, journal, None, ()).plan() == ["s2", "s3", "s1"]


@pytest.mark.parametrize(("has_rooms", "target"), [(False, "full"), (True, "idle")])
def test_only_rooms_avoid_an_updated_backend_that_is_at_max_connections(has_rooms, target):
    loads = {"old": 5, "full": 10, "idle": 0}
    backends = [{"name": name, "connections": count} for name, count in loads.items()]
    pool = decode(PoolView, {"max_connections": 10, "has_rooms": has_rooms, "backends": backends})
    cluster = SimpleNamespace(pool=lambda name: pool, backends=lambda name: {})
    steering = PoolSteering(cluster, "shop", None, None, drain_s=0, move_s=0, finish_s=0)
    assert list(steering._fit_max_connections({"full": 1}, "old", ("full", "idle"))) == [target]


@pytest.mark.parametrize(("cut_after_s", "expected"), [(None, ["end"]), (0, ["keep", "cut"])])
def test_a_failed_release_loses_its_streams_with_or_without_a_cut(cut_after_s, expected):
    backends = {
        "bad": decode(BackendView, {"name": "bad", "order": {"state": "maintenance", "at": "now"}}),
        "good": decode(BackendView, {"name": "good", "state": "up", "weight": 1}),
    }
    remainder = decode(RemainderView, {"in_flight": 1})
    cluster = Mock(backends=lambda _: backends, remainder=lambda *_: remainder)
    cluster.send.return_value = {"moved": 0}
    journal = SimpleNamespace(progress=RolloutProgress(held={"bad": ["now"]}))
    narrator = Mock(report=SimpleNamespace(moved=0))
    times = {"drain_s": 0, "move_s": 0, "finish_s": 0, "cut_after_s": cut_after_s}
    PoolSteering(cluster, "shop", journal, narrator, **times).close_connections("bad")
    assert [call.kwargs["body"].get("streams") for call in cluster.send.mock_calls] == expected


@pytest.mark.parametrize(
    ("state", "fails_over", "is_restored"),
    [("maintenance", True, False), ("draining", False, False), ("draining", True, True)],
)
@pytest.mark.parametrize("failure", [[], ["failed", "s2: all requests fail"]])
def test_a_backend_that_an_earlier_rollout_may_have_deployed_to_stays_out(
    state, fails_over, is_restored, failure
):
    backends = {"s1": decode(BackendView, {"name": "s1", "order": {"state": state, "at": "now"}})}
    steering = Mock(backends=lambda: backends, fails_over=lambda: fails_over)
    journal = SimpleNamespace(progress=RolloutProgress(held={"s1": ["now"]}, failure=failure))
    RollingDeployment(steering, None, None, journal, Mock(), ["s2"])._restore_undeployed()
    assert steering.set_state.called == is_restored
