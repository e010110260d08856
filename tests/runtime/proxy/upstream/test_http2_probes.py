"""Health probes of backends that speak HTTP/2: pages, and the health service of gRPC."""

import pytest
import trio
from hyperframe.frame import SettingsFrame

from meshlb.config.schema import HealthSettings
from meshlb.core.protocols.http.fields import RESPONSE_HEAD_BYTES_MAX
from meshlb.upstream.health.http2_probe import GRPC_HEALTH_PATH
from meshlb.upstream.health.probe import probe
from tests.runtime.proxy.http2_end import Fields, Http2End, before_http2

PAGE = HealthSettings.model_validate({"path": "/healthz", "timeout": "1m"})
SERVICE = HealthSettings.model_validate({"protocol": "grpc", "host": "shop", "timeout": "1m"})
OK = {b"grpc-status": b"0"}


async def probed(
    folder, settings: HealthSettings, body: bytes, fields: Fields, trailers: Fields
) -> tuple[str | None, Fields]:
    """What a probe says of a backend that answers so, and what it has asked."""
    said: list[str | None] = []
    async with before_http2(folder) as rig, trio.open_nursery() as nursery:

        async def ask() -> None:
            said.append(await probe(rig.backend().address, settings, speaks_http2=True))

        nursery.start_soon(ask)
        backend = await Http2End(await rig.accept()).greet()
        stream_id, asked = await backend.request()
        await backend.say(stream_id, body, fields=fields, ended=not trailers)
        if trailers:
            backend.frames.send_headers(stream_id, list(trailers.items()), end_stream=True)
            await backend.flush()
        await backend.wire.remains()
    return said[0], asked


@pytest.mark.parametrize(("status", "said"), [(b"200", ""), (b"302", ""), (b"404", "answered 404")])
async def test_a_page_is_judged_by_its_status(tmp_path, status, said):
    heard, asked = await probed(tmp_path, PAGE, b"x", {b":status": status}, {})
    assert heard == said
    assert asked[b":path"] == b"/healthz"
    assert asked[b":authority"].startswith(b"127.0.0.1:")


@pytest.mark.parametrize(
    ("message", "fields", "trailers", "said"),
    [
        (b"\x08\x01", {}, OK, ""),
        (b"\x08\x02", {}, OK, "the health service says NOT_SERVING"),
        (b"", {}, OK, "the health service says UNKNOWN"),
        (None, {b"grpc-status": b"12"}, {}, "the health service answered 12"),
        (None, {b"grpc-status": b"\xff"}, {}, "the health service answered \xff"),
        (
            None,
            {b"grpc-status": b"5", b"grpc-message": b"who?"},
            {},
            "the health service answered 5 who?",
        ),
        (None, {b":status": b"404"}, {}, "answered 404, which is not a gRPC response"),
    ],
)
async def test_a_grpc_server_says_whether_it_serves(tmp_path, message, fields, trailers, said):
    body = b"" if message is None else b"\0" + len(message).to_bytes(4) + message
    heard, asked = await probed(tmp_path, SERVICE, body, fields, trailers)
    assert heard == said
    assert asked[b":path"] == GRPC_HEALTH_PATH == b"/grpc.health.v1.Health/Check"
    assert (asked[b":authority"], asked[b"te"]) == (b"shop", b"trailers")


async def test_a_backend_of_http1_is_named_as_such(tmp_path):
    said: list[str | None] = []
    async with before_http2(tmp_path) as rig, trio.open_nursery() as nursery:

        async def ask() -> None:
            said.append(await probe(rig.backend().address, PAGE, speaks_http2=True))

        nursery.start_soon(ask)
        backend = await rig.accept()
        await backend.until(b"SM\r\n\r\n")
        await backend.say(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await backend.remains()
    assert said == ["no HTTP/2: it speaks HTTP/1.1"]


async def test_an_answer_counts_though_the_backend_has_closed_behind_it(tmp_path):
    said: list[str | None] = []
    async with before_http2(tmp_path) as rig, trio.open_nursery() as nursery:

        async def ask() -> None:
            said.append(await probe(rig.backend().address, PAGE, speaks_http2=True))

        nursery.start_soon(ask)
        backend = await Http2End(await rig.accept()).greet()
        await backend.request()
        settings = SettingsFrame(0, settings={3: 100}).serialize()
        for _ in range(3):  # Each wants an answer.
            backend.wire.say_now(settings)
            await trio.lowlevel.checkpoint()
        backend.frames.send_headers(1, [(b":status", b"200")], end_stream=True)
        backend.wire.say_now(backend.frames.data_to_send())
        backend.wire.close_now()
    assert said == [""]


async def test_a_probe_allows_the_backend_a_limited_head_and_a_small_body(tmp_path):
    async with before_http2(tmp_path) as rig, trio.open_nursery() as nursery:
        nursery.start_soon(lambda: probe(rig.backend().address, PAGE, speaks_http2=True))
        backend = await Http2End(await rig.accept()).greet()
        stream_id, _ = await backend.request()
        assert backend.frames.remote_settings.max_header_list_size == RESPONSE_HEAD_BYTES_MAX
        assert backend.frames.remote_settings.initial_window_size < 1 << 16
        await backend.say(stream_id, b"well")


async def test_a_page_is_judged_by_its_body(tmp_path):
    options = {"path": "/", "timeout": "1m", "headers": {"X-A": "b"}, "expect": "up"}
    heard, asked = await probed(tmp_path, PAGE.model_validate(options), b"down", {}, {})
    assert (heard, asked[b"x-a"]) == ('expected "up" in the body, but got "down"', b"b")


async def test_a_page_can_ask_for_a_drain(tmp_path):
    settings = PAGE.model_copy(update={"drain_status": "404"})
    heard, _ = await probed(tmp_path, settings, b"x", {b":status": b"404"}, {})
    assert heard == "its health check asks for a drain"
