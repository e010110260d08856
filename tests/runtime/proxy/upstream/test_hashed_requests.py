"""Pools that choose a backend by the address of each request."""

from hashlib import blake2b

import pytest

from meshlb.core.upstream.balancing import score
from meshlb.model import SESSION_KEY_BYTES
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import scripted

REWRITING = '[[listener.routes]]\npool = "app"\nrewrite = "/same?"'


@pytest.mark.parametrize(
    ("part", "template", "backends"),
    [("target", b"/?%d", 2), ("path", b"/%d", 2), ("path", b"/?%d", 1)],
)
async def test_an_address_always_leads_to_the_same_backend(tmp_path, part, template, backends):
    pool = f'balance = "rendezvous"\nhash_by = "{part}"'
    async with scripted(tmp_path, "s1", "s2", pool=pool, listener=REWRITING) as rig:
        reached = set()
        for target in (template % number for number in range(6)):
            address = target.partition(b"?")[0] if part == "path" else target
            hashed = blake2b(address, digest_size=SESSION_KEY_BYTES).digest()
            _, name = max((score(hashed, each, 1), each) for each in ("s1", "s2"))
            for _ in range(2):
                client = await rig.exchange(get(target))
                backend = await rig.accept_request(name)
                await backend.answer(client, b"", b"Connection: close")
            reached.add(name)
        assert len(reached) == backends
