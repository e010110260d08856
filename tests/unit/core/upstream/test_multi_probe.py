"""Keys on a ring."""

from collections import Counter

from meshlb.core.upstream.balancing import MultiProbe
from tests.fakes.candidates import candidates

KEYS = [n.to_bytes(16) for n in range(4_000)]
GOLDEN = ["s3", "s6", "s4"]
"""Of the first keys among ten. Others, and nodes of two releases choose differently."""


def many(size: int = 100):
    return candidates(**{f"s{number}": 1 for number in range(size)})


def test_all_nodes_choose_alike_whatever_the_order():
    among = many()
    one, other, backwards = MultiProbe(), MultiProbe(), among[::-1]
    for key in KEYS[:500]:
        assert one.choose(among, key) is other.choose(backwards, key)


def test_only_the_keys_of_lost_backends_move_and_they_spread():
    among = many()
    before, after, left = MultiProbe(), MultiProbe(), among[10:]
    targets: Counter[str] = Counter()
    for key in KEYS:
        was, is_now = before.choose(among, key), after.choose(left, key)
        assert was is is_now or was in among[:10]
        if was is not is_now:
            targets[is_now.name] += 1
    assert len(targets) > 60


def test_no_backend_gets_twice_its_share():
    chooser, among = MultiProbe(), many()
    counts = Counter(chooser.choose(among, key).name for key in KEYS)
    assert max(counts.values()) < 2 * len(KEYS) / len(among)
    assert len(counts) == len(among)


def test_a_heavy_backend_gets_its_weighted_share():
    among = [*many(), *candidates(heavy=50)]
    chooser = MultiProbe()
    got = sum(chooser.choose(among, key).name == "heavy" for key in KEYS)
    assert 0.28 < got / len(KEYS) < 0.39


def test_choices_do_not_change_from_release_to_release():
    chooser, among = MultiProbe(), many(10)
    assert [chooser.choose(among, key).name for key in KEYS[:3]] == GOLDEN
