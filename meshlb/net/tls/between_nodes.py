"""TLS 1.3 between nodes, with a certificate on each side.

`trio.SSLStream` could replace `TlsStream`, but it drops the alert that tells the peer why it is
refused. Nor could the reactor take over after the handshake.
"""

import contextlib
import ssl
from pathlib import Path
from typing import Final, Literal, NoReturn, Self

import trio

from meshlb.errors import ConfigError
from meshlb.net.tls.channel import anchor_of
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
    """Digests of the trusted CA certificates."""

    @classmethod
    def load(cls, *, cert: Path, key: Path, ca: Path, verify_names: bool) -> Self:
        """Read the files: the certificate chain and key of this node, and the CAs that it trusts.

        Raises:
            ConfigError: one of them cannot be used.
        """
        from meshlb.config.certificates.loading import Authorities, load_certificate
        from meshlb.config.certificates.tls_policy import restricted

        contexts = []
        for purpose in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER):
            context = ssl.SSLContext(purpose)
            context.check_hostname = False  # a peer is known by its node's name, not its address
            context.verify_mode = ssl.CERT_REQUIRED
            try:
                restricted(context, "1.3", to_node=True)
                authorities = Authorities(ca)
                authorities.load(context)
                load_certificate(context, cert, key)
            except (OSError, ValueError) as error:
                raise ConfigError([f"cluster.tls: {error}"]) from error
            contexts.append(context)
        client, server = contexts
        server.num_tickets = 0  # a stream lasts; there is nothing to resume
        return cls(client, server, verify_names, authorities.digests)

    def accepts(self, stream: trio.abc.Stream, name: str) -> bool:
        """Return whether these settings still admit the node `name` at the far end of `stream`.

        Dates are ignored, so that neither an expiry nor a wrong clock costs a cluster its quorum.
        """
        if not isinstance(stream, TlsStream) or (self.verify_names and name not in stream.names()):
            return False
        if stream.anchor is None and stream.context in (self.client, self.server):
            return True  # This Python cannot name the CA, but these settings have verified it.
        if stream.anchor in self.authorities:
            return True
        found = verify_again(stream.chain, self.server, ignores_dates=True)
        return found is not None and not found.error


@dataclass(frozen=True, slots=True)
class TlsFailure:
    """The reason of a failed handshake."""

    is_about_certificates: bool
    """Whether a certificate was refused; if not, the peer does not speak TLS 1.3."""
    detail: str


def tls_failure(error: BaseException) -> TlsFailure | None:
    """Return the reason of a `trio.BrokenResourceError`; None if the connection was just cut."""
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        return TlsFailure(True, f"the peer's certificate: {cause.verify_message}")
    if not isinstance(cause, ssl.SSLError) or isinstance(cause, ssl.SSLEOFError):
        return None
    reason = cause.reason or ""
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return TlsFailure(True, "the peer presented no certificate")
    said = reason.partition("ALERT_")[2].lower().replace("_", " ")
    if "certificate" in said or said == "unknown ca":
        return TlsFailure(True, f"the peer does not accept this node's certificate: {said}")
    return TlsFailure(False, reason.lower().replace("_", " "))


READ_BYTES: Final = 64 * 1024
"""The most that one read takes from the TCP stream."""

RECORD_BYTES_MAX: Final = 16 * 1024
"""The most plaintext that one record of TLS holds."""

ALERT_S: Final = 1.0
"""How long a peer may take to receive the alert that says why it is refused."""


class TlsStream(trio.abc.Stream):
    """TLS over the TCP stream `raw`, which it owns; call `do_handshake` first.

    One task may send while another one receives. When the TCP stream ends, this one ends too, with
    or without a close_notify alert. So a protocol that must detect truncation needs an end message
    of its own.

    Once no task uses the stream, its owner may move the bytes of `raw` itself, and pass them
    through `encrypt` and `decrypt`.
    """

    def __init__(
        self, raw: trio.SocketStream, context: ssl.SSLContext, *, server_side: bool
    ) -> None:
        self.raw = raw
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)
        self._sending = trio.Lock()
        self.end: Literal["hung-up", "broken"] | None = None
        """Set once `decrypt` has found a close_notify, or TLS has failed."""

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
                if not await self._fill():
                    raise trio.BrokenResourceError from None
            except ssl.SSLError as error:
                await self._break(error)
            else:
                await self._flush()
                return

    @property
    def context(self) -> ssl.SSLContext:
        """The context that the peer was verified with."""
        return self._tls.context

    @property
    def anchor(self) -> bytes | None:
        """The digest of the CA certificate that the peer's certificate was verified with."""
        return anchor_of(self._tls)

    @property
    def chain(self) -> bytes:
        """The certificates that the peer has sent; see `client_chains`."""
        return chain_of(self._tls)

    def names(self) -> tuple[str, ...]:
        """Return the DNS names in the peer's certificate, which was verified."""
        certificate = self._tls.getpeercert() or {}
        entries = certificate.get("subjectAltName", ())
        return tuple(str(entry[1]) for entry in entries if entry[0] == "DNS")

    def encrypt(self, plain: bytes) -> bytes:
        """Return the records for `plain`, after TLS's own replies, such as that to a key update."""
        try:
            self._tls.write(plain)
        except ssl.SSLError:
            self.end = self.end or "broken"
        return self._outgoing.read()

    def decrypt(self, chunk: bytes) -> bytes:
        """Return all plaintext that has arrived with `chunk` or before it, up to the `end`."""
        self._incoming.write(chunk)
        plain = b""
        try:
            # Each read takes one record, or its rest. Asking for one too many costs an exception.
            while piece := self._tls.read(RECORD_BYTES_MAX):
                plain += piece
                if not self._incoming.pending:
                    return plain
            self.end = "hung-up"
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            self.end = "broken"
        return plain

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
                if not await self._fill():
                    return b""
            except ssl.SSLZeroReturnError:
                return b""
            except ssl.SSLError as error:
                await self._break(error)

    async def aclose(self) -> None:
        """Close the TCP stream."""
        await self.raw.aclose()

    async def _fill(self) -> bool:
        chunk = await self.raw.receive_some(READ_BYTES)
        self._incoming.write(chunk)
        return bool(chunk)

    async def _flush(self) -> None:
        async with self._sending:
            if pending := self._outgoing.read():
                await self.raw.send_all(pending)

    async def _break(self, error: ssl.SSLError) -> NoReturn:
        """Send the alert to the peer, if it still reads, and raise."""
        with trio.move_on_after(ALERT_S):
            # If the peer is gone, `error` still has the reason.
            with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await self._flush()
        raise trio.BrokenResourceError from error


MemberStream = trio.SocketStream | TlsStream
"""A connection between two nodes."""
