"""When a drill may cause its fault."""

import pytest

from meshlb.cli.drill.redundancy import lost_redundancy
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.views import MemberView, PoolView, StatusView

UP = {"name": "s1", "state": "up", "weight": 1, "order": None}
DOWN = {**UP, "state": "down"}


@pytest.mark.parametrize(
    ("others", "nodes", "is_lost"),
    [
        ([], "alive", False),
        ([UP, DOWN], "alive alive alive", False),
        ([{**DOWN, "standby": True}], "alive", False),
        ([DOWN], "alive", True),
        ([{**UP, "state": "maintenance"}], "alive", True),
        ([{**UP, "in_panic": True}], "alive", True),
        ([UP], "alive alive dead", True),
        ([UP], "alive alive alive alive dead", False),
    ],
)
def test_only_a_reserve_that_is_gone_prevents_a_fault(others, nodes, is_lost) -> None:
    members = [{"name": f"n{at}", "state": state} for at, state in enumerate(nodes.split())]
    status = decode(StatusView, {"voters": [each["name"] for each in members]})
    pool = decode(PoolView, {"name": "app", "backends": [UP, *others]})
    assert any(lost_redundancy(status, decode_each(MemberView, members), [pool])) == is_lost


@pytest.mark.parametrize(("backends", "is_lost"), [(1, False), (2, True)])
def test_a_pool_that_serves_only_in_panic_has_no_reserve(backends: int, is_lost: bool) -> None:
    pool = decode(PoolView, {"name": "app", "backends": backends * [{**UP, "in_panic": True}]})
    assert any(lost_redundancy(decode(StatusView, {}), [], [pool])) == is_lost
