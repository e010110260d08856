"""Turns."""

from random import Random

import pytest

from meshlb.core.upstream import balancing as round_robin
from meshlb.core.upstream.balancing import RoundRobin
from tests.fakes.candidates import candidates


def test_the_turns_of_a_heavy_backend_are_interleaved():
    chooser = RoundRobin()
    among = candidates(a=5, b=1, c=1)
    turns = [chooser.choose(among) for _ in range(14)]
    assert "".join(turn.name for turn in turns if turn) == "aabacaa" * 2


def test_names_remembered_are_bounded(monkeypatch):
    monkeypatch.setattr(round_robin, "BACKENDS_MAX", 3)
    chooser = RoundRobin()
    for n in range(50):
        among = candidates(**{f"backend{n}": 1, "stays": 1})
        assert chooser.choose(among) in among
        assert len(chooser._credit) <= 5


def test_the_credit_of_backends_that_have_left_the_pool_is_forgotten():
    chooser = RoundRobin()
    for n in range(10):
        chooser.keep_only({f"backend{n}", "stays"})
        chooser.put_back(chooser.choose(candidates(**{f"backend{n}": 1, "stays": 1})))
        chooser.choose(candidates(stays=1))
    assert chooser._credit.keys() == {"backend9", "stays"}


@pytest.mark.parametrize("seed", range(20))
def test_a_list_that_comes_again_is_served_as_if_all_were_looked_at(seed):
    rng = Random(seed)
    known = candidates(**{f"s{number}": rng.choice([1, 1, 2, 5, 7]) for number in range(12)})
    quick, plain = RoundRobin(), RoundRobin()
    for _ in range(20):
        among = rng.sample(known, rng.randint(1, 12))
        for _ in range(rng.randint(1, 40)):
            assert quick.choose(among) is plain.choose(list(among))
