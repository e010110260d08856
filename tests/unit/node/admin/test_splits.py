"""Which weights a node accepts from an operator."""

import pytest

from meshlb.admin.view import AdminError
from meshlb.config.values.pool_weights import read_weights
from meshlb.node.admin.splits import wanted_override

SPLITS = {"a+b": read_weights({"b": 95, "a": 5})}


def test_weights_get_the_order_of_the_configuration() -> None:
    wanted = wanted_override(SPLITS, "a+b", {"a": 0, "b": 1}, moves_sessions=True)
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
        wanted_override(SPLITS, name, weights, moves_sessions=moves_sessions)
    assert refused.value.code == code
