"""TLS for the admin API.

The port serves both TLS and plain HTTP, which differ in their first byte. So a reload can switch
TLS on, and health probes need no certificate. `AdminTls.refusal` decides what works without TLS.
"""

import ipaddress
import socket
from typing import Final, Self

import structlog
import trio

from meshlb.config import Settings
from meshlb.config.schema.tls import PortTlsSettings
from meshlb.logs.throttle import LogThrottle
from meshlb.net.admin_port.local_users import is_root_or_own_user
from meshlb.net.tls.channel import describe_handshake_error, is_connection_loss
from meshlb.net.tls.own_ports import port_tls
from meshlb.net.tls.port_stream import PortStream, begins_tls, discard_until_closed
from meshlb.net.tls.to_clients import ServerTls

PLAIN_PATHS: Final = frozenset({"/healthz", "/readyz", "/v1/invitation"})
"""The paths that need no TLS: those of health probes, and the one with the files for a joining
node, which are encrypted for that node.
"""

LOG_EVERY_S: Final = 60.0
"""The time between two log lines about failed handshakes, which anybody can cause."""

log = structlog.get_logger()


class TlsStream(PortStream):
    """The TLS connection of an admin client, as the HTTP server Hypercorn uses it.

    Attributes:
        socket: the plain socket of the same connection, from which its addresses are read.
    """

    def __init__(self, sock: trio.socket.SocketType, server: ServerTls) -> None:
        super().__init__(sock, server)
        self.socket = sock

    def close(self) -> None:
        """Close the connection, and wake the tasks that wait for it."""
        super().close()
        self.socket.close()


class AdminTls:
    """The settings in `admin.tls`, with the certificates as they were when it was read."""

    def __init__(self, port_settings: PortTlsSettings, server: ServerTls) -> None:
        self._allows_plain = port_settings.allow_plain
        self._server = server
        self._throttle = LogThrottle(LOG_EVERY_S)

    @classmethod
    def read(cls, settings: Settings) -> Self:
        """Read the files; raise `ValueError` if one of them cannot be used."""
        admin = settings.admin
        assert admin.tls is not None
        return cls(admin.tls, port_tls(settings, admin.tls, name="admin", bind=admin.bind))

    async def accept(self, sock: trio.socket.SocketType) -> TlsStream | None:
        """Complete the handshake of a new client; return None if it begins with plain text.

        Raises:
            OSError: the handshake has failed.
        """
        if not begins_tls(await sock.recv(1, socket.MSG_PEEK)):
            return None
        client = "" if sock.family == socket.AF_UNIX else sock.getpeername()[0]
        stream = TlsStream(sock, self._server)
        try:
            await stream.shake_hands()
        except OSError as error:
            if not is_connection_loss(error) and self._throttle.due(trio.current_time(), "admin"):
                reason = describe_handshake_error(error)
                log.info("TLS handshake at the admin API failed", client=client, reason=reason)
            await discard_until_closed(sock)
            raise
        finally:
            if stream.proof is None:  # The handshake has failed, or was cancelled.
                stream.close()
        return stream

    def refusal(
        self, stream: TlsStream | trio.SocketStream, method: str, path: str
    ) -> tuple[str, str] | None:
        """Return the error code and the message with which to refuse a request; None to admit it.

        Each request is checked, because its connection may have begun under earlier settings.
        """
        if path in PLAIN_PATHS:
            return None
        if isinstance(stream, TlsStream):
            # `proof` has the TLS version and the client's certificates from the handshake.
            if self._server.accepts(stream.proof):
                return None
            return "tls_refused", (
                "admin.tls no longer admits this connection; connect again with a valid certificate"
            )

        # The client uses plain text.
        if self._allows_plain:
            return None
        sock = stream.socket
        if _is_local(sock):
            # A local client needs no TLS, unless it uses TCP and client certificates are required.
            if sock.family == socket.AF_UNIX or self._server.accepts(None):
                return None
            # Root and the node's own user may still read, which is all that status pages and the
            # container image's health check need. Writing is not safe, because a listener or
            # another proxy connects as its own user, whoever its client is.
            if method in ("GET", "HEAD") and is_root_or_own_user(sock):
                return None
            return "tls_required", (
                "this admin API requires a client certificate: use https://, and pass it to"
                " commands with --admin-cert and --admin-key"
            )
        return "tls_required", (
            "this admin API requires TLS: use https://, and pass its CA to commands with"
            " --admin-ca. If this request had a token, that was sent in clear text"
        )


def _is_local(sock: trio.socket.SocketType) -> bool:
    """Return whether the client of a connection is on this machine."""
    if sock.family == socket.AF_UNIX:
        return True
    try:
        client_ip = sock.getpeername()[0]
        local_ip = sock.getsockname()[0]
    except OSError:
        return False
    return bool(client_ip == local_ip) or ipaddress.ip_address(client_ip).is_loopback
