"""Caches share one budget, and end with their use."""

from collections.abc import Iterator

import pytest

from meshlb.bounded import BRIEF_LIFETIME_S, BriefCache, Memo, RecentCache
from meshlb.cache_budget import GRANT_BYTES, budget
from meshlb.core.load.rate_limits import Limits
from meshlb.proxy.decision_cache.decisions import RandomEvictionCache
from meshlb.redis.keys.parts import RANKING_IDLE_S, PartCache
from tests.memory import expire_caches

KEYS = [b"%04d" % number for number in range(4_000)]


@pytest.fixture(autouse=True)
def _unused_budget() -> Iterator[None]:
    budget.__init__()
    yield
    budget.__init__()


def decisions(keys: list[bytes], until: float = 100.0) -> RandomEvictionCache[float]:
    """Return a cache whose entries take 1,000 bytes."""
    known = RandomEvictionCache(float, 996)
    for key in keys:
        known.keep(key, until)
    return known


def fill(memo: Memo, brief: BriefCache, recent: RecentCache) -> None:
    for key in KEYS:
        memo.keep(key, 1)
        brief.keep(key, 1, 10_000)
        recent.put(key, 1)


def test_caches_of_all_kinds_stay_within_one_budget_and_keep_their_newest_entry():
    budget.bytes_max = 1e6
    caches = [decisions(KEYS), decisions(KEYS), Memo(), BriefCache(), RecentCache(10_000)]
    fill(*caches[2:])
    assert sum(each.size_bytes for each in caches) <= 1e6 + (len(caches) + 1) * GRANT_BYTES
    assert all(each.get(KEYS[-1]) for each in caches)


def test_a_large_cache_gives_way_to_a_small_one():
    budget.bytes_max = 4e6
    large, small = decisions(KEYS), decisions([])
    for now in range(30):
        budget.tidy(now)
        for key in KEYS[:500]:
            small.keep(key, 100.0)
    assert len(small) == 500
    assert 3_000 < len(large) <= 3_500


def test_the_room_of_a_discarded_cache_is_free_again():
    budget.bytes_max = 1e6
    decisions(KEYS)
    budget.tidy(0)
    assert len(decisions(KEYS[:900])) == 900


def test_decisions_stay_while_they_hold_and_go_afterwards():
    known = decisions(KEYS)
    known.pop(KEYS[0])
    budget.tidy(99)
    assert len(known) == len(KEYS) - 1
    assert budget.tidy(100), "expected a pause for clients"
    assert not budget.tidy(100)
    assert (len(known), known.size_bytes) == (0, 0)


def test_entries_go_after_each_crowd_except_for_records_in_use():
    memo, brief, recent = Memo(), BriefCache(), RecentCache(10_000)
    for start in (0, 100):
        fill(memo, brief, recent)
        for now in range(start, start + int(BRIEF_LIFETIME_S) + 1):
            assert len(memo) == len(brief) == len(KEYS)
            budget.tidy(now)
            assert recent.get(KEYS[0])
        assert (memo, brief, recent.get(KEYS[1])) == ({}, {}, None)


def test_a_rate_limit_forgets_clients_without_new_ones_but_only_once_they_owe_nothing():
    limit = Limits().of(b"id", requests_per_s=0.001, burst=1)
    assert limit.admit(b"client", 0.0)
    for now in range(300):
        budget.tidy(now)
    assert not limit.admit(b"client", 300.0)
    expire_caches()
    assert len(limit) == 0


def test_the_order_of_a_sorted_set_stays_only_while_it_is_used():
    cache = PartCache()
    used, unused = cache.ranking(b"used"), cache.ranking(b"unused")
    for turn in range(3):
        budget.tidy(turn * RANKING_IDLE_S)
        assert cache.ranking(b"used") is used
    assert cache.ranking(b"unused") is not unused
