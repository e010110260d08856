"""Mutual TLS 1.3 for the connections between the nodes of a cluster (`cluster.tls`).

`TlsStream` is used instead of `trio.SSLStream`, which drops the alert that tells the peer why it is
refused. Nor could the reactor, meshlb's own epoll loop, take an `SSLStream` over after the
handshake.
"""

__lazy_modules__ = ["meshlb.config.certificates.loading", "meshlb.config.certificates.tls_policy"]

import contextlib
import ssl
from pathlib import Path
from typing import Final, Literal, NoReturn, Self

import trio

from meshlb.config.certificates.loading import Authorities, load_certificate
from meshlb.config.certificates.tls_policy import restricted
from meshlb.errors import ConfigError
from meshlb.net.tls.channel import ca_digest_of
from meshlb.net.tls.client_chains import chain_of, verify_again
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True)
class MutualTls:
    """The TLS contexts of a node. Changes to the files take effect at the next start."""

    client: ssl.SSLContext
    server: ssl.SSLContext
    verify_names: bool
    """Whether a peer's certificate has to contain the name of its node."""
    authorities: frozenset[bytes] = frozenset()
    """The SHA-256 digests of the trusted CA certificates."""

    @classmethod
    def load(cls, *, cert: Path, key: Path, ca: Path, verify_names: bool) -> Self:
        """Read the files: the certificate chain and key of this node, and the CAs that it trusts.

        Raises:
            ConfigError: one of them cannot be used.
        """
        contexts = []
        for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER):
            context = ssl.SSLContext(protocol)
            # A peer is identified by its node name, not by its address.
            context.check_hostname = False
            context.verify_mode = ssl.CERT_REQUIRED
            try:
                # Allow only the ciphers that both meshlb and the machine's policy accept.
                restricted(context, "1.3", to_node=True)
                authorities = Authorities(ca)
                authorities.load(context)
                load_certificate(context, cert, key)
            except (OSError, ValueError) as error:
                raise ConfigError([f"cluster.tls: {error}"]) from error
            contexts.append(context)
        client, server = contexts
        server.num_tickets = 0  # Connections between nodes are long-lived, and are not resumed.
        return cls(client, server, verify_names, authorities.digests)

    def accepts(self, stream: trio.abc.Stream, name: str) -> bool:
        """Return whether these settings still admit the node `name` at the far end of `stream`.

        The handshake may have been made with other settings. Validity dates are ignored, so that
        neither an expiry nor a wrong clock costs a cluster its quorum.
        """
        if not isinstance(stream, TlsStream) or (
            self.verify_names and name not in stream.peer_names()
        ):
            return False
        if stream.ca_digest is None and stream.context in (self.client, self.server):
            return True  # This Python cannot name the CA, but these settings have verified it.
        if stream.ca_digest in self.authorities:
            return True

        # The handshake's CA is unknown or not among ours, but another CA may verify the chain.
        verification = verify_again(stream.chain, self.server, ignores_dates=True)
        # None means that the chain is unknown, or that this Python cannot verify it.
        return verification is not None and not verification.error


@dataclass(frozen=True, slots=True)
class TlsFailure:
    """The reason why a handshake has failed."""

    is_about_certificates: bool
    """Whether a certificate was refused; if not, the peer does not speak TLS 1.3."""
    detail: str


def tls_failure(error: BaseException) -> TlsFailure | None:
    """Return the TLS failure that has caused a `trio.BrokenResourceError`.

    Return None if TLS has not failed, and the connection has just ended.
    """
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        return TlsFailure(True, f"the peer's certificate: {cause.verify_message}")
    if not isinstance(cause, ssl.SSLError) or isinstance(cause, ssl.SSLEOFError):
        return None
    reason = cause.reason or ""
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return TlsFailure(True, "the peer presented no certificate")
    # OpenSSL reports an alert from the peer with a reason such as TLSV1_ALERT_UNKNOWN_CA.
    peer_alert = reason.partition("ALERT_")[2].lower().replace("_", " ")
    if "certificate" in peer_alert or peer_alert == "unknown ca":
        return TlsFailure(True, f"the peer does not accept this node's certificate: {peer_alert}")
    return TlsFailure(False, reason.lower().replace("_", " "))


READ_BYTES: Final = 64 * 1024
"""The most that one read takes from the TCP stream."""

RECORD_BYTES_MAX: Final = 16 * 1024
"""The most plaintext that one TLS record holds."""

ALERT_TIMEOUT_S: Final = 1.0
"""How long a peer may take to receive the alert that says why it is refused."""


