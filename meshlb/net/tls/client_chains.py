"""Keeps a client from resuming a TLS session once its certificate would no longer be accepted.

OpenSSL verifies nothing at a resumption, and its tickets hold only the client's own certificate. So
the intermediates, and the time until which the `verification` holds, are added to the session, and
each later ticket inherits them. A client's *chain* is its certificate followed by the intermediates
that it has sent, as concatenated DER.

Without access to OpenSSL (see `openssl`) every chain is empty, and none is verified.
"""

import ctypes
import functools
import math
import ssl
import struct
import time
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_void_p
from typing import Any, Final

from meshlb.net.tls.channel import openssl_of_python
from meshlb.net.tls.openssl import OpenSsl, refusing
from meshlb.net.tls.ssl_internals import inner_object
from meshlb.net.tls.verification import Verification, Verifier

INTERMEDIATES_BYTES_MAX: Final = 8 << 10
"""The most bytes of intermediates in a chain; further certificates are left out.

A client sends its ticket in its ClientHello, and half a dozen usual certificates fit.
"""

RESUMED_S_MAX: Final = 86_400
"""How long after a peer has proved that it has its key the session may be resumed.

Each resumption gives a new ticket, so a stolen one would otherwise last as long as the certificate
(RFC 8446 4.6.1). After this time the peer makes one full handshake.
"""

SESSION_FORMAT: Final = b"times, intermediates"
"""Names what sessions hold. Releases that differ in this do not resume each other's sessions."""

_TIMES: Final = struct.Struct("!dd")
"""When a chain was verified, and `Verification.until`."""

_FULL_HANDSHAKE: Final = 2
_RESUME_BY_STATUS: Final = {5: 3, 6: 4}
"""Maps OpenSSL's status of a decrypted ticket to our result: "use" or "use and renew"."""

_VerifyCallback = ctypes.CFUNCTYPE(c_int, c_void_p, c_void_p)
_TicketCallback = ctypes.CFUNCTYPE(c_int, c_void_p, c_void_p, c_void_p, c_size_t, c_int, c_void_p)


def certificate_of(tls: Any) -> bytes:
    """Return the certificate of a peer whose handshake has succeeded, in DER; empty if it has none.

    After an alert, a damaged record or half a KeyUpdate, Python reports an unfinished handshake.
    The session still has the certificate then.
    """
    try:
        return tls.getpeercert(True) or b""
    except ValueError:
        if (library := _library()) is None:
            raise
        return library.certificate(OpenSsl.connection_of(tls))


def chain_of(tls: Any) -> bytes:
    """Return the chain of a peer; `tls` is the `_ssl` object of a connection, or wraps one."""
    tls = inner_object(tls)
    library = _library()
    own = certificate_of(tls)
    if library is None or not own:
        return b""
    return own + library.intermediates(OpenSsl.connection_of(tls))


def verify_again(
    chain: bytes, context: ssl.SSLContext, *, ignores_dates: bool = False
) -> Verification | None:
    """Verify a connected peer with the CAs of `context`; None if its `chain` is not known."""
    library = _library()
    if library is None or not chain:
        return None
    return library.verifier.verify_again(chain, context, ignores_dates=ignores_dates)


def admitted_until(tls: Any) -> float:
    """Return `Verification.until` for the session of a client; infinity if it has none."""
    library = _library()
    return (library and library.until(OpenSsl.connection_of(tls))) or math.inf


def take_refused(tls: Any) -> bytes:
    """Return the certificate for which the handshake of `tls` has just failed; empty if none."""
    library = _library()
    return b"" if library is None else library.refused.pop(OpenSsl.connection_of(tls), b"")


def verify_in_handshakes(context: ssl.SSLContext) -> None:
    """Make `context` verify its clients here, and resume a session only while the result holds."""
    if (library := _library()) is not None:
        library.set_callbacks(context)


@functools.cache
def _library() -> "_ChainLibrary | None":
    openssl = openssl_of_python()
    return None if openssl is None else _ChainLibrary(openssl)


