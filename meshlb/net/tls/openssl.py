"""Functions of OpenSSL that Python's `ssl` does not offer: ticket keys, strict ALPN, close_notify.

They are called by `ctypes`, in the library that `_ssl` is linked with, through pointers in Python's
TLS objects. The layout of these objects is checked before a pointer is followed. If
anything is not as expected, `find` raises, and the caller has to manage without these functions.

Python cannot set the keys with which a server encrypts session tickets. It cannot close one
direction of a connection without reading the other one. And if a client's ALPN offers no protocol
that the server speaks, Python continues as if the client had offered none.
"""

import ctypes
import functools
import os
import ssl
import sys
from collections.abc import Callable, Sequence
from ctypes import (
    POINTER,
    Structure,
    c_char_p,
    c_int,
    c_long,
    c_size_t,
    c_ubyte,
    c_uint,
    c_void_p,
)
from typing import Any, Final, NamedTuple

from meshlb.core.protocols.tls.certificate_choice import ClientOffer
from meshlb.core.protocols.tls.names_and_tickets import (
    TICKET_LIFETIME_S,
    TICKET_NAME_BYTES,
    TicketKey,
    TicketKeys,
)
from meshlb.logs.bugs import report_bug
from meshlb.net.tls import ssl_internals

_TICKET_BUG: Final = "internal error while handling a TLS session ticket"

_HOST_NAME: Final = 0  # TLSEXT_NAMETYPE_host_name
_IV_BYTES: Final = 16
_POINTER_BYTES: Final = ctypes.sizeof(c_void_p)

_SET_MODE, _SET_SESSION_CACHE_MODE = 33, 44  # Commands of SSL_CTX_ctrl(3).
_SET_SERVER_NAME_CALLBACK: Final = 53  # A command of SSL_CTX_callback_ctrl(3).
_NO_AUTO_CHAIN: Final = 8  # SSL_MODE_NO_AUTO_CHAIN
# Results of the ticket callback when it decrypts.
_TICKET_NO_KEY, _TICKET_ACCEPT, _TICKET_ACCEPT_AND_RENEW = 0, 1, 2
_TICKET_KEY_SET: Final = 1  # Its result when it encrypts.
_UTF8, _OCTETS = 4, 5  # Types of an OSSL_PARAM.
_ALPN_OK, _ALPN_FATAL_ALERT = 0, 2  # Results of the ALPN callback.
_HELLO_ERROR, _HELLO_SUCCESS = 0, 1  # Results of the ClientHello callback.
_SERVER_NAME, _CURVES, _SIGNATURE_SCHEMES, _ALPN, _VERSIONS = 0, 10, 13, 16, 43
"""The numbers of extensions in a ClientHello."""

_SERVER_NAME_OFFSET: Final = 5
"""The offset of the name in the server_name extension, after two lengths and a type.

There is only one name, since OpenSSL refuses a list of several.
"""


class UnavailableError(Exception):
    """This Python or its OpenSSL is not as expected; the message says what differs."""


class NativeTlsCallbacks(NamedTuple):
    """The addresses of the versions of this module's callbacks in meshlb's C code."""

    tickets: int
    """The ticket callback. It gets its keys from `_TicketKeyCallback.find`, whose address is stored
    in the context's application data.
    """
    alpn: int
    """The ALPN callback, whose argument is the tuple of protocols."""


class ClientHelloFields(NamedTuple):
    """The parts of a ClientHello that decide on certificates; empty bytes for missing ones."""

    connection: int
    """The address of OpenSSL's `SSL` object for the connection."""
    server_name: bytes
    protocols: bytes
    """The content of the ALPN extension."""
    offer: ClientOffer
    """The ciphers, versions, signature schemes and curves that the client supports."""


KeyParts = tuple[bytes, bytes, bytes]
"""The name, the cipher key and the HMAC key of a `TicketKey`."""


class _Parameter(Structure):
    """An `OSSL_PARAM`."""

    _fields_ = (
        ("key", c_char_p),
        ("data_type", c_uint),
        ("data", c_void_p),
        ("data_size", c_size_t),
        ("return_size", c_size_t),
    )


