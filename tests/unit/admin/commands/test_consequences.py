"""What a change of splits, or an order that loses, means for clients."""

from types import SimpleNamespace

from meshlb.admin.commands.consequences import (
    OverridesInForce,
    warn_if_overruled,
    warn_of_unusable_pools,
)
from meshlb.core.affinity.split import Split, SplitOverride, SplitRegistry
from meshlb.model import BackendState


class Version:
    def __init__(self, name: str, state: BackendState) -> None:
        balancer = SimpleNamespace(accepts_sessions=state is BackendState.UP)
        self.name, self.chooser = name, SimpleNamespace(balancer=balancer)
        usual = {"is_sticky": True, "healthy": True, "weight": 1, "weight_override": None}
        self.backends = {"s1": SimpleNamespace(name="s1", admin_state=state, **usual)}


def after_blue_is_drained(**weights: int) -> SimpleNamespace:
    versions = Version("blue", BackendState.DRAINING), Version("green", BackendState.UP)
    pools, splits = {each.name: each for each in versions}, SplitRegistry(None)
    splits.overrides = {"blue+green": SplitOverride(weights)}
    routes = {"blue+green": Split("blue+green", weights, pools, splits)}
    settings = SimpleNamespace(listeners=(), sites=SimpleNamespace(hosts={}), splits=routes)
    return SimpleNamespace(pools=pools, splits=splits, route_splits=routes, settings=settings)


def test_a_split_to_a_drained_pool_names_both_ways_out() -> None:
    assert not [*warn_of_unusable_pools(after_blue_is_drained(blue=0, green=1), "blue+green")]
    (said,) = warn_of_unusable_pools(after_blue_is_drained(blue=1, green=0), "blue+green")
    assert "`meshlb ready blue/s1`, or run `meshlb split blue=0 green=100`" in said
    (said,) = warn_of_unusable_pools(after_blue_is_drained(blue=1, green=1), "blue+green")
    assert "blue has a weight, but gets no clients" in said


def test_weights_that_end_with_their_split_are_named() -> None:
    plane = after_blue_is_drained(blue=0, green=1)
    before = OverridesInForce(plane)
    assert not [*before.warn_of_ended()]
    plane.settings.splits = {}
    assert "no longer apply" in next(before.warn_of_ended())


def test_weights_carry_over_only_if_every_route_just_gains_pools_of_weight_0() -> None:
    plane = after_blue_is_drained(blue=1, green=0)
    plane.splits.overrides = {"blue+green": SplitOverride({"blue": 0, "green": 1})}
    before = OverridesInForce(plane)

    def carried(*routes: dict[str, int]) -> list[dict[str, int]]:
        plane.settings.splits = {"new": None}
        splits = (SimpleNamespace(name="new", configured_weights=each) for each in routes)
        plane.route_splits = dict(enumerate(splits))
        return [override.weights for _, _, override in before.extended_splits()]

    extended = {"blue": 1, "green": 0, "canary": 0}
    assert carried(extended) == [{"blue": 0, "green": 1, "canary": 0}]
    assert not carried(extended, extended | {"canary": 1})
    assert not carried(extended | {"green": 1})
    assert not carried({"blue": 1, "canary": 0})


def test_an_order_that_loses_names_the_node_of_the_other() -> None:
    plane = after_blue_is_drained(blue=0, green=1)
    known = SimpleNamespace(latest=lambda *_: SimpleNamespace(state="draining", by="lb-2"))
    assert not [*warn_if_overruled(plane, known, {"pool": "blue", "state": "draining"})]
    assert "by node lb-2" in next(warn_if_overruled(plane, known, {"pool": "blue", "state": "up"}))
