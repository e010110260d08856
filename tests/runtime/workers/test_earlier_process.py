"""An earlier process and the line to its node, with the messages of version 1 spelled out.

Later releases get these messages from earlier ones, so none of them may change.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio

from meshlb.net.fd_passing import Parcel, ParcelService
from meshlb.proxy import handover
from meshlb.workers import earlier_line
from meshlb.workers.earlier_process import EarlierProcess
from tests.runtime.proxy.rig import PATIENCE_S, scripted
from tests.runtime.proxy.test_handover import BY_HEADER, SWITCHED, UPGRADE
from tests.runtime.proxy.test_websocket_closing import GOING_AWAY
from tests.runtime.proxy.tls import Site
from tests.runtime.proxy.wire import Wire


@asynccontextmanager
async def with_websocket(directory: Path) -> AsyncIterator[tuple[ParcelService, Wire, Wire]]:
    """The node's end of the line, the client and its backend; waits for the process to end."""
    site = Site(directory)
    async with scripted(directory, listener=site.listener, sticky=BY_HEADER) as rig:
        client = await site.client(rig)
        await client.say(UPGRADE.replace(b"\r\n\r\n", b"\r\nX-Key: one\r\n\r\n"))
        backend = await rig.accept_request()
        await backend.say(SWITCHED)
        await client.head()
        await handover.pause(rig.plane, timeout_s=1)
        rig.plane.close_table()
        node, there = ParcelService.pair()
        with trio.fail_after(PATIENCE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(EarlierProcess(rig.plane, there).run)
                yield node, client, backend
        node.close()


async def heard(node: ParcelService, what: str) -> Any:
    while (parcel := await node.receive()).what != what:
        pass
    return parcel.facts


async def test_it_reports_what_it_holds_and_obeys_a_verdict(tmp_path):
    assert earlier_line.VERSION == 1
    async with with_websocket(tmp_path) as (node, client, backend):
        assert (await heard(node, "hello")).keys() == {"pid", "version", "age_s"}
        holding = await heard(node, "holding")
        assert (holding["listeners"], holding["logins"]) == ({"web": [0, 1]}, [])
        (((pool, name, _), count),) = holding["backends"]
        assert (pool, name, count) == ("app", "s1", 1)
        ((_, ttl_s),) = (await heard(node, "sessions"))["keys"]
        assert ttl_s == 4
        await node.send(Parcel("of a later release", {"unknown": 1}))
        await node.send(Parcel("review", {"unknown": 1}))
        ((listener, admission),) = (await heard(node, "judge"))["admissions"]
        assert (listener, admission[0]) == ("web", b"127.0.0.1")
        await client.say(b"still here")
        await backend.hear(b"still here")
        await node.send(Parcel("verdicts", {"verdicts": [[True, False]]}))
        await client.gone()


async def test_it_follows_the_node_to_its_next_process_and_leaves_an_address(tmp_path):
    async with with_websocket(tmp_path) as (node, client, backend):
        (failed, one), (following, other) = ParcelService.pair(), ParcelService.pair()
        for sock in (one, other):
            with sock:
                await node.send(Parcel("next", {}, [sock]))
        failed.close()
        node.close()
        await heard(following, "hello")
        await following.send(Parcel("long", {"number": 7, "hosts": ["127.0.0.1"], "for_s": 0}))
        assert await heard(following, "answer") == {"number": 7, "is_busy": False}
        leave = {"number": 8, "hosts": ["127.0.0.1"], "within_s": 4}
        await following.send(Parcel("leave", leave))
        await client.hear(GOING_AWAY)
        await backend.close()
        await client.gone()
        following.close()
