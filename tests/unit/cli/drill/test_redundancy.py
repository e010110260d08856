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
