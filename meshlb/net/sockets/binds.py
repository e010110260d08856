"""The addresses that a configuration binds, and which of them this machine lacks."""

from collections.abc import Iterator
from socket import SOCK_DGRAM, SOCK_STREAM, SocketKind

from meshlb.config import Settings
from meshlb.model import Address
from meshlb.net.sockets.tcp import can_bind


def binds_of(settings: Settings) -> Iterator[tuple[Address, SocketKind]]:
    """Yield each address that a node binds, with the type of its socket."""
    if settings.cluster is not None:
        yield settings.cluster.bind, SOCK_STREAM
        yield settings.cluster.bind, SOCK_DGRAM
    for bind in () if settings.dns is None else settings.dns.bind:
        yield bind, SOCK_STREAM
        yield bind, SOCK_DGRAM
    if settings.redis_clients is not None:
        yield settings.redis_clients.bind, SOCK_STREAM
    if isinstance(settings.admin.bind, Address):
        yield settings.admin.bind, SOCK_STREAM
    for listener in settings.listeners:
        yield listener.bind, SOCK_DGRAM if listener.protocol == "udp" else SOCK_STREAM


def missing_addresses(settings: Settings) -> list[str]:
    """Return the addresses that this machine does not have, or may not use yet.

    Floating addresses are left out: they arrive once the node runs, and its listeners can be bound
    to them before.
    """
    hosts = {address.host: address for address, _ in binds_of(settings)}
    hosts = {host: address for host, address in hosts.items() if not settings.floats(address)}
    return [host for host, at in hosts.items() if not (at.is_wildcard or can_bind(at))]


def may_be_absent(address: Address, old: Settings, new: Settings) -> bool:
    """Return whether a change of settings may bind `address` although the machine lacks it.

    Any other absent address is probably mistyped, so the change is refused.
    """
    return new.floats(address) or any(
        each.host == address.host and not old.floats(each) for each, _ in binds_of(old)
    )
