"""Which backend gets a request: cookies, headers and addresses, and what moves a session."""

import time
from dataclasses import replace

import pytest
import trio

from meshlb.core.affinity.cookies.cookie import CookieSealer, LbCookie
from meshlb.model import BackendName, BackendState, PoolName
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import COOKIE_SECRET, scripted
from tests.runtime.proxy.sticky import (
    BY_ADDRESS,
    BY_COOKIE_20M,
    BY_HEADER,
    KEY,
    KEYED,
    sealed,
    served,
    with_cookie,
)


def opened(cookie: bytes) -> LbCookie:
    sealer = CookieSealer([COOKIE_SECRET], pool=PoolName("app"), name="MESHLB")
    return sealer.open(cookie.removeprefix(b"MESHLB="))


async def test_a_new_client_gets_a_cookie_that_brings_it_back(tmp_path):
    async with scripted(tmp_path, "s1", "s2", "s3", sticky=BY_COOKIE_20M) as rig:
        _, response = await served(rig, "s1")
        value, *attributes = response["set-cookie"].split(b"; ")
        assert value.startswith(b"MESHLB=")
        assert sorted(attributes) == [b"HttpOnly", b"Path=/"]
        for _ in range(4):
            request, again = await served(rig, "s1", with_cookie(value))
            assert "cookie" not in request
            assert "set-cookie" not in again
        assert rig.table.claims == []
        assert len(rig.table.planted) == 1
        _, other = await served(rig, "s2")
        assert other.cookie != value


async def test_a_cookie_can_outlive_the_browser_and_be_for_all_sites(tmp_path):
    sticky = BY_COOKIE_20M + '\npersistent = true\nsame_site = "none"'
    async with scripted(tmp_path, "s1", sticky=sticky) as rig:
        _, response = await served(rig, "s1")
        cookie, plain = response.expect("set-cookie", 2)
        assert cookie.split(b"; ")[1:] == [
            b"Path=/",
            b"HttpOnly",
            b"SameSite=None",
            b"Max-Age=1500",
            b"Secure",
        ]
        assert plain.startswith(b"MESHLB+app+http=")


async def test_the_cookie_of_the_proxy_is_taken_out_and_others_stay(tmp_path):
    async with scripted(tmp_path, "s1", sticky=BY_COOKIE_20M) as rig:
        _, response = await served(rig, "s1")
        cookie = response.cookie
        request, _ = await served(rig, "s1", b"Cookie: a=1; " + cookie + b"; b=2")
        assert request["cookie"] == b"a=1; b=2"
        request, again = await served(rig, "s1", b"Cookie: a=1", with_cookie(cookie))
        assert request["cookie"] == b"a=1"
        assert "set-cookie" not in again


async def test_the_cookies_of_the_application_pass_next_to_that_of_the_proxy(tmp_path):
    async with scripted(tmp_path, "s1", sticky=BY_COOKIE_20M) as rig:
        client, backend = await rig.asked()
        await backend.say(ok(b"", b"Set-Cookie: app=1; Path=/", b"Set-Cookie: b=2"))
        response = await client.message()
        values = [value.partition(b";")[0] for value in response.all("set-cookie")]
        assert values[:2] == [b"app=1", b"b=2"]
        assert values[2].startswith(b"MESHLB=")


@pytest.mark.parametrize(
    "value",
    [
        b"MESHLB=",
        b"MESHLB=forged",
        b"MESHLB=" + b"A" * 80,
        b"MESHLB=" + b"A" * 5_000,
        b'MESHLB="; drop',
        sealed(secret=b"another secret, long enough"),
        sealed()[:-1] + b"!",
    ],
    ids=range(7),
)
async def test_a_cookie_that_we_did_not_seal_is_replaced(tmp_path, value):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        request, response = await served(rig, "s1", with_cookie(value))
        assert "cookie" not in request or b"MESHLB" not in request["cookie"]
        assert opened(response.cookie).backend == "s1"
        assert opened(response.cookie).key != KEY


