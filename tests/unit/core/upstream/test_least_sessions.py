"""`least-sessions` for requests that have no pin yet."""

from collections import Counter

import pytest

from meshlb.core.upstream.balancing import no_offset
from meshlb.core.upstream.least_sessions import PERIOD_S, LeastSessions
from tests.fakes.candidates import candidates


class Site:
    """Two backends with 40 pins each, a new one, and the processes that choose among them."""

    def __init__(self, processes: int = 1) -> None:
        self.pins = Counter(a=40, b=40, new=0)
        self.backends = candidates(a=1, b=1, new=1)
        self.now = 0.0
        self.policies = [
            LeastSessions(
                no_offset,
                pins_at=self.pins.__getitem__,
                count_processes=lambda: processes,
                now=lambda: self.now,
            )
            for _ in range(processes)
        ]

    def burst(self, count: int) -> Counter[str]:
        """Send each process `count` first requests at one moment."""
        return Counter(
            policy.choose(self.backends).name for policy in self.policies for _ in range(count)
        )


@pytest.mark.parametrize("processes", [1, 2, 4])
def test_a_burst_fills_a_new_backend_and_no_more(processes):
    assert Site(processes).burst(100 // processes) == {"new": 60, "a": 20, "b": 20}


@pytest.mark.parametrize("processes", [1, 8])
def test_a_visitor_whose_pin_has_arrived_counts_once(processes):
    site = Site(processes)
    for _ in range(40):
        site.pins[site.policies[0].choose(site.backends).name] += 1
        site.now += 0.1
    assert site.pins == {"a": 40, "b": 40, "new": 40}


def test_a_request_that_begins_no_session_counts_for_some_seconds():
    site = Site()
    assert site.burst(40) == {"new": 40}
    site.now += PERIOD_S
    assert site.burst(3) == {"a": 1, "b": 1, "new": 1}
    site.now += 2 * PERIOD_S
    assert site.burst(40) == {"new": 40}


def test_a_pick_that_is_put_back_does_not_count():
    site = Site()
    for _ in range(100):
        site.policies[0].put_back(site.policies[0].choose(site.backends))
    assert site.burst(43) == {"new": 41, "a": 1, "b": 1}


def test_weights_and_slow_start_apply():
    heavy, cold = Site(), Site()
    heavy.backends[2].weight = 2
    assert heavy.burst(100) == {"new": 90, "a": 5, "b": 5}
    cold.backends[2].warmth = 0.3
    assert cold.burst(100)["new"] == 10


def test_picks_still_count_when_the_candidates_change():
    site = Site()
    site.burst(40)
    site.backends = site.backends[1:]
    site.policies[0].keep_only({"b", "new"})
    assert site.burst(10) == {"b": 5, "new": 5}
