"""Which requests may follow an earlier decision, and how many sessions have room for one."""

import pytest

from meshlb.proxy.decision_cache import decisions
from meshlb.proxy.decision_cache.prepared_picks import BATCH_SIZE_MAX, PreparedPicks
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.sticky import BY_COOKIE, BY_HEADER


async def come_back(rig: Rig, *fields: bytes) -> None:
    """Two requests of one client, the second with the cookie of the first."""
    client, backend = await rig.asked(get(b"/", *fields))
    await backend.say(ok())
    cookie = (await client.message()).all("set-cookie")[0].partition(b";")[0]
    await client.ask(backend, get(b"/", b"Cookie: " + cookie, *fields))
    await backend.answer(client, b"", b"Connection: close")


async def test_of_too_many_sessions_one_makes_room(tmp_path, monkeypatch):
    monkeypatch.setattr(decisions, "DECISIONS_MAX", 2)
    async with scripted(tmp_path, sticky=BY_COOKIE) as rig:
        counts = []
        for _ in range(4):
            await come_back(rig)
            counts.append(len(rig.plane.stream_listeners[0].context.cache.decisions.sessions))
        assert counts == [1, 2, 2, 2]


def test_a_crowd_that_comes_in_turn_is_partly_known(monkeypatch):
    monkeypatch.setattr(decisions, "DECISIONS_MAX", 1_000)
    known = decisions.RandomEvictionCache(float, 0)
    found = 0
    for turn in range(12_500):
        key = b"%d" % (turn % 1_250)
        found += key in known
        known.keep(key, None)
    assert len(known) == 1_000
    assert found > 2_500


async def test_sessions_that_come_by_a_trusted_proxy_are_known(tmp_path):
    trusted = 'trusted_proxies = ["127.0.0.1"]'
    async with scripted(tmp_path, sticky=BY_COOKIE, listener=trusted) as rig:
        await come_back(rig, b"X-Forwarded-For: 192.0.2.7")
        assert len(rig.plane.stream_listeners[0].context.cache.decisions.sessions) == 1


async def test_a_session_with_a_very_long_key_is_served_but_not_remembered(tmp_path):
    async with scripted(tmp_path, sticky=BY_HEADER) as rig:
        rig.record()
        for key in (b"short", b"k" * (decisions.SESSION_CACHE_KEY_BYTES_MAX + 1)) * 3:
            assert (await rig.response_to(get(b"/", b"X-Key: " + key))).status == 200
        assert len(rig.plane.stream_listeners[0].context.cache.decisions.sessions) == 1


async def test_a_busy_pool_has_a_limited_number_of_decisions_prepared(rig: Rig):
    turns = PreparedPicks(rig.plane.pools["app"], lambda: 0.0)
    for _ in range(10):
        turns.prepared.clear()
        turns.prepare(0.0, False)
    assert len(turns.prepared) == BATCH_SIZE_MAX


@pytest.mark.parametrize("balance", ["least-connections", "least-sessions"])
async def test_a_policy_that_follows_the_load_makes_one_choice_at_a_time(tmp_path, balance):
    async with scripted(tmp_path, pool=f'balance = "{balance}"') as rig:
        turns = PreparedPicks(rig.plane.pools["app"], lambda: 0.0)
        for _ in range(10):
            turns.prepared.clear()
            turns.prepare(0.0, False)
        assert len(turns.prepared) == 1
