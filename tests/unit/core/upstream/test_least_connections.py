"""Room for more."""

from meshlb.core.upstream.balancing import LeastConnections, least_loaded
from tests.fakes.candidates import candidates


def test_connections_that_last_are_shared_by_weight():
    chooser = LeastConnections()
    among = candidates(a=3, b=2, c=1)
    for _ in range(60):
        chosen = chooser.choose(among)
        assert chosen is not None
        chosen.load += 1
    assert [candidate.load for candidate in among] == [30, 20, 10]


def test_of_hundreds_one_of_the_idlest_is_chosen():
    chooser = LeastConnections()
    among = candidates(**{f"s{number}": 1 for number in range(500)})
    for number, candidate in enumerate(among):
        candidate.load = number % 5 * 100
    for _ in range(10_000):
        chosen = chooser.choose(among)
        assert chosen is not None
        assert chosen.load <= min(candidate.load for candidate in among[:5]) + 1
        chosen.load += 1
    assert {candidate.load for candidate in among if candidate.load < 200} == {100}


def test_a_cold_backend_without_sessions_gets_only_its_share():
    among = candidates(warm=1, cold=1)
    among[1].warmth = 0.2
    keys = [number.to_bytes(16) for number in range(1_000)]
    chosen = [least_loaded(among, {"warm": 500, "cold": 0}, key).name for key in keys]
    assert 70 < chosen.count("cold") < 130
