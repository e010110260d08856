"""Keeps accesses to memory that processes share in the order of the program.

An x86 processor shows its writes to other cores in order, and reads in order. ARM does neither, and
a system call in between does not change that. This matters wherever one number says that other
memory is up to date. A number that stands alone, such as a count of connections, needs no order.

The C code uses atomic loads instead. Must not know what the numbers mean.
"""

import os
from threading import Lock
from typing import Final, Protocol

KEEPS_ORDER: Final = os.uname().machine in ("x86_64", "i686")
"""Whether this processor needs no barrier between two reads, nor between two writes."""


class Numbers(Protocol):
    """The part of `memoryview` that reads and writes one number."""

    def __getitem__(self, index: int, /) -> int: ...

    def __setitem__(self, index: int, number: int, /) -> None: ...


def ordered(view: memoryview) -> Numbers:
    """Wrap `view` so that the CPU keeps reads in order with reads, and writes with writes."""
    return view if KEEPS_ORDER else _Fenced(view)


def fence() -> None:
    """Make all earlier accesses to memory take effect before all later ones.

    Python has no barrier, but its locks are made of them: nothing earlier passes a release, nothing
    later passes an acquire, and ARMv8 keeps an acquire behind a release. Merely holding a lock
    would not do, because accesses from both sides may move into the locked section.
    """
    lock = Lock()
    lock.acquire()
    lock.release()
    lock.acquire()


class _Fenced:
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
