"""Verifies the certificates of a connected client again, after the trusted CAs have changed.

Owns a client's *chain*: the DER of its certificate and of the intermediates that it has sent, one
after the other. OpenSSL verifies a chain with the store of a context, as it does in a handshake.
A session ticket holds only the client's own certificate, so the intermediates are added to it.

Without access to OpenSSL (see `openssl`) every chain is empty, and none is verified.
"""

import ctypes
import functools
import ssl
from contextlib import ExitStack
from ctypes import POINTER, byref, c_char_p, c_int, c_long, c_size_t, c_ulong, c_void_p
from typing import Any, Final

from meshlb.net.tls.channel import openssl_of_python
from meshlb.net.tls.openssl import OpenSsl

INTERMEDIATES_BYTES_MAX: Final = 8 << 10
"""The most bytes of intermediates in a chain; further certificates are left out.

A client sends its ticket in its ClientHello, and half a dozen usual certificates fit.
"""

_NO_CHECK_TIME: Final = 0x200000
"""`X509_V_FLAG_NO_CHECK_TIME`."""

_NewTicketCallback = ctypes.CFUNCTYPE(c_int, c_void_p, c_void_p)


def chain_of(tls: Any) -> bytes:
    """Return the chain of a peer; `tls` is the `_ssl` object of a connection, or wraps one."""
    tls = getattr(tls, "_sslobj", tls)
    library, own = _library(), tls.getpeercert(True)
    if library is None or not own:
        return b""
    connection = OpenSsl.connection_of(tls)
    return bytes(own) + (library.sent_intermediates(connection) or library.in_ticket(connection))


def is_trusted(chain: bytes, context: ssl.SSLContext) -> bool:
    """Return whether `context` trusts a client with `chain`.

    Dates are ignored: a certificate that expires ends no connection, with or without a reload.
    """
    library = _library()
    return library is not None and bool(chain) and library.verify(chain, context)


def keep_chains_in_tickets(context: ssl.SSLContext) -> None:
    """Make `chain_of` complete for the sessions that are resumed with tickets of `context`."""
    if (library := _library()) is not None:
        library.on_new_tickets(context)


@functools.cache
def _library() -> "_ChainLibrary | None":
    openssl = openssl_of_python()
    return None if openssl is None else _ChainLibrary(openssl)


class _ChainLibrary:
    """The functions of OpenSSL for chains."""

    def __init__(self, openssl: OpenSsl) -> None:
        function, pointer = openssl.function, c_void_p
        self._chain_of = function("SSL_get_peer_cert_chain", pointer, pointer)
        self._session_of = function("SSL_get_session", pointer, pointer)
        self._store_of = function("SSL_CTX_get_cert_store", pointer, pointer)
        self._set_ticket_callbacks = function(
            "SSL_CTX_set_session_ticket_cb", c_int, pointer, _NewTicketCallback, pointer, pointer
        )
        self._set_ticket_bytes = function(
            "SSL_SESSION_set1_ticket_appdata", c_int, pointer, c_char_p, c_size_t
        )
        self._get_ticket_bytes = function(
            "SSL_SESSION_get0_ticket_appdata", c_int, pointer, POINTER(pointer), POINTER(c_size_t)
        )
        self._encode = function("i2d_X509", c_int, pointer, POINTER(pointer))
        self._decode = function("d2i_X509", pointer, pointer, POINTER(pointer), c_long)
        self._free_certificate = function("X509_free", None, pointer)
        self._new_stack = function("OPENSSL_sk_new_null", pointer)
        self._free_stack = function("OPENSSL_sk_free", None, pointer)
        self._push = function("OPENSSL_sk_push", c_int, pointer, pointer)
        self._length = function("OPENSSL_sk_num", c_int, pointer)
        self._item = function("OPENSSL_sk_value", pointer, pointer, c_int)
        self._new_check = function("X509_STORE_CTX_new", pointer)
        self._free_check = function("X509_STORE_CTX_free", None, pointer)
        self._begin_check = function("X509_STORE_CTX_init", c_int, *[pointer] * 4)
        self._set_purpose = function("X509_STORE_CTX_set_default", c_int, pointer, c_char_p)
        self._set_flags = function("X509_STORE_CTX_set_flags", None, pointer, c_ulong)
        self._depth_of = function("SSL_CTX_get_verify_depth", c_int, pointer)
        self._set_depth = function("X509_STORE_CTX_set_depth", None, pointer, c_int)
        self._verify = function("X509_verify_cert", c_int, pointer)
        self._clear_errors = function("ERR_clear_error", None)
        self._on_new_ticket = _NewTicketCallback(self._add_to_ticket)

    def sent_intermediates(self, connection: int) -> bytes:
        """Return the intermediates that a client has sent; none if it has resumed a session."""
        stack, found = self._chain_of(connection), b""
        for number in range(self._length(stack)):
            certificate = self._item(stack, number)
            size_bytes = self._encode(certificate, None)
            if 0 < size_bytes <= INTERMEDIATES_BYTES_MAX - len(found):
                encoded = ctypes.create_string_buffer(size_bytes)
                self._encode(certificate, byref(c_void_p(ctypes.addressof(encoded))))
                found += encoded.raw
        return found

    def in_ticket(self, connection: int) -> bytes:
        """Return the intermediates in the ticket with which a client has resumed its session."""
        start, size_bytes = c_void_p(), c_size_t()
        if session := self._session_of(connection):
            self._get_ticket_bytes(session, byref(start), byref(size_bytes))
        return ctypes.string_at(start.value, size_bytes.value) if start.value else b""

    def on_new_tickets(self, context: ssl.SSLContext) -> None:
        """Add the client's intermediates to each ticket of `context`."""
        self._set_ticket_callbacks(OpenSsl.context_of(context), self._on_new_ticket, None, None)

    def _add_to_ticket(self, connection: int, _: int) -> int:
        """See SSL_CTX_set_session_ticket_cb(3). A resumed session keeps what its ticket had."""
        if sent := self.sent_intermediates(connection):
            self._set_ticket_bytes(self._session_of(connection), sent, len(sent))
        return 1

    def verify(self, chain: bytes, context: ssl.SSLContext) -> bool:
        """Do as `is_trusted`."""
        with ExitStack() as allocated:
            allocated.callback(self._clear_errors)
            sent, check = self._new_stack(), self._new_check()
            allocated.callback(self._free_stack, sent)
            allocated.callback(self._free_check, check)
            encoded = ctypes.create_string_buffer(chain, len(chain))
            at, end = c_void_p(ctypes.addressof(encoded)), ctypes.addressof(encoded) + len(chain)
            while (left_bytes := end - (at.value or end)) > 0:
                if not (certificate := self._decode(None, byref(at), left_bytes)):
                    return False
                allocated.callback(self._free_certificate, certificate)
                self._push(sent, certificate)
            store = self._store_of(OpenSsl.context_of(context))
            if not (check and self._begin_check(check, store, self._item(sent, 0), sent)):
                return False
            self._set_purpose(check, b"ssl_client")
            self._set_flags(check, int(context.verify_flags) | _NO_CHECK_TIME)
            depth = self._depth_of(OpenSsl.context_of(context))
            if depth >= 0:  # A context without a limit reports -1.
                self._set_depth(check, depth)
            return bool(self._verify(check) == 1)
