"""Sessions that an application begins are pinned to its backend before any client knows of them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio

from meshlb.errors import NoQuorumError
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.upstream.two_addresses import two_healthy_addresses
from tests.runtime.proxy.wire import Wire

BY_APPLICATION = '[[pool.app.sticky]]\nby = "app-cookie"\nname = "JSESSIONID"'
BY_LINK = '\n[[pool.app.sticky]]\nby = "path"\nname = "jsessionid"'
BEGUN = b"Set-Cookie: JSESSIONID=7; Path=/; HttpOnly"
COME_BACK = get(b"/", b"Cookie: JSESSIONID=7")


@asynccontextmanager
async def held(folder: Path, sticky: str = BY_APPLICATION) -> AsyncIterator[tuple[Rig, Wire, Wire]]:
    """A client and the backend that has begun its session, not yet agreed on."""
    async with scripted(folder, "s1", "s2", sticky=sticky) as rig:
        rig.table.answers = trio.Event()
        client = await rig.exchange(get())
        backend = await rig.accept_request("s1")
        await backend.say(ok(b"s1", BEGUN))
        await eventually(lambda: bool(rig.table.claims))
        await client.silent()
        yield rig, client, backend


async def test_a_session_stays_at_the_backend_whose_application_began_it(tmp_path):
    async with scripted(tmp_path, "s1", "s2", "s3", sticky=BY_APPLICATION) as rig:
        client = await rig.exchange(get(b"/login"))
        backend = await rig.accept_request("s1")
        await backend.say(ok(b"s1", BEGUN))
        response = await client.message()
        assert response["set-cookie"] == BEGUN.partition(b": ")[2]
        await client.say(COME_BACK)
        assert (await backend.message()).line.startswith(b"GET / ")
        claimed = list(rig.table.claims)
        assert [claim.backend for claim in claimed] == ["s1"]
        await backend.answer(client, b"s1", BEGUN)
        assert rig.table.claims == claimed


@pytest.mark.parametrize(
    ("method", "status"), [(b"HEAD", b"200 OK"), (b"GET", b"304 Not Modified"), (b"GET", b"500 x")]
)
async def test_any_final_answer_may_begin_a_session(tmp_path, method, status):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_APPLICATION) as rig:
        client = await rig.exchange(get().replace(b"GET", method, 1))
        backend = await rig.accept_request("s1")
        deletion = b"Set-Cookie: JSESSIONID=gone; Max-Age=0; Path=/old"
        await backend.say(head(b"HTTP/1.1 " + status, BEGUN, deletion, b"Content-Length: 0"))
        assert (await client.message(bodiless=True)).status == int(status[:3])
        assert len(rig.table.claims) == 1
        await client.ask(backend, COME_BACK)


async def test_an_interim_answer_may_begin_a_session_too(tmp_path):
    async with scripted(tmp_path, "s1", "s2", sticky=BY_APPLICATION) as rig:
        client = await rig.exchange(get())
        backend = await rig.accept_request("s1")
        await backend.say(head(b"HTTP/1.1 103 Early Hints", BEGUN), ok())
        assert (await client.head()).status == 103
        assert (await client.message()).status == 200
        await eventually(lambda: bool(rig.table.pins))  # No response waits for this claim.
        await client.ask(backend, COME_BACK)
        assert [claim.backend for claim in rig.table.claims] == ["s1"]


@pytest.mark.parametrize("sticky", [BY_APPLICATION, BY_APPLICATION + BY_LINK])
async def test_a_response_waits_until_the_session_that_it_begins_is_agreed_on(tmp_path, sticky):
    async with held(tmp_path, sticky) as (rig, client, backend):
        rig.table.answers.set()
        assert (await client.message()).body == b"s1"
        assert len(rig.table.claims) == sticky.count("by =")
        await client.ask(backend, COME_BACK)


async def test_a_tunnel_waits_as_well(tmp_path):
    async with scripted(tmp_path, "s1", sticky=BY_APPLICATION) as rig:
        rig.table.answers = trio.Event()
        key = b"dGhlIHNhbXBsZSBub25jZQ=="
        upgrade = (b"Connection: Upgrade", b"Upgrade: websocket", b"Sec-WebSocket-Version: 13")
        client = await rig.exchange(get(b"/", *upgrade, b"Sec-WebSocket-Key: " + key))
        backend = await rig.accept_request("s1")
        await backend.say(head(b"HTTP/1.1 101 Now", *upgrade[:2], BEGUN), b"first")
        await eventually(lambda: bool(rig.table.claims))
        await client.silent()
        rig.table.answers.set()
        assert (await client.head()).status == 101
        await client.hear(b"first")
        await client.pass_to(backend, b"second")


async def test_a_session_that_the_cluster_does_not_agree_on_is_answered_all_the_same(tmp_path):
    async with held(tmp_path) as (rig, client, _):
        rig.table.refuses = True
        rig.table.answers.set()
        assert (await client.message()).body == b"s1"


async def test_a_session_that_is_refused_at_once_is_answered_at_once(tmp_path, monkeypatch):
    async with scripted(tmp_path, "s1", sticky=BY_APPLICATION + BY_LINK) as rig:
        refusal = NoQuorumError("this node is in a minority of the cluster")
        monkeypatch.setattr(rig.table, "claim_soon", lambda _, on_done: on_done(refusal))
        client = await rig.exchange(get())
        backend = await rig.accept_request("s1")
        await backend.answer(client, b"s1", BEGUN)


async def test_a_client_may_leave_while_its_session_is_agreed_on(tmp_path):
    async with held(tmp_path) as (rig, client, backend):
        client.reset()
        await backend.gone()
        rig.table.answers.set()
        await rig.settled()


async def test_a_backend_may_leave_behind_a_response_that_waits(tmp_path):
    async with held(tmp_path) as (rig, client, backend):
        backend.reset()
        await client.silent()
        rig.table.answers.set()
        assert (await client.message()).body == b"s1"
        await client.say(COME_BACK)
        backend = await rig.accept_request("s1")


@pytest.mark.parametrize(
    "response_head",
    [
        head(b"HTTP/1.1 200 OK", BEGUN, b"Content-Type: text/event-stream"),
        head(b"HTTP/1.1 200 OK", BEGUN, b"Content-Length: 9999999"),
        head(b"HTTP/1.1 101 Switching", BEGUN, b"Upgrade: websocket", b"Connection: Upgrade"),
    ],
    ids=["event stream", "download", "websocket"],
)
async def test_a_lasting_response_renews_the_pin_of_the_session_that_it_began(
    tmp_path, unhurried, response_head
):
    upgrade = (b"Upgrade: websocket", b"Connection: Upgrade") if b" 101 " in response_head else ()
    async with scripted(tmp_path, sticky=BY_APPLICATION + '\nttl = "3s"') as rig:
        client, backend = await rig.asked(get(b"/", *upgrade))
        await backend.say(response_head)
        await client.head()
        ((key, first),) = rig.table.pins.items()
        await eventually(lambda: rig.table.pins[key].expires_at > first.expires_at)


async def test_a_reload_gives_the_pin_of_an_open_tunnel_a_longer_ttl_at_once(tmp_path, unhurried):
    upgrade = b"Upgrade: websocket", b"Connection: Upgrade"
    async with scripted(tmp_path, sticky=BY_APPLICATION + '\nttl = "5h"') as rig:
        client, backend = await rig.asked(get(b"/", b"Cookie: JSESSIONID=7", *upgrade))
        await backend.say(head(b"HTTP/1.1 101 Switching", *upgrade))
        await client.head()
        ((key, first),) = rig.table.pins.items()
        await rig.reload(('"5h"', '"7d"'))
        await eventually(lambda: rig.table.pins[key].expires_at > first.expires_at + 86_400)


async def test_a_session_from_an_interim_answer_stays_with_the_address_that_began_it(tmp_path):
    pool = 'sticky = [{ by = "app-cookie", name = "JSESSIONID" }]'
    async with two_healthy_addresses(tmp_path, pool, "http") as rig:
        rig.backend().endpoints[1].set_healthy(False)
        client = await rig.exchange(get())
        backend = await rig.accept_request("s1")
        await backend.say(head(b"HTTP/1.1 103 Early Hints", BEGUN))
        assert (await client.head()).status == 103
        await eventually(lambda: len(rig.table.claims) == 2)
        address = rig.backend().endpoints[0].code
        assert {claim.backend for claim in rig.table.claims} == {"s1", address}
