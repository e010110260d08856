"""What every policy does, whatever else it does."""

import random
from collections import Counter

import pytest

from meshlb.core.upstream.balancing import (
    _POLICIES,
    SHORTLIST_MAX,
    SKIPPED_PICKS_MAX,
    RoundRobin,
    policy_named,
)
from meshlb.model import BackendName
from tests.fakes.candidates import FakeCandidate, candidates


class Watched:
    """A candidate that counts how often anybody looks at it or its like."""

    looks = 0
    warmth = 1.0

    def __init__(self, name: str) -> None:
        self.name = BackendName(name)

    @property
    def weight(self) -> int:
        Watched.looks += 1
        return 1

    @property
    def load(self) -> int:
        Watched.looks += 1
        return 0


POLICIES = [name for name in _POLICIES if name != "least-sessions"]  # It has no class of its own.
KEYS = [n.to_bytes(16) for n in range(6_000)]


def shares(policy: str, among: list[FakeCandidate], keys: list[bytes]) -> Counter[str]:
    chooser = policy_named(policy)
    chosen = [chooser.choose(among, key) for key in keys]
    return Counter(candidate.name for candidate in chosen if candidate)


@pytest.mark.parametrize("policy", POLICIES)
class TestEveryPolicy:
    def test_shares_by_weight(self, policy):
        counts = shares(policy, candidates(a=3, b=2, c=1), KEYS)
        for name, expected in (("a", 3_000), ("b", 2_000), ("c", 1_000)):
            assert counts[name] == pytest.approx(expected, rel=0.1)

    @pytest.mark.parametrize("dropped", ["", "a", "c"])
    def test_goes_on_as_if_choices_that_are_put_back_had_not_been_made(self, policy, dropped):
        among = candidates(a=1, b=1, c=2)
        later = [each for each in among if each.name != dropped] if dropped else among
        for unused in range(1, 2 if policy_named(policy).follows_load else 6):
            ahead, in_time = policy_named(policy), policy_named(policy)
            assert ahead.choose(among, b"") is in_time.choose(among, b"")
            for chosen in reversed([ahead.choose(among, b"") for _ in range(unused)]):
                ahead.put_back(chosen)
            for each in [later] * 3 + [among] * 5:
                assert ahead.choose(each, b"") is in_time.choose(each, b"")

    def test_gives_nothing_to_a_weight_of_0(self, policy):
        assert set(shares(policy, candidates(a=0, b=1), KEYS[:50])) == {"b"}

    def test_chooses_nothing_without_a_weighted_candidate(self, policy):
        chooser = policy_named(policy)
        assert chooser.choose(candidates(a=0), b"key") is None
        assert chooser.choose([], b"key") is None

    def test_shares_also_without_keys(self, policy):
        assert shares(policy, candidates(a=1, b=1), [b""] * 10) == {"a": 5, "b": 5}

    def test_copes_when_candidates_come_and_go(self, policy):
        chooser = policy_named(policy)
        a, b = candidates(a=1, b=1)
        for left in ([a, b], [a], [b], [b, a], [a]):
            assert chooser.choose(left, b"key") in left


@pytest.mark.parametrize("policy", POLICIES)
def test_a_choice_among_thousands_looks_at_as_many_as_one_among_dozens(policy):
    looks = []
    for size in (64, 2_000):
        among = [Watched(f"s{number}") for number in range(size)]
        chooser = policy_named(policy, backends=size)
        for key in KEYS[:2]:
            chooser.choose(among, key)  # They are put into order once.
        Watched.looks = 0
        for key in KEYS[:640]:
            chooser.choose(among, key)
        looks.append(Watched.looks)
    assert looks[1] <= 2 * looks[0]


@pytest.mark.parametrize("policy", POLICIES)
def test_hundreds_share_by_weight_too(policy):
    weights = {f"s{number}": 1 + number % 3 for number in range(300)}
    among = candidates(**weights)
    chooser = policy_named(policy, backends=len(among))
    counts: Counter[int] = Counter()
    for number in range(12_000):
        chosen = chooser.choose(among, number.to_bytes(16))
        assert chosen is not None
        chosen.load += 1
        counts[chosen.weight] += 1
    for weight in (1, 2, 3):
        assert counts[weight] == pytest.approx(2_000 * weight, rel=0.1)


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("first", [0, 7])
def test_the_first_sessions_of_several_processes_spread_by_weight(policy, first):
    among = candidates(a=2, b=1, c=1)
    begun = Counter[str]()
    for offset in range(first, first + 4):
        chosen = policy_named(policy, find_offset=lambda offset=offset: offset).choose(among, b"")
        assert chosen is not None
        begun[chosen.name] += 1
    assert begun == {"a": 2, "b": 1, "c": 1}


def next_sessions(chooser, among: list[FakeCandidate], count: int) -> Counter[str]:
    """Choose among a new list, as after any change of the backends."""
    changed = list(among)
    return Counter(chooser.choose(changed, b"").name for _ in range(count))


