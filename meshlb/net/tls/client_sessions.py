"""Carries a TLS session from one outgoing connection to the next, so that it can be resumed.

Before 3.12.8 and 3.13.1, Python may leak 5 kB whenever `SSLSocket.session` is read
(cpython#116810). So only this module reads it, and only if OpenSSL cannot be called directly.
"""

import ssl
import sys
from typing import Any, Final

from meshlb.net.tls.channel import direct_openssl
from meshlb.net.tls.ssl_internals import inner_object

ClientSession = bytes | ssl.SSLSession
"""A saved session: DER if OpenSSL is called directly, otherwise Python's own object."""

_PYTHON_LEAKS: Final = sys.version_info < (3, 12, 8) or sys.version_info[:3] == (3, 13, 0)


def save_session(tls: Any) -> ClientSession | None:
    """Return the session of a connection; None if it has no ticket, or reading it would leak."""
    if (openssl := direct_openssl()) is not None:
        return openssl.export_session(inner_object(tls))
    session: ssl.SSLSession | None = None if _PYTHON_LEAKS else tls.session
    return session if session is not None and session.has_ticket else None


def offer_session(tls: Any, session: ClientSession | None) -> None:
    """Make a new connection try to resume `session`, which is from the same context."""
    if isinstance(session, ssl.SSLSession):
        tls.session = session
    elif session is not None and (openssl := direct_openssl()) is not None:
        openssl.import_session(inner_object(tls), session)
