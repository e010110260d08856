"""Divides the limit on open files among clients, backend connections, probes and UDP flows.

Each client takes two descriptors, so a node accepts as many clients as its limit allows, and
refuses to start if that is too few to be useful. Some descriptors are reserved, so that clients
cannot cut a node off: links to other nodes, health probes and the admin API need them at any time.

The kernel gives out the lowest number that is free, so the number of a new descriptor tells how
many are in use.
"""

import os
import resource
import socket
import sys
from typing import Final

from meshlb.errors import DescriptorError

RESERVED_MAX: Final = 256
"""An eighth of the limit on open files is reserved, but at most this many descriptors."""


def fd_limit_for_clients() -> int:
    """Return how many descriptors may be open while this process still accepts clients."""
    limit = fd_limit()
    return limit - _reserved(limit)


def left_to_requests() -> int:
    """Return how many descriptors may be open while connections to backends are still opened.

    This is more than `fd_limit_for_clients`, because the clients that were already accepted may
    still need a backend connection.
    """
    limit = fd_limit()
    return limit - _reserved(limit) // 2


def concurrent_probes_max() -> int:
    """Return how many health probes may run at a time: few once clients have used their share."""
    limit = fd_limit()
    free_fd = next_free_fd()
    is_running_low = free_fd is None or free_fd >= fd_limit_for_clients()
    return max(1, _reserved(limit) // 4 if is_running_low else limit // 8)


def next_free_fd() -> int | None:
    """Return the number that the next descriptor would get; None if none can be opened."""
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.fileno()
    except OSError:
        return None


def has_reached_fd_limit(pid: int) -> bool:
    """Return whether the process `pid` has the highest descriptor open that its limit allows."""
    try:
        soft, _ = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    except OSError:
        return False
    return os.path.lexists(f"/proc/{pid}/fd/{soft - 1}")


def fd_limit_for_udp_listener() -> int:
    """Return how many descriptors the flows of one UDP listener may use.

    A flow is the datagrams of one client, and has its own socket to a backend. Anybody can begin
    flows by sending datagrams, and each lasts until it has been idle for a long time.
    """
    return fd_limit() // 4


def fd_limit_for_all_udp() -> int:
    """Return how many descriptors the flows of all UDP listeners may use together."""
    return fd_limit() // 2


def fd_limit_for_unauthenticated() -> int:
    """Return how many descriptors unauthenticated peers may hold at each of the node's own ports.

    There are four such ports (admin, mesh, Redis and DNS), so a flood at all of them takes half of
    the descriptors.
    """
    return fd_limit() // 8


def fd_limit() -> int:
    """Return how many descriptors this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def _reserved(limit: int) -> int:
    return min(limit // 8, RESERVED_MAX)


DESCRIPTORS_MIN: Final = 128
"""The fewest descriptors with which a node can serve a few clients."""


def raise_limit() -> None:
    """Raise the soft limit of this process to its hard limit.

    If a security policy or a sandbox forbids that, the present limit stays.

    Raises:
        DescriptorError: the limit is too low for a node.
    """
    soft, new_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (new_limit, new_limit))
    except OSError, ValueError:  # ValueError: the system call fails with EPERM.
        new_limit = soft
    if new_limit != resource.RLIM_INFINITY and new_limit < DESCRIPTORS_MIN:
        raise DescriptorError(
            f"a node needs at least {DESCRIPTORS_MIN} open files, but this process may have only"
            f" {new_limit}: raise the limit (`ulimit -Hn`, or LimitNOFILE= in systemd)"
        )
