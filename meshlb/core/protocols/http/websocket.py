"""Upgrades of HTTP/1.1 to another protocol (RFC 9110 section 7.8), above all to WebSocket.

This module decides which protocols a client may ask a backend for, which of them a 101 accepts, and
whether the result is a WebSocket as in RFC 6455. It also builds the Close frame (section 5.5.1).
Callers pass in the values of the relevant header fields.

The keys of the opening handshake (RFC 6455 section 4) are left to client and backend to check. Some
clients, such as charging stations and scripts, send keys that do not follow the RFC, or none, and
some servers accept that.
"""

import re
from typing import Final

from meshlb.core.protocols.http.fields import list_items, split_list

WEBSOCKET: Final = b"websocket"

# The reasons why a client's Upgrade is not forwarded.
HTTP10_UPGRADE_FAULT: Final = "Upgrade in HTTP/1.0; a proxy in front has to speak HTTP/1.1"
_HTTP_UPGRADE_FAULT: Final = (
    "an upgrade to h2c, HTTP or TLS would hide further requests from the proxy"
)
_MISSING_CONNECTION_FAULT: Final = "Upgrade without `Connection: upgrade`"

_carries_http = re.compile(rb"(?:h2c?|http|tls)(?:[/-].*)?").fullmatch
"""Matches other versions of HTTP, and TLS with HTTP inside (RFC 2817)."""


def requested_upgrade(values: list[bytes], *, options: list[bytes]) -> tuple[bytes, str]:
    """Return the protocols in a request's Upgrade that are forwarded, or the reason why none is.

    Args:
        values: the values of Upgrade.
        options: the lower-case items of Connection.

    Returns:
        The protocols and an empty string, or empty bytes and the reason. Both are empty if Upgrade
        names no protocol.
    """
    requested = split_list(b",".join(values))
    protocols = [protocol for protocol in requested if not _carries_http(protocol.lower())]
    if not protocols:
        return b"", (_HTTP_UPGRADE_FAULT if requested else "")
    if b"upgrade" not in options:
        return b"", _MISSING_CONNECTION_FAULT
    if all(protocol.lower() == WEBSOCKET for protocol in protocols):
        return WEBSOCKET, ""
    return b", ".join(protocols), ""


def agreed_protocols(requested: bytes, accepted: bytes | None) -> bytes:
    """Return the protocol to which a 101 switches; empty if the client did not ask for it.

    Args:
        requested: the Upgrade of the request.
        accepted: the Upgrade of the 101. Some servers leave it out (None), which is accepted if the
            request names a single protocol.
    """
    offered = set(list_items((requested,)))
    if accepted is None:
        return requested if len(offered) == 1 else b""
    chosen = set(list_items((accepted,)))
    return accepted if chosen and chosen <= offered else b""


def opens_websocket(*, upgrade: bytes, versions: list[bytes]) -> bool:
    """Return whether a request asks for a WebSocket as in RFC 6455.

    Args:
        upgrade: the protocols that the request asks for, in lower case for a WebSocket.
        versions: the values of Sec-WebSocket-Version.
    """
    return upgrade == WEBSOCKET and versions == [b"13"]


def accepts_websocket(*, upgrade: list[bytes], connection: list[bytes]) -> bool:
    """Return whether a 101 switches to WebSocket.

    The arguments are the lower-case items of its Upgrade and Connection fields.
    """
    return upgrade == [WEBSOCKET] and b"upgrade" in connection


MASK_BYTES = 4

_CLOSE_OPCODE = 0x8

_FIN = 0x80

_MASKED = 0x80

_SERVICE_RESTART = 1012
"""The code of every Close frame of the proxy (IANA registry). 1001, Going Away, would fit a node
that stops, but clients such as JupyterLab do not reconnect after it.
"""


def close_frame(*, mask: bytes | None = None) -> bytes:
    """Return a Close frame that asks the client to reconnect.

    Args:
        mask: 4 random bytes for a frame to a backend; None for a client, whose frames are not
            masked.
    """
    payload = _SERVICE_RESTART.to_bytes(2)
    if mask is None:
        return bytes((_FIN | _CLOSE_OPCODE, len(payload))) + payload
    assert len(mask) == MASK_BYTES
    masked = bytes(byte ^ mask[index % MASK_BYTES] for index, byte in enumerate(payload))
    return bytes((_FIN | _CLOSE_OPCODE, _MASKED | len(payload))) + mask + masked
