"""Upgrades: what clients may ask for, what a 101 may switch to, and the end of a WebSocket."""

import pytest
import wsproto.frame_protocol as ws

from meshlb.core.protocols.http.websocket import (
    accepts_websocket,
    agreed_protocols,
    close_frame,
    opens_websocket,
    requested_upgrade,
)


@pytest.mark.parametrize(
    ("upgrade", "versions", "opens"),
    [
        (b"websocket", [b"13"], True),  # That of RFC 6455; others may have other frames.
        (b"websocket", [b"8"], False),
        (b"websocket", [b"13", b"13"], False),
        (b"websocket", [], False),
        (b"tcp", [b"13"], False),
        (b"", [b"13"], False),
    ],
)
def test_version_13_alone_opens_a_websocket(
    upgrade: bytes, versions: list[bytes], opens: bool
) -> None:
    assert opens_websocket(upgrade=upgrade, versions=versions) == opens


def test_a_101_switches_to_a_websocket_and_to_nothing_else() -> None:
    assert accepts_websocket(upgrade=[b"websocket"], connection=[b"upgrade"])
    assert not accepts_websocket(upgrade=[b"h2c"], connection=[b"upgrade"])
    assert not accepts_websocket(upgrade=[b"websocket"], connection=[])


@pytest.mark.parametrize(
    ("values", "passed"),
    [
        ([b"WebSocket"], b"websocket"),
        ([b"websocket, tcp"], b"websocket, tcp"),
        ([b"tcp"], b"tcp"),
        ([b"SPDY/3.1"], b"SPDY/3.1"),
        ([b"a/1, b", b"c"], b"a/1, b, c"),
        ([b"https-like"], b"https-like"),
        ([b"WebSocket", b"websocket"], b"websocket"),
        ([b""], b""),
        # More HTTP is left out of what it stands beside.
        ([b"h2c, WebSocket"], b"websocket"),
        ([b"websocket,h2c"], b"websocket"),
        ([b"TLS/1.0, websocket"], b"websocket"),
    ],
)
def test_any_protocol_is_passed_on(values: list[bytes], passed: bytes) -> None:
    assert requested_upgrade(values, options=[b"keep-alive", b"upgrade"]) == (passed, "")


@pytest.mark.parametrize(
    ("value", "option", "fault"),
    [
        *((value, b"upgrade", "h2c") for value in (b"h2c", b"H2", b"h2c-14", b"HTTP/2.0")),
        *((value, b"upgrade", "h2c") for value in (b"TLS/1.0", b"h2c, HTTP/2.0")),
        (b"websocket", b"keep-alive", "Connection: upgrade"),
    ],
)
def test_upgrades_to_h2c_or_tls_or_without_connection_upgrade_are_dropped(
    value: bytes, option: bytes, fault: str
) -> None:
    passed, found = requested_upgrade([value], options=[option])
    assert passed == b""
    assert fault in found


@pytest.mark.parametrize(
    ("asked", "answered", "agreed"),
    [
        (b"websocket", b"WebSocket", b"WebSocket"),
        (b"a/1, b", b"B", b"B"),
        (b"a/1, b", b"a/1, b", b"a/1, b"),
        (b"a/1", None, b"a/1"),
        (b"a/1, b", None, b""),
        (b"a/1", b"a/2", b""),
        (b"a/1", b"a/1, h2c", b""),
        (b"a/1", b",", b""),
        (b"a/1", b"", b""),
        (b"", None, b""),
        (b"", b"", b""),
        (b"", b"websocket", b""),
    ],
)
def test_a_backend_may_switch_only_to_a_requested_protocol(
    asked: bytes, answered: bytes | None, agreed: bytes
) -> None:
    assert agreed_protocols(asked, answered) == agreed


@pytest.mark.parametrize("mask", [None, b"\x01\x02\x03\x04"])
def test_another_implementation_understands_our_close_frame(mask: bytes | None) -> None:
    protocol = ws.FrameProtocol(client=mask is None, extensions=[])
    protocol.receive_bytes(close_frame(mask=mask))
    (received,) = protocol.received_frames()
    assert received.opcode is ws.Opcode.CLOSE
    assert received.payload == (1012, "")
