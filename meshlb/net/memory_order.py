"""Memory barriers, which keep the accesses to memory that processes share in program order.

An x86 processor shows its writes to other cores in order, and reads in order. ARM does neither, and
a system call in between does not change that. This matters wherever one number, such as a version,
says that other memory is up to date. A number that stands alone, such as a count of connections,
needs no ordering.

The C code uses atomic loads instead. This module must not know what the numbers mean.
"""

import os
from threading import Lock
from typing import Final, Protocol

IS_STRONGLY_ORDERED: Final = os.uname().machine in ("x86_64", "i686")
"""Whether this processor needs no barrier between two reads, nor between two writes."""


class IntegerView(Protocol):
    """The part of `memoryview` that reads and writes one number."""

    def __getitem__(self, index: int, /) -> int: ...

    def __setitem__(self, index: int, number: int, /) -> None: ...


def ordered(view: memoryview) -> IntegerView:
    """Return a view whose reads stay in order with each other, and whose writes do too."""
    return view if IS_STRONGLY_ORDERED else _FencedView(view)


def fence() -> None:
    """Make all earlier accesses to memory take effect before all later ones.

    Python has no memory barrier, but its locks contain them. No earlier access can move after a
    release, no later access can move before an acquire, and ARMv8 keeps a release and the next
    acquire in order. Merely holding a lock would not do, because earlier and later accesses may
    both move into the locked section.
    """
    lock = Lock()
    lock.acquire()
    lock.release()
    lock.acquire()


class _FencedView:
    """A view with a barrier before and after each access."""

    __slots__ = ("_view",)

    def __init__(self, view: memoryview) -> None:
        self._view = view

    def __getitem__(self, index: int, /) -> int:
        fence()
        number = self._view[index]
        fence()
        return number

    def __setitem__(self, index: int, number: int, /) -> None:
        fence()
        self._view[index] = number
        fence()
