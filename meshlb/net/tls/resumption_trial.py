"""Tests in memory whether a session of one TLS context can be resumed with another one.

Nodes share their session ticket keys, so that a client can resume its session at any of them. That
depends on the memory layout of Python's TLS objects, which Python does not guarantee, so it is
tested before it is used. No socket is opened.
"""

__lazy_modules__ = ["meshlb.config.certificates.tls_policy"]

import ssl
from typing import Final

from meshlb.config.certificates.tls_policy import restricted
from meshlb.net.tls.client_sessions import ClientSession, offer_session, save_session

_ROUNDS_MAX: Final = 10
"""The most round trips that a handshake in memory is given."""


def can_resume_across(first_server: ssl.SSLContext, second_server: ssl.SSLContext) -> bool:
    """Return whether a session from `first_server` can be resumed with `second_server`."""
    client = restricted(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    try:
        first_connection = connect(client, first_server)
        return bool(connect(client, second_server, save_session(first_connection)).session_reused)
    except ssl.SSLError:
        return False


def connect(
    client: ssl.SSLContext, server: ssl.SSLContext, session: ClientSession | None = None
) -> ssl.SSLObject:
    """Do a handshake in memory; return the client's side, which has received its ticket.

    Raises:
        ssl.SSLError: the handshake has failed.
    """
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client_side = client.wrap_bio(to_client, to_server)
    offer_session(client_side, session)
    server_side = server.wrap_bio(to_server, to_client, server_side=True)
    is_client_done = is_server_done = False
    for _ in range(_ROUNDS_MAX):
        is_client_done = is_client_done or _step(client_side)
        is_server_done = is_server_done or _step(server_side)
        if is_client_done and is_server_done:
            break
    server_side.write(b"!")
    client_side.read(1)  # Tickets arrive before this byte.
    return client_side


def _step(side: ssl.SSLObject) -> bool:
    """Advance one side of the handshake; return whether that side is done."""
    try:
        side.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True
