"""A TLS listener that asks for certificates, and a client that resumes its sessions there."""

import socket
import ssl
import time
from contextlib import suppress

from meshlb.config.schema.tls import TlsHostSettings, TlsSettings
from meshlb.net.tls.to_clients import ServerTls, refusal_after_handshake
from tests.fakes.certificates import Authority, Files, unverified

VERSIONS = (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3)


def listener(*trusted: Authority, lists: bytes = b"", by_host: bool = False, **more) -> ServerTls:
    folder, own = trusted[0].directory, trusted[0].sign("a.test")
    ca, crl = folder / "trusted", folder / "lists"
    ca.write_bytes(b"".join(each.ca.read_bytes() for each in trusted))
    crl.write_bytes(lists)
    demands: dict = {"client_ca": ca, "client_crl": crl if lists else None}
    if by_host:
        demands = {"hosts": (TlsHostSettings.model_construct(names=("a.test",), **demands),)}
    settings = TlsSettings.model_construct(cert=own.cert, key=own.key, **demands, **more)
    return ServerTls(settings, listener="web", protocols=(), secrets=(b"s" * 32,), now=time.time)


class Device:
    """A client that offers its latest session."""

    def __init__(self, own: Files, *issuers: Authority, version=VERSIONS[1]) -> None:
        chain = own.cert.with_suffix(".chain")
        chain.write_bytes(own.cert.read_bytes() + b"".join(i.ca.read_bytes() for i in issuers))
        self.context = unverified()
        self.context.maximum_version = version
        self.context.load_cert_chain(chain, own.key)
        self.session: ssl.SSLSession | None = None

    def visit(self, tls: ServerTls) -> str:
        """Return "full", "resumed", or the reason of the refusal."""
        near, far = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        near.setblocking(False)
        client = self.context.wrap_socket(
            near, server_hostname="a.test", session=self.session, do_handshake_on_connect=False
        )
        with client, tls.wrap(far) as server:
            try:
                for step in (*(client.do_handshake, server.shake_hands) * 3, client.recv):
                    with suppress(ssl.SSLWantReadError):
                        step()
            except ssl.SSLCertVerificationError as error:
                return error.verify_message
            self.session = client.session
            refusal = None if server.sni_and_cas else refusal_after_handshake(server.tls)
            self.late_refusal = refusal[1] if refusal else ""
            with suppress(ssl.SSLWantReadError):
                client.unwrap()
            return "resumed" if server.tls.session_reused else "full"
