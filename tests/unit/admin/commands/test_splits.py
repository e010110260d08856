"""Which weights a node accepts from an operator, and which pools no client needs."""

from pathlib import Path

import pytest

from meshlb.admin.commands.splits import parse_override
from meshlb.config.values.pool_weights import read_weights
from meshlb.errors import AdminError
from meshlb.model import BackendState
from meshlb.monitoring.split_views import find_pools_with_fallback
from tests.runtime.proxy.routing.rigs import ingress_hosts

SPLITS = {"a+b": read_weights({"b": 95, "a": 5})}


def test_weights_get_the_order_of_the_configuration() -> None:
    wanted = parse_override(SPLITS, "a+b", {"a": 0, "b": 1}, moves_sessions=True)
    assert (list(wanted.weights.items()), wanted.moves_sessions) == ([("b", 1), ("a", 0)], True)


@pytest.mark.parametrize(
    ("name", "weights", "moves_sessions", "code"),
    [
        ("a+c", {"a": 1, "c": 1}, False, "unknown_split"),
        ("a+b", None, False, "bad_request"),
        ("a+b", {"a": 1}, False, "bad_request"),
        ("a+b", {"a": 1, "b": 1, "c": 1}, False, "bad_request"),
        ("a+b", {"a": 0, "b": 0}, False, "bad_request"),
        ("a+b", {"a": 1, "b": "1"}, False, "bad_request"),
        ("a+b", {"a": 1, "b": 1}, True, "bad_request"),
    ],
)
def test_weights_that_do_not_fit_are_refused(
    name: str, weights: object, moves_sessions: bool, code: str
) -> None:
    with pytest.raises(AdminError) as refused:
        parse_override(SPLITS, name, weights, moves_sessions=moves_sessions)
    assert refused.value.code == code


async def test_a_closed_pool_of_a_split_is_needed_once_another_host_uses_it_alone(
    tmp_path: Path,
) -> None:
    async with ingress_hosts(tmp_path) as hosts:
        await hosts.put("a.test", split={"one": 9, "two": 1})
        plane = hosts.rig.plane
        plane.pools["two"].backends["s2"].set_admin_state(BackendState.MAINTENANCE)
        assert find_pools_with_fallback(plane) == {"two"}
        await hosts.put("b.test", pool="two")
        assert find_pools_with_fallback(plane) == set()
