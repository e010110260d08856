"""Keeps a client from resuming a TLS session once its certificate would no longer be accepted.

OpenSSL verifies nothing at a resumption, and its tickets hold only the client's own certificate. So
after a full handshake, this module adds application data to the session, which each later ticket
inherits: the time of the verification, the time until which its result holds, and the intermediate
certificates.

A `chain` here is the peer's certificate followed by the intermediates that it has sent, as
concatenated DER. If this Python does not let `ctypes` call OpenSSL directly, every chain is empty,
and none is verified.
"""

import ctypes
import functools
import math
import ssl
import struct
import time
from ctypes import POINTER, byref, c_char_p, c_int, c_size_t, c_void_p
from typing import Any, Final

from meshlb.net.tls.channel import direct_openssl
from meshlb.net.tls.openssl import OpenSsl, fail_closed
from meshlb.net.tls.ssl_internals import inner_object
from meshlb.net.tls.verification import Verification, Verifier

INTERMEDIATES_BYTES_MAX: Final = 8 << 10
"""The most bytes of intermediates in a chain; further certificates are left out.

A client sends its ticket in its ClientHello, and half a dozen usual certificates fit.
"""

RESUMPTION_S_MAX: Final = 86_400
"""How long after its full handshake, in which a peer has proved its key, a session may be resumed.

Each resumption gives a new ticket, so a stolen one would otherwise last as long as the certificate
(RFC 8446 4.6.1). After this time the peer makes one full handshake.
"""

SESSION_FORMAT: Final = b"times, intermediates"
"""A label for the layout of a session's application data.

It goes into the ticket keys, so releases with different layouts do not resume each other's
sessions.
"""

_VERIFICATION_TIMES: Final = struct.Struct("!dd")
"""The start of a session's application data: when the chain was verified, and until when the result
holds, both as Unix time. The intermediates follow.
"""

_FULL_HANDSHAKE: Final = 2  # SSL_TICKET_RETURN_IGNORE_RENEW
_RESUME_BY_STATUS: Final = {5: 3, 6: 4}
"""The ticket callback's result for each status of a ticket that OpenSSL could decrypt.

SSL_TICKET_SUCCESS gives SSL_TICKET_RETURN_USE, and SSL_TICKET_SUCCESS_RENEW gives
SSL_TICKET_RETURN_USE_RENEW.
"""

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
    """Return the peer's certificate and intermediates as concatenated DER; empty if unknown.

    `tls` is the `_ssl` object of a connection, or wraps one.
    """
    tls = inner_object(tls)
    library = _library()
    leaf = certificate_of(tls)
    if library is None or not leaf:
        return b""
    return leaf + library.intermediates(OpenSsl.connection_of(tls))


def verify_again(
    chain: bytes, context: ssl.SSLContext, *, ignores_dates: bool = False
) -> Verification | None:
    """Verify a connected peer with the CAs of `context`; None if its `chain` is not known."""
    library = _library()
    if library is None or not chain:
        return None
    return library.verifier.verify_again(chain, context, ignores_dates=ignores_dates)


def client_verified_until(tls: Any) -> float:
    """Return the Unix time until which the verification of a client's certificate holds.

    Return infinity if the client has no certificate, or the time is unknown.
    """
    library = _library()
    return (library and library.valid_until(OpenSsl.connection_of(tls))) or math.inf


def pop_refused_certificate(tls: Any) -> bytes:
    """Return and forget the certificate that has just failed the handshake; empty if none."""
    library = _library()
    return b"" if library is None else library.refused.pop(OpenSsl.connection_of(tls), b"")


def verify_in_handshakes(context: ssl.SSLContext) -> None:
    """Make `context` verify clients with `Verifier`, and resume only while the result holds.

    Unlike OpenSSL alone, `Verifier` searches every CRL of every CA above the client.
    """
    if (library := _library()) is not None:
        library.set_callbacks(context)


@functools.cache
def _library() -> _ChainLibrary | None:
    openssl = direct_openssl()
    return None if openssl is None else _ChainLibrary(openssl)


