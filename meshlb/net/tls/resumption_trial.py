"""Tests in memory whether a session of one TLS context can be resumed with another one.

Shared tickets depend on details that Python does not guarantee (see `openssl`), so they are tested
before they are used. No socket is opened.
"""

import ssl
from typing import Final

from meshlb.net.tls.client_sessions import ClientSession, offer_session, save_session

_ROUNDS_MAX: Final = 10


def resumes_at(begin: ssl.SSLContext, resume: ssl.SSLContext) -> bool:
    """Return whether a session of one server context can be resumed in another one."""
    from meshlb.config.certificates.tls_policy import restricted

    client = restricted(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    try:
        first = connect(client, begin)
        return bool(connect(client, resume, save_session(first)).session_reused)
    except ssl.SSLError:
        return False


def connect(
    client: ssl.SSLContext, server: ssl.SSLContext, session: ClientSession | None = None
) -> ssl.SSLObject:
    """Do a handshake; return the client's side, which has received its ticket.

    Raises:
        ssl.SSLError: the handshake has failed.
    """
    there = ssl.MemoryBIO()
    back = ssl.MemoryBIO()
    near = client.wrap_bio(back, there)
    offer_session(near, session)
    far = server.wrap_bio(there, back, server_side=True)
    near_done = far_done = False
    for _ in range(_ROUNDS_MAX):
        near_done = near_done or _step(near)
        far_done = far_done or _step(far)
        if near_done and far_done:
            break
    far.write(b"!")
    near.read(1)  # Tickets arrive before this byte.
    return near


def _step(side: ssl.SSLObject) -> bool:
    try:
        side.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True
