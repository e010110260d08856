"""A TCP client keeps the extensions of its PROXY header while it waits for a backend."""

import math

from tests.runtime.proxy.rig import eventually, tcp
from tests.runtime.proxy.tls import NAME, TlsSite

POOL = 'proxy_protocol = "v2"\nproxy_tlvs = ["authority"]'
CHECK = 'interval = "10m"\ntimeout = "1m"\nfall = 100'
AUTHORITY = b"\x02" + len(NAME).to_bytes(2) + NAME.encode()


async def test_a_client_that_waits_through_a_restart_and_a_reload_is_described(tmp_path, unhurried):
    site = TlsSite(tmp_path)
    async with tcp(tmp_path, listener=site.listener, pool=POOL, health=CHECK) as rig:
        rig.origins["s1"].close()
        client = await site.client(rig)
        await client.say(b"hello")
        await eventually(lambda: rig.backend().outage.since < math.inf)
        await rig.reload(("[pool.app]", '[pool.app]\nconnect_timeout = "9s"'))
        rig.origins["s1"].open()
        while True:
            backend = await rig.accept()
            start = await backend.exactly(16)
            if rest := await backend.exactly(int.from_bytes(start[14:])):  # A probe has no more.
                break
        assert rest[12:] == AUTHORITY
        await backend.hear(b"hello")