class _ChainLibrary:
    """The ctypes bindings for OpenSSL's sessions, and the callbacks that run in handshakes.

    Connections, sessions and certificates of type `int` are OpenSSL's pointers. A callback must not
    raise, because OpenSSL would get an arbitrary result.
    """

    def __init__(self, openssl: OpenSsl) -> None:
        function = openssl.function
        pointer = c_void_p
        self.verifier = Verifier(openssl)
        self.refused: dict[int, bytes] = {}
        """The DER of the most recently refused certificate, keyed by its connection's `SSL`
        pointer. OpenSSL itself does not keep it.
        """
        self._chain_of = function("SSL_get_peer_cert_chain", pointer, pointer)
        self._session_of = function("SSL_get_session", pointer, pointer)
        self._peer_certificate_of = function("SSL_SESSION_get0_peer", pointer, pointer)
        self._set_verify_callback = function(
            "SSL_CTX_set_cert_verify_callback", None, pointer, _VerifyCallback, pointer
        )
        self._set_ticket_callbacks = function(
            "SSL_CTX_set_session_ticket_cb", c_int, pointer, pointer, _TicketCallback, pointer
        )
        self._set_app_data = function(
            "SSL_SESSION_set1_ticket_appdata", c_int, pointer, c_char_p, c_size_t
        )
        self._get_app_data = function(
            "SSL_SESSION_get0_ticket_appdata", c_int, pointer, POINTER(pointer), POINTER(c_size_t)
        )
        self._presented_certificates_of = function(
            "X509_STORE_CTX_get0_untrusted", pointer, pointer
        )
        self._get_ex_data = function("X509_STORE_CTX_get_ex_data", pointer, pointer, c_int)
        self._connection_index = function("SSL_get_ex_data_X509_STORE_CTX_idx", c_int)()
        # OpenSSL holds only the addresses of the callbacks, so these attributes keep them alive.
        self._on_chain = _VerifyCallback(
            fail_closed(self._verify, 0, "internal error while verifying a client's certificate")
        )
        self._on_ticket = _TicketCallback(fail_closed(self._check_ticket, _FULL_HANDSHAKE))

    def set_callbacks(self, context: ssl.SSLContext) -> None:
        """Install the callbacks that verify a client's chain and check its session ticket."""
        self._set_verify_callback(OpenSsl.context_of(context), self._on_chain, None)
        self._set_ticket_callbacks(OpenSsl.context_of(context), None, self._on_ticket, None)

    def certificate(self, connection: int) -> bytes:
        """Return the peer's certificate from its session; empty if it has none."""
        session = self._session_of(connection)
        peer = session and self._peer_certificate_of(session)
        return self.verifier.der_of(peer) if peer else b""

    def intermediates(self, connection: int) -> bytes:
        """Return the intermediates that a peer has sent when its session began."""
        if app_data := self._app_data_of(self._session_of(connection)):
            return app_data[_VERIFICATION_TIMES.size :]
        # A session without application data, such as one between two nodes, has only OpenSSL's own
        # copy of the chain.
        return self._concatenate_der(self.verifier.stack_items(self._chain_of(connection)))

    def valid_until(self, connection: int) -> float:
        """Return until when the client's verification holds; 0 if it has no certificate."""
        return self._verification_times_of(self._session_of(connection))[1]

    def _concatenate_der(self, certificates: list[int]) -> bytes:
        """Return the certificates as concatenated DER, without those beyond the size limit."""
        joined = b""
        for der in map(self.verifier.der_of, certificates):
            if len(joined) + len(der) <= INTERMEDIATES_BYTES_MAX:
                joined += der
        return joined

    def _app_data_of(self, session: int) -> bytes:
        """Return the application data of `session`; empty if it has none."""
        start = c_void_p()
        size_bytes = c_size_t()
        if session:
            self._get_app_data(session, byref(start), byref(size_bytes))
        return ctypes.string_at(start.value, size_bytes.value) if start.value else b""

    def _verify(self, store_ctx: int, _: int) -> int:
        """Verify a client's chain, and store the result in its session; return 1 to accept it.

        See SSL_CTX_set_cert_verify_callback(3).
        """
        connection = self._get_ex_data(store_ctx, self._connection_index)
        presented = self.verifier.stack_items(self._presented_certificates_of(store_ctx))
        verification = self.verifier.verify(store_ctx)
        if verification.error:
            self.refused = {connection: self.verifier.der_of(presented[0])}
            return 0

        # Sort the certificates on the verified path first, so that the size limit drops others.
        path = self.verifier.path_of(store_ctx)
        intermediates = sorted(presented[1:], key=lambda certificate: certificate not in path)
        app_data = _VERIFICATION_TIMES.pack(
            time.time(), verification.valid_until
        ) + self._concatenate_der(intermediates)
        return int(self._set_app_data(self._session_of(connection), app_data, len(app_data)))

    def _check_ticket(
        self, connection: int, session: int, key: int, key_bytes: int, status: int, _: int
    ) -> int:
        """Decide whether a ticket resumes its session, or the client makes a full handshake.

        See SSL_CTX_set_session_ticket_cb(3).
        """
        if status not in _RESUME_BY_STATUS:
            return _FULL_HANDSHAKE
        if self._peer_certificate_of(session):  # The client has presented a certificate.
            verified_at, until = self._verification_times_of(session)
            if time.time() >= min(until, verified_at + RESUMPTION_S_MAX):
                return _FULL_HANDSHAKE
        return _RESUME_BY_STATUS[status]

    def _verification_times_of(self, session: int) -> tuple[float, ...]:
        """Return when a session's chain was verified, and until when that holds; or zeros."""
        return _VERIFICATION_TIMES.unpack_from(
            self._app_data_of(session).ljust(_VERIFICATION_TIMES.size, b"\0")
        )
