import pytest

from meshlb.redis.keys import parts
from meshlb.redis.keys.scores import Scores


def test_the_sort_order_follows_score_changes() -> None:
    scores = Scores({b"a": 2.0, b"b": 1.0, b"c": 1.0})
    assert [*scores.in_order()] == [(1.0, b"b"), (1.0, b"c"), (2.0, b"a")]
    scores[b"b"] = 3.0
    scores[b"d"] = 0.0
    del scores[b"c"]
    del scores[b"d"]
    assert [*scores.in_order()] == [(2.0, b"a"), (3.0, b"b")]


def test_the_least_recently_used_ranking_is_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(parts, "RANKED_ELEMENTS_MAX", 5)
    cache = parts.PartCache()
    for key in (b"a", b"b", b"a", b"c"):
        cache.ranking(key).sorted_elements(Scores({b"x": 1.0, b"y": 2.0, b"z": 3.0}))
    assert [len(cache.ranking(key)) for key in (b"a", b"c", b"b")] == [3, 3, 0]
