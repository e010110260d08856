"""Continues the tunnels that releases up to 0.5.0 had in their kernel relay.

That relay put the sockets of a tunnel into a BPF sockmap. Before an upgrade, the old process makes
its BPF program pass all bytes to user space, and sends the descriptors of its maps. A socket that
left the sockmap would lose its unread bytes, so this process keeps the maps open until their last
tunnel has ended, and sends them on in the next upgrade. None of this needs bpf(2) or a capability.
"""

import mmap
import os
import struct
import weakref
from collections.abc import Mapping, MutableMapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from io import FileIO
from itertools import islice
from typing import Final, Self

import structlog

from meshlb.errors import HandOverError
from meshlb.net.fd_passing import FdMessage
from meshlb.net.reactor import Reactor
from meshlb.tunnel.tunnel import SockmapSlot, TunnelEnd, TunnelState

log = structlog.get_logger()

_COUNTER_ROW: Final = struct.Struct("=8xQ32x")
"""The BPF program's counters for one socket; only the bytes passed to user space are read."""


def name_to_send(name: str) -> str:
    """Return the name under which this process sends a sockmap.

    Releases up to 0.5.0 lose track of a sockmap that several workers send under one name.
    """
    return f"{name}@{os.getpid()}"


def original_name(sent: str) -> str:
    """Undo `name_to_send`, so that this process holds each sockmap only once."""
    return sent.partition("@")[0]


class Sockmap:
    """The BPF maps of one kernel relay; they are closed when this object is garbage-collected.

    Attributes:
        pairs_max: how many tunnels, each a pair of sockets, the maps can hold.
        files: the descriptors of the maps; the second one has the counters.
        has_tunnels: whether this process has adopted one of their tunnels.
    """

    def __init__(self, pairs_max: int, files: Sequence[FileIO]) -> None:
        """Take ownership of `files`; raise `OSError` if the counters cannot be mapped."""
        self.pairs_max = pairs_max
        self.files = files
        self.has_tunnels = False
        with ExitStack() as opened:
            for file in files:
                opened.enter_context(file)
            rows = mmap.mmap(
                files[1].fileno(), 2 * pairs_max * _COUNTER_ROW.size, prot=mmap.PROT_READ
            )
            self._counter_rows = opened.enter_context(rows)
            weakref.finalize(self, opened.pop_all().close)

    def passed_bytes(self, slot: int) -> int:
        """Return how many bytes the BPF program has passed to user space for socket `slot`."""
        passed: int = _COUNTER_ROW.unpack_from(self._counter_rows, slot * _COUNTER_ROW.size)[0]
        return passed


class SockmapEnd(TunnelEnd):
    """A tunnel end whose socket is in a sockmap, where received bytes wait in a separate queue."""

    __slots__ = ("_read_bytes", "_slot", "_sockmap")

    _read_bytes: int
    """How many of the bytes passed to user space this process and earlier ones have read."""
    _slot: SockmapSlot
    _sockmap: Sockmap

    @classmethod
    def inherited(cls, reactor: Reactor, state: TunnelState, sockmap: Sockmap) -> Self:
        """Return an end that another process has sent, and whose socket is in `sockmap`."""
        assert state.slot is not None
        if not sockmap.has_tunnels:
            sockmap.has_tunnels = True
            log.warning(
                "tunnels from the old process's kernel relay can repeat bytes; reconnect them"
            )
        end = cls.adopted(reactor, state)
        end._sockmap = sockmap
        end._slot = state.slot
        end._read_bytes = state.slot.read_bytes
        return end

    def handover_state(self) -> TunnelState:
        """Return everything that another process needs to continue with this end and its slot."""
        slot = self._slot._replace(read_bytes=self._read_bytes)
        return replace(super().handover_state(), slot=slot)

    @property
    def may_hibernate(self) -> bool:
        """False, as a hibernating tunnel keeps only descriptors, and would lose the sockmap."""
        return False

    @property
    def may_splice(self) -> bool:
        """False, because splice(2) does not see the sockmap's separate queue."""
        return False

    @property
    def is_receive_queue_empty(self) -> bool:
        """Whether no bytes wait to be read in either queue."""
        return super().is_receive_queue_empty and self._is_all_read

    @property
    def _is_all_read(self) -> bool:
        return self._read_bytes >= self._sockmap.passed_bytes(self._slot.number)

    def _forward(self, chunk: bytes) -> None:
        self._read_bytes += len(chunk)
        super()._forward(chunk)

    def _on_eof(self) -> None:
        if self._is_all_read:
            super()._on_eof()
        else:
            # The kernel may report the FIN before the last bytes, and raises no event for those.
            # So stop reading, and let `check_deadline` try again.
            self.watch_reading(False)
            self.schedule_check(self._reactor.now)

    def check_deadline(self, now: float) -> None:
        """Resume reading after a FIN that came too early, if the other end can take bytes."""
        if self.closed or self.at_eof:
            return
        if not (self.peer.backlog or self.peer.is_broken):
            self.watch_reading(True)

    def attach(self) -> None:
        """Undo `detach`, and schedule `check_deadline`, which may have been skipped meanwhile."""
        super().attach()
        self.schedule_check(self._reactor.now)


def packed_sockmaps(sockmaps: Mapping[str, Sockmap]) -> FdMessage:
    """Return the message `keep`, which passes on the sockmaps of the kernel relay.

    `is_shared` stops releases up to 0.5.0 from redirecting through them.
    """
    payload = [
        {
            "name": name_to_send(name),
            "pairs_max": sockmap.pairs_max,
            "is_shared": True,
            "files": len(sockmap.files),
        }
        for name, sockmap in sockmaps.items()
    ]
    return FdMessage(
        "keep", payload, [], [file for sockmap in sockmaps.values() for file in sockmap.files]
    )


def packed_slot(slot: SockmapSlot | None) -> SockmapSlot | None:
    """Return a socket's position in a sockmap, with the map's name as it is sent; or None."""
    return slot and slot._replace(sockmap=name_to_send(slot.sockmap))


def adopt_sockmaps(message: FdMessage, held: MutableMapping[str, Sockmap]) -> list[Sockmap]:
    """Add the sockmaps of the message `keep` to `held`, and return them.

    The caller has to hold on to them until their tunnels have arrived.
    """
    remaining_files = iter(message.files)
    adopted = []
    try:
        for state in message.payload:
            sockmap = Sockmap(state["pairs_max"], list(islice(remaining_files, state["files"])))
            # Several workers may each send the same one.
            adopted.append(held.setdefault(original_name(state["name"]), sockmap))
    except OSError as error:
        for file in remaining_files:
            file.close()
        raise HandOverError(f"cannot take over a sockmap: {error.strerror}") from error
    return adopted
