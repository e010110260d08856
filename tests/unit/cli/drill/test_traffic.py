"""What each kind of traffic sends, and which responses it takes for a failure."""

import re
from contextlib import suppress
from typing import Any

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio_websocket import ConnectionClosed, wrap_server_stream

from meshlb.cli.drill.nodes import parse_urls
from meshlb.cli.drill.options import DrillOptions
from meshlb.cli.drill.traffic.attempt import (
    FAILURES,
    RESPONSE_BYTES_MAX,
    DrillSession,
    ProbeError,
    reason_of,
)
from meshlb.cli.drill.traffic.choice import attempt_function_for
from meshlb.cli.drill.traffic.connections import LINE_BYTES_MAX, receive_until
from meshlb.cli.drill.traffic.probe import attempt_probe
from meshlb.cli.drill.traffic.raw import attempt_datagram
from meshlb.cli.drill.traffic.socket_io import CONNECT_ERROR
from meshlb.cli.drill.traffic.values import WriteTracker
from meshlb.cli.drill.traffic.web import media_type_of
from tests.fakes.soap import SOAP_12, envelope
from tests.tasks import running_tasks

(DESTINATION,) = parse_urls(["tcp://control.example:80"])
LOST, WRONG = "the connection was lost", "a response that does not match --expect"


async def results(scheme: str, serve: Any, *, visits: int = 1, **options: Any) -> list[str]:
    """The backend or the failure of each visit of one session at a server."""
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    urls = parse_urls([f"{scheme}127.0.0.1:{listener.socket.getsockname()[1]}"])
    options.setdefault("timeout_s", 60)
    visit = attempt_function_for(DrillOptions(urls=urls, **options))
    session = DrillSession(options.get("header", ""))
    found = []
    async with running_tasks() as nursery:
        await nursery.start(trio.serve_listeners, serve, [listener])
        for _ in range(visits):
            try:
                async with visit(urls[0], session) as response:
                    await response.hold_open(0)
                found.append(response.backend)
            except* FAILURES as failures:
                found.append(reason_of(failures))
    return found


