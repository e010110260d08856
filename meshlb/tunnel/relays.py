"""Holds the kernel relays of one process: its own, and those inherited from earlier processes.

Owns which relay a tunnel belongs to. New tunnels go to the process's own relay, if there is one. A
socket cannot change from one relay to another, so a tunnel that arrived in an upgrade stays in its
relay, and an inherited relay is kept until its last tunnel has ended. `kernel_relay` defines what a
relay does.
"""

import os
import socket
from collections.abc import Sequence
from io import FileIO

import trio

from meshlb.net.bpf.calls import BpfError
from meshlb.net.bpf.relay_program import RelayProgram
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import is_unix
from meshlb.net.stream import ReactorStream
from meshlb.records import dataclass
from meshlb.tunnel.kernel_relay import KernelRelay
from meshlb.tunnel.tunnel import TunnelEnd, TunnelState

Pair = tuple[TunnelEnd, TunnelEnd]


@dataclass(frozen=True, slots=True)
class RelayState:
    """A relay as it is sent to another process, which then owns `files`."""

    name: str
    pairs_max: int
    is_shared: bool
    """Whether several processes share its tunnels; then none of them may read its notices."""
    files: Sequence[FileIO]


class KernelRelays:
    """All relays of a process; `close` releases them.

    Attributes:
        own: the relay for new tunnels; None: those stay in user space.
    """

    def __init__(self, reactor: Reactor) -> None:
        self.own: KernelRelay | None = None
        self._reactor = reactor
        self._adopted: dict[str, KernelRelay] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self) -> None:
        """Run all relays until cancelled."""
        async with trio.open_nursery() as self._nursery:
            if self.own is not None:
                self._nursery.start_soon(self.own.run)
            await trio.sleep_forever()

    def pair(self, downstream: ReactorStream, upstream: ReactorStream) -> Pair:
        """Return ends for a new tunnel of two streams, which must not be used afterwards."""
        pair = self.own.pair(downstream, upstream) if self.own is not None else None
        return pair or (
            TunnelEnd.of(self._reactor, downstream),
            TunnelEnd.of(self._reactor, upstream),
        )

    def resumed(self, downstream: TunnelState, upstream: TunnelState) -> Pair:
        """Return ends for a tunnel that another process has sent, or the C code."""
        names = {end.slot.relay for end in (downstream, upstream) if end.slot}
        relay = self._adopted[names.pop()] if names else self.own
        is_plain = type(downstream.sock) is type(upstream.sock) is socket.socket
        if relay is not None and is_plain and not is_unix(upstream.sock):
            return relay.adopt(downstream, upstream)
        return (
            TunnelEnd.adopted(self._reactor, downstream),
            TunnelEnd.adopted(self._reactor, upstream),
        )

    def adopt(self, state: RelayState) -> None:
        """Continue with a relay that another process has given up.

        Raises:
            BpfError: the relay cannot be used here.
        """
        assert self._nursery is not None, "`run` comes first"
        program = RelayProgram.adopted(state.pairs_max, _own(state.files))
        relay = self._adopted[state.name] = KernelRelay(self._reactor, program, name=state.name)
        if state.is_shared or self.own is None:
            relay.pause(for_good=True)
        self._nursery.start_soon(relay.run)

    def pause(self, *, heirs: int = 0) -> list[RelayState]:
        """Pass all bytes to user space.

        Return their states, for `heirs` other processes.
        """
        for relay in self._all():
            relay.pause()
        return [
            RelayState(
                relay.name,
                relay.program.pairs_max,
                heirs > 1 or relay.is_paused_for_good,
                [FileIO(fd, closefd=False) for fd in relay.program.shared_fds],
            )
            for relay in self._all()
        ]

    def resume(self) -> None:
        """Let the kernel carry bytes again, because no other process has taken the tunnels."""
        for relay in self._all():
            relay.resume()

    def drop_empty(self) -> None:
        """Release the inherited relays that have no tunnels left."""
        for name, relay in list(self._adopted.items()):
            if not relay.tunnels:
                del self._adopted[name]
                relay.close()

    def close(self) -> None:
        """Release all relays; their tunnels must have ended."""
        for relay in self._all():
            relay.close()
        self._adopted.clear()

    def _all(self) -> list[KernelRelay]:
        return [*([self.own] if self.own is not None else []), *self._adopted.values()]


def _own(files: Sequence[FileIO]) -> list[int]:
    """Duplicate the descriptors of `files`, and close `files`.

    Fail unless all can be duplicated.
    """
    fds: list[int] = []
    try:
        for file in files:
            fds.append(os.dup(file.fileno()))
    except OSError as error:
        for fd in fds:
            os.close(fd)
        raise BpfError(f"cannot take a relay over: {error.strerror}") from error
    finally:
        for file in files:
            file.close()
    return fds
