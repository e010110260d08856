"""When a drained backend counts as empty."""

import time
from types import SimpleNamespace

import pytest

from meshlb.admin.commands.draining import DrainCommands
from meshlb.cluster.backends.survey import BackendUse, ClusterUse
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.pins.pin import Pin
from meshlb.model import BackendState, StickyBy
from meshlb.wire.messages import Rank

NOW = 1_000_000.0
IDLE = BackendUse("draining")
HEADER = KeyRule(StickyBy.HEADER, "X-Session", ttl_s=400)
COOKIE = KeyRule(StickyBy.COOKIE, "MESHLB", ttl_s=400)


async def remainder(
    other=IDLE, *, rule=HEADER, drained_s=10_000, expired_s=10_000, ahead_s=None, old=None
):
    """Return what is left of a backend at an idle node and an `other` one."""

    async def ask(backend):
        own = IDLE._replace(state=other.state)
        return ClusterUse({"a": own, "b": other}, {})

    pin = Pin(
        "app", "s1", rule.kind.recorded_as, 0, Rank.QUORATE, 0, "a", expires_at=NOW - expired_s
    )
    order = SimpleNamespace(
        by="b", state=BackendState.DRAINING, stamp_ms=1e3 * (time.time() - drained_s)
    )
    mesh = SimpleNamespace(
        overrides=SimpleNamespace(latest=lambda *_: order),
        clock=SimpleNamespace(now=lambda: NOW),
    )
    store = SimpleNamespace(search=lambda *_: ([(bytes(16), pin)], None))
    chooser = SimpleNamespace(old_proxy=SimpleNamespace(cookie=old))
    pool = SimpleNamespace(name="app", rules=[rule], chooser=chooser)
    pool.pools_sharing_backend, pool.has_rooms = lambda _: [pool], False
    return await DrainCommands(
        mesh,
        None,
        store,
        SimpleNamespace(ask=ask),
        lambda _: ahead_s,
        saving_rooms_s=lambda name: 0.0,
    ).remaining_use(pool, SimpleNamespace(name="s1", is_sticky=True, is_pool_maintenance=False))


@pytest.mark.parametrize(
    "left", [{"in_flight": 1}, {"tunnels": 1}, {"waiting": 1}, {"pins": 1}, {"is_drained": False}]
)
async def test_anything_at_another_node_keeps_a_backend_in_use(left) -> None:
    assert (await remainder()).empty
    assert not (await remainder(IDLE._replace(**left))).empty


async def test_the_cookie_of_an_old_proxy_is_awaited_too():
    assert (await remainder(drained_s=10)).empty
    assert not (await remainder(drained_s=10, old="ID")).empty
    assert (await remainder(old="ID")).empty


async def test_a_cookie_is_awaited_for_as_long_as_it_would_be_followed() -> None:
    assert not (await remainder(rule=COOKIE, drained_s=400)).empty
    assert (await remainder(rule=COOKIE, drained_s=501)).empty
    assert (await remainder(rule=HEADER, drained_s=0)).empty


@pytest.mark.parametrize(("rule", "grace_s"), [(HEADER, 100), (COOKIE, 200)])
async def test_a_pin_that_has_just_expired_is_awaited(rule: KeyRule, grace_s: int) -> None:
    left = await remainder(rule=rule, expired_s=30)
    assert (left.empty, left.returning_s) == (False, grace_s - 30)
    assert (await remainder(rule=rule, expired_s=grace_s)).empty


async def test_in_maintenance_only_connections_are_awaited() -> None:
    stopped = BackendUse("maintenance", pins=5)
    assert (await remainder(stopped, rule=COOKIE, drained_s=0)).empty
    assert not (await remainder(stopped._replace(tunnels=1))).empty


async def test_an_order_from_a_clock_that_is_behind_does_not_shorten_the_wait() -> None:
    assert not (await remainder(rule=COOKIE, drained_s=3_600, ahead_s=-3_600)).empty
