"""Runs the handshake of two members over a new connection, plain or inside TLS.

`meshlb.wire.handshake` is the protocol. This module does its I/O, turns TLS errors into refusals,
and can check that the certificate names the peer. A `Judge` callback decides which peers to admit.
The caller applies timeouts.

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

Greeting = SecureStream | RefusePeer | PeerRefusal

Judge = Callable[[Identity], Refusal | None]
"""Returns why this node refuses an authenticated peer; None to admit it."""


async def greet(stream: trio.abc.Stream, side: Initiator | Responder, judge: Judge) -> Greeting:
    """Run this side of the handshake; `judge` decides on the authenticated peer.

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
                case PeerProof(peer):
                    if (refusal := judge(peer)) is not None:
                        refused = side.refuse(refusal)
                        await stream.send_all(refused.payload)
                        return refused
                    if isinstance(side, Responder):
                        accept, established = side.accept()
                        await stream.send_all(accept.payload)
                        return established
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


HELLO: Final = bytes([FrameKind.HELLO])

Greeted = tuple[MemberStream, Greeting]
"""The stream, which is a TLS one if TLS is in use, and the outcome of the handshake on it."""


class HandshakeChannel:
    """Runs handshakes inside TLS, or on the plain connection if `tls` is None."""

    def __init__(self, tls: MutualTls | None) -> None:
        self._tls = tls

    async def greet(
        self, raw: trio.SocketStream, side: Initiator | Responder, judge: Judge
    ) -> Greeted:
        """Run the handshake, see `greet`; refuse a peer that dials without TLS, with the reason."""
        if self._tls is None:
            return raw, await greet(raw, side, judge)
        is_dialled = isinstance(side, Responder)
        if is_dialled and await raw.socket.recv(1, socket.MSG_PEEK) == HELLO:
            refused = side.refuse(Refusal.TLS_REQUIRED)
            await raw.send_all(refused.payload)
            return raw, refused
        context = self._tls.server if is_dialled else self._tls.client
        stream = TlsStream(raw, context, server_side=is_dialled)
        return stream, await _inside_tls(stream, side, self._judge_by_name(stream, judge))

    def accepts(self, stream: trio.abc.Stream, name: str) -> bool:
        """Return whether the present certificates still admit the peer that has opened `stream`."""
        return self._tls is None or self._tls.accepts(stream, name)

    def _judge_by_name(self, stream: TlsStream, judge: Judge) -> Judge:
        """Return a judge that also refuses peers whose certificate does not name them."""
        assert self._tls is not None
        if not self._tls.verify_names:
            return judge

        def judge_named(peer: Identity) -> Refusal | None:
            return judge(peer) if peer.name in stream.names() else Refusal.CERTIFICATE

        return judge_named


async def _inside_tls(stream: TlsStream, side: Initiator | Responder, judge: Judge) -> Greeting:
    """Run the TLS handshake, then that of the members; treat a TLS error as a refusal."""
    try:
        await stream.do_handshake()
        greeting = await greet(stream, side, judge)
    except trio.BrokenResourceError as error:
        greeting = _refusal(error)
    return _with_names(greeting, stream)


def _refusal(error: trio.BrokenResourceError) -> RefusePeer:
    """Return the refusal that corresponds to a TLS error; re-raise any other error."""
    failure = tls_failure(error)
    if failure is None:
        raise error
    reason = Refusal.CERTIFICATE if failure.is_about_certificates else Refusal.NO_TLS
    return RefusePeer(reason, None, b"", failure.detail)


def _with_names(greeting: Greeting, stream: TlsStream) -> Greeting:
    """Add the names in the certificate to a refusal that they caused."""
    if (
        not isinstance(greeting, RefusePeer)
        or greeting.reason is not Refusal.CERTIFICATE
        or greeting.detail
    ):
        return greeting
    names = ", ".join(stream.names()) or "nobody"
    return replace(
        greeting, detail=(f"the certificate of {greeting.claimed_name} was issued for {names}")
    )