class _ChainLibrary:
    """The functions of OpenSSL for sessions, and the callbacks of handshakes.

    A callback must not raise, because OpenSSL would get an arbitrary result.
    """

    def __init__(self, openssl: OpenSsl) -> None:
        function = openssl.function
        pointer = c_void_p
        self.verifier = Verifier(openssl)
        self.refused: dict[int, bytes] = {}
        """The latest certificate that was refused, by its connection; OpenSSL drops it."""
        self._chain_of = function("SSL_get_peer_cert_chain", pointer, pointer)
        self._session_of = function("SSL_get_session", pointer, pointer)
        self._peer_of = function("SSL_SESSION_get0_peer", pointer, pointer)
        self._set_verify_callback = function(
            "SSL_CTX_set_cert_verify_callback", None, pointer, _VerifyCallback, pointer
        )
        self._set_ticket_callbacks = function(
            "SSL_CTX_set_session_ticket_cb", c_int, pointer, pointer, _TicketCallback, pointer
        )
        self._set_ticket_bytes = function(
            "SSL_SESSION_set1_ticket_appdata", c_int, pointer, c_char_p, c_size_t
        )
        self._get_ticket_bytes = function(
            "SSL_SESSION_get0_ticket_appdata", c_int, pointer, POINTER(pointer), POINTER(c_size_t)
        )
        self._sent_to = function("X509_STORE_CTX_get0_untrusted", pointer, pointer)
        self._attached_to = function("X509_STORE_CTX_get_ex_data", pointer, pointer, c_int)
        self._connection_index = function("SSL_get_ex_data_X509_STORE_CTX_idx", c_int)()
        self._on_chain = _VerifyCallback(
            refusing(self._verify, 0, "internal error while verifying a client's certificate")
        )
        self._on_ticket = _TicketCallback(refusing(self._judge_ticket, _FULL_HANDSHAKE))

    def set_callbacks(self, context: ssl.SSLContext) -> None:
        """Do as `verify_in_handshakes`."""
        self._set_verify_callback(OpenSsl.context_of(context), self._on_chain, None)
        self._set_ticket_callbacks(OpenSsl.context_of(context), None, self._on_ticket, None)

    def certificate(self, connection: int) -> bytes:
        """Return the peer's certificate from its session; empty if it has none."""
        session = self._session_of(connection)
        peer = session and self._peer_of(session)
        return self.verifier.der_of(peer) if peer else b""

    def intermediates(self, connection: int) -> bytes:
        """Return the intermediates that a peer has sent when its session began."""
        if kept := self._kept_in(self._session_of(connection)):
            return kept[_TIMES.size :]
        return self._joined(self.verifier.items(self._chain_of(connection)))

    def until(self, connection: int) -> float:
        """Do as `admitted_until`, but return 0 for a client without a certificate."""
        return self._times_in(self._session_of(connection))[1]

    def _joined(self, certificates: list[int]) -> bytes:
        found = b""
        for der in map(self.verifier.der_of, certificates):
            if len(found) + len(der) <= INTERMEDIATES_BYTES_MAX:
                found += der
        return found

    def _kept_in(self, session: int) -> bytes:
        start = c_void_p()
        size_bytes = c_size_t()
        if session:
            self._get_ticket_bytes(session, byref(start), byref(size_bytes))
        return ctypes.string_at(start.value, size_bytes.value) if start.value else b""

    def _verify(self, check: int, _: int) -> int:
        """See SSL_CTX_set_cert_verify_callback(3)."""
        connection = self._attached_to(check, self._connection_index)
        sent = self.verifier.items(self._sent_to(check))
        found = self.verifier.verify(check)
        if found.error:
            self.refused = {connection: self.verifier.der_of(sent[0])}
            return 0
        path = self.verifier.path_of(check)
        needed_first = sorted(sent[1:], key=lambda each: each not in path)
        kept = _TIMES.pack(time.time(), found.until) + self._joined(needed_first)
        return int(self._set_ticket_bytes(self._session_of(connection), kept, len(kept)))

    def _judge_ticket(
        self, connection: int, session: int, key: int, key_bytes: int, status: int, _: int
    ) -> int:
        """See SSL_CTX_set_session_ticket_cb(3)."""
        if status not in _RESUME_BY_STATUS:
            return _FULL_HANDSHAKE
        if self._peer_of(session):
            verified_at, until = self._times_in(session)
            if time.time() >= min(until, verified_at + RESUMED_S_MAX):
                return _FULL_HANDSHAKE
        return _RESUME_BY_STATUS[status]

    def _times_in(self, session: int) -> tuple[float, ...]:
        """Return the `_TIMES` of a session; zeros if it has none."""
        return _TIMES.unpack_from(self._kept_in(session).ljust(_TIMES.size, b"\0"))