@pytest.mark.parametrize(
    ("lines", "is_guarded"),
    [
        ([], False),
        ([b"Cache-Control: private, max-age=60"], False),
        ([b"Cache-Control: max-age=60", b"cache-control: No-Store"], False),
        ([b"Cache-Control: public, max-age=60"], True),
        ([b"Last-Modified: Sun, 06 Nov 1994 08:49:37 GMT"], True),
    ],
)
async def test_a_response_that_caches_may_share_says_that_they_must_not_share_the_cookie(
    tmp_path, lines, is_guarded
):
    async with scripted(tmp_path, "s1", sticky=BY_COOKIE_20M) as rig:
        client, backend = await rig.asked()
        await backend.say(ok(b"", *lines))
        response = await client.message()
        guard = b'no-cache="Set-Cookie"'
        assert (guard in response.all("cache-control")) == is_guarded
        await client.ask(backend, get(b"/", with_cookie(response.cookie)))
        await backend.say(ok(b"", *lines))
        assert guard not in (await client.message()).all("cache-control")


@pytest.mark.parametrize(
    ("status", "lines", "same_site", "is_renewed"),
    [
        (b"302 Found", [b"Location: https://login.example/"], "", True),
        (b"200 OK", [b"set-cookie: JSESSIONID=7"], "", True),
        (b"200 OK", [], "", False),
        (b"304 Not Modified", [], "", False),
        (b"302 Found", [b"Location: https://login.example/"], '\nsame_site = "lax"', False),
    ],
)
async def test_who_leaves_for_a_login_has_a_young_cookie(
    tmp_path, status, lines, same_site, is_renewed
):
    """Chromium sends it with the form that the login ends with if it is two minutes old at most."""
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M + same_site) as rig:
        for used_s_ago, renewed in ((45, is_renewed), (0, False)):
            cookie = sealed(backend="s2", made_s_ago=60, used_s_ago=used_s_ago)
            client = await rig.exchange(get(b"/login", with_cookie(cookie), b"Connection: close"))
            backend = await rig.accept_request("s2")
            await backend.say(head(b"HTTP/1.1 " + status, *lines, b"Content-Length: 0"))
            await backend.close()
            response = await client.message(bodiless=True)
            set_now = [each for each in response.all("set-cookie") if each.startswith(b"MESHLB=")]
            assert len(set_now) == renewed
            if renewed:
                again = opened(set_now[0].partition(b";")[0])
                assert (again.key, again.backend) == (KEY, "s2")
                assert again.refreshed_at - again.made_at >= 60


