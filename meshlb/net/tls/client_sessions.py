"""Carries a TLS session from one outgoing connection to the next, so that it can be resumed.

The session is copied. `SSLSocket.session` shares it with its connection, and OpenSSL makes it
unusable if that connection ends without close_notify, as those of many backends do.
"""

import ssl
from typing import Any

from meshlb.net.tls.channel import direct_openssl
from meshlb.net.tls.ssl_internals import inner_object

ClientSession = bytes | ssl.SSLSession
"""A saved session: DER if OpenSSL is called directly, otherwise Python's own object."""


def save_session(tls: Any) -> ClientSession | None:
    """Return the session of a connection; None if it has no ticket."""
    if (openssl := direct_openssl()) is not None:
        return openssl.export_session(inner_object(tls))
    session: ssl.SSLSession | None = tls.session
    return session if session is not None and session.has_ticket else None


def offer_session(tls: Any, session: ClientSession | None) -> None:
    """Make a new connection try to resume `session`, which is from the same context."""
    if isinstance(session, ssl.SSLSession):
        tls.session = session
    elif session is not None and (openssl := direct_openssl()) is not None:
        openssl.import_session(inner_object(tls), session)