def saying(*responses: bytes) -> Any:
    """A server that sends each of `responses` to one client."""
    remaining = list(responses)

    async def serve(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            await stream.send_all(remaining.pop(0))
            await stream.send_eof()
            async for _ in stream:
                pass

    return serve


def http(body: bytes, status: int = 200) -> bytes:
    return b"HTTP/1.1 %d X\r\nContent-Length: %d\r\n\r\n%b" % (status, len(body), body)


async def test_a_response_that_is_cut_short_is_lost_and_another_one_is_wrong() -> None:
    server = saying(b"220 250", b"220 ", b"", b"421 ", bytes(2 * RESPONSE_BYTES_MAX) + b"250")
    assert await results("tcp://", server, visits=5, expect=b"250") == [
        "",
        LOST,
        LOST,
        WRONG,
        WRONG,
    ]


@pytest.mark.parametrize(
    ("scheme", "options", "response", "result"),
    [
        ("tcp://", {}, b"", LOST),
        ("tcp://", {"send": b"a", "keep_open": True}, b"a", LOST),
        ("http://", {"expect": b"Ann"}, http(b"Log in"), f"{WRONG}, with status 200"),
        ("http://", {"connect": DESTINATION}, http(b"", 403), "status 403 instead of a tunnel"),
        ("http://", {"connect": DESTINATION, "expect": b"SSH"}, http(b"") + b"SSH", ""),
        ("redis://", {}, bytes(LINE_BYTES_MAX), "a response that is too long"),
        ("redis://:hunter2@", {}, b"-WRONGPASS hunter2\r\n", "the error WRONGPASS for AUTH"),
    ],
    ids=["silent", "closed", "page", "refused", "greeting", "endless", "password"],
)
async def test_a_visit_says_why_it_has_failed(
    scheme: str, options: dict[str, Any], response: bytes, result: str
) -> None:
    assert await results(scheme, saying(response), **options) == [result]


@settings(max_examples=20, deadline=None)
@given(
    st.sampled_from([("redis://", {}), ("http://", {"connect": DESTINATION})]),
    st.lists(
        st.sampled_from([b"$", b"+", b"-", b"1", b"\r\n", b"HTTP/1.1 "]) | st.binary(max_size=3)
    ),
)
def test_no_response_ends_a_drill_with_a_traceback(kind: Any, parts: list[bytes]) -> None:
    assert len(trio.run(lambda: results(kind[0], saying(b"".join(parts)), **kind[1]))) == 1


async def test_socket_io_fails_at_a_server_that_does_not_know_the_session_or_refuses_it() -> None:
    opened, ok = http(b'0{"sid":"a","upgrades":[]}'), http(b"ok")
    server = saying(
        opened, http(b"", 400), opened, ok, http(CONNECT_ERROR), opened, ok, http(b"40"), ok
    )
    assert await results("http://", server, visits=3, socket_io="/socket.io") == [
        "status 400 for an open Socket.IO session",
        "a refusal from the Socket.IO server",
        "",
    ]


async def test_a_websocket_goes_through_a_tunnel_with_the_login_of_the_proxy() -> None:
    async def proxy(stream: trio.SocketStream) -> None:
        head = await receive_until(stream, b"\r\n\r\n")
        assert head.startswith(b"CONNECT control.example:80 ")
        assert head.endswith(b"Proxy-Authorization: Basic YW5uOnB3")
        await stream.send_all(http(b""))
        async with trio.open_nursery() as nursery:
            request = await wrap_server_stream(nursery, stream)
            assert b"authorization" not in dict(request.headers)
            socket = await request.accept()
            with suppress(ConnectionClosed):
                await socket.send_message(await socket.get_message())

    sent: dict[str, Any] = {
        "websocket": "/",
        "send": b"to s1",
        "backend_pattern": re.compile(rb"s\d"),
    }
    assert await results("http://ann@", proxy, connect=DESTINATION, password="pw", **sent) == ["s1"]

    # With this header the drill asks for no pins, so without a name it would compare nothing.
    sent = {"websocket": "/", "backend_header": "X-Mistyped"}
    assert await results("http://ann@", proxy, connect=DESTINATION, password="pw", **sent) == [
        "a response without the header of --backend-header"
    ]


async def test_a_login_is_sent_again_after_a_server_error() -> None:
    statuses, bodies = [503, 200, 200], []

    async def serve(stream: trio.SocketStream) -> None:
        await receive_until(stream, b"\r\n\r\n")
        bodies.append(await receive_until(stream, b"."))
        await stream.send_all(http(b"", statuses.pop(0)))

    await results("http://", serve, visits=3, send_first=b"login.", send=b"count.")
    assert bodies == [b"login", b"login", b"count"]


async def test_a_response_that_never_ends_is_a_failure() -> None:
    async def serve(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            await stream.send_all(b"HTTP/1.1 200 OK\r\n\r\n")
            for _ in range(500):
                await stream.send_all(b"data: tick\n\n")
                await trio.sleep(0.01)

    assert await results("http://", serve, timeout_s=0.5, max_gap_s=0.1) == ["no answer in time"]


async def test_a_datagram_without_a_response_is_a_failure() -> None:
    with trio.socket.socket(type=trio.socket.SOCK_DGRAM) as silent:
        await silent.bind(("127.0.0.1", 0))
        urls = parse_urls([f"udp://127.0.0.1:{silent.getsockname()[1]}"])
        plan = DrillOptions(urls=urls, send=b"a", timeout_s=0.1)
        with pytest.raises(trio.TooSlowError):
            async with attempt_datagram(plan, urls[0], DrillSession()):
                pass


@pytest.mark.parametrize(
    ("probe", "timeout_s", "error"),
    [("exit 2", 60, ProbeError), ("sleep 600", 0.1, trio.TooSlowError)],
)
async def test_a_probe_that_fails_or_hangs_is_a_failure(
    probe: str, timeout_s: float, error: type[Exception]
) -> None:
    plan = DrillOptions(urls=parse_urls(["tcp://127.0.0.1:1"]), probe=probe, timeout_s=timeout_s)
    with pytest.raises(error):
        async with attempt_probe(plan, plan.urls[0], DrillSession()):
            pass


@pytest.mark.parametrize(
    ("reads", "loss"),
    [([3, 3], ""), ([3, 2], ""), ([1], "an older"), ([0], "no"), ([2, 3], "an older")],
)
def test_a_read_returns_the_last_confirmed_write_or_one_that_got_no_reply(
    reads: list[int], loss: str
) -> None:
    value = WriteTracker()
    value.confirm(value.begin_write())
    value.begin_write()
    value.confirm(value.begin_write())
    for each in reads:
        value.record_read(each)
    assert value.loss == (loss and f"read {loss} value after a confirmed write")


def test_each_version_of_soap_gets_its_media_type() -> None:
    assert media_type_of(envelope().encode()).startswith("text/xml")
    assert media_type_of(envelope(version=SOAP_12).encode()).startswith("application/soap+xml")


async def test_a_websocket_may_have_a_subprotocol_and_any_letters_in_its_path() -> None:
    async def serve(stream: trio.SocketStream) -> None:
        async with trio.open_nursery() as nursery:
            request = await wrap_server_stream(nursery, stream)
            assert request.path == "/r%C3%A4ume%201?a=b"
            assert request.proposed_subprotocols == ("mqtt", "v12.stomp")
            socket = await request.accept(subprotocol="v12.stomp")
            with suppress(ConnectionClosed):
                await socket.get_message()

    fields = [("Sec-WebSocket-Protocol", "mqtt, v12.stomp")]
    assert await results("http://", serve, websocket="/räume 1?a=b", fields=fields) == [""]


async def test_a_repeated_field_keeps_all_its_values() -> None:
    async def echo_head(stream: trio.SocketStream) -> None:
        await stream.send_all(http(await receive_until(stream, b"\r\n\r\n")))

    fields = [("Cookie", "a=1"), ("cookie", "b=2")]
    assert await results("http://", echo_head, fields=fields, expect=b"Cookie: a=1; b=2") == [""]


async def test_the_key_that_a_response_issues_is_sent_in_the_sessions_header() -> None:
    heads = []

    async def serve(stream: trio.SocketStream) -> None:
        heads.append(await receive_until(stream, b"\r\n\r\n"))
        await stream.send_all(http(b"token-1"))

    await results("http://", serve, visits=2, header="X-Token", key_pattern=re.compile(rb"token-."))
    assert b"X-Token: drill-" in heads[0]
    assert b"X-Token: token-1" in heads[1]
