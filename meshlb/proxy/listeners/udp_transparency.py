"""Owns the raw socket through which a UDP listener serves its pools with `transparent`.

With that option, a backend sees the client's address as the source of each datagram. A flow (the
traffic of one client address and port) of such a pool still has its own socket to the backend. It
uses that socket if the client's address cannot be kept, or once a reload has turned the option off.
"""

import ipaddress
import socket
from collections.abc import Iterable, Iterator

from meshlb.model import Address
from meshlb.net.sockets.connecting import known_sockaddr
from meshlb.net.sockets.transparent import (
    TransparentHeaders,
    is_listener_itself,
    open_raw,
    transparent_headers_for,
)
from meshlb.net.sockets.udp import Source
from meshlb.upstream.pool import Pool


class TransparentSender:
    """The raw socket of one listener.

    Attributes:
        sock: None until a pool needs it, or if it cannot be opened.
    """

    def __init__(self, family: socket.AddressFamily, address: Address) -> None:
        self.sock: socket.socket | None = None
        self._family = family
        self._listener_address = address
        self._is_closed = False

    def _open(self) -> str:
        """Open the socket if necessary; return why that fails, or an empty string."""
        if self.sock is None and not self._is_closed:
            try:
                self.sock = open_raw(self._family)
            except PermissionError:
                return "this process lacks CAP_NET_RAW"
            except OSError as error:
                return f"cannot open a raw socket: {error.strerror}"
        return ""

    def envelope_for(self, client: Source, backend: Source) -> TransparentHeaders | None:
        """Return the header fields with which datagrams reach `backend` from the address `client`.

        None means that the flow has to use the node's address: there is no raw socket, the backend
        is this listener itself, or no packet with the client's address can reach it.
        """
        self._open()
        if self.sock is None or is_listener_itself(self._listener_address, backend):
            return None
        return transparent_headers_for(client, backend)

    def faults(self, pools: Iterable[Pool]) -> Iterator[tuple[str, str]]:
        """Yield the name of each pool in which `transparent` cannot work, with the reason."""
        for pool in pools:
            if pool.settings.transparent and (reason := self._open() or self._fault_of(pool)):
                yield pool.name, reason

    def _fault_of(self, pool: Pool) -> str:
        """Return why a backend of `pool` cannot be reached transparently, or an empty string."""
        for backend in pool.backends.values():
            # A backend with several IP addresses has an endpoint for each.
            for endpoint in backend.endpoints or (backend,):
                sockaddr = known_sockaddr(endpoint.address)
                # Skip a host name that is not resolved yet, and the path of a Unix socket.
                if sockaddr is None or isinstance(target := sockaddr[1], str):
                    continue
                ip = ipaddress.ip_address(target[0])
                is_mapped = isinstance(ip, ipaddress.IPv6Address) and ip.ipv4_mapped is not None
                if sockaddr[0] != self._family or is_mapped:
                    version = "IPv4" if self._family == socket.AF_INET else "IPv6"
                    return f"its listener uses {version}, but backend {backend.name} does not"
                if is_listener_itself(self._listener_address, target):
                    return f"backend {backend.name} is the listener itself"
        return ""

    def close(self) -> None:
        """Close the socket permanently."""
        self._is_closed = True
        if self.sock is not None:
            self.sock.close()
            self.sock = None
