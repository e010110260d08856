"""Why a request was slow or has failed can be told from its log line alone, and from its span."""

from pathlib import Path
from typing import Any

import pytest
import trio

from tests.peers.harness.collector import Collector
from tests.runtime.proxy.messages import get, ok
from tests.runtime.proxy.rig import LOGGED, eventually, log_lines, scripted
from tests.runtime.proxy.sticky import BY_HEADER, KEYED

pytestmark = pytest.mark.usefixtures("either_way")

RECORDED = f"{LOGGED}\ntracing = {{}}"
KEYED_GET = get(b"/", KEYED)
WAITS = ("pin_ms", "queue_ms", "connect_ms")
WORDS = ("backend", "error", "tried", "pin", "moved_from")


def told(directory: Path, collector: Collector) -> list[dict[str, Any]]:
    """Return the words and the long waits of each request, on which line and span must agree."""

    def summary(fields: dict[str, Any], prefix: str) -> dict[str, Any]:
        words = {name: value for name in WORDS if (value := fields.get(prefix + name))}
        waits = [name for name in WAITS if fields[prefix + name] >= 1_000]
        return words | ({"waits": waits} if waits else {})

    logged = {line["trace_id"]: summary(line, "") for line in log_lines(directory)}
    spans = collector.spans
    assert logged == {
        each.span.trace_id.hex(): summary(each.attributes, "meshlb.") for each in spans
    }
    return [*logged.values()]


async def test_a_slow_connect_is_told(tmp_path, collector, unhurried):
    async with scripted(tmp_path, listener=RECORDED) as rig:
        with rig.swallowing():
            client = await rig.exchange(get())
            await trio.sleep(2)
        rig.origins["s1"].open()
        await (await rig.accept_request()).answer(client)
    assert told(tmp_path, collector) == [{"backend": "s1", "waits": ["connect_ms"]}]


async def test_a_backend_that_never_accepts_is_told(tmp_path, collector, unhurried):
    async with scripted(tmp_path, listener=RECORDED, pool='connect_timeout = "1500ms"') as rig:
        with rig.swallowing():
            assert (await rig.response_to(get())).status == 504
    failed = {"error": "connect_timeout", "tried": ["s1"], "waits": ["connect_ms"]}
    assert told(tmp_path, collector) == [failed]
    assert collector.spans[0].attributes["error.type"] == "connect_timeout"


@pytest.mark.parametrize("listener", [RECORDED, LOGGED], ids=["sampled", "only logged"])
async def test_a_wait_in_the_queue_is_told(tmp_path, collector, unhurried, listener):
    async with scripted(tmp_path, listener=listener, pool="max_connections = 1") as rig:
        client, backend = await rig.answered()
        await client.ask(backend, get())
        waiting = await rig.exchange(get())
        await trio.sleep(2)
        await backend.answer(client)
        await backend.message()
        await backend.answer(waiting)
    assert [line["queue_ms"] >= 1_000 for line in log_lines(tmp_path)] == [False, False, True]
    if listener == RECORDED:
        assert told(tmp_path, collector)[-1] == {"backend": "s1", "waits": ["queue_ms"]}


@pytest.mark.parametrize(
    ("timeout", "expected"),
    [("0s", {"error": "queue_full"}), ("2s", {"error": "queue_timeout", "waits": ["queue_ms"]})],
)
async def test_a_full_queue_is_told(tmp_path, collector, unhurried, timeout, expected):
    pool = f'max_connections = 1\nqueue_timeout = "{timeout}"'
    async with scripted(tmp_path, listener=RECORDED, pool=pool) as rig:
        client, backend = await rig.asked()
        assert (await rig.response_to(get())).status == 503
        await backend.answer(client)
    assert told(tmp_path, collector) == [expected, {"backend": "s1"}]


async def test_a_slow_claim_a_dead_backend_and_a_moved_pin_are_told(tmp_path, collector, unhurried):
    async with scripted(tmp_path, "s1", "s2", listener=RECORDED, sticky=BY_HEADER) as rig:
        rig.table.answers = trio.Event()
        client = await rig.exchange(KEYED_GET)
        await trio.sleep(2)
        rig.table.answers.set()
        backend = await rig.accept_request()
        await backend.answer(client)
        await client.ask(backend, KEYED_GET)
        await backend.answer(client)
        rig.origins["s1"].close()
        await backend.close()
        await eventually(lambda: not rig.backend().idle)
        await client.say(KEYED_GET)
        backend = await rig.accept_request("s2")
        await backend.answer(client)
        await client.ask(backend, KEYED_GET)
        await backend.answer(client)
    first, second, moved, last = told(tmp_path, collector)
    assert first == {"backend": "s1", "pin": "new", "waits": ["pin_ms"]}
    assert second == {"backend": "s1", "pin": "kept"}
    moved.pop("waits", None)  # It may have waited for a restart.
    assert moved == {"backend": "s2", "tried": ["s1", "s2"], "pin": "moved", "moved_from": "s1"}
    assert last == {"backend": "s2", "pin": "kept"}


async def test_other_bad_ends_have_their_words(tmp_path, collector, unhurried):
    async with scripted(tmp_path, listener=RECORDED, pool='response_timeout = "1s"') as rig:
        client, backend = await rig.asked()
        await backend.say(b"nonsense\r\n\r\n")
        assert (await client.message()).status == 502
        client, backend = await rig.asked()
        assert (await client.message()).status == 504
        client, backend = await rig.asked()
        await client.close()
        await eventually(lambda: not rig.backend().connections)
        client, backend = await rig.asked()
        await backend.say(ok(b"whole")[:-2])
        await client.head()
        await client.close()
        await eventually(lambda: not rig.backend().connections)
    errors = [each["error"] for each in told(tmp_path, collector)]
    assert errors == ["backend_failed", "backend_timeout", "client_closed", "client_closed"]
    types = [each.attributes.get("error.type") for each in collector.spans]
    assert types == ["backend_failed", "backend_timeout", None, None]


async def test_a_log_can_be_limited_to_errors_and_slow_requests(tmp_path, unhurried):
    listener = f'{LOGGED}\naccess_log_only = {{ slower_than = "1s" }}'
    async with scripted(tmp_path, listener=listener) as rig:
        client, backend = await rig.answered()
        for target, status, wait_s in (("/a", 404, 0), ("/slow", 200, 2), ("/failed", 500, 0)):
            await client.ask(backend, get(target.encode()))
            await trio.sleep(wait_s)
            await backend.say(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status)
            await client.message()
        await client.ask(backend, get(b"/left"))
        await client.close()
        await eventually(lambda: not rig.backend().connections)
    assert [line["target"] for line in log_lines(tmp_path)] == ["/slow", "/failed", "/left"]
