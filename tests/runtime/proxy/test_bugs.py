"""Bugs of our own, put in on purpose: each costs one connection, and leaves nothing behind."""

from contextlib import suppress

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.proxy.exchange import response_editing
from meshlb.proxy.exchange.records import reporting
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.tunnel.tunnel import Tunnel
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import BY_HEADER, KEYED
from tests.runtime.proxy.tunnels.opening import tunnel

pytestmark = pytest.mark.plants_bug


class BadTable:
    """A stick table that fails as it is told to."""

    def __init__(self, rig: Rig, *verbs: str) -> None:
        self._table = rig.table
        self.verbs = set(verbs)

    def __getattr__(self, name: str):
        if name in self.verbs:
            raise RuntimeError(name)
        return getattr(self._table, name)


def break_table(rig: Rig, *verbs: str) -> BadTable:
    pool = next(iter(rig.plane.pools.values()))
    table = BadTable(rig, *verbs)
    chooser, connector = pool.chooser, pool.connector
    parts = chooser.sessions, chooser.pins, chooser.issued_keys, chooser.old_proxy
    for each in (chooser, *parts, chooser.cache_policy, connector, connector.learner):
        each._table = table
    rig.plane.tunnels._table = table
    return table


async def served(rig: Rig) -> None:
    """The proxy still works for others."""
    client, backend = await rig.asked(get(b"/", b"X-Key: other", b"Connection: close"))
    await backend.answer(client, b"fine", b"Connection: close")
    await client.ended()
    await client.close()


@pytest.mark.parametrize("verb", ["look_up", "claim_soon"])
async def test_a_table_that_fails_costs_the_connection_that_asked(tmp_path, verb):
    async with scripted(tmp_path, sticky=BY_HEADER) as rig:
        table = break_table(rig, verb)
        with capture_logs() as logs:
            client = await rig.exchange(get(b"/", KEYED))
            await client.broken()
        assert [line["event"] for line in logs] == ["internal error on a connection; closing it"]
        await rig.settled()
        table.verbs.clear()
        await served(rig)


@pytest.mark.parametrize("verbs", [["look_up"], ["claim", "claim_soon"]])
async def test_a_table_that_fails_costs_the_tcp_client_that_asked(tmp_path, verbs):
    sticky = '[[pool.app.sticky]]\nby = "source-ip"'
    async with scripted(tmp_path, sticky=sticky, protocol="tcp") as rig:
        table = break_table(rig, *verbs)
        with capture_logs():
            client = rig.connect_now()
            await client.broken()
        await rig.settled()
        table.verbs.clear()
        client = await rig.exchange(b"hello")
        await (await rig.accept()).hear(b"hello")


@pytest.mark.plain
async def test_a_bug_in_forwarding_after_a_wait_costs_one_connection(rig: Rig):
    forwarding = rig.plane.stream_listeners[0].context.forwarding
    facts, forwarding.facts = forwarding.facts, None
    with capture_logs():
        client = await rig.exchange(get())
        await client.broken()
    await rig.settled()
    forwarding.facts = facts
    await served(rig)


@pytest.mark.parametrize("settings", [{"listener": 'trusted_proxies = ["127.0.0.1"]'}])
async def test_a_bug_in_a_question_of_the_c_code_costs_one_connection(rig: Rig):
    forwarding = rig.plane.stream_listeners[0].context.forwarding
    facts, forwarding.facts = forwarding.facts, None
    with capture_logs():
        await (await rig.exchange(get())).broken()
    await rig.settled()
    forwarding.facts = facts
    await served(rig)


@pytest.mark.plain
async def test_a_bug_in_starting_a_tunnel_after_a_wait_costs_one_connection(tmp_path):
    async with scripted(tmp_path, protocol="tcp") as rig:
        await rig.origins["s1"].skip_probes()
        start, rig.plane.tunnels.start = rig.plane.tunnels.start, None
        with capture_logs():
            client = await rig.client()
            await client.broken()
            await (await rig.accept(talks=False)).gone()
        await rig.settled()
        rig.plane.tunnels.start = start
        client = await rig.exchange(b"hello")
        await (await rig.accept()).hear(b"hello")


