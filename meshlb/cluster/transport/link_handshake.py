"""Runs the handshake of two members over a new connection, plain or inside TLS.

`meshlb.wire.handshake` is the sans-I/O protocol, with an `Initiator` for the node that dials and a
`Responder` for the node that accepts. This module does its I/O, turns TLS errors into refusals, and
can check that the certificate names the peer. An `AdmissionCheck` callback decides which peers to
admit. The caller applies timeouts.

Spec: protocol/spec/handshake.md.
"""

import socket
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import trio

from meshlb.errors import WireError
from meshlb.net.tls.between_nodes import MemberStream, MutualTls, TlsStream, tls_failure
from meshlb.wire.handshake import (
    FrameKind,
    Identity,
    Initiator,
    PeerProof,
    PeerRefusal,
    RefusePeer,
    Responder,
    SecureStream,
    Send,
)
from meshlb.wire.refusal import Refusal

READ_BYTES: Final = 1_024
"""The size of a read, which is larger than any message of the handshake."""

HandshakeOutcome = SecureStream | RefusePeer | PeerRefusal
"""The outcome of a handshake: success, a refusal by this node, or a refusal by the peer."""

AdmissionCheck = Callable[[Identity], Refusal | None]
"""A callback that returns why this node refuses an authenticated peer; None to admit it."""


async def run_handshake(
    stream: trio.abc.Stream, side: Initiator | Responder, admit: AdmissionCheck
) -> HandshakeOutcome:
    """Run one side of the handshake; `admit` decides whether to accept the authenticated peer.

    Raises:
        WireError: the peer speaks another protocol, or hangs up.
        trio.BrokenResourceError: the connection breaks.
    """
    if isinstance(side, Initiator):
        await stream.send_all(side.start().payload)
    while True:
        for step in side.receive(await _read(stream)):
            match step:
                case Send(payload):
                    await stream.send_all(payload)
                case PeerProof(peer):  # The peer has proven that it holds a cluster secret.
                    refused = side.refuse_if_too_old()
                    if refused is None and (refusal := admit(peer)) is not None:
                        refused = side.refuse(refusal)
                    if refused is not None:
                        await stream.send_all(refused.payload)
                        return refused
                    if isinstance(side, Responder):
                        accept, established = side.accept()
                        await stream.send_all(accept.payload)
                        return established
                    # The initiator sends its own proof, and then waits for the responder's
                    # decision.
                    await stream.send_all(side.confirm().payload)
                case RefusePeer(_, _, payload):
                    await stream.send_all(payload)
                    return step
                case SecureStream() | PeerRefusal():
                    return step


async def _read(stream: trio.abc.Stream) -> bytes:
    chunk = bytes(await stream.receive_some(READ_BYTES))
    if not chunk:
        raise WireError("the peer hung up during the handshake")
    return chunk


PLAINTEXT_HELLO: Final = bytes([FrameKind.HELLO])
"""The first byte of a handshake in the clear, which tells it from a TLS record."""

StreamAndOutcome = tuple[MemberStream, HandshakeOutcome]
"""The stream, which is a TLS one if TLS is in use, and the outcome of the handshake on it."""


class Handshaker:
    """Runs handshakes inside TLS, or on the plain connection if `tls` is None."""

    def __init__(self, tls: MutualTls | None) -> None:
        self._tls = tls

    async def handshake(
        self, tcp_stream: trio.SocketStream, side: Initiator | Responder, admit: AdmissionCheck
    ) -> StreamAndOutcome:
        """Run the handshake; if TLS is required, refuse a peer that dials without it."""
        if self._tls is None:
            return tcp_stream, await run_handshake(tcp_stream, side, admit)
        is_server = isinstance(side, Responder)
        if is_server and await tcp_stream.socket.recv(1, socket.MSG_PEEK) == PLAINTEXT_HELLO:
            refused = side.refuse(Refusal.TLS_REQUIRED)
            await tcp_stream.send_all(refused.payload)
            return tcp_stream, refused
        context = self._tls.server if is_server else self._tls.client
        stream = TlsStream(tcp_stream, context, server_side=is_server)
        return stream, await _handshake_inside_tls(
            stream, side, self._with_name_check(stream, admit)
        )

    def accepts(self, stream: trio.abc.Stream, name: str) -> bool:
        """Return whether the present certificates still admit the peer that has opened `stream`."""
        return self._tls is None or self._tls.accepts(stream, name)

    def _with_name_check(self, stream: TlsStream, admit: AdmissionCheck) -> AdmissionCheck:
        """Wrap `admit` so that it also refuses a peer whose certificate lacks its node name."""
        assert self._tls is not None
        if not self._tls.verify_names:
            return admit

        def admit_if_named(peer: Identity) -> Refusal | None:
            return admit(peer) if peer.name in stream.peer_names() else Refusal.CERTIFICATE

        return admit_if_named


async def _handshake_inside_tls(
    stream: TlsStream, side: Initiator | Responder, admit: AdmissionCheck
) -> HandshakeOutcome:
    """Run the TLS handshake, then that of the members; treat a TLS error as a refusal."""
    try:
        await stream.do_handshake()
        outcome = await run_handshake(stream, side, admit)
    except trio.BrokenResourceError as error:
        outcome = _refusal_from_tls_error(error)
    return _with_certificate_names(outcome, stream)


def _refusal_from_tls_error(error: trio.BrokenResourceError) -> RefusePeer:
    """Return the refusal that corresponds to a TLS error; re-raise any other error."""
    failure = tls_failure(error)
    if failure is None:
        raise error
    reason = Refusal.CERTIFICATE if failure.is_about_certificates else Refusal.NO_TLS
    # There is no authenticated peer name yet, and no refusal message to send.
    return RefusePeer(reason, None, b"", failure.detail)


def _with_certificate_names(outcome: HandshakeOutcome, stream: TlsStream) -> HandshakeOutcome:
    """Add the names in the certificate to a refusal that they caused; keep any other outcome."""
    if (
        not isinstance(outcome, RefusePeer)
        or outcome.reason is not Refusal.CERTIFICATE
        or outcome.detail  # A refusal from a TLS error already has its explanation.
    ):
        return outcome
    names = ", ".join(stream.peer_names()) or "nobody"
    return replace(
        outcome, detail=(f"the certificate of {outcome.claimed_name} was issued for {names}")
    )
