"""An earlier process and the channel to its node, with the messages of version 1 spelled out.

Later releases get these messages from earlier ones, so none of them may change.
"""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio

from meshlb.counters import WorkerCounters
from meshlb.net.fd_passing import FdChannel, FdMessage
from meshlb.proxy.upgrade import handover
from meshlb.workers.upgrade import control_channel
from meshlb.workers.upgrade.earlier_process import EarlierProcess, pause
from tests.runtime.proxy.messages import get, head
from tests.runtime.proxy.rig import PATIENCE_S, Rig, scripted
from tests.runtime.proxy.tls import TlsSite
from tests.runtime.proxy.tunnels.opening import ACCEPTING, COME_BACK, OPENING
from tests.runtime.proxy.upgrade.successor import BY_HEADER_4S
from tests.runtime.proxy.wire import Wire

BY_APP_COOKIE = '[[pool.app.sticky]]\nby = "app-cookie"\nname = "SID"\nttl = "4s"'
LOGGED_IN = head(b"HTTP/1.1 200 OK", b"Set-Cookie: SID=7", b"Content-Length: 0")


def paused(rig: Rig, sock: socket.socket, nursery: trio.Nursery) -> EarlierProcess:
    earlier = pause(rig.plane, sock, lambda: WorkerCounters(rig.plane.stats.counters), nursery)
    assert earlier is not None
    return earlier


@asynccontextmanager
async def during_pause(rig: Rig) -> AsyncIterator[FdChannel]:
    """The next process's end of the channel, in an upgrade that fails afterwards."""
    node, there = FdChannel.pair()
    async with trio.open_nursery() as nursery:
        earlier = paused(rig, there, nursery)
        yield node
        earlier.cancel()
    rig.plane.use_table(rig.table, rig.table.now)
    handover.resume(rig.plane)
    node.close()