@pytest.mark.plain
async def test_a_bug_in_reading_a_response_costs_one_exchange(rig: Rig):
    client, backend = await rig.asked()
    (downstream,) = rig.downstreams
    downstream.exchange.upstream._parser = None
    with capture_logs() as logs:
        await backend.say(ok())
        await client.broken()
        await backend.gone()
    assert [line["event"] for line in logs] == ["internal error on a connection; closing it"]
    await rig.settled()
    await served(rig)


async def test_a_bug_in_a_time_out_costs_one_connection(tmp_path, unhurried):
    async with scripted(tmp_path, listener='timeouts = { head = "100ms" }') as rig:
        good = await rig.client()
        client = await rig.exchange(b"GET / HT")
        await eventually(lambda: any(d._buffer for d in rig.downstreams))
        (downstream,) = [d for d in rig.downstreams if d._buffer]
        downstream._phase_started_at = None
        with capture_logs():
            await client.broken()
        await good.silent(0.3)


async def test_a_bug_in_the_lease_of_a_tunnel_costs_that_tunnel(tmp_path):
    sticky = '[[pool.app.sticky]]\nby = "cookie"\nttl = "1s"'
    async with scripted(tmp_path, sticky=sticky) as rig:
        client, backend = await tunnel(rig)
        table = break_table(rig, "look_up")
        with capture_logs():
            await client.broken()
            await backend.gone()
        await rig.settled()
        table.verbs.clear()
        await served(rig)


async def test_a_client_that_cannot_be_welcomed_does_not_cost_the_listener(rig: Rig):
    schedule, rig.plane._reactor.schedule = rig.plane._reactor.schedule, None
    with capture_logs():
        client = await rig.client()
        await client.gone()
    rig.plane._reactor.schedule = schedule
    await rig.settled()
    await served(rig)


async def test_a_backend_whose_connection_cannot_be_registered_is_not_counted(rig: Rig):
    reactor = rig.plane._reactor
    register = reactor.register

    def refuse(fd: int, *arguments: object) -> None:
        if rig.tally.accepted:
            raise OSError(28, "no space left on device")
        register(fd, *arguments)

    client = await rig.client()
    await rig.settled(clients=1, descriptors=1)
    reactor.register = refuse
    with capture_logs():
        await client.say(head(b"GET / HTTP/1.1", b"Host: shop"))
        await client.gone()
    reactor.register = register
    await rig.settled()
    await served(rig)


UPGRADE = b"Connection: upgrade", b"Upgrade: edit"
SWITCHED = head(b"HTTP/1.1 101 OK", *UPGRADE)
ENDINGS = {
    "a whole response": (reporting, "finish", get(), ok()),
    "half a response": (reporting, "finish", get(), ok(b"page")[:-1]),
    "no response": (reporting, "log_failure", get(), b"nonsense\r\n\r\n"),
    "leaving the fast path": (RequestState, "take_over", get(), ok(b"page")[:-1]),
    "an upgrade": (response_editing, "sticky_cookie_lines", get(b"/", *UPGRADE), SWITCHED),
    "the start of a tunnel": (reporting, "tunnel_line", get(b"/", *UPGRADE), SWITCHED),
    "the end of a tunnel": (Tunnel, "count_bytes", get(b"/", *UPGRADE), SWITCHED),
}


@pytest.mark.usefixtures("either_way")
@pytest.mark.parametrize(("owner", "method", "asked", "said"), ENDINGS.values(), ids=ENDINGS)
async def test_a_bug_keeps_no_place_at_the_backend(tmp_path, owner, method, asked, said):
    async with scripted(tmp_path) as rig:
        client, backend = await rig.asked(asked)
        with capture_logs(), pytest.MonkeyPatch.context() as patch:
            patch.setattr(owner, method, None)
            await backend.say(said)
            await backend.close()
            with suppress(trio.BrokenResourceError):
                await client.stream.receive_some()
            await client.close()
            await rig.settled()
