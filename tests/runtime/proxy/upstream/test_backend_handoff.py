"""A data plane continues with what the previous process knew about its backends."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgpack

from meshlb.config.loader import load
from meshlb.config.schema import BackendSettings
from meshlb.model import Address, BackendState
from meshlb.net.dns.host_names import ResolvedAddress
from meshlb.upstream.backend import DnsPresence
from meshlb.upstream.health.prober import Prober
from meshlb.upstream.upgrade import pack_backends, restore_backends
from tests.runtime.proxy.messages import head, ok
from tests.runtime.proxy.rig import Rig, eventually, running, scripted, started
from tests.runtime.proxy.wire import Origin
from tests.unit.upstream.discovery.resolvers import DiscoveredPool, FakeResolver

BY_PAGE = 'path = "/healthz"\ninterval = "50ms"\ntimeout = "1m"\nfall = 3'
FAILS = head(b"HTTP/1.1 500 Oops", b"Content-Length: 0")


def as_received(facts: object) -> dict:
    return msgpack.unpackb(msgpack.packb(facts))


@asynccontextmanager
async def successor(rig: Rig, more: str = "") -> AsyncIterator[Rig]:
    """A plane with the same file and `more`, once it accepts clients; `rig` probes no longer."""
    known = as_received(rig.plane.backend_watch.pack())
    rig.plane.stand_down()
    rig.config.write_text(rig.config.read_text() + more)
    async with started(load(rig.config), rig.table, known_backends=known) as next_rig:
        next_rig.config = rig.config
        yield next_rig


async def answer_probe(rig: Rig, response: bytes) -> None:
    backend = await rig.accept_request()
    await backend.say(response)
    await backend.remains()


async def test_failed_probes_before_and_after_an_upgrade_add_up_to_fall(tmp_path):
    async with scripted(tmp_path, health=BY_PAGE, may_listen=False) as rig:
        await answer_probe(rig, ok())
        await answer_probe(rig, FAILS)
        await rig.accept_request()  # The failure has been counted, and this probe hangs.
        async with successor(rig) as next_rig:
            await answer_probe(rig, FAILS)
            third = await rig.accept_request()
            assert next_rig.backend().state is BackendState.UP
            await third.say(FAILS)
            await eventually(lambda: next_rig.backend().state is BackendState.DOWN)


async def test_a_backend_that_was_down_is_still_down_while_its_probe_hangs(tmp_path):
    async with scripted(tmp_path, health=BY_PAGE, may_listen=False) as rig:
        await answer_probe(rig, FAILS)
        await rig.accept_request()
        async with successor(rig) as next_rig:
            assert next_rig.backend().state is BackendState.DOWN
            assert next_rig.backend().reason == rig.backend().reason != ""


async def test_a_new_backend_that_hangs_delays_no_client_and_gets_no_session(tmp_path):
    hung = Origin()
    added = f'[[pool.app.backend]]\nname = "s2"\naddress = "127.0.0.1:{hung.port}"\n'
    async with scripted(tmp_path, health=BY_PAGE, may_listen=False) as rig:
        await answer_probe(rig, ok())
        await rig.accept_request()
        async with successor(rig, added) as next_rig:
            assert (next_rig.backend("s1").accepts_new, next_rig.backend("s2").accepts_new) == (
                True,
                False,
            )
    hung.close()


async def test_a_host_name_keeps_its_addresses_while_name_servers_are_silent(tmp_path):
    names, origin = FakeResolver("127.0.0.1"), Origin()
    async with running(tmp_path, {"s1": f"app.example:{origin.port}"}) as rig:
        names.takes_s = 3_600
        async with successor(rig) as next_rig:
            assert [each.ip for each in next_rig.backend().endpoints] == ["127.0.0.1"]
            assert next_rig.backend().state is rig.backend().state is BackendState.UP
    origin.close()


async def test_discovered_backends_are_kept_with_those_that_leave():
    before, after = DiscoveredPool(), DiscoveredPool()
    before.pool.set_discovered(
        [
            BackendSettings.model_construct(
                name=name, address=ResolvedAddress(f"{name}.test", 80, ip), weight=3, backup=0
            )
            for name, ip in (("a", "192.0.2.1"), ("b", "192.0.2.2"))
        ]
    )
    before.backend("b").set_presence(DnsPresence.LEAVING)
    packed = as_received(pack_backends([before.pool], Prober([])))
    assert restore_backends([after.pool], Prober([]), packed) == {"app"}
    assert (after.pool.discovered, after.open) == (before.pool.discovered, ["a"])
    for scene in (before, after):
        scene.reactor.close()


async def test_pods_that_a_dns_pool_has_kept_from_before_a_reload_are_handed_over():
    before, after = DiscoveredPool(), DiscoveredPool()
    before.pool.set_discovered(
        [
            BackendSettings.model_construct(name=name, address=Address(host, 80))
            for name, host in (("pod", "192.0.2.1"), ("learned", "other.test"))
        ]
    )
    packed = as_received(pack_backends([before.pool], Prober([])))
    restore_backends([after.pool], Prober([]), packed)
    assert after.open == ["pod"]
    assert after.backend("pod").sockaddr == before.backend("pod").sockaddr
    for scene in (before, after):
        scene.reactor.close()
