"""A TLS connection that behaves like a plain non-blocking socket.

So the reactor, meshlb's epoll loop, can treat both alike. OpenSSL's results become those of a
socket: `BlockingIOError` if it has to wait, `b""` at the end.

One `recv` returns one TLS record. OpenSSL reads records from the kernel one by one and buffers
none, so epoll reports all that there is to read. If the C fast path is compiled, its `RecordLayer`
does the same work with fewer system calls.
"""

import contextlib
import functools
import hashlib
import math
import select
import socket
import ssl
from typing import Any, Final, Protocol

import structlog

from meshlb.net.sockets.tcp import ends_with_reset, is_writable, send_buffer_free_bytes
from meshlb.net.tls import openssl, ssl_internals

log = structlog.get_logger()

RECORD_BYTES: Final = 16_384
"""The most plaintext that one TLS record holds."""

_RECORD_OVERHEAD_BYTES: Final = 512
"""An estimate of what TLS and the kernel add to each record in the send buffer."""

_NON_BLOCKING: Final = socket.SOCK_STREAM | socket.SOCK_NONBLOCK

_UNEXPECTED_EOF_REASON: Final = "UNEXPECTED_EOF_WHILE_READING"
"""The `reason` of an `ssl.SSLError` if TCP has ended without close_notify.

The exception's class is not enough: after a failed write, Python raises a plain `ssl.SSLError`.
"""

_CONNECTION_ENDED_ERRORS: Final = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)
"""The exceptions of a handshake whose connection has ended."""


@functools.cache
def direct_openssl() -> openssl.OpenSsl | None:
    """Return direct access to the OpenSSL library that Python's `ssl` module uses.

    It has the functions that `ssl` lacks. Return None if they cannot be called, which is logged
    once.
    """
    try:
        return openssl.find()
    except openssl.UnavailableError as error:
        log.warning(
            "cannot call OpenSSL directly: TLS sessions resume only where they began, and TLS"
            " half-close is unavailable",
            reason=str(error),
        )
        return None


class RecordLayer(Protocol):
    """Reads and writes the TLS records of a `TlsChannel`, many in one system call.

    The fast path implements this: the optional C code that serves clients without calling Python.
    """

    @property
    def was_cut(self) -> bool:
        """Whether the connection has ended without a close_notify alert."""
        ...

    def shake_hands(self) -> int:
        """Advance a server's handshake, and return the epoll event to wait for.

        Return 0 once the handshake is done, and `EPOLLERR` if it has failed.
        """
        ...

    def recv(self, size_bytes: int, /) -> bytes:
        """Read about `size_bytes` from the kernel; return the plaintext of complete records."""
        ...

    def send(self, chunk: bytes | bytearray | memoryview, /) -> int:
        """Encrypt and send `chunk`; return how many bytes were taken, like `TlsChannel.send`."""
        ...

    def send_close_notify(self) -> bool:
        """Send close_notify once; return False if the send buffer is full."""
        ...


