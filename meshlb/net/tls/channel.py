"""A TLS connection that behaves like a plain non-blocking socket, so the reactor can use it.

OpenSSL's results become those of a socket: `BlockingIOError` if it has to wait, `b""` at the end.

One `recv` returns one record. OpenSSL reads records from the kernel one by one and buffers none, so
epoll reports all that there is to read. A `RecordLayer` does the same with fewer system calls.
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

from meshlb.net.sockets.tcp import ends_with_reset, is_writable, send_room_bytes
from meshlb.net.tls import openssl, ssl_internals

log = structlog.get_logger()

RECORD_BYTES: Final = 16_384
"""The most data in one record."""

_RECORD_OVERHEAD_BYTES: Final = 512
"""An estimate of what TLS and the kernel add to each record in the send buffer."""

_NON_BLOCKING: Final = socket.SOCK_STREAM | socket.SOCK_NONBLOCK

_TELLS_ENDS: Final = ssl.OPENSSL_VERSION_INFO >= (3,)
"""Whether OpenSSL reports an end of TCP without close_notify as such: version 3 does so once, with
a reason. Some versions of Python raise the same exception for a reset, without a reason (such as
3.11.7; python/cpython issue 115627)."""

_CUT: Final = "UNEXPECTED_EOF_WHILE_READING"
"""The reason in that exception. Python 3.11.2, as in Debian 12, does not raise `ssl.SSLEOFError`
with it."""

_ENDED: Final = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)
"""The exceptions of a handshake whose connection has ended; which one depends on the versions of
Python and OpenSSL."""


@functools.cache
def openssl_of_python() -> openssl.OpenSsl | None:
    """Return the functions that `ssl` lacks; None if they cannot be used, which is logged once."""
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
    """Reads and writes the records of a `TlsChannel` in its place, many in one system call."""

    @property
    def was_cut(self) -> bool:
        """See `TlsChannel.was_cut`."""
        ...

    def shake_hands(self) -> int:
        """Do as `TlsChannel.shake_hands` for a server, but return `EPOLLERR` if TLS has failed."""
        ...

    def recv(self, size_bytes: int, /) -> bytes:
        """Read about `size_bytes` from the kernel, and return the data of all whole records."""
        ...

    def send(self, chunk: bytes | bytearray | memoryview, /) -> int:
        """Do as `TlsChannel.send`."""
        ...

    def send_close_notify(self) -> bool:
        """Send close_notify once; return False if the send buffer is full."""
        ...


class TlsChannel(socket.socket):
    """A TLS connection over a non-blocking socket; call `shake_hands` first.

    It uses the object that `ssl.SSLSocket` wraps: the wrapper's additions are for blocking sockets,
    and when it is made it asks the kernel for things that are already known here. `ssl_internals`
    falls back to the wrapper.

    Attributes:
        records: takes over reading and writing, at a client only once its handshake is done; None:
            `ssl` does both.
        host: the server name that a client has sent, and the digests of the CA certificates that
            apply to it; None if the listener has the same for all names.
        requested_name: at a backend, the request's host that was sent as the server name, if any.
        resumes_until: at a backend, when its session has to be verified again.
    """

    __slots__ = (
        "_has_sent_close_notify",
        "_room_bytes",
        "_tls",
        "_was_cut",
        "host",
        "records",
        "requested_name",
        "resumes_until",
    )

    resumes_until: float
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
            server_name: the host name that a client connects to, for SNI and for the check of the
                certificate.

        Raises:
            OSError: the connection is lost.
            ValueError: `server_name` is not a valid name.
        """
        name = server_name.encode("idna").decode() if server_name is not None else None
        super().__init__(-1, _NON_BLOCKING, 0, sock if isinstance(sock, int) else sock.detach())
        self.records = None
        self.host: tuple[bytes, frozenset[bytes]] | None = None
        self.requested_name = ""
        self._was_cut = False
        self._has_sent_close_notify = False
        self._room_bytes = RECORD_BYTES
        self._tls: ssl.SSLObject | None = None
        try:
            self._tls = ssl_internals.wrap(context, self, server_side, name)
        except (OSError, ValueError):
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
        """Do the next step; `ssl.SSLWantReadError` or `SSLWantWriteError` says what to wait for."""
        self.tls.do_handshake()

    def shake_hands(self) -> int:
        """Do the next step, and return the event of epoll to wait for; 0: the handshake is done.

        Raises:
            OSError: the handshake has failed; see `handshake_fault`.
        """
        if self.records is not None and (awaited := self.records.shake_hands()) != select.EPOLLERR:
            return awaited
        try:
            self.tls.do_handshake()  # If `records` has failed, this raises OpenSSL's reason.
        except ssl.SSLWantReadError:
            return select.EPOLLIN
        except ssl.SSLWantWriteError:
            return select.EPOLLOUT
        return 0

    def recv(self, buflen: int = RECORD_BYTES, flags: int = 0) -> bytes:
        """Return the data of whole records, even if that exceeds `buflen`; `b""` at the end.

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
            # OpenSSL answers a truncation with an alert. Python 3.13 reports that nobody can
            # receive it.
            self._was_cut = True
            return b""
        except (ssl.SSLWantWriteError, ValueError) as error:
            # The peer has asked for new keys so often that the replies have filled the buffer.
            raise ConnectionAbortedError(str(error)) from None
        except ssl.SSLError as error:
            if not isinstance(error, ssl.SSLEOFError) and error.reason != _CUT:
                raise
            if _TELLS_ENDS and not (error.reason or self._was_cut):
                raise ConnectionResetError("the peer has reset the connection") from None
            self._was_cut = True
            return b""

    def send(self, data: Any, flags: int = 0) -> int:
        """Encrypt `data`, and send as many whole records of it as the kernel takes.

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

        OpenSSL may write a KeyUpdate while it reads, and fails if half a record is in the way.
        """
        self._room_bytes -= len(data) + _RECORD_OVERHEAD_BYTES
        if self._room_bytes < 0:
            self._room_bytes = send_room_bytes(self) // 2 - RECORD_BYTES
            if self._room_bytes < 0 and not is_writable(self.fileno()):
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

    def omit_close_notify(self) -> None:
        """Make `shutdown` and `close` send only a FIN."""
        self._has_sent_close_notify = True

    def _send_close_notify(self) -> bool:
        """Send close_notify once; return False if the send buffer is full."""
        if self._has_sent_close_notify:
            return True
        tls = self.tls
        known = openssl_of_python()
        if self.records is not None:
            if not self.records.send_close_notify():
                return False
        elif known is not None:
            if not known.send_close_notify(tls):
                if not is_writable(self.fileno()):
                    return False
                known.send_close_notify(tls)  # There is room now, or the connection is broken.
        else:
            # This also sends it, but raises, as the peer's close_notify has not arrived.
            with contextlib.suppress(OSError, ValueError):
                ssl_internals.shut_down(tls)
        self._has_sent_close_notify = True
        return True


def was_cut(channel: object) -> bool:
    """Return whether the end is not authentic: TLS ended without a close_notify alert."""
    return isinstance(channel, TlsChannel) and channel.was_cut


def anchor_of(tls: Any) -> bytes | None:
    """Return the digest of the CA at the end of the peer's chain, which was verified.

    Args:
        tls: an object of `_ssl`, or a wrapper of one.

    Returns:
        None if there was nothing to verify, an earlier session was resumed, or Python cannot tell.
    """
    digests = verified_digests(tls)
    return digests[-1] if digests else None


def verified_digests(tls: Any) -> list[bytes]:
    """Return the digests of the verified chain, from the peer's certificate to the CA."""
    return [hashlib.sha256(each).digest() for each in ssl_internals.verified_chain(tls)]


def verified_until(tls: Any) -> float:
    """Return the earliest expiry in the peer's verified chain, as Unix time; 0 if unknown."""
    return min(ssl_internals.verified_ends(tls), default=math.inf)


def was_broken_off(error: OSError) -> bool:
    """Return whether a handshake has failed because the connection ended, not by a refusal."""
    if not isinstance(error, ssl.SSLError):
        return True
    return isinstance(error, _ENDED) or error.reason == _CUT


def handshake_fault(error: OSError) -> str:
    """Return why a handshake has failed, in a few words."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the peer's certificate: {error.verify_message}"
    if was_broken_off(error) or not isinstance(error, ssl.SSLError):
        return "the peer closed the connection"
    return (error.reason or "no TLS").lower().replace("_", " ")
