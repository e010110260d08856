"""The descriptors of this process: how many there are, and what it is like to run out of them."""

import os
import resource
import selectors
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

IN_USE_MIN = 64
"""A node reserves a share of its limit; with fewer descriptors that would be next to none."""

WANTED = 16_384
"""More than any test needs. Some peers size their tables by the limit, so it goes no higher."""


def readable(files: Iterable, timeout_s: float | None = None) -> list:
    """Wait until some of the files can be read; `select` refuses descriptors from 1,024 on."""
    with selectors.PollSelector() as selector:
        for file in files:
            selector.register(file, selectors.EVENT_READ)
        return [key.fileobj for key, _ in selector.select(timeout_s)]


def allow_descriptors(count: int = WANTED) -> bool:
    """Raise the soft limit to `count` if it is lower; return whether the hard limit allows that.

    A login has a soft limit of 1,024. A node raises its own, but tests also run parts of one.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(max(soft, count), hard), hard))
    return count <= hard


@contextmanager
def descriptors_left(count: int) -> Iterator[None]:
    """Let this process open `count` more descriptors, whichever earlier tests have left open."""
    # A node judges by the numbers of descriptors, so no gap may stay below the ones that are left.
    highest = max(IN_USE_MIN, *map(int, os.listdir("/proc/self/fd")))
    fillers = [os.dup(0)]
    while fillers[-1] < highest:
        fillers.append(os.dup(0))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (fillers[-1] + 1 + count, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        for descriptor in fillers:
            os.close(descriptor)


def open_descriptors() -> int:
    """How many this process has open."""
    return len(os.listdir("/proc/self/fd"))