async def test_pools_of_one_host_leave_each_other_their_cookies(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        theirs = sealed(pool="other")
        _, response = await served(rig, "s1", with_cookie(theirs))
        ours = response.cookie
        assert ours.startswith(b"MESHLB+app+http=")
        for cookies in (theirs + b"; " + ours, ours + b"; " + theirs, ours):
            request, again = await served(rig, "s1", with_cookie(cookies))
            assert "cookie" not in request
            assert "set-cookie" not in again


@pytest.mark.parametrize("said", [b"X-Forwarded-Proto: https", b"Forwarded: proto=https;for=_x"])
async def test_a_browser_that_was_here_by_tls_is_known_again_without(tmp_path, said):
    """It neither sends the `Secure` cookie by plain HTTP nor takes another one of its name."""
    trusting = 'trusted_proxies = ["127.0.0.1"]'
    async with scripted(tmp_path, "s1", "s2", listener=trusting, sticky=BY_COOKIE_20M) as rig:
        _, response = await served(rig, "s1", said)
        by_tls = response.cookie
        assert response["set-cookie"] == by_tls + b"; Path=/; HttpOnly; Secure"
        _, response = await served(rig, "s2")
        lost, kept = [value.partition(b";")[0] for value in response.all("set-cookie")]
        assert lost.startswith(b"MESHLB=")
        for _ in range(2):
            _, again = await served(rig, "s2", with_cookie(kept))
            assert "set-cookie" not in again
            await served(rig, "s1", said, with_cookie(by_tls + b"; " + kept))


async def test_a_cold_table_takes_the_pin_from_the_clients_cookie(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        cookie = sealed(backend="s2", epoch=3, made_s_ago=50, used_s_ago=50)
        _, response = await served(rig, "s2", with_cookie(cookie))
        assert "set-cookie" not in response
        assert rig.table.pins[KEY].epoch == 3
        assert rig.table.claims == []


async def test_a_newer_pin_overrules_the_cookie_and_is_sealed_anew(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        await served(rig, "s2", with_cookie(sealed(backend="s2")))
        rig.table.pins[KEY] = replace(rig.table.pins[KEY], backend=BackendName("s1"), epoch=1)
        _, response = await served(rig, "s1", with_cookie(sealed(backend="s2")))
        cookie = opened(response.cookie)
        assert (cookie.key, cookie.backend, cookie.epoch) == (KEY, "s1", 1)


@pytest.mark.parametrize(("used_s_ago", "is_refreshed"), [(250, False), (350, True)])
async def test_a_cookie_is_sealed_again_after_a_quarter_of_its_ttl(
    tmp_path, used_s_ago, is_refreshed
):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        cookie = sealed(made_s_ago=900, used_s_ago=used_s_ago)
        _, response = await served(rig, "s2", with_cookie(cookie))
        assert ("set-cookie" in response) is is_refreshed
        if is_refreshed:
            before, after = opened(cookie), opened(response.cookie)
            assert (after.key, after.backend, after.made_at) == (KEY, "s2", before.made_at)
            assert after.refreshed_at > before.refreshed_at


async def test_a_session_that_was_idle_beyond_its_ttl_starts_again_at_the_same_backend(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        cookie = sealed(backend="s2", made_s_ago=9_000, used_s_ago=1_600)
        _, response = await served(rig, "s2", with_cookie(cookie))
        assert opened(response.cookie).backend == "s2"
        assert time.time() - opened(response.cookie).made_at < 600
        (claim,) = rig.table.claims
        assert (claim.key, claim.moved_from, claim.moved_from_epoch) == (KEY, "", 0)


async def test_max_age_ends_a_session_that_is_in_use(tmp_path):
    sticky = BY_COOKIE_20M + '\nmax_age = "1h"'
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        young, old = (sealed(made_s_ago=age, used_s_ago=9) for age in (3_500, 3_700))
        await served(rig, "s2", with_cookie(young))
        _, response = await served(rig, "s1", with_cookie(old))
        cookie = opened(response.cookie)
        assert cookie.key != KEY
        assert time.time() - cookie.made_at < 60


async def test_a_session_that_moves_keeps_its_age(tmp_path):
    sticky = BY_COOKIE_20M + '\nmax_age = "1h"'
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        cookie = sealed(backend="s2", made_s_ago=3_000)
        await served(rig, "s2", with_cookie(cookie))
        rig.backend("s2").set_admin_state(BackendState.MAINTENANCE)
        _, response = await served(rig, "s1", with_cookie(cookie))
        moved = opened(response.cookie)
        assert (moved.key, moved.backend, moved.epoch) == (KEY, "s1", 1)
        assert moved.made_at == opened(cookie).made_at


async def test_a_session_whose_backend_refuses_keeps_its_age(tmp_path, unhurried):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        cookie = sealed(backend="s2", made_s_ago=3_000)
        await served(rig, "s2", with_cookie(cookie))
        rig.origins["s2"].close()
        _, response = await served(rig, "s1", with_cookie(cookie))
        assert opened(response.cookie).made_at == opened(cookie).made_at


@pytest.mark.parametrize("sticky", [BY_COOKIE_20M, BY_HEADER])
async def test_a_draining_backend_keeps_its_sessions_and_gets_no_new_ones(tmp_path, sticky):
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        _, response = await served(rig, "s1", b"X-Key: old")
        old = [b"X-Key: old", *([with_cookie(response.cookie)] if sticky == BY_COOKIE_20M else [])]
        rig.backend("s1").set_admin_state(BackendState.DRAINING)
        for number in range(3):
            await served(rig, "s2", b"X-Key: new-%d" % number)
            await served(rig, "s1", *old)
        rig.backend("s1").set_admin_state(BackendState.UP)
        assert not any(claim.moved_from for claim in rig.table.claims)


async def test_maintenance_moves_a_session_once(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        await served(rig, "s1", KEYED)
        rig.backend("s1").set_admin_state(BackendState.MAINTENANCE)
        for _ in range(3):
            await served(rig, "s2", KEYED)
        rig.backend("s1").set_admin_state(BackendState.UP)
        await served(rig, "s2", KEYED)
        assert [(c.backend, c.moved_from) for c in rig.table.claims] == [("s1", ""), ("s2", "s1")]


async def test_a_backend_that_is_down_loses_its_sessions_once(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        _, response = await served(rig, "s1")
        rig.backend("s1").set_healthy(False)
        _, moved = await served(rig, "s2", with_cookie(response.cookie))
        rig.backend("s1").set_healthy(True)
        _, again = await served(rig, "s2", with_cookie(moved.cookie))
        assert "set-cookie" not in again
        (claim,) = rig.table.claims
        assert (claim.backend, claim.moved_from, claim.moved_from_epoch) == ("s2", "s1", 0)
        assert opened(moved.cookie).key == opened(response.cookie).key


async def test_a_pin_of_a_backend_that_no_longer_exists_moves(tmp_path):
    async with scripted(tmp_path, "s1", sticky=BY_COOKIE_20M) as rig:
        _, response = await served(rig, "s1", with_cookie(sealed(backend="gone", epoch=4)))
        assert opened(response.cookie).epoch == 5
        (claim,) = rig.table.claims
        assert (claim.moved_from, claim.moved_from_epoch) == ("gone", 4)


async def test_rules_are_asked_in_their_order(tmp_path):
    sticky = f"{BY_HEADER}\n{BY_ADDRESS}"
    async with scripted(tmp_path, "s1", "s2", sticky=sticky) as rig:
        await served(rig, "s1", b"X-Key: a")
        await served(rig, "s2")  # The first by address.
        await served(rig, "s1", b"X-Key: b")
        for _ in range(2):
            await served(rig, "s2")
            await served(rig, "s1", b"x-key:  b ")
            await served(rig, "s2", b"X-Key: ")
        assert [claim.by for claim in rig.table.claims] == ["header", "source-ip", "header"]


async def test_keys_are_apart_by_value_and_the_same_for_all_clients(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        for number in range(6):
            await served(rig, ("s1", "s2")[number % 2], b"X-Key: %d" % number)
        for number in reversed(range(6)):
            await served(rig, ("s1", "s2")[number % 2], b"X-Key: %d" % number)
        assert len(rig.table.claims) == 6


async def test_the_address_that_a_trusted_proxy_states_is_the_key(tmp_path):
    listener = 'trusted_proxies = ["127.0.0.1/32", "10.0.0.0/8"]'
    async with scripted(tmp_path, "s1", "s2", sticky=BY_ADDRESS, listener=listener) as rig:
        await served(rig, "s1", b"X-Forwarded-For: 192.0.2.1")
        await served(rig, "s2", b"X-Forwarded-For: 192.0.2.2")
        await served(rig, "s1", b"X-Forwarded-For: 192.0.2.1, 10.1.1.1")
        await served(rig, "s1", b"X-Forwarded-For: 192.0.2.2, 192.0.2.1")
        await served(rig, "s2", b"X-Forwarded-For: 192.0.2.2", b"X-Forwarded-For: 10.0.0.1")


async def test_the_address_that_a_stranger_states_is_not_the_key(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_ADDRESS) as rig:
        for number in range(3):
            await served(rig, "s1", b"X-Forwarded-For: 192.0.2.%d" % number)


@pytest.mark.parametrize("trusted", ["", 'trusted_proxies = ["127.0.0.1/32"]'])
async def test_only_a_trusted_proxy_says_for_whom_it_asks(tmp_path, trusted):
    stated = (
        b"X-Forwarded-For: 192.0.2.1",
        b"X-Forwarded-Proto: https",
        b"X-Forwarded-Host: public",
        b"Forwarded: for=192.0.2.1",
    )
    async with scripted(tmp_path, "s1", listener=trusted) as rig:
        request, _ = await served(rig, "s1", *stated)
        assert request["host"] == b"shop"
        if trusted:
            assert request["x-forwarded-for"] == b"192.0.2.1, 127.0.0.1"
            assert request["x-forwarded-proto"] == b"https"
            assert request["x-forwarded-host"] == b"public"
            assert request["forwarded"] == b'for=192.0.2.1;host="public";proto=https, for=127.0.0.1'
        else:
            assert request["x-forwarded-for"] == b"127.0.0.1"
            assert request["x-forwarded-proto"] == b"http"
            assert request["x-forwarded-host"] == b"shop"
            assert "forwarded" not in request


async def test_an_http10_client_is_pinned_by_cookie_as_well(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        _, first = await served(rig, "s1")
        client = await rig.exchange(head(b"GET / HTTP/1.0", with_cookie(first.cookie)))
        backend = await rig.accept_request("s1")
        await backend.answer(client, b"again")


async def test_two_requests_of_one_connection_may_be_of_two_sessions(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_HEADER) as rig:
        client = await rig.client()
        wires = {}
        for key, name in ((b"a", "s1"), (b"b", "s2"), (b"a", "s1"), (b"b", "s2")):
            await client.say(get(b"/", b"X-Key: " + key))
            wires[name] = wires.get(name) or await rig.accept(name)
            await wires[name].message()
            await wires[name].say(ok(name.encode()))
            assert (await client.message()).body == name.encode()


@pytest.mark.parametrize(
    ("before", "after", "is_renewed"),
    [
        ('"20m"\npersistent = true', '"8h"\npersistent = true', True),
        ('"20m"\npersistent = true', '"8h"', True),
        ('"20m"\npersistent = true', '"20m"\npersistent = true', False),
        ('"20m"\npersistent = true', '"19m"\npersistent = true', False),
        ('"20m"', '"8h"', False),
    ],
)
async def test_a_reload_that_raises_the_ttl_renews_persistent_cookies(
    tmp_path, before, after, is_renewed
):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M.replace('"20m"', before)) as rig:
        _, first = await served(rig, "s1")
        for _ in range(3):  # The decision gets cached.
            _, response = await served(rig, "s1", with_cookie(first.cookie))
            assert "set-cookie" not in response
        await rig.reload((before, after))
        await rig.reload()  # A further reload must not undo it.
        _, response = await served(rig, "s1", with_cookie(first.cookie))
        assert ("set-cookie" in response) is is_renewed
        if is_renewed:
            assert opened(response.cookie).key == opened(first.cookie).key
            await trio.sleep(1)  # Cookies have whole seconds.
            _, renewed = await served(rig, "s1", with_cookie(first.cookie))
            _, response = await served(rig, "s1", with_cookie(renewed.cookie))
            assert "set-cookie" not in response


@pytest.mark.parametrize("is_persistent", [True, False])
async def test_a_persistent_cookie_from_before_the_start_is_renewed(tmp_path, is_persistent):
    """The node may have been restarted with a longer ttl."""
    sticky = BY_COOKIE_20M + "\npersistent = true" * is_persistent
    async with scripted(tmp_path, "s1", sticky=sticky) as rig:
        _, first = await served(rig, "s1")
        cookie = opened(first.cookie)
        older = replace(cookie, refreshed_at=cookie.refreshed_at - 200)
        sealer = CookieSealer([COOKIE_SECRET], pool=PoolName("app"), name="MESHLB")
        value = sealer.seal(older, bytes(CookieSealer.NONCE_BYTES))
        _, response = await served(rig, "s1", with_cookie(b"MESHLB=" + value))
        assert ("set-cookie" in response) is is_persistent