@pytest.mark.parametrize("policy", POLICIES)
class TestChanges:
    @pytest.mark.parametrize("unused", [0, 1])
    def test_new_weights_apply_at_once_at_any_place_of_the_round(self, policy, unused):
        for before in range(100, 120):
            chooser, among = policy_named(policy), candidates(old=950, new=50)
            next_sessions(chooser, among, before)
            for _ in range(unused):
                chooser.put_back(chooser.choose(among, b""))
            among[0].weight = among[1].weight = 1
            assert 9 <= next_sessions(chooser, among, 20)["new"] <= 11

    def test_light_backends_share_evenly_once_a_heavy_one_is_gone(self, policy):
        for before in range(0, 1_000, 97):
            chooser, among = policy_named(policy), candidates(heavy=1_000, a=1, b=1)
            next_sessions(chooser, among, before)
            assert 9 <= next_sessions(chooser, among[1:], 20)["a"] <= 11

    def test_a_backend_that_returns_under_other_weights_gets_its_share(self, policy):
        chooser, among = policy_named(policy), candidates(a=900, b=100)
        next_sessions(chooser, among, 4)
        among[0].weight = among[1].weight = 1
        next_sessions(chooser, among[:1], 5)
        assert 9 <= next_sessions(chooser, among, 20)["b"] <= 11

    def test_shares_are_right_at_once_after_any_series_of_changes(self, policy):
        chooser, among, draw = policy_named(policy), candidates(a=1, b=1), random.Random(1)
        for number in range(300):
            among = [*draw.sample(among, min(len(among), 4)), *candidates(**{f"pod{number}": 1})]
            draw.choice(among).weight = draw.choice([1, 5, 1_000])
            count, total = draw.randrange(1, 30), sum(each.weight for each in among)
            got = next_sessions(chooser, among, count)
            assert all(abs(got[each.name] - count * each.weight / total) < 2 for each in among)


@pytest.mark.parametrize("policy", POLICIES)
class TestSlowStart:
    @pytest.mark.parametrize("warmth", [0.1, 0.5])
    @pytest.mark.parametrize(("count", "load"), [(2, 0), (3, 10), (70, 10)])
    def test_a_cold_backend_gets_that_part_of_its_share(self, policy, warmth, count, load):
        warm = [FakeCandidate(BackendName(f"s{n}"), load=load) for n in range(1, count)]
        cold = FakeCandidate(BackendName("cold"), weight=1 + count // 2, warmth=warmth)
        chooser, among = policy_named(policy, backends=count), [cold, *warm]
        got = sum(chooser.choose(among, key) is cold for key in KEYS)
        full = len(KEYS) * cold.weight / (cold.weight + len(warm))
        assert got / full == pytest.approx(warmth, rel=0.2)

    def test_equally_cold_backends_share_by_weight(self, policy):
        among = candidates(a=3, b=1)
        among[0].warmth = among[1].warmth = 0.01
        assert shares(policy, among, KEYS) == shares(policy, candidates(a=3, b=1), KEYS)

    def test_the_share_grows_even_if_each_step_has_only_one_session(self, policy):
        chooser, among, got = policy_named(policy), candidates(cold=1, a=1, b=1), 0
        for step in range(1, 101):
            among[0].warmth = step / 100
            got += next_sessions(chooser, among, 1)["cold"]
        assert got == pytest.approx(100 / 3 / 2, abs=2)

    def test_choices_that_are_put_back_do_not_change_the_share(self, policy):
        chooser, among, got = policy_named(policy), candidates(cold=1, a=1, b=1), 0
        among[0].warmth = 0.5
        for _ in range(120):
            chooser.put_back(unused := chooser.choose(among, b""))
            assert chooser.choose(among, b"") is unused
            got += unused is among[0]
        assert got == pytest.approx(20, abs=1)


def test_least_connections_skips_a_cold_backend_that_is_the_busier_one():
    among = candidates(cold=1, warm=1)
    among[0].warmth, among[0].load = 0.5, 1
    assert shares("least-connections", among, KEYS[:50]) == {"warm": 50}


def test_a_process_skips_a_limited_number_of_turns_at_its_start() -> None:
    among = candidates(a=1_000, b=1_000, c=1_000, d=1_000, e=1_000)
    first, beyond = (
        policy_named("round-robin", find_offset=lambda offset=offset: offset).choose(among, b"")
        for offset in (0, SKIPPED_PICKS_MAX)
    )
    assert beyond is first


def test_least_connections_looks_at_all_of_many_backends_again_and_again() -> None:
    among = candidates(**{f"s{number}": 1 for number in range(5 * SHORTLIST_MAX)})
    chooser = policy_named("least-connections", backends=len(among))
    for _ in among:
        chooser.choose(among, b"").load += 1
    assert {each.load for each in among} == {1}


def test_choices_that_a_split_has_made_ahead_and_never_used_change_no_later_one():
    for seed in range(300):
        draw, every = random.Random(seed), candidates(a=1, b=1, c=2, d=3)
        ahead, in_time = RoundRobin(lambda: 11), RoundRobin(lambda: 11)
        for _ in range(12):
            among = draw.sample(every, draw.randint(1, 4))
            for _ in range(draw.randrange(3)):
                assert ahead.choose(among) is in_time.choose(among), seed
            for chosen in reversed([ahead.choose(among) for _ in range(draw.randrange(3))]):
                ahead.put_back(chosen)
