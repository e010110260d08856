"""How a split reads in one line."""

from meshlb.cli.inspect.split_wording import summary
from meshlb.monitoring.decoded_views import decode
from meshlb.views import SplitView

POOL = {"weight": 1, "is_available": True, "moves_sessions": False}
SPLIT = {
    "name": "a+b",
    "routes": ["web"],
    "override": {"by": "lb-2"},
    "pools": [
        {**POOL, "name": "a", "share": 1.0},
        {**POOL, "name": "b", "share": 0.0, "is_available": False},
    ],
}


def test_a_pool_that_misses_its_share_has_the_reason() -> None:
    split = decode(SplitView, SPLIT)
    assert summary(split) == "a 100 %, b 0 % (no backend takes new sessions); set at lb-2"


def test_an_override_without_routes_says_how_to_remove_it() -> None:
    split = decode(SplitView, {**SPLIT, "routes": []})
    assert summary(split).endswith("a=1 b=1; run `meshlb split --reset a+b`")