_TicketCallback = ctypes.CFUNCTYPE(c_int, c_void_p, c_void_p, c_void_p, c_void_p, c_void_p, c_int)
_AlpnCallback = ctypes.CFUNCTYPE(
    c_int, c_void_p, POINTER(c_void_p), POINTER(c_ubyte), c_void_p, c_uint, c_void_p
)
_HelloCallback = ctypes.CFUNCTYPE(c_int, c_void_p, POINTER(c_int), c_void_p)
_ServerNameCallback = ctypes.CFUNCTYPE(c_int, c_void_p, c_void_p, c_void_p)

_ACCEPT_SERVER_NAME: Final = _ServerNameCallback(lambda *_: 0)  # SSL_TLSEXT_ERR_OK


def fail_closed[T](
    callback: Callable[..., T], refusal: T, event: str = "internal error in a TLS handshake"
) -> Callable[..., T]:
    """Wrap a callback of OpenSSL, so that it reports an exception as a bug and returns `refusal`.

    ctypes would give OpenSSL an undefined result, which may mean "accepted".
    """

    def call(*arguments: object) -> T:
        try:
            return callback(*arguments)
        except Exception:
            report_bug("TLS handshakes", event)
            return refusal

    return call


class OpenSsl:
    """The ctypes bindings for OpenSSL; made by `find`, which checks that they can be used.

    The methods that install a callback return an opaque object, which the caller has to keep alive
    as long as the context, and as long as every connection made with it.
    """

    def __init__(self, library: ctypes.PyDLL) -> None:
        """Look up the functions; raise AttributeError if one is missing."""
        self._library = library
        function = self.function
        self._context_of = function("SSL_get_SSL_CTX", c_void_p, c_void_p)
        self._version_of = function("SSL_version", c_int, c_void_p)
        self._server_name_of = function("SSL_get_servername", c_char_p, c_void_p, c_int)
        self._shut_down = function("SSL_shutdown", c_int, c_void_p)
        self._clear_errors = function("ERR_clear_error", None)
        self._control = function("SSL_CTX_ctrl", c_long, c_void_p, c_int, c_long, c_void_p)
        self._set_name_callback = function(
            "SSL_CTX_callback_ctrl", c_long, c_void_p, c_int, _ServerNameCallback
        )
        self._set_timeout = function("SSL_CTX_set_timeout", c_long, c_void_p, c_long)
        self._set_data = function("SSL_CTX_set_ex_data", c_int, c_void_p, c_int, c_void_p)
        self._set_ticket_callback = function(
            "SSL_CTX_set_tlsext_ticket_key_evp_cb", c_long, c_void_p, _TicketCallback
        )
        self._set_alpn_callback = function(
            "SSL_CTX_set_alpn_select_cb", None, c_void_p, _AlpnCallback, c_void_p
        )
        self._set_hello_callback = function(
            "SSL_CTX_set_client_hello_cb", None, c_void_p, _HelloCallback, c_void_p
        )
        self._extension_of = function(
            "SSL_client_hello_get0_ext",
            c_int,
            c_void_p,
            c_uint,
            POINTER(c_void_p),
            POINTER(c_size_t),
        )
        self._ciphers_of = function(
            "SSL_client_hello_get0_ciphers", c_size_t, c_void_p, POINTER(c_void_p)
        )
        self._decode_name = function("d2i_X509_NAME", c_void_p, c_void_p, POINTER(c_char_p), c_long)
        self._new_stack = function("OPENSSL_sk_new_null", c_void_p)
        self._push = function("OPENSSL_sk_push", c_int, c_void_p, c_void_p)
        self._set_client_cas = function("SSL_CTX_set_client_CA_list", None, c_void_p, c_void_p)
        self._session_of = function("SSL_get_session", c_void_p, c_void_p)
        self._set_session = function("SSL_set_session", c_int, c_void_p, c_void_p)
        self._has_ticket = function("SSL_SESSION_has_ticket", c_int, c_void_p)
        self._free_session = function("SSL_SESSION_free", None, c_void_p)
        self._encode_session = function("i2d_SSL_SESSION", c_int, c_void_p, POINTER(c_void_p))
        self._decode_session = function(
            "d2i_SSL_SESSION", c_void_p, c_void_p, POINTER(c_char_p), c_long
        )
        init_argument_types = (c_void_p, c_void_p, c_void_p, c_char_p, c_void_p)
        self._encrypt_init = function("EVP_EncryptInit_ex", c_int, *init_argument_types)
        self._decrypt_init = function("EVP_DecryptInit_ex", c_int, *init_argument_types)
        self._set_mac_params = function(
            "EVP_MAC_CTX_set_params", c_int, c_void_p, POINTER(_Parameter)
        )
        fetch_cipher = function("EVP_CIPHER_fetch", c_void_p, c_void_p, c_char_p, c_char_p)
        self._cipher = fetch_cipher(None, b"AES-256-CBC", None)
        if not self._cipher:
            raise AttributeError("AES-256-CBC")

    def function(self, name: str, result: Any, *arguments: Any) -> Any:
        """Return a function of the library, given the `ctypes` of its result and arguments."""
        c_function = getattr(self._library, name)
        c_function.restype = result
        c_function.argtypes = arguments
        return c_function

    def share_tickets(
        self,
        context: ssl.SSLContext,
        keys: TicketKeys,
        now: Callable[[], float],
        c_callbacks: NativeTlsCallbacks | None = None,
    ) -> object:
        """Make `context` encrypt and decrypt session tickets with `keys`.

        Args:
            now: returns the time by which the keys rotate.
            c_callbacks: the C callbacks, to use in place of the one in Python.

        Returns:
            An object that the caller has to keep alive.
        """
        ssl_ctx = _pointer_at(context, 0)
        tickets = _TicketKeyCallback(self, keys, now)
        # After a bug, the client makes a full handshake instead.
        find_key = fail_closed(tickets.find, None, _TICKET_BUG)
        python_callback = fail_closed(tickets.set_up_keys, _TICKET_NO_KEY, _TICKET_BUG)
        # The C callback reads this address, to call `find_key`.
        self._set_data(ssl_ctx, 0, id(find_key))
        callback = _TicketCallback(c_callbacks.tickets if c_callbacks else python_callback)
        self._set_ticket_callback(ssl_ctx, callback)
        self._set_timeout(ssl_ctx, TICKET_LIFETIME_S)
        return callback, find_key

    def disable_session_cache(self, context: ssl.SSLContext) -> None:
        """Keep `context` from resuming sessions by their IDs, as TLS 1.2 does without tickets."""
        self._control(_pointer_at(context, 0), _SET_SESSION_CACHE_MODE, 0, None)

    def send_chain_as_loaded(self, context: ssl.SSLContext) -> None:
        """Keep `context` from searching its CAs for a certificate's issuers in each handshake."""
        self._control(_pointer_at(context, 0), _SET_MODE, _NO_AUTO_CHAIN, None)

    def accept_server_names(self, context: ssl.SSLContext) -> None:
        """Make `context` accept every SNI name; Python's `sni_callback` takes only ASCII."""
        ssl_ctx = _pointer_at(context, 0)
        self._set_name_callback(ssl_ctx, _SET_SERVER_NAME_CALLBACK, _ACCEPT_SERVER_NAME)

    def require_alpn(
        self,
        context: ssl.SSLContext,
        protocols: tuple[bytes, ...],
        c_callbacks: NativeTlsCallbacks | None = None,
    ) -> object:
        """Make `context` refuse clients whose ALPN offers none of `protocols` (RFC 7301 3.2).

        Args:
            protocols: in order of preference; the first one that the client offers is chosen.
            c_callbacks: the C callbacks, to use in place of the one in Python.

        Returns:
            An object that the caller has to keep alive.
        """

        def choose(
            connection: int, chosen: Any, chosen_bytes: Any, offer: int, offer_bytes: int, _: int
        ) -> int:
            """Choose as SSL_CTX_set_alpn_select_cb(3) says; the result points into the offer."""
            offered = ctypes.string_at(offer, offer_bytes)
            # Each offered protocol is a length byte, followed by its name.
            name_offsets: dict[bytes, int] = {}
            offset = 0
            while offset < len(offered):
                name_offset = offset + 1
                offset = offset + 1 + offered[offset]
                name_offsets.setdefault(offered[name_offset:offset], name_offset)

            for protocol in protocols:
                if protocol in name_offsets:
                    chosen[0] = offer + name_offsets[protocol]
                    chosen_bytes[0] = len(protocol)
                    return _ALPN_OK
            return _ALPN_FATAL_ALERT

        callback = _AlpnCallback(
            c_callbacks.alpn if c_callbacks else fail_closed(choose, _ALPN_FATAL_ALERT)
        )
        self._set_alpn_callback(_pointer_at(context, 0), callback, id(protocols))
        return callback, protocols

    def set_client_ca_names(self, context: ssl.SSLContext, names: Sequence[bytes]) -> None:
        """Make `context` list these CAs, in DER, when it asks a client for its certificate."""
        stack = self._new_stack()
        for name in names:
            if decoded := self._decode_name(None, ctypes.byref(c_char_p(name)), len(name)):
                self._push(stack, decoded)
        self._clear_errors()
        self._set_client_cas(_pointer_at(context, 0), stack)  # The context owns them now.

    def watch_client_hellos(
        self, context: ssl.SSLContext, on_hello: Callable[[ClientHelloFields], None]
    ) -> object:
        """Call `on_hello` with each ClientHello, before its server name and ticket are handled.

        Return an object that the caller has to keep alive.
        """
        # These are output arguments, in which OpenSSL says where a field of the ClientHello is.
        start = c_void_p()
        size = c_size_t()

        def extension(connection: int, number: int) -> bytes:
            found = self._extension_of(connection, number, start, size)
            return ctypes.string_at(start.value or 0, size.value) if found == 1 else b""

        def handle_hello(connection: int, alert: Any, _: int) -> int:
            """Read the offer; see SSL_CTX_set_client_hello_cb(3)."""
            ciphers_bytes = self._ciphers_of(connection, start)
            offer = ClientOffer(
                ciphers=ctypes.string_at(start.value or 0, ciphers_bytes),
                versions=extension(connection, _VERSIONS),
                schemes=extension(connection, _SIGNATURE_SCHEMES),
                curves=extension(connection, _CURVES),
            )
            name = extension(connection, _SERVER_NAME)[_SERVER_NAME_OFFSET:]
            on_hello(ClientHelloFields(connection, name, extension(connection, _ALPN), offer))
            return _HELLO_SUCCESS

        callback = _HelloCallback(fail_closed(handle_hello, _HELLO_ERROR))
        self._set_hello_callback(_pointer_at(context, 0), callback, None)
        return callback

    def address_of(self, name: str) -> int:
        """Return the address of a function of the library, for code in C."""
        return ctypes.cast(getattr(self._library, name), c_void_p).value or 0

    @staticmethod
    def context_of(context: ssl.SSLContext) -> int:
        """Return the address of OpenSSL's `SSL_CTX` in `context`."""
        return _pointer_at(context, 0)

    @staticmethod
    def connection_of(tls: object) -> int:
        """Return the address of OpenSSL's `SSL` in `tls`, the `_ssl` object of a connection."""
        return _pointer_at(tls, 1)

    def server_name_of(self, tls: object) -> bytes:
        """Return the SNI name that the client of a server's `_ssl` object has sent, if any."""
        return self._server_name_of(self.connection_of(tls), _HOST_NAME) or b""

    def export_session(self, tls: object) -> bytes | None:
        """Return the session of a client's `_ssl` object in DER; None if it has no ticket."""
        session = self._session_of(self.connection_of(tls))
        if not (session and self._has_ticket(session)):
            return None
        # Without a buffer, the encoder only returns the size that it needs.
        if (size_bytes := self._encode_session(session, None)) <= 0:
            self._clear_errors()
            return None
        encoded = ctypes.create_string_buffer(size_bytes)
        self._encode_session(session, ctypes.byref(c_void_p(ctypes.addressof(encoded))))
        return encoded.raw

    def import_session(self, tls: object, encoded: bytes) -> None:
        """Give a result of `export_session` to a client's `_ssl` object, before its handshake."""
        if session := self._decode_session(None, ctypes.byref(c_char_p(encoded)), len(encoded)):
            self._set_session(self.connection_of(tls), session)
            self._free_session(session)  # The connection has its own reference.
        self._clear_errors()

    def send_close_notify(self, tls: object) -> bool:
        """Send the close_notify alert; the peer's data can still be read.

        `SSLSocket.unwrap` would then wait for the peer's close_notify, and break the connection if
        anything else arrived.

        Args:
            tls: the `_ssl` object that `SSLSocket` and `TlsChannel` wrap.

        Returns:
            False if the connection is broken, or the kernel's send buffer is full.
        """
        if self._shut_down(self.connection_of(tls)) >= 0:
            return True
        self._clear_errors()
        return False


