"""Looks up host names with the system's resolver, and so with /etc/hosts and search lists.

The resolver may block for a minute, so it is called in threads of its own.
"""

import encodings.idna  # noqa: F401 - else the first connection to a host name would import it
import socket
from dataclasses import field
from functools import partial
from ipaddress import ip_address
from typing import Any, Final

import trio

from meshlb.model import Address
from meshlb.net.containment import keep_running
from meshlb.records import dataclass

NO_SUCH_NAME: Final = frozenset({socket.EAI_NONAME, socket.EAI_NODATA})
"""Errors that mean that a name does not exist.

Any other error says nothing about the name: name servers fail, or this machine is out of
descriptors.
"""

ONLY_LOOPBACK: Final = "it leads to the node's loopback, which this pool may not use"
"""The message for a name that resolves only to loopback addresses, where those are forbidden."""

THREADS_MAX: Final = 64
"""The most threads for look-ups, which merely wait. Identical concurrent look-ups share one."""

SocketAddress = tuple[socket.AddressFamily, tuple[str, int]]
"""An address family, and the address that `connect` takes."""

UnixSocketAddress = tuple[socket.AddressFamily, str]
"""The address family of a Unix socket, and its path."""


def is_loopback(ip: str) -> bool:
    """Return whether a connection to `ip` ends at this machine's loopback; False for a name."""
    try:
        address = ip_address(ip)
    except ValueError:
        return False
    address = getattr(address, "ipv4_mapped", None) or address
    return address.is_loopback or address.is_unspecified  # Linux reads 0.0.0.0 as 127.0.0.1.


def use_own_threads() -> None:
    """Make all look-ups of this trio run use threads of their own.

    Trio's default threads also serve files and the on-disk store, and look-ups that hang would
    occupy all of them.
    """
    previous = trio.socket.set_custom_hostname_resolver(_Resolver())
    if previous is not None:  # A custom resolver was already installed, so keep it.
        trio.socket.set_custom_hostname_resolver(previous)


@dataclass(frozen=True, slots=True, order=True)
class ResolvedAddress(Address):
    """One of the addresses of a host name; `host` is still the name, which TLS needs."""

    ip: str


@dataclass(slots=True)
class _PendingLookup:
    """A look-up in progress, shared by all tasks that ask with the same arguments."""

    done: trio.Event = field(default_factory=trio.Event)
    result: Any = None
    error: Exception | None = None


class _Resolver(trio.abc.HostnameResolver):
    """Calls the system's resolver as trio does, but in threads of its own."""

    def __init__(self) -> None:
        self._thread_limiter = trio.CapacityLimiter(THREADS_MAX)
        self._pending: dict[Any, _PendingLookup] = {}
        """The look-ups in progress, by their function and arguments."""

    async def getaddrinfo(
        self,
        host: bytes | None,
        port: bytes | str | int | None,
        family: int = 0,
        type: int = 0,  # noqa: A002 - the interface's name
        proto: int = 0,
        flags: int = 0,
    ) -> Any:
        """See `socket.getaddrinfo`."""
        return await self._shared_call(socket.getaddrinfo, host, port, family, type, proto, flags)

    async def getnameinfo(
        self, sockaddr: tuple[str, int] | tuple[str, int, int, int], flags: int
    ) -> tuple[str, str]:
        """See `socket.getnameinfo`."""
        name, service = await self._shared_call(socket.getnameinfo, sockaddr, flags)
        return name, service

    async def _shared_call(self, *call: Any) -> Any:
        """Return the result of `call`, a function and its arguments; join a call in progress."""
        pending = self._pending.get(call)
        if pending is None:
            pending = self._pending[call] = _PendingLookup()
            # A system task, so that the look-up goes on for the others if this task is cancelled.
            # `keep_running` reports an exception as a bug, which would otherwise end trio.
            trio.lowlevel.spawn_system_task(
                keep_running, "name look-ups", self._run_lookup, call, pending
            )
        await pending.done.wait()
        if pending.error is not None:
            raise pending.error.with_traceback(None)
        return pending.result

    async def _run_lookup(self, call: Any, pending: _PendingLookup) -> None:
        """Run the look-up in a thread, store its outcome, and wake the tasks that wait for it."""
        function, *arguments = call
        try:
            pending.result = await trio.to_thread.run_sync(
                partial(function, *arguments), limiter=self._thread_limiter, abandon_on_cancel=True
            )
        except Exception as error:  # It is raised in the tasks that wait for the look-up.
            pending.error = error
        finally:
            del self._pending[call]
            pending.done.set()


async def look_up(address: Address) -> list[SocketAddress]:
    """Return the addresses of a host name, in the order of the resolver.

    Raises:
        OSError: the name has no address, or the look-up has failed.
    """
    try:
        found = await trio.socket.getaddrinfo(
            address.host, address.port, type=socket.SOCK_STREAM, proto=socket.IPPROTO_TCP
        )
    except (UnicodeError, RuntimeError) as error:  # A bad name, or no thread to spare.
        raise OSError(str(error)) from error
    return [(family, (str(sockaddr[0]), int(sockaddr[1]))) for family, _, _, _, sockaddr in found]
