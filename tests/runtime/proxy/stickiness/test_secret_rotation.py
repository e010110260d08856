"""A running data plane learns of other secrets: cookies are sealed anew, keys are hashed anew."""

import base64
import time
from pathlib import Path

import pytest

from meshlb.core.affinity.cookies.cookie import CookieSealer, cookie_key_of, replaced_secret
from meshlb.model import PoolName, SessionKey
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import COOKIE_SECRET, KEY_SECRET, Rig, scripted
from tests.runtime.proxy.sticky import BY_COOKIE_20M, BY_HEADER, KEY, sealed, served, with_cookie

NEW = b"n" * 32
HOUR_S = 3_600
ONE_REQUEST_A_SESSION = (
    'routes = [{ pool = "app", limit = { requests = 1, per = "1d", by = "session" } }]'
)


def retire_secret(rig: Rig, *, s_ago: int) -> None:
    """Replace the rig's secret with `NEW`, as `meshlb keys rotate` would have `s_ago`."""
    retired = replaced_secret(cookie_key_of(COOKIE_SECRET), int(time.time()) - s_ago)
    rig.plane.use_secrets(cookie_secrets=(NEW, retired), key_secret=KEY_SECRET)


async def test_a_cookie_under_an_older_secret_keeps_its_backend_and_is_sealed_anew(
    tmp_path: Path,
) -> None:
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        rig.plane.use_secrets(cookie_secrets=(NEW, COOKIE_SECRET), key_secret=KEY_SECRET)
        _, response = await served(rig, "s2", with_cookie(sealed(backend="s2")))
        sealer = CookieSealer([NEW], pool=PoolName("app"), name="MESHLB")
        anew = sealer.open(response.cookie.removeprefix(b"MESHLB="))
        assert anew is not None
        assert anew.backend == "s2"
        # Once the old secret is gone, the new cookie still opens, and is good as it is.
        rig.plane.use_secrets(cookie_secrets=(NEW,), key_secret=KEY_SECRET)
        _, response = await served(rig, "s2", with_cookie(response.cookie))
        assert "set-cookie" not in response


async def test_session_keys_follow_the_hash_key_and_not_the_secrets(tmp_path: Path) -> None:
    async with scripted(tmp_path, "s1", sticky=BY_HEADER) as rig:
        await served(rig, "s1", b"X-Key: alice")
        rig.plane.use_secrets(cookie_secrets=(NEW,), key_secret=KEY_SECRET)
        await served(rig, "s1", b"X-Key: alice")
        assert len(rig.table.pins) == 1
        rig.plane.use_secrets(cookie_secrets=(NEW,), key_secret=NEW)
        await served(rig, "s1", b"X-Key: alice")
        assert len(rig.table.pins) == 2


async def test_a_cookie_under_a_removed_secret_begins_a_new_session(tmp_path: Path) -> None:
    old = with_cookie(sealed(backend="s1"))
    sealer = CookieSealer([NEW], pool=PoolName("app"), name="MESHLB")
    async with scripted(tmp_path, "s1", sticky=BY_COOKIE_20M) as rig:
        for secrets, goes_on in (((NEW, COOKIE_SECRET), True), ((NEW,), False)):
            rig.plane.use_secrets(cookie_secrets=secrets, key_secret=KEY_SECRET)
            _, response = await served(rig, "s1", old)
            given = sealer.open(response.cookie.removeprefix(b"MESHLB="))
            assert given is not None
            assert (given.key == KEY) == goes_on


async def test_a_resealed_cookie_hides_its_key_under_a_nonce_of_its_own(tmp_path: Path) -> None:
    nonces = set[bytes]()
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        rig.plane.use_secrets(cookie_secrets=(NEW, COOKIE_SECRET), key_secret=KEY_SECRET)
        for key in (SessionKey(b"a" * 16), SessionKey(b"b" * 16)):
            _, response = await served(rig, "s2", with_cookie(sealed(key=key)))
            raw = base64.urlsafe_b64decode(response.cookie.removeprefix(b"MESHLB=") + b"==")
            assert key not in raw
            nonces.add(raw[1:13])
    assert len(nonces) == 2


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize(("s_ago", "backend"), [(1_200, "s2"), (HOUR_S, "s1")])
async def test_a_retired_secret_chooses_a_backend_only_until_its_cookies_expire(
    tmp_path: Path, s_ago: int, backend: str
) -> None:
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        retire_secret(rig, s_ago=s_ago)
        await served(rig, backend, with_cookie(sealed(backend="s2")))
        assert (KEY in rig.table.pins) == (backend == "s2")


@pytest.mark.usefixtures("either_way")
async def test_an_expired_cookie_of_a_retired_secret_follows_its_live_pin(tmp_path: Path) -> None:
    cookie = with_cookie(sealed(backend="s2"))
    async with scripted(tmp_path, "s1", "s2", sticky=BY_COOKIE_20M) as rig:
        await served(rig, "s2", cookie)
        retire_secret(rig, s_ago=HOUR_S)
        for _ in range(3):  # The client ignores its new cookie.
            _, response = await served(rig, "s2", cookie)
            assert "set-cookie" in response


@pytest.mark.usefixtures("either_way")
async def test_expired_cookies_of_a_retired_secret_share_the_limit_of_their_address(
    tmp_path: Path,
) -> None:
    first, second = (with_cookie(sealed(key=SessionKey(key * 16))) for key in (b"a", b"b"))
    async with scripted(tmp_path, listener=ONE_REQUEST_A_SESSION, sticky=BY_COOKIE_20M) as rig:
        retire_secret(rig, s_ago=HOUR_S)
        await served(rig, "s1", first)
        assert (await rig.response_to(get(b"/", second))).status == 429


@pytest.mark.usefixtures("either_way")
async def test_no_cache_keeps_an_expired_cookie_valid_when_its_secret_is_retired(
    tmp_path: Path,
) -> None:
    cookie = with_cookie(sealed(backend="s1", used_s_ago=HOUR_S))
    limit = ONE_REQUEST_A_SESSION.replace("requests = 1", "requests = 2")
    async with scripted(tmp_path, listener=limit, sticky=BY_COOKIE_20M) as rig:
        for fields in ([], [], [cookie]):  # The address has no request left, the session has one.
            await served(rig, "s1", *fields)
        del rig.table.pins[KEY]
        retire_secret(rig, s_ago=0)
        assert (await rig.response_to(get(b"/", cookie))).status == 429