class _TicketKeyCallback:
    """The session ticket callback of one context, which gives OpenSSL the key for each ticket.

    Arguments of type `int` are OpenSSL's pointers, except for the flag that says whether to
    encrypt.
    """

    def __init__(self, openssl: OpenSsl, keys: TicketKeys, now: Callable[[], float]) -> None:
        self._openssl = openssl
        self._keys = keys
        self._now = now
        self._mac_parameters: dict[bytes, Any] = {}
        """The `OSSL_PARAM` array that sets up the HMAC, cached by the name of each ticket key."""

    def find(self, name: bytes) -> KeyParts | None:
        """Return the ticket key `name`, or None; an empty name gives the key that now encrypts."""
        key = (
            self._keys.decryption_key(name, self._now())
            if name
            else self._keys.encryption_key(self._now())
        )
        return None if key is None else (key.name, key.cipher, key.mac)

    def set_up_keys(
        self,
        connection: int,
        key_name: int,
        iv: int,
        cipher_ctx: int,
        mac_ctx: int,
        is_encrypting: int,
    ) -> int:
        """Set the keys of one ticket; see SSL_CTX_set_tlsext_ticket_key_evp_cb(3)."""
        if is_encrypting:
            return self._prepare_encryption(key_name, iv, cipher_ctx, mac_ctx)
        return self._prepare_decryption(connection, key_name, iv, cipher_ctx, mac_ctx)

    def _prepare_encryption(self, key_name: int, iv: int, cipher_ctx: int, mac_ctx: int) -> int:
        """Write the key's name and a new IV for a ticket, and set up its cipher and HMAC."""
        key = self._keys.encryption_key(self._now())
        ctypes.memmove(key_name, key.name, TICKET_NAME_BYTES)
        ctypes.memmove(iv, os.urandom(_IV_BYTES), _IV_BYTES)
        openssl = self._openssl
        status = openssl._encrypt_init(cipher_ctx, openssl._cipher, None, key.cipher, iv)
        return (
            _TICKET_KEY_SET if status == 1 and self._set_mac_key(mac_ctx, key) else _TICKET_NO_KEY
        )

    def _prepare_decryption(
        self, connection: int, key_name: int, iv: int, cipher_ctx: int, mac_ctx: int
    ) -> int:
        """Set up the cipher and the HMAC for a client's ticket, if its key is known."""
        now = self._now()
        key = self._keys.decryption_key(ctypes.string_at(key_name, TICKET_NAME_BYTES), now)
        if key is None:
            return _TICKET_NO_KEY
        openssl = self._openssl
        status = openssl._decrypt_init(cipher_ctx, openssl._cipher, None, key.cipher, iv)
        if status != 1 or not self._set_mac_key(mac_ctx, key):
            return _TICKET_NO_KEY

        if openssl._version_of(connection) < ssl.TLSVersion.TLSv1_3 and (
            key.name == self._keys.encryption_key(now).name
        ):
            return _TICKET_ACCEPT
        # Issue a new ticket. Either this one has an old key, or it is for TLS 1.3, where a ticket
        # is valid for one connection only.
        return _TICKET_ACCEPT_AND_RENEW

    def _set_mac_key(self, mac_ctx: int, key: TicketKey) -> bool:
        """Set the key of the HMAC; return False if OpenSSL refuses it."""
        parameters = self._mac_parameters.get(key.name)
        if parameters is None:
            # This key is new here, so first drop the entries of keys that are no longer valid.
            self._mac_parameters = {
                name: cached
                for name, cached in self._mac_parameters.items()
                if self._keys.decryption_key(name, self._now()) is not None
            }
            # The third element stays zero, which ends the array.
            parameters = self._mac_parameters[key.name] = (_Parameter * 3)(
                _parameter(b"key", _OCTETS, key.mac), _parameter(b"digest", _UTF8, b"SHA256")
            )
        return bool(self._openssl._set_mac_params(mac_ctx, parameters) == 1)