@asynccontextmanager
async def with_websocket(directory: Path) -> AsyncIterator[tuple[FdChannel, Wire, Wire]]:
    """The node's end of the channel, the client and its backend; waits for the process to end."""
    site = TlsSite(directory)
    async with scripted(directory, listener=site.listener, sticky=BY_HEADER_4S) as rig:
        client = await site.client(rig)
        await client.say(OPENING.replace(b"\r\n\r\n", b"\r\nX-Key: one\r\n\r\n"))
        backend = await rig.accept_request()
        await backend.accept_upgrade(client, ACCEPTING)
        node, there = FdChannel.pair()
        with trio.fail_after(PATIENCE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(paused(rig, there, nursery).linger)
                yield node, client, backend
        node.close()


async def heard(node: FdChannel, what: str) -> Any:
    while (message := await node.receive()).what != what:
        pass
    return message.payload


async def test_it_reports_what_it_holds_and_obeys_a_verdict(tmp_path):
    assert control_channel.VERSION == 1
    async with with_websocket(tmp_path) as (node, client, backend):
        assert (await heard(node, "hello")).keys() == {"pid", "version", "age_s"}
        holding = await heard(node, "holding")
        assert (holding["listeners"], holding["logins"]) == ({"web": [0, 1]}, [])
        (((pool, name, _), count),) = holding["backends"]
        assert (pool, name, count) == ("app", "s1", 1)
        ((_, ttl_s),) = (await heard(node, "sessions"))["keys"]
        assert ttl_s == 4
        await node.send(FdMessage("of a later release", {"unknown": 1}))
        await node.send(FdMessage("review", {"unknown": 1}))
        ((listener, credentials),) = (await heard(node, "judge"))["admissions"]
        assert (listener, credentials[0]) == ("web", b"127.0.0.1")
        await client.pass_to(backend, b"still here")
        await node.send(FdMessage("verdicts", {"verdicts": [[True, False]]}))
        await client.gone()


async def test_it_follows_the_node_to_its_next_process_and_leaves_an_address(tmp_path):
    async with with_websocket(tmp_path) as (node, client, backend):
        (failed, one), (following, other) = FdChannel.pair(), FdChannel.pair()
        for sock in (one, other):
            with sock:
                await node.send(FdMessage("next", {}, [sock]))
        failed.close()
        node.close()
        await heard(following, "hello")
        await following.send(FdMessage("long", {"number": 7, "hosts": ["127.0.0.1"], "for_s": 0}))
        assert await heard(following, "answer") == {"number": 7, "is_busy": False}
        leave = {"number": 8, "hosts": ["127.0.0.1"], "within_s": 4}
        await following.send(FdMessage("leave", leave))
        await client.hear(COME_BACK)
        await backend.close()
        await client.gone()
        following.close()


async def test_it_counts_and_cuts_the_clients_of_an_address(tmp_path):
    async with with_websocket(tmp_path) as (node, client, backend):
        await node.send(FdMessage("long", {"number": 7, "hosts": [], "for_s": 1, "counts": True}))
        assert (await heard(node, "answer"))["lasting"] == {"127.0.0.1": 1}
        leave = {"number": 8, "hosts": ["127.0.0.1"], "within_s": 0, "cuts": True}
        await node.send(FdMessage("leave", leave))
        await backend.gone()
        await client.gone()


async def test_the_next_process_learns_of_all_counts_and_open_requests_at_the_pause(tmp_path):
    async with scripted(tmp_path) as rig:
        client, backend = await rig.answered()
        await client.ask(backend, get())
        async with during_pause(rig) as node:
            web = (await heard(node, "counted"))["counts"]["proxy"]["listeners"]["web"]
            assert (web["accepted"], web["answered"][2]) == (1, 1)
            (((_, name, _), count),) = (await heard(node, "holding"))["backends"]
            assert (name, count) == ("s1", 1)
        await backend.answer(client)


async def test_a_login_waits_for_the_next_process_to_pin_its_session(tmp_path):
    async with scripted(tmp_path, sticky=BY_APP_COOKIE) as rig:
        client, backend = await rig.asked()
        async with during_pause(rig) as node:
            await node.send(FdMessage("review", {"answers_questions": True}))
            await backend.say(LOGGED_IN)
            ((number, verb, _, proposal, epoch),) = (await heard(node, "questions"))["questions"]
            assert (verb, epoch) == ("claim", None)
            assert proposal == ["app", "s1", "app-cookie", 4, None, "", 0, "", False]
            await client.silent()
            pin = ["app", "s1", "app-cookie", 0, 2, 1, "n1", rig.table.now() + 4, float("inf")]
            await node.send(FdMessage("pins", {"answers": [[number, pin]]}))
            assert (await client.message())["set-cookie"] == b"SID=7"


async def test_a_login_is_delivered_without_a_pin_if_the_next_process_is_too_old(tmp_path):
    async with scripted(tmp_path, sticky=BY_APP_COOKIE) as rig:
        client, backend = await rig.asked()
        async with during_pause(rig) as node:
            await backend.say(LOGGED_IN)
            await heard(node, "questions")
            await node.send(FdMessage("review", {}))
            assert (await client.message())["set-cookie"] == b"SID=7"


async def test_a_request_during_the_pause_follows_the_pin_that_the_next_process_has(tmp_path):
    site = TlsSite(tmp_path)
    async with scripted(tmp_path, "s1", "s2", listener=site.listener, sticky=BY_HEADER_4S) as rig:
        client = await site.client(rig)
        async with during_pause(rig) as node:
            await client.say(get(b"/", b"X-Key: one"))
            ((number, verb, *_),) = (await heard(node, "questions"))["questions"]
            assert verb == "look-up"
            pin = ["app", "s2", "header", 0, 2, 1, "n1", rig.table.now() + 4, float("inf")]
            await node.send(FdMessage("pins", {"answers": [[number, pin]]}))
            await (await rig.accept_request("s2")).answer(client)
