"""Pools with `sessions_of` whose backends or earlier pins differ."""

from types import SimpleNamespace

import pytest

from meshlb.admin.commands.pins import PinCommands
from meshlb.core.pins.pin import Proposal
from tests.runtime.proxy.rig import scripted
from tests.runtime.proxy.sticky import BY_COOKIE_20M, BY_HEADER, served
from tests.runtime.proxy.wire import Origin

NAMES = ("s1", "s2", "s3")


@pytest.fixture
async def rig(tmp_path):
    origin = Origin()
    ws = '\n[pool.ws]\nsessions_of = "app"\nhealth = { interval = "10m", timeout = "1m" }\n'
    ws += BY_HEADER.replace("app", "ws")
    for name in NAMES:
        ws += f'\n[[pool.ws.backend]]\nname = "{name}"\naddress = "127.0.0.1:{origin.port}"'
    async with scripted(tmp_path, *NAMES, sticky=BY_HEADER + ws) as rig:
        rig.origins["ws"] = origin
        yield rig


async def test_sessions_begin_and_move_where_all_pools_can_serve_them(rig):
    rig.backend("s2", "ws").override_weight(0)
    await served(rig, "s1", b"X-Key: 0")
    for name in ("s1", "s2"):
        rig.backend(name, "ws").set_healthy(False)
        assert rig.plane.pools["app"].chooser.balancer.accepts_sessions
    await served(rig, "s1", b"X-Key: 0")
    for key in (1, 2, 3):
        await served(rig, "s3", b"X-Key: %d" % key)
    rig.backend("s1").set_healthy(False)
    await served(rig, "s3", b"X-Key: 0")
    rig.backend("s3").set_healthy(False)  # No machine is up in both pools.
    await served(rig, "s2", b"X-Key: 0")


async def test_an_unpin_covers_the_pins_from_before_the_pools_shared(rig):
    pool, table = rig.plane.pools["app"], rig.table
    for name in ("app", "ws"):
        key = pool.chooser.hasher.hash(pool.rules[0], b"ann", name)
        await table.claim(Proposal(key, name, "s1", pool.rules[0].kind.recorded_as, 600, None))
    table.unpin = lambda key: table.pins.pop(key, None) is not None
    mesh = SimpleNamespace(table=table, clock=table)
    assert PinCommands(mesh, None, rig)._remove_pins("app", "ann")
    assert not table.pins


@pytest.mark.parametrize(
    ("other_rule", "max_age"),
    [
        ('ttl = "8h", persistent = true', b"Max-Age=36000"),
        ('ttl = "8h"', b"Max-Age=36000"),
        ('ttl = "1m", persistent = true', b"Max-Age=1500"),
    ],
)
async def test_a_persistent_cookie_lasts_for_the_longest_ttl_of_the_pools(
    tmp_path, other_rule, max_age
):
    origin = Origin()
    ws = '\n[pool.ws]\nsessions_of = "app"\nhealth = false\n'
    ws += f'sticky = [{{ by = "cookie", {other_rule} }}]\n'
    ws += f'backend = [{{ name = "s1", address = "127.0.0.1:{origin.port}" }}]\n'
    async with scripted(tmp_path, "s1", sticky=BY_COOKIE_20M + "\npersistent = true" + ws) as rig:
        rig.origins["ws"] = origin
        _, response = await served(rig, "s1")
        assert max_age in response["set-cookie"].split(b"; ")


async def test_only_a_pool_with_persistent_cookies_renews_them_after_a_start(tmp_path):
    origin = Origin()
    ws = '\n[pool.ws]\nsessions_of = "app"\nhealth = false\nsticky = [{ by = "cookie" }]\n'
    ws += f'backend = [{{ name = "s1", address = "127.0.0.1:{origin.port}" }}]\n'
    async with scripted(tmp_path, "s1", sticky=BY_COOKIE_20M + "\npersistent = true" + ws) as rig:
        rig.origins["ws"] = origin
        pools = rig.plane.pools.items()
        assert [name for name, pool in pools if pool.chooser.renews_cookies_before > 0] == ["app"]
