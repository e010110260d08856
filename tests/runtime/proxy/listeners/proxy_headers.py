"""Headers of the PROXY protocol, as clients send them and backends receive them."""

from meshlb.core.protocols.proxy_protocol import AddressPair, ProxyVersion, read_header
from meshlb.model import Address
from tests.runtime.proxy.rig import Rig
from tests.runtime.proxy.wire import Wire

EXPECTS_PROXY = "proxy_protocol = true\nproxy_protocol_from = ['127.0.0.0/8']"
V1, V2 = ProxyVersion
ENDS = AddressPair(Address("192.0.2.7", 4711), Address("198.51.100.1", 443))
BY_TLS = bytes.fromhex(
    # As a proxy writes it that has ended TLS 1.3, for the client of `ENDS`.
    "0d0a0d0a000d0a515549540a 21 11 001e c0000207 c6336401 1267 01bb"
    "20 000f 01 00000000 21 0007 544c5376312e33"
)


async def announced(rig: Rig, name: str = "s1") -> tuple[Wire, AddressPair]:
    """The next connection to a backend that is for a client, and the ends it begins with."""
    while True:
        backend = await rig.accept(name)
        begun = b""
        while (header := read_header(begun)) is None:
            begun += await backend.exactly(1)
        # A probe's header has no addresses, or its own.
        if header.address_pair not in (None, address_pair_of(backend)):
            return backend, header.address_pair


def address_pair_of(backend: Wire) -> AddressPair:
    """Those of the connection that a backend has."""
    own = backend.stream.socket
    return AddressPair(Address(*own.getpeername()), Address(*own.getsockname()))