def _parameter(name: bytes, kind: int, content: bytes) -> _Parameter:
    data = ctypes.cast(c_char_p(content), c_void_p)
    parameter = _Parameter(name, kind, data, len(content), 0)
    # The structure holds only the address, which does not keep `content` alive.
    parameter.content = content
    return parameter


def _pointer_at(holder: object, index: int) -> int:
    """Return the pointer at position `index` after the header of a CPython object.

    In an `SSLContext`, position 0 is OpenSSL's `SSL_CTX`. In the `_ssl` object of a connection, 1
    is OpenSSL's `SSL`, and 2 is the `SSLContext`.
    """
    offset = object.__basicsize__ + index * _POINTER_BYTES
    return c_void_p.from_address(id(holder) + offset).value or 0


def find() -> OpenSsl:
    """Return the OpenSSL that Python's `ssl` uses.

    Raises:
        UnavailableError: Python or the library is not as expected.
    """
    if sys.implementation.name != "cpython" or ssl.OPENSSL_VERSION_INFO < (3, 0):
        raise UnavailableError(f"expected CPython with OpenSSL 3, found {ssl.OPENSSL_VERSION}")
    if missing := ssl_internals.missing_private_names():
        raise UnavailableError(f"this Python lacks {', '.join(missing)}")
    try:
        # Symbols are found in the libraries that the module is linked with.
        library = ctypes.PyDLL(getattr(sys.modules["_ssl"], "__file__", None))
        openssl = OpenSsl(library)
    except (OSError, AttributeError) as error:
        raise UnavailableError(f"cannot load OpenSSL's functions: {error}") from error
    _check_layout(openssl)
    return openssl


@functools.cache
def why_unavailable() -> str:
    """Return why `find` fails in this Python; empty if it succeeds."""
    try:
        find()
    except UnavailableError as error:
        return str(error)
    return ""


def _check_layout(openssl: OpenSsl) -> None:
    """Raise `UnavailableError` unless Python's TLS objects have their pointers where expected.

    Known values are checked in a context and in a connection, before the pointers are relied on.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    alpn_before = _pointer_at(context, 1)
    context.set_alpn_protocols(["layout"])
    alpn_after = _pointer_at(context, 1)
    # The pointer to the ALPN protocols comes after that to the `SSL_CTX`, and was null at first.
    if alpn_before or not alpn_after or ctypes.string_at(alpn_after, 7) != b"\x06layout":
        raise UnavailableError("an SSLContext is not laid out as expected")

    tls = context.wrap_bio(ssl.MemoryBIO(), ssl.MemoryBIO(), server_hostname="layout")
    inner = ssl_internals.inner_object(tls)
    if _pointer_at(inner, 2) != id(context) or (
        openssl._context_of(_pointer_at(inner, 1)) != _pointer_at(context, 0)
    ):
        raise UnavailableError("an SSLSocket is not laid out as expected")
