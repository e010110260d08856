"""A running data plane learns of other secrets: cookies are sealed anew, keys are hashed anew."""

import base64
from pathlib import Path

from meshlb.core.affinity.cookie import CookieSealer
from meshlb.model import PoolName, SessionKey
from tests.runtime.proxy.rig import COOKIE_SECRET, KEY_SECRET, scripted
from tests.runtime.proxy.sticky import BY_COOKIE_20M, BY_HEADER, KEY, sealed, served, with_cookie

NEW = b"n" * 32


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
