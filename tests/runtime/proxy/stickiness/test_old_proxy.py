"""Which backends the cookie or the hash of another proxy reaches, and which cookies clients get."""

import time

import pytest

from meshlb.model import BackendState
from tests.runtime.proxy.rig import scripted
from tests.runtime.proxy.sticky import BY_ADDRESS, BY_COOKIE_20M, sealed, served, with_cookie

OLD = "\n[pool.app.old_proxy]\n"
WHOLE = f'{BY_COOKIE_20M}{OLD}cookie = "SRV"\n'
BY_ID = '[[pool.app.sticky]]\nby = "app-cookie"\nname = "ID"\n'
NAMES_S2 = b"Cookie: SRV=s2"

CLOSINGS = {
    "down": lambda it: it.set_healthy(False),
    "in maintenance": lambda it: it.set_admin_state(BackendState.MAINTENANCE),
    "drained long ago": lambda it: it.set_admin_state(BackendState.DRAINING, time.time() - 1_300),
    "drained by a wrong clock": lambda it: it.set_admin_state(BackendState.DRAINING, 2**40),
}


@pytest.mark.parametrize("closing", CLOSINGS)
async def test_a_name_reaches_no_closed_backend_and_is_replaced(tmp_path, closing):
    async with scripted(tmp_path, "s1", "s2", sticky=WHOLE) as rig:
        await served(rig, "s2", NAMES_S2)
        CLOSINGS[closing](rig.backend("s2"))
        _, response = await served(rig, "s1", NAMES_S2)
        assert b"Set-Cookie: SRV=s1; Path=/\r\n" in response.raw


@pytest.mark.parametrize("closing", CLOSINGS)
async def test_the_hash_reaches_no_closed_backend(tmp_path, closing):
    async with scripted(tmp_path, "s1", "s2", sticky=f'{BY_ADDRESS}{OLD}hash = "haproxy"') as rig:
        CLOSINGS[closing](rig.backend("s2"))
        await served(rig, "s1")


@pytest.mark.parametrize(("mapped", "backend"), [("false", "s2"), ("true", "s1")])
async def test_a_mapped_address_has_another_hash(tmp_path, mapped, backend):
    sticky = f'{BY_ADDRESS}{OLD}hash = "haproxy"\nmapped_ipv4 = {mapped}'
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        await served(rig, backend)


@pytest.mark.parametrize("sticky", [BY_COOKIE_20M, WHOLE + 'server = [{ name = "s1" }]'])
async def test_a_name_has_no_effect_unless_the_file_asks_for_it(tmp_path, sticky):
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        await served(rig, "s1", NAMES_S2)


async def test_a_name_reaches_no_backend_of_another_pool(tmp_path):
    other = '[pool.other]\nbackend = [{ name = "s2", address = "unix:/nowhere" }]'
    async with scripted(
        tmp_path, "s1", sticky=f'{WHOLE}server = [{{ name = "s2" }}]\n{other}'
    ) as rig:
        await served(rig, "s1", NAMES_S2)
        assert not rig.table.claims


async def test_a_pin_outranks_a_useless_name_and_corrects_it(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=WHOLE) as rig:
        own = with_cookie(sealed(backend="s1"))
        for old, is_set in (
            (b"; SRV=s1", False),
            (b"; SRV=s9", True),
            (b"; SRV=s2; SRV=s1", True),
            (b"", True),
        ) * 2:
            _, response = await served(rig, "s1", own + old)
            assert (b"Set-Cookie: SRV=s1;" in response.raw) == is_set


async def test_a_session_follows_the_old_proxys_new_cookie_but_not_into_a_drain(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=WHOLE) as rig:
        own = with_cookie(sealed(backend="s1"))
        rig.backend("s2").set_admin_state(BackendState.DRAINING, time.time())
        await served(rig, "s1", own + b"; SRV=s2")
        rig.backend("s2").set_admin_state(BackendState.UP)
        await served(rig, "s2", own + b"; SRV=s2")
        await served(rig, "s2", own + b"; SRV=s1")  # This request was already on its way.


async def test_a_cookie_that_another_pool_may_have_set_moves_no_session(tmp_path):
    other = '[pool.api]\nbackend = [{ name = "s2", address = "unix:/nowhere" }]\n'
    sticky = WHOLE + other + WHOLE.replace("pool.app", "pool.api")
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        await served(rig, "s1", with_cookie(sealed(backend="s1")) + b"; SRV=s2")


async def test_a_name_outranks_an_expired_session(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=WHOLE) as rig:
        await served(rig, "s2", NAMES_S2 + b"; " + sealed(backend="s1", used_s_ago=9_000))


async def test_clients_with_one_address_keep_their_different_backends(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=WHOLE + BY_ADDRESS) as rig:
        for _ in range(2):
            await served(rig, "s1")
            await served(rig, "s2", NAMES_S2)


async def test_without_set_cookie_the_name_is_only_read(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=WHOLE + "set_cookie = false") as rig:
        _, response = await served(rig, "s2", NAMES_S2)
        assert b"SRV" not in response.raw


async def test_a_backend_gets_its_cookie_without_the_prefix(tmp_path):
    sticky = f'{BY_ID}{OLD}cookie = "ID"\npart = "prefix"'
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        for sent, forwarded in [
            (b"ID=s2~a~b", b"ID=a~b"),
            (b"XID=1~2; ID=s2~; id=3~4", b"XID=1~2; ID=; id=3~4"),
            (b"ID; ID=s2~a; ID=s1~b; ID=c", b"ID; ID=a; ID=b; ID=c"),
        ] * 2:
            request, _ = await served(rig, "s2", with_cookie(sent), b"X-Cookie: ID=1~2")
            assert b"\nCookie: %b\r\n" % forwarded in request.raw
            assert b"X-Cookie: ID=1~2" in request.raw


async def test_an_id_behind_a_cookie_rule_undoes_no_move(tmp_path):
    sticky = f'{BY_COOKIE_20M}\n{BY_ID}{OLD}cookie = "ID"\npart = "suffix"'
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        await served(rig, "s2", b"Cookie: ID=7.s2")
        for is_healthy in (False, True):
            rig.backend("s2").set_healthy(is_healthy)
            await served(rig, "s1", b"Cookie: ID=7.s2")


@pytest.mark.parametrize(
    ("sticky", "cookies"),
    [
        (WHOLE, b"SRV=blog1; SRV=s2"),
        (WHOLE, b"SRV=blog1\r\nCookie: SRV=; SRV=s2; SRV=s1"),
        (f'{BY_ID}{OLD}cookie = "ID"\npart = "prefix"', b"ID=blog1~8; ID=s2~7"),
        (f'{BY_ID}{OLD}cookie = "ID"\npart = "suffix"', b"ID=8; ID=7.s2"),
    ],
    ids=["whole", "two fields", "prefix", "suffix"],
)
async def test_another_applications_cookie_in_front_hides_no_name(tmp_path, sticky, cookies):
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        for _ in range(2):
            await served(rig, "s2", with_cookie(cookies))


async def test_a_name_behind_another_cookie_moves_a_session_unless_a_pool_has_set_that(tmp_path):
    other = '[pool.api]\nbackend = [{ name = "api1", address = "unix:/nowhere" }]\n'
    sticky = WHOLE + other + WHOLE.replace("pool.app", "pool.api")
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        own = with_cookie(sealed(backend="s1"))
        await served(rig, "s1", own + b"; SRV=api1; SRV=s2")
        await served(rig, "s1", own + b"; SRV=blog1; SRV=s2; SRV=s1")
        await served(rig, "s2", own + b"; SRV=blog1; SRV=s2")