class TlsChannel(socket.socket):
    """A TLS connection over a non-blocking socket; call `shake_hands` first.

    It directly uses the private `_ssl` object that `ssl.SSLSocket` wraps. The wrapper's additions
    are for blocking sockets, and its constructor asks the kernel for things that are already known
    here. On a Python without that private API, `ssl_internals` falls back to the wrapper.

    Attributes:
        records: the C code that reads and writes in place of `ssl`; None if `ssl` does. If this
            end is the TLS client, it is set only after the handshake.
        sni_and_cas: on a client's connection, its SNI name and the digests of the CA certificates
            that apply to that name; None if the listener has the same CAs for all names.
        requested_name: on a backend connection, the request's host if that was sent as the SNI
            name; otherwise empty.
        resumable_until: on a backend connection, the Unix time after which its TLS session is no
            longer resumed, so that the backend is verified again.
    """

    __slots__ = (
        "_has_sent_close_notify",
        "_send_budget_bytes",
        "_tls",
        "_was_cut",
        "records",
        "requested_name",
        "resumable_until",
        "sni_and_cas",
    )

    resumable_until: float
    records: RecordLayer | None

    def __init__(
        self,
        context: ssl.SSLContext,
        sock: socket.socket | int,
        *,
        server_side: bool = False,
        server_name: str | None = None,
    ) -> None:
        """Take over the descriptor of `sock`, which is non-blocking and must not be used any more.

        Args:
            server_name: if this end is the TLS client, the host name to send by SNI, and to check
                the server's certificate against.

        Raises:
            OSError: the connection is lost.
            ValueError: `server_name` is not a valid name.
        """
        name = server_name.encode("idna").decode() if server_name is not None else None
        # The family -1 makes Python read it from the descriptor.
        super().__init__(-1, _NON_BLOCKING, 0, sock if isinstance(sock, int) else sock.detach())
        self.records = None
        self.sni_and_cas: tuple[bytes, frozenset[bytes]] | None = None
        self.requested_name = ""
        self._was_cut = False
        self._has_sent_close_notify = False
        self._send_budget_bytes = RECORD_BYTES
        """An estimate of how much more can be written before the send buffer has to be checked
        again.
        """
        self._tls: ssl.SSLObject | None = None
        try:
            self._tls = ssl_internals.wrap(context, self, server_side, name)
        except OSError, ValueError:
            super().close()
            raise

    @property
    def tls(self) -> ssl.SSLObject:
        """The underlying TLS object, which has the negotiated parameters.

        Raises:
            ConnectionAbortedError: the connection was closed.
        """
        if self._tls is None:
            raise ConnectionAbortedError("this end was closed")
        return self._tls

    @property
    def was_cut(self) -> bool:
        """Whether the connection has ended without a close_notify alert.

        Many peers do that; but if the end marks the length of a message, an attacker may have
        truncated it.
        """
        return self._was_cut if self.records is None else self.records.was_cut

    def do_handshake(self) -> None:
        """Advance the handshake; raise `ssl.SSLWantReadError` or `SSLWantWriteError` to wait."""
        self.tls.do_handshake()

    def shake_hands(self) -> int:
        """Advance the handshake, and return the epoll event to wait for; 0 once it is done.

        Raises:
            OSError: the handshake has failed; see `describe_handshake_error`.
        """
        if self.records is not None and (event := self.records.shake_hands()) != select.EPOLLERR:
            return event
        try:
            self.tls.do_handshake()  # If `records` has failed, this raises OpenSSL's reason.
        except ssl.SSLWantReadError:
            return select.EPOLLIN
        except ssl.SSLWantWriteError:
            return select.EPOLLOUT
        return 0

    def recv(self, buflen: int = RECORD_BYTES, flags: int = 0) -> bytes:
        """Return the data of complete records, even if that exceeds `buflen`; `b""` at the end.

        `MSG_PEEK` has no effect: the data is consumed.

        Raises:
            BlockingIOError: there is no data; session tickets and new keys are not data.
            OSError: the connection is lost, or the received bytes are not authentic.
        """
        if self.records is not None:
            return self.records.recv(buflen)
        try:
            return self.tls.read(max(buflen, RECORD_BYTES))
        except ssl.SSLWantReadError:
            raise BlockingIOError from None
        except ssl.SSLZeroReturnError:
            return b""
        except BrokenPipeError:
            # The peer has closed without close_notify, which OpenSSL answers with an alert. Python
            # then reports that this alert cannot be sent.
            self._was_cut = True
            return b""
        except (ssl.SSLWantWriteError, ValueError) as error:
            # The peer has asked for new keys so often that the replies have filled the buffer.
            raise ConnectionAbortedError(str(error)) from None
        except ssl.SSLError as error:
            if not isinstance(error, ssl.SSLEOFError) and error.reason != _UNEXPECTED_EOF_REASON:
                raise
            # OpenSSL gives a reason only once. Without one, TLS has ended or failed earlier.
            if not (error.reason or self._was_cut):
                raise ConnectionResetError("the connection has failed") from None
            self._was_cut = True
            return b""

    def send(self, data: Any, flags: int = 0) -> int:
        """Encrypt `data`, and send as many complete records of it as the kernel takes.

        Return how many bytes of `data` were sent.

        Raises:
            BlockingIOError: nothing was taken. The next call must begin with the same bytes.
            OSError: the connection is lost.
        """
        if self.records is not None:
            return self.records.send(data)
        size = len(data)
        if size <= RECORD_BYTES:
            return self._send_record(data) if size else 0
        sent = 0
        with memoryview(data) as view:
            while sent < size:
                try:
                    sent += self._send_record(view[sent : sent + RECORD_BYTES])
                except BlockingIOError:
                    if not sent:
                        raise
                    break
        return sent

    def _send_record(self, data: Any) -> int:
        """Send one record, but only if the kernel will take all of it.

        OpenSSL may have to write a KeyUpdate while it reads, and fails if a record is only half
        written then.
        """
        self._send_budget_bytes -= len(data) + _RECORD_OVERHEAD_BYTES
        if self._send_budget_bytes < 0:
            # The estimate is used up, so ask the kernel. Count on only half of the free space,
            # since the kernel's own data about each packet also takes some.
            self._send_budget_bytes = send_buffer_free_bytes(self) // 2 - RECORD_BYTES
            if self._send_budget_bytes < 0 and not is_writable(self.fileno()):
                raise BlockingIOError
        try:
            return self.tls.write(data)
        except ssl.SSLWantWriteError:
            raise BlockingIOError from None
        except (ssl.SSLWantReadError, ValueError) as error:
            # The peer wants to renegotiate, which is refused; or TLS has ended already.
            raise ConnectionAbortedError(str(error)) from None

    def shutdown(self, how: int) -> None:
        """Send close_notify, and then a FIN.

        Raises:
            BlockingIOError: the send buffer is full.
        """
        if not self._send_close_notify():
            raise BlockingIOError
        super().shutdown(how)

    def close(self) -> None:
        """Close, with close_notify unless the connection ends with a reset."""
        if not (self._has_sent_close_notify or self.fileno() < 0 or ends_with_reset(self)):
            self._send_close_notify()
        super().close()
        self._tls = self.records = None

    def stay_readable(self) -> None:
        """Have epoll keep reporting the end that `recv` has returned, even without a FIN."""
        with contextlib.suppress(OSError):  # Epoll reports a broken connection anyway.
            super().shutdown(socket.SHUT_RD)

    def omit_close_notify(self) -> None:
        """Make `shutdown` and `close` send only a FIN."""
        self._has_sent_close_notify = True

    def _send_close_notify(self) -> bool:
        """Send close_notify once; return False if the send buffer is full."""
        if self._has_sent_close_notify:
            return True
        tls = self.tls
        library = direct_openssl()
        if self.records is not None:
            if not self.records.send_close_notify():
                return False
        elif library is not None:
            if not library.send_close_notify(tls):
                if not is_writable(self.fileno()):
                    return False
                # The buffer has space now, or else the connection is broken.
                library.send_close_notify(tls)
        else:
            # Python's own shutdown sends the alert too, but then raises, because the peer's
            # close_notify has not arrived.
            with contextlib.suppress(OSError, ValueError):
                ssl_internals.shut_down(tls)
        self._has_sent_close_notify = True
        return True