class TlsStream(trio.abc.Stream):
    """TLS over the TCP stream `raw`, which it owns; call `do_handshake` first.

    One task may send while another one receives. When the TCP stream ends, this one ends too, with
    or without a close_notify alert. So a protocol that must detect truncation needs an end message
    of its own.

    Once no task uses the stream, its owner may read and write the socket of `raw` directly, and
    pass the bytes through `encrypt` and `decrypt`.
    """

    def __init__(
        self, raw: trio.SocketStream, context: ssl.SSLContext, *, server_side: bool
    ) -> None:
        self.raw = raw
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)
        self._send_lock = trio.Lock()
        self.close_reason: Literal["hung-up", "broken"] | None = None
        """Why TLS has ended: "hung-up" if `decrypt` has found a close_notify alert, "broken" if
        `encrypt` or `decrypt` has failed. None until then.
        """

    async def do_handshake(self) -> None:
        """Check the certificates of both sides, and agree on keys.

        Raises:
            trio.BrokenResourceError: one side refuses the other; the cause is an `ssl.SSLError`.
        """
        while True:
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                await self._flush()
                if not await self._receive_ciphertext():
                    raise trio.BrokenResourceError from None
            except ssl.SSLError as error:
                await self._send_alert_and_raise(error)
            else:
                await self._flush()
                return

    @property
    def context(self) -> ssl.SSLContext:
        """The context that the peer was verified with."""
        return self._tls.context

    @property
    def ca_digest(self) -> bytes | None:
        """The digest of the CA certificate that the peer was verified with; None if unknown."""
        return ca_digest_of(self._tls)

    @property
    def chain(self) -> bytes:
        """The peer's certificate and intermediates, as concatenated DER; empty if unknown."""
        return chain_of(self._tls)

    def peer_names(self) -> tuple[str, ...]:
        """Return the DNS names in the peer's certificate, which was verified."""
        certificate = self._tls.getpeercert() or {}
        entries = certificate.get("subjectAltName", ())
        return tuple(str(entry[1]) for entry in entries if entry[0] == "DNS")

    def encrypt(self, plaintext: bytes) -> bytes:
        """Encrypt `plaintext`, and return the bytes to send.

        They begin with any reply that TLS itself still has to send, such as that to a KeyUpdate.
        """
        try:
            self._tls.write(plaintext)
        except ssl.SSLError:
            self.close_reason = self.close_reason or "broken"
        return self._outgoing.read()

    def decrypt(self, chunk: bytes) -> bytes:
        """Add `chunk` to the received bytes, and return all plaintext that is now available.

        If TLS ends or fails, set `close_reason`, and return the plaintext up to that point.
        """
        self._incoming.write(chunk)
        plaintext = b""
        try:
            # Each read returns one record, or the remainder of one. Stop once the input is used up,
            # since a further read would cost an exception.
            while piece := self._tls.read(RECORD_BYTES_MAX):
                plaintext += piece
                if not self._incoming.pending:
                    return plaintext
            self.close_reason = "hung-up"  # An empty read means close_notify.
        except ssl.SSLWantReadError:  # The last record is incomplete.
            pass
        except ssl.SSLError:
            self.close_reason = "broken"
        return plaintext

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of `data`."""
        self._tls.write(data)
        await self._flush()

    async def wait_send_all_might_not_block(self) -> None:
        """Return when the TCP stream can take more."""
        await self.raw.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return the next bytes that have arrived; empty at the end of the stream.

        Raises:
            trio.BrokenResourceError: the peer refuses this node, or the received bytes are not
                authentic; the cause is an `ssl.SSLError`.
        """
        while True:
            try:
                return self._tls.read(max_bytes or READ_BYTES)
            except ssl.SSLWantReadError:
                # TLS's own replies are sent with the next `send_all`. Sending them here could
                # deadlock: this reader would wait for the peer to read, and the peer would wait for
                # us.
                if not await self._receive_ciphertext():
                    return b""
            except ssl.SSLZeroReturnError:
                return b""
            except ssl.SSLError as error:
                await self._send_alert_and_raise(error)

    async def aclose(self) -> None:
        """Close the TCP stream."""
        await self.raw.aclose()

    async def _receive_ciphertext(self) -> bool:
        """Pass the next bytes of the TCP stream to TLS; return False at its end."""
        chunk = await self.raw.receive_some(READ_BYTES)
        self._incoming.write(chunk)
        return bool(chunk)

    async def _flush(self) -> None:
        """Send the bytes that TLS has produced, if any."""
        async with self._send_lock:
            if pending := self._outgoing.read():
                await self.raw.send_all(pending)

    async def _send_alert_and_raise(self, error: ssl.SSLError) -> NoReturn:
        """Send the TLS alert to the peer, if it still reads; raise `trio.BrokenResourceError`."""
        with trio.move_on_after(ALERT_TIMEOUT_S):
            # If the peer is gone, `error` still has the reason.
            with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await self._flush()
        raise trio.BrokenResourceError from error


MemberStream = trio.SocketStream | TlsStream
"""A connection between two nodes."""
