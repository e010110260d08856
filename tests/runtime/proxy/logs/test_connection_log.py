"""The line at the end of a tunnel has its bytes, and says who has ended it."""

from pathlib import Path
from typing import Any

import pytest
import trio

from meshlb.native import is_compiled
from meshlb.proxy.logs.connection_log import TARGET_BYTES_MAX
from tests.runtime.proxy.fast_path.browser import browser_of
from tests.runtime.proxy.fast_path.traffic import (
    BY_KEY,
    BY_PYTHON,
    KEY,
    asked,
    by_python,
    switching,
    talk,
    warmed_up,
)
from tests.runtime.proxy.http2_client import opened_websocket
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import LOGGED, log_lines, scripted
from tests.runtime.proxy.tls import OTHER_NAME, TlsSite, client_hello, sni_routes
from tests.runtime.proxy.tunnels.opening import tcp_tunnel
from tests.runtime.proxy.wire import Origin


def assert_last(folder: Path, **expected: Any) -> None:
    line = log_lines(folder)[-1]
    assert {key: line.get(key) for key in expected} == expected


@pytest.mark.parametrize(
    ("ended_by", "error"),
    [
        ("client", None),
        ("client", "client_closed"),
        ("backend", None),
        ("backend", "backend_failed"),
        ("node", "aborted"),
    ],
)
async def test_a_tcp_connection_is_logged_with_the_side_that_ends_it(tmp_path, ended_by, error):
    async with scripted(tmp_path, protocol="tcp", listener=LOGGED) as rig:
        client, backend = await tcp_tunnel(rig)
        for _ in range(20):
            await talk(client, backend)
        first, second = (client, backend) if ended_by == "client" else (backend, client)
        if ended_by == "node":
            rig.plane.clients.cut()
        elif error:
            first.reset()
        else:
            await first.close()
        await second.gone()
    assert len(log_lines(tmp_path)) == 1
    assert_last(tmp_path, ended_by=ended_by, error=error, bytes=80, received_bytes=42)
    assert_last(tmp_path, event="connection_end", client="127.0.0.1", pool="app", backend="s1")


@pytest.mark.parametrize("messages", [0, 10])
async def test_a_download_after_a_half_close_is_counted_exactly(tmp_path, messages):
    async with scripted(tmp_path, protocol="tcp", listener=LOGGED) as rig:
        client, backend = await tcp_tunnel(rig)
        for _ in range(messages):
            await talk(client, backend)
        await client.fin()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(backend.say, bytes(5_000_000))
            await client.exactly(5_000_000)
    assert_last(tmp_path, ended_by="client", bytes=5_000_000 + 4 * messages)


async def test_a_silent_connection_is_ended_by_its_timeout(tmp_path):
    listener = f'{LOGGED}\ntimeouts.tunnel_idle = "1s"'
    async with scripted(tmp_path, protocol="tcp", listener=listener) as rig:
        await (await rig.client()).gone()
    assert_last(tmp_path, ended_by="timeout", error=None)


async def test_a_refused_address_is_logged(tmp_path):
    async with scripted(
        tmp_path, protocol="tcp", listener=f'{LOGGED}\nfrom = ["127.0.0.2"]'
    ) as rig:
        await (await rig.client()).gone()
    assert_last(tmp_path, status=403, error="denied", reason="address_denied", backend=None)


async def test_a_connection_without_a_backend_names_those_that_were_tried(tmp_path):
    async with scripted(tmp_path, protocol="tcp", listener=LOGGED) as rig:
        await tcp_tunnel(rig)
        rig.origins["s1"].close()
        await (await rig.client()).gone()
    (line,) = (each for each in log_lines(tmp_path) if each["status"] != 200)
    assert (line["tried"], line["backend"], line["ended_by"]) == (["s1"], None, "node")


async def test_passthrough_is_logged_with_its_server_name_and_its_hello(tmp_path):
    other, said = Origin(), client_hello(TlsSite(tmp_path), OTHER_NAME)
    async with scripted(tmp_path, **sni_routes(other, LOGGED)) as rig:
        await (await rig.exchange(get(b"/"))).gone()
        await rig.exchange(said)
        await (await other.accept()).hear(said)
        other.close()
    assert log_lines(tmp_path)[0]["reason"] == "not_tls"
    assert_last(tmp_path, host=OTHER_NAME, pool="other", received_bytes=len(said))


@pytest.mark.parametrize("unusual", [[], [BY_PYTHON]])
async def test_the_end_of_a_websocket_refers_to_its_request(tmp_path, unusual):
    listener, stated = f'{LOGGED}\ntrusted_proxies = ["127.0.0.1"]', b"X-Forwarded-For: 192.0.2.7"
    async with scripted(tmp_path, listener=listener, **BY_KEY) as rig:
        await warmed_up(rig, get(b"/", KEY, stated), ok())
        client, backend, _ = await asked(rig, KEY, stated, *unusual)
        await backend.say(switching() + b"early")
        await client.until(b"early")
        await talk(client, backend)
        assert not is_compiled() or bool(by_python(rig)) == bool(unusual)
    first = log_lines(tmp_path)[-2]
    request = {key: first[key] for key in ("method", "target", "host", "pool", "backend", "key")}
    assert_last(tmp_path, request=request, request_id=first["request_id"], client="192.0.2.7")
    assert_last(tmp_path, event="tunnel_end", protocol="WebSocket", bytes=9, received_bytes=2)


async def test_a_tunnel_keeps_only_the_start_of_a_long_target(tmp_path):
    async with scripted(tmp_path, listener=LOGGED) as rig:
        client, backend, _ = await asked(rig, target=b"/" + b"a" * TARGET_BYTES_MAX)
        await backend.accept_upgrade(client, switching())
    assert len(log_lines(tmp_path)[-1]["request"]["target"]) == TARGET_BYTES_MAX


async def test_a_websocket_in_http2_is_logged_at_its_end(tmp_path):
    async with browser_of(tmp_path, LOGGED) as browser:
        stream, backend = await opened_websocket(browser.rig, browser.client)
        await browser.client.send(stream, b"up", ends=True)
        assert await backend.rest() == b"up"
    assert_last(tmp_path, protocol="WebSocket", ended_by="client", bytes=5, received_bytes=2)


async def test_connect_counts_the_bytes_that_came_with_both_heads(tmp_path):
    parent = Origin()
    listener = f'{LOGGED}\nallow = ["127.0.0.1:1"]\nparent = "http://127.0.0.1:{parent.port}"'
    async with scripted(tmp_path, protocol="forward", listener=listener) as rig:
        rig.origins["parent"] = parent
        client = await rig.exchange(head(b"CONNECT 127.0.0.1:1 HTTP/1.1") + b"early")
        there = await parent.accept()
        await there.head()
        await there.say(head(b"HTTP/1.1 200 OK") + b"banner")
        await client.until(b"banner")
        await there.hear(b"early")
    assert_last(tmp_path, protocol="CONNECT", bytes=6, received_bytes=5)


async def test_a_log_that_a_reload_adds_gets_the_tunnels_that_are_open(tmp_path):
    async with scripted(tmp_path, listener='trusted_proxies = ["127.0.0.1"]\n# no log') as rig:
        client, backend, _ = await asked(rig, b"X-Forwarded-For: 192.0.2.7")
        await backend.accept_upgrade(client, switching())
        await rig.reload(("# no log", LOGGED))
        await talk(client, backend)
    assert_last(tmp_path, protocol="WebSocket", bytes=4, partial=True, client="192.0.2.7")
    assert log_lines(tmp_path)[-1]["request"]["pool"] == "app"
