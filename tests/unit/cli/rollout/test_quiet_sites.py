"""Which sites are too quiet for a rollout to judge its first step."""

from dataclasses import replace

import pytest

from meshlb.cli.rollout.quiet_sites import why_too_quiet
from meshlb.views import PoolView, SessionsView
from tests.fakes.node import make_backend


@pytest.mark.parametrize(
    ("per_s", "requests", "pins", "new", "expected"),
    [
        pytest.param(0, 0, 900, 0, "about 0 requests a minute", id="idle users"),
        pytest.param(0.1, 60, 0, None, "about 6 requests a minute", id="few requests"),
        pytest.param(30, 9_000, 3, 3, "few sessions (3)", id="three active users"),
        pytest.param(30, 9_000, 60, 0, "", id="users that can be moved"),
        pytest.param(30, 9_000, 3, 90, "", id="many visitors"),
        pytest.param(30, 9_000, 0, None, "", id="not sticky"),
        pytest.param(0, 9_000, 60, 0, "", id="a short pause"),
    ],
)
def test_a_site_is_quiet_if_it_lacks_requests_or_users(per_s, requests, pins, new, expected):
    backend = replace(make_backend("s1"), requests=requests, pins=pins)
    sessions = None if new is None else SessionsView(known=requests, new=new, keyless=0, moved={})
    pool = PoolView(name="app", balance="random", backends=(backend,), sessions=sessions)
    reason = why_too_quiet(
        [pool], measured_per_s=per_s, wait_s=330, requests_min=50, share=1 / 3, movable_share=1 / 4
    )
    assert expected in reason
    assert bool(reason) == bool(expected)


def test_sessions_that_cannot_reach_the_step_are_not_called_few() -> None:
    backend = replace(make_backend("s1"), requests=9_000, pins=900)
    sessions = SessionsView(known=9_000, new=0, keyless=0, moved={})
    pool = PoolView(name="app", balance="random", backends=(backend,), sessions=sessions)
    reason = why_too_quiet(
        [pool], measured_per_s=30, wait_s=330, requests_min=50, share=0.05, movable_share=0
    )
    assert reason == "the site has few new sessions, and the others stay at their backends"