def was_cut(channel: object) -> bool:
    """Return whether `channel` uses TLS, and has ended without a close_notify alert."""
    return isinstance(channel, TlsChannel) and channel.was_cut


def ca_digest_of(tls: Any) -> bytes | None:
    """Return the digest of the CA certificate at the end of the peer's verified chain.

    Args:
        tls: the `_ssl` object of a connection, or a wrapper of one such as `ssl.SSLObject`.

    Returns:
        None if there was nothing to verify, an earlier session was resumed, or Python cannot tell.
    """
    digests = verified_digests(tls)
    return digests[-1] if digests else None


def verified_digests(tls: Any) -> list[bytes]:
    """Return the digests of the verified chain, from the peer's certificate to the CA."""
    return [hashlib.sha256(der).digest() for der in ssl_internals.verified_chain(tls)]


def verified_until(tls: Any) -> float:
    """Return the earliest expiry in the peer's verified chain, as Unix time.

    Return 0 if it is unknown, and infinity if no chain was verified.
    """
    return min(ssl_internals.verified_expiries(tls), default=math.inf)


def is_connection_loss(error: OSError) -> bool:
    """Return whether a handshake has failed because the connection ended, not by a refusal."""
    if not isinstance(error, ssl.SSLError):
        # An error of the socket, such as a reset.
        return True
    return isinstance(error, _CONNECTION_ENDED_ERRORS) or error.reason == _UNEXPECTED_EOF_REASON


def describe_handshake_error(error: OSError) -> str:
    """Return why a handshake has failed, in a few words."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the peer's certificate: {error.verify_message}"
    if is_connection_loss(error) or not isinstance(error, ssl.SSLError):
        return "the peer closed the connection"
    return (error.reason or "no TLS").lower().replace("_", " ")
