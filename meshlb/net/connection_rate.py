"""Limits the rate at which each client address may open connections.

The counting is done by `core.load.rate_limits`; the rate of requests is limited by
`proxy.filters.rate_limit`. This module must not depend on the client's protocol.
"""

import socket
from hashlib import blake2b
from socket import AF_INET, AF_INET6
from typing import Final

from meshlb.config.schema import ListenerSettings
from meshlb.config.schema.listener import ConnectionLimitSettings
from meshlb.core.load.rate_limits import KEY_BYTES_MAX, Limit, LimitPlan, Limits
from meshlb.core.protocols.http.forwarded import parse_address

_IPV4_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"
"""The prefix of IPv4-mapped IPv6 addresses."""


def key_of_address(client: bytes) -> bytes:
    """Return the rate-limit key for a client's IP address, which is given as text.

    The key is the packed IPv4 address, or the /64 prefix of an IPv6 address, because one IPv6
    customer has a whole /64.
    """
    try:
        # This takes a tenth of the time of `ip_address`, so no cache is needed.
        packed = socket.inet_pton(AF_INET6 if b":" in client else AF_INET, client.decode())
    except OSError, ValueError:  # It may be a valid address with a zone, such as `%eth0`.
        address = parse_address(client)
        if address is None:
            return client[:KEY_BYTES_MAX]
        packed = address.packed
    if packed.startswith(_IPV4_MAPPED_PREFIX):
        return packed[len(_IPV4_MAPPED_PREFIX) :]
    return packed[:8]


def connection_limit_of(settings: ListenerSettings, limits: Limits | LimitPlan) -> Limit | None:
    """Return the connection limit of a listener for each client address, or None if it has none."""
    return connection_limit_for_port(settings.name, settings.limit, limits)


def connection_limit_for_port(
    name: str, limit: ConnectionLimitSettings | None, limits: Limits | LimitPlan
) -> Limit | None:
    """Return the cluster-wide connection rate limit of the port called `name`, if it has one.

    `limits` holds all rate limits of this process; a `LimitPlan` collects those of a configuration
    that is not in force yet.
    """
    if limit is None:
        return None
    return limits.of(
        limit_id_of("connections", name),
        requests_per_s=limit.connections / limit.per_s,
        burst=limit.burst or limit.connections,
    )


def limit_id_of(*parts: object) -> bytes:
    """Return the id under which all nodes count the limit that `parts` describe."""
    return blake2b(repr(parts).encode(), digest_size=8).digest()
