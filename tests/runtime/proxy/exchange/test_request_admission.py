"""A waiting request that a reload moves to another route passes the filters of that route."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from meshlb.config.schema.pool import StickySettings
from tests.peers.harness.collector import collecting
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.patience import NEVER_S
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.routing.rigs import ingress_hosts
from tests.runtime.proxy.sticky import BY_HEADER, KEYED
from tests.runtime.proxy.wire import Origin, Wire

pytestmark = pytest.mark.plain

ONLY_APP, SPLIT = "split = { app = 1, spare = 0 }", "split = { app = 1, spare = 1 }"
REQUEST = get(b"/a", KEYED, b"X-Role: admin")


@asynccontextmanager
async def two_pools(folder: Path, listener: str = "") -> AsyncIterator[Rig]:
    """Run a route that sends /a to the pool app, and nothing to the pool spare."""
    spare = Origin()
    tables = f"""
        {listener}
        routes = [{{ path = "/a", {ONLY_APP} }}]
        [pool.spare]
        sticky = [{{ by = "header", name = "X-Key" }}]
        health = {{ interval = "10m", timeout = "1m" }}
        backend = [{{ name = "s1", address = "127.0.0.1:{spare.port}" }}]
    """
    async with scripted(folder, listener=tables, sticky=BY_HEADER) as rig:
        rig.origins["spare"] = spare
        yield rig


async def reroute_while_waiting(rig: Rig, client: Wire, new: str) -> None:
    """While `REQUEST` waits for its pin, replace its route and let the pool app fail."""
    rig.table.pins.clear()
    rig.table.claims.clear()
    rig.table.answers = trio.Event()  # Claims of pins wait until it is set.
    await client.say(REQUEST)
    await eventually(lambda: bool(rig.table.claims))
    await rig.reload((f'"/a", {ONLY_APP}', f'"/a", {new}'))
    rig.origins["s1"].close()
    rig.table.answers.set()


async def test_a_repeated_request_gets_the_header_rules_of_its_new_route(tmp_path):
    async with two_pools(tmp_path) as rig:
        client, backend = await rig.answered(REQUEST)
        await client.ask(backend, REQUEST)
        await backend.answer(client)
        new = 'pool = "spare", headers.remove_request = ["X-Role"]'
        await reroute_while_waiting(rig, client, new)
        assert "x-role" not in await (await rig.accept("spare")).message()


@pytest.mark.parametrize(
    ("fields", "status"), [((), 401), ((b"Authorization: Basic YW5uOnNlY3JldA==",), 200)]
)
async def test_a_new_login_guards_the_next_pool_of_a_split(tmp_path, fields, status):
    (tmp_path / "users").write_text("ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=\n")
    # Unlike a reload, a change of sites keeps the pools.
    async with ingress_hosts(tmp_path) as hosts:
        rig, sticky = hosts.rig, (StickySettings(by="header", name="X-Key"),)
        for name in ("one", "two"):
            hosts.pools[name] = hosts.pools[name].model_copy(update={"sticky": sticky})
        await hosts.put("shop", pool="one")
        rig.record("s2")
        rig.table.answers = trio.Event()  # Claims of pins wait until it is set.
        client = await rig.exchange(get(b"/", KEYED, *fields))
        await eventually(lambda: bool(rig.table.claims))
        await hosts.put("shop", split={"one": 1, "two": 1}, users_file=str(tmp_path / "users"))
        rig.origins["s1"].close()
        rig.table.answers.set()
        assert (await client.message()).status == status


@pytest.mark.parametrize("action", ['pool = "spare"', SPLIT])
async def test_a_trace_goes_on_although_the_new_route_begins_none(tmp_path, action):
    with collecting() as collector:
        async with two_pools(tmp_path, f'tracing.endpoint = "{collector.url}"') as rig:
            await reroute_while_waiting(rig, await rig.client(), f"{action}, trace = false")
            assert "traceparent" in await (await rig.accept("spare")).message()


STATED = b"Content-Length: 2000\r\n\r\n" + bytes(2_000)
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n7d0\r\n" + bytes(2_000) + b"\r\n0\r\n\r\n"


@pytest.mark.parametrize("body", [STATED, CHUNKED], ids=["stated", "chunked"])
@pytest.mark.parametrize("more", ["", ", buffer_requests = true"], ids=["streamed", "buffered"])
@pytest.mark.parametrize(("max_body", "is_served"), [("1KiB", False), ("2KiB", True)])
async def test_a_request_that_starts_over_meets_a_lowered_max_body(
    tmp_path, monkeypatch, body, more, max_body, is_served
):
    monkeypatch.setattr("meshlb.upstream.connections.connector.RESTART_S_MAX", NEVER_S)
    async with two_pools(tmp_path) as rig:
        old = 'pool = "app", max_body = "4KiB"'
        await rig.reload((ONLY_APP, old + more))
        rig.origins["s1"].close()
        client = await rig.exchange(b"POST /a HTTP/1.1\r\nHost: a\r\n" + body)
        await eventually(lambda: rig.plane.stats.counters.connect_failures > 0)
        await rig.reload(
            (old, f'max_body = "{max_body}", pool = "app"'),
            (f':{rig.origins["s1"].port}"', f':{rig.origins["spare"].port}"'),
        )
        if is_served:
            await (await rig.accept_request("spare")).answer(client)
        else:
            rig.record("spare")
            assert (await client.message()).status == 413


async def test_chunks_that_an_earlier_attempt_has_read_meet_a_lowered_max_body(tmp_path):
    async with two_pools(tmp_path) as rig:
        rig.record("spare")
        with rig.swallowing():
            client = await rig.exchange(b"POST /a HTTP/1.1\r\nHost: a\r\n" + CHUNKED)
            await eventually(lambda: rig.backend().connections == 1)
            await rig.reload(
                (ONLY_APP, f'{ONLY_APP}, max_body = "1KiB"'),
                (f':{rig.origins["s1"].port}"', f':{rig.origins["spare"].port}"'),
            )
        assert (await client.message()).status == 413
