"""Chromium and curl do not repeat a POST that a move cuts, and an event stream comes back.

The listener stays open after the cut, as the next holder of the address would be.
"""

import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from meshlb.proxy.data_plane.address_draining import cut_addresses
from tests.browser.chromium import Browser
from tests.fakes.certificates import Authority, Files
from tests.fakes.slow_shop import Shop, open_shop
from tests.peers.harness.backends import require
from tests.runtime.proxy.rig import Rig, eventually, running
from tests.runtime.proxy.tls import pair


@asynccontextmanager
async def shop_behind(folder: Path, listener: str = "") -> AsyncIterator[tuple[Rig, Shop]]:
    with open_shop() as shop:
        async with running(folder, {"s1": shop.server_port}, listener=listener) as rig:
            yield rig, shop


async def cut_during(rig: Rig, shop: Shop, path: str, ask: Callable[[], object]) -> object:
    """Run `ask` in a thread, and cut all clients once the backend has `path`; return its result."""

    async def cut() -> None:
        await eventually(lambda: path in shop.seen)
        await cut_addresses(rig.plane, ["127.0.0.1"], delivery_timeout_s=0)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(cut)
        return await trio.to_thread.run_sync(ask)


def curl(folder: Path, *transfers: list[str]) -> list[str]:
    """Run the transfers in one process; return the status and the new connections of each."""
    require("curl")
    common = ["--silent", "--insecure", "--output", str(folder / "body")]
    common += ["--write-out", "%{http_code} %{num_connects}\n"]
    argv = [word for each in transfers for word in ("--next", *common, *each)][1:]
    done = subprocess.run(["curl", *argv], capture_output=True, text=True, check=False)
    return done.stdout.splitlines()


@pytest.fixture
def certificate(tmp_path: Path) -> Files:
    return Authority(tmp_path).sign("localhost", names=("localhost",))


def listener_for(protocol: str, certificate: Files) -> tuple[str, str]:
    """Return the scheme and the settings of a listener that speaks `protocol`."""
    if protocol == "http":
        return "http", ""
    return "https", f"tls = {{ {pair(certificate)} }}\nhttp2 = {str(protocol == 'h2').lower()}"


@pytest.mark.parametrize("protocol", ["http", "https", "h2"])
@pytest.mark.parametrize("fields", [[], ["--header", "Expect: 100-continue"]], ids=["", "expect"])
async def test_curl_with_retry_sends_a_cut_post_once(tmp_path, certificate, protocol, fields):
    scheme, listener = listener_for(protocol, certificate)
    async with shop_behind(tmp_path, listener) as (rig, shop):
        url = f"{scheme}://127.0.0.1:{rig.address.port}/slow"
        ask = partial(curl, tmp_path, ["--fail", "--retry", "3", "--data", "pay", *fields, url])
        (said,) = await cut_during(rig, shop, "/slow", ask)
        assert shop.seen["/slow"] == 1
        assert said == "520 1"


@pytest.mark.parametrize("protocol", ["http", "https", "h2"])
@pytest.mark.parametrize("method", ["POST", "PATCH"])
async def test_libcurl_sends_it_once_on_a_reused_connection(
    tmp_path, certificate, protocol, method
):
    scheme, listener = listener_for(protocol, certificate)
    async with shop_behind(tmp_path, listener) as (rig, shop):
        site = f"{scheme}://127.0.0.1:{rig.address.port}"
        ask = partial(
            curl, tmp_path, [site], ["--request", method, "--data", "pay", f"{site}/slow"]
        )
        said = await cut_during(rig, shop, "/slow", ask)
        assert shop.seen["/slow"] == 1
        assert said == ["200 1", "520 0"]


FETCH = """fetch("%s", { method: "%s", body: "pay" }).then(it => it.status, () => "failed")"""
PRECONNECT = """document.head.append(
    Object.assign(document.createElement("link"), { rel: "preconnect", href: location.origin })
)"""
LISTEN = """new Promise(resolve => {
    const feed = new EventSource("/slow-feed");
    feed.onmessage = event => { feed.close(); resolve(event.data); };
    feed.onerror = () => feed.readyState === EventSource.CLOSED && resolve("closed for good");
})"""


@pytest.mark.parametrize("protocol", ["http", "https", "h2"])
async def test_chromium_sends_a_cut_post_once_and_opens_its_event_stream_again(
    tmp_path, certificate, protocol
):
    scheme, listener = listener_for(protocol, certificate)
    in_thread = trio.to_thread.run_sync
    with Browser(tmp_path, believed=[certificate]) as browser:
        async with shop_behind(tmp_path, listener) as (rig, shop):
            with browser.open(f"{scheme}://localhost:{rig.address.port}/") as page:
                await in_thread(
                    page.wait_for, "document.readyState === 'complete' && location.port"
                )
                for method in ("POST", "PATCH"):
                    await in_thread(page.evaluate, FETCH % ("/cart", "POST"))
                    path = f"/slow-{method}"
                    ask = partial(page.evaluate, FETCH % (path, method))
                    assert await cut_during(rig, shop, path, ask) == 520
                    assert shop.seen[path] == 1, "on a connection that was open before"

                await in_thread(page.evaluate, PRECONNECT)
                await eventually(lambda: bool(rig.downstreams))
                ask = partial(page.evaluate, FETCH % ("/slow-first", "POST"))
                assert await cut_during(rig, shop, "/slow-first", ask) == 520
                assert shop.seen["/slow-first"] == 1, "on a connection that was opened in advance"

                ask = partial(page.evaluate, LISTEN)
                assert await cut_during(rig, shop, "/slow-feed", ask) == "back"
