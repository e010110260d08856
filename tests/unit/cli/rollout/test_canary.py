"""What the rollback of a canary does with its sessions."""

from types import SimpleNamespace

import pytest

from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.rollout.canary import CanaryRelease
from meshlb.cli.rollout.report import BadReleaseError, ScarceTrafficError
from meshlb.monitoring.decoded_views import decode
from meshlb.monitoring.facts.rollout_record import RolloutProgress, unpack_progress
from meshlb.views import BackendView


class FakeCluster:
    """One split of two pools; the first rollback does not reach the node."""

    def __init__(self) -> None:
        self.weights = {"old": 100, "new": 0}
        self.moves: list[bool] = []

    def backends(self, pool):
        return {"s1": decode(BackendView, {"state": "up", "order": None, "weight": 1})}

    def send(self, method, path, body=None):
        if method == "PUT":
            if not body["weights"]["new"]:
                self.moves.append(body["move"])
                if len(self.moves) == 1:
                    raise NodeRefusedError("cannot be reached")
            self.weights = body["weights"]
        pools = [
            {"name": name, "weight": weight, "is_available": True}
            for name, weight in self.weights.items()
        ]
        return {"splits": [{"name": "shop", "routes": ["/"], "pools": pools}]}


def ignore(*arguments, **keywords):
    pass


@pytest.mark.parametrize(("error", "moves"), [(ScarceTrafficError, False), (BadReleaseError, True)])
def test_a_resumed_rollback_treats_sessions_as_the_first_attempt_did(monkeypatch, error, moves):
    def judge(*arguments, **keywords):
        raise error("inconclusive", "too little traffic")

    monkeypatch.setattr("meshlb.cli.rollout.canary.TrafficMeter", ignore)
    cluster = FakeCluster()
    watch = SimpleNamespace(
        until_healthy=ignore, measure_before_rollout=ignore, warn_if_quiet=ignore, judge=judge
    )
    narrator = SimpleNamespace(record_step=ignore, record_event=ignore)
    journal = SimpleNamespace(progress=RolloutProgress(), save=ignore)
    with pytest.raises(NodeRefusedError):
        CanaryRelease(cluster, "new", watch, journal, narrator, [5]).run()
    journal.progress = unpack_progress({"progress": journal.progress.pack()})
    with pytest.raises(BadReleaseError):
        CanaryRelease(cluster, "new", watch, journal, narrator, [5]).run()
    assert cluster.moves == [moves, moves]


class ClusterWithThirdPool(FakeCluster):
    """The split also has a pool with weight 0, whose view has the given `fields`."""

    def __init__(self, fields) -> None:
        super().__init__()
        self.weights["third"] = 0
        self.fields = fields
        self.states: dict[str, str] = {}

    def send(self, method, path, body=None, timeout_s=None):
        if path.endswith("/state"):
            self.states[path] = body["state"]
        elif method == "PUT":
            self.weights = body["weights"]
            self.moves.append(body["move"])
        answer = super().send("GET", path)
        for pool in answer["splits"][0]["pools"]:
            pool |= self.fields if pool["name"] == "third" else {}
        return answer


@pytest.mark.parametrize("fields", [{"pins": 3}, {"is_backup": True}, {}])
def test_a_rollback_spares_another_pool_of_weight_zero_that_is_in_use(monkeypatch, fields):
    def judge(*arguments, **keywords):
        raise BadReleaseError("failed", "all requests fail")

    monkeypatch.setattr("meshlb.cli.rollout.canary.TrafficMeter", ignore)
    cluster = ClusterWithThirdPool(fields)
    watch = SimpleNamespace(
        until_healthy=ignore, measure_before_rollout=ignore, warn_if_quiet=ignore, judge=judge
    )
    narrator = SimpleNamespace(record_step=ignore, record_event=ignore)
    journal = SimpleNamespace(progress=RolloutProgress(), save=ignore)
    with pytest.raises(BadReleaseError):
        CanaryRelease(cluster, "new", watch, journal, narrator, [5]).run()
    assert cluster.weights == {"old": 100, "new": 0, "third": 0}
    assert cluster.moves == [False, not fields]
    assert cluster.states == ({"/v1/pools/new/state": "maintenance"} if fields else {})


@pytest.mark.parametrize(
    ("found", "after_rollback"),
    [
        ({"old": 95, "third": 0, "new": 5}, {"old": 10, "third": 0, "new": 0}),
        ({"old": 0, "third": 0, "new": 100}, {"old": 10, "third": 0, "new": 0}),
        ({"old": 0, "third": 100, "new": 0}, {"old": 0, "third": 100, "new": 0}),
        ({"old": 0, "third": 95, "new": 5}, {"old": 0, "third": 95, "new": 0}),
    ],
)
def test_a_resumed_canary_respects_weights_that_were_set_since(monkeypatch, found, after_rollback):
    def judge(*arguments, **keywords):
        raise BadReleaseError("failed", "all requests fail")

    monkeypatch.setattr("meshlb.cli.rollout.canary.TrafficMeter", ignore)
    cluster = ClusterWithThirdPool({})
    cluster.weights = found
    watch = SimpleNamespace(
        until_healthy=ignore, measure_before_rollout=ignore, warn_if_quiet=ignore, judge=judge
    )
    narrator = SimpleNamespace(record_step=ignore, record_event=ignore)
    progress = RolloutProgress(weights={"old": 10, "third": 0})
    journal = SimpleNamespace(progress=progress, save=ignore)
    with pytest.raises(BadReleaseError):
        CanaryRelease(cluster, "new", watch, journal, narrator, [5, 100]).run()
    assert cluster.weights == after_rollback
