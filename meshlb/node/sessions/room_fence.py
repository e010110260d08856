"""Stops a node without the majority from serving rooms that the majority may move.

Suppose one link fails, and leaves lb-3 with the server s2, and lb-1 and lb-2 with s1. The majority
moves the rooms of s2 to s1, after `STALL_S_MAX`. If lb-3 went on serving them at s2, each would be
edited at two servers.

lb-3 cannot see what the majority does. But it has lost s1 in the same moment, so it *fences* itself
within seconds: it closes the connections of all rooms, and refuses their clients. If it still
reaches every backend, the fault is only between nodes, and nobody has a reason to move a room.

Of two nodes, the one with the casting vote goes on. So does the other if the network proves the
first one's machine to be off. If that network is cut in two, only one half has the gateway, whose
answer is that proof. So the node with the vote gives way if it has lost the gateway too.

Spec: protocol/spec/pins.md, F16 and F17.
"""

import math
import time
from collections.abc import Callable, Collection, Iterator
from typing import Final

import structlog
import trio

from meshlb.cluster.addresses.silent_machine import MachineProbe, probe_machine
from meshlb.cluster.asking import unreachable_nodes
from meshlb.cluster.mesh import Mesh
from meshlb.config.schema import ClusterSettings
from meshlb.core.addresses.network_vote import TWO_VOTERS
from meshlb.errors import UpstreamError
from meshlb.model import Address, BackendState, NodeName, UnixAddress
from meshlb.net import own_time
from meshlb.net.sockets.connecting import connect_unseen, describe_address
from meshlb.node.backends.peer_health import refuses_connections
from meshlb.node.serving import Serving
from meshlb.outcomes import Reason
from meshlb.upstream.backend import Backend

REVIEW_EVERY_S: Final = 1.0

CONNECT_S_MAX: Final = 3.5
"""How long a backend's machine may take to answer. The kernel sends its SYN three times or more."""

CONNECTS_MAX: Final = 64
"""How many backends are tried at a time."""

NOTICE_S_MAX: Final = 10.0
"""How long a node may take to notice a cut. A backend that was down earlier says nothing of it."""

COMPARISON_S_MAX: Final = 10.0
"""How long a node that is back in the majority waits for the pins of every other member."""

GATEWAY_PROBE_EVERY_S: Final = 60.0
"""How often one of two nodes finds out whether its gateway answers probes in normal times."""

log = structlog.get_logger()


class RoomFence:
    """Decides whether this node may serve rooms, and open or move them."""

    def __init__(
        self,
        mesh: Mesh,
        serving: Serving,
        cluster: ClusterSettings | None,
        casting_voter: Callable[[], NodeName | None],
        down_before_cut: Collection[str],
    ) -> None:
        """Store the dependencies; the caller has to start `run`.

        `casting_voter` returns the one of two voters that goes on alone, if there is one.
        `down_before_cut` comes from before an upgrade. After a start every backend counts at first.
        """
        self._mesh = mesh
        self._serving = serving
        self._mode = "available" if cluster is None else cluster.mode
        self._casting_voter = casting_voter
        self._down_before_cut = down_before_cut
        self._has_had_majority = False
        """Whether this node has been in the majority since `_down_before_cut` was set."""
        self._member_addresses = mesh.saved_member_addresses()
        """The last known addresses of the other voters and members."""
        self._does_gateway_answer: bool | None = None
        """Whether the gateway has answered the last probe in which the other voter did, if any."""
        self._is_known_alone = False
        """Whether the last review has found that the missing members serve no rooms."""
        self._view_changed = trio.Event()
        mesh.watch_view(self._on_view_changed)

    def _on_view_changed(self) -> None:
        self._view_changed.set()
        voters = self._mesh.membership.voters
        self._member_addresses = {
            name: address
            for name, address in self._member_addresses.items()
            if name in voters or not voters
        } | {member.name: member.address for member in self._mesh.members()[1:]}

    def is_losing_tie(self) -> bool:
        """Return whether members out of reach have a majority too, and have won the tie-break."""
        losers = self._mesh.membership.ties.tie.losers
        return self._mode != "available" and self._mesh.name in losers

    def has_last_word(self) -> bool:
        """Return whether this node is the only one of two that may move rooms."""
        is_pair = self._mode == "safe" and len(self._mesh.membership.voters) == TWO_VOTERS
        return is_pair and (self._is_known_alone or self._casting_voter() == self._mesh.name)

    @property
    def indispensable_node(self) -> str:
        """The one of two nodes without which the other may refuse rooms; empty if there is none."""
        voter = self._casting_voter()
        has_rooms = voter and any(pool.has_rooms for pool in self._serving.plane.pools.values())
        return voter if voter and has_rooms else ""

    def _others_may_move_rooms(self) -> bool:
        """Return whether members that this node cannot reach may be moving rooms."""
        mesh = self._mesh
        if self.is_losing_tie() or mesh.membership.me.stands_aside:
            return True
        if self._mode == "available" or mesh.is_quorate:
            return False
        if self._mode == "strict" and len(mesh.membership.voters) == TWO_VOTERS:
            return False  # Neither of the two moves a pin alone.
        return bool(unreachable_nodes(mesh))

    def down_before_cut(self) -> Collection[str]:
        """Return the backends' addresses that say nothing of the present cut, or of one now."""
        if not self._has_had_majority:
            return self._down_before_cut
        cut_at = time.monotonic() - NOTICE_S_MAX
        return {
            describe_address(server.address)
            for server in self._room_servers()
            if not server.healthy and server.state_since < cut_at
        }

    async def run(self) -> None:
        """Raise and lift the fence until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_gateway)
            await self._watch_members()

    async def _watch_gateway(self) -> None:
        """Note whether the gateway answers, since the silence of one that never does is no sign."""
        while self._mode == "safe":
            if self._mesh.is_quorate and self.indispensable_node:
                probe = await self._probe_partner()
                if not probe.is_silent:
                    self._does_gateway_answer = probe.hears_gateway
                await trio.sleep(GATEWAY_PROBE_EVERY_S)
            else:
                with trio.move_on_after(GATEWAY_PROBE_EVERY_S):
                    await self._view_changed.wait()
                await trio.sleep(REVIEW_EVERY_S)  # The casting vote follows the view.

    async def _watch_members(self) -> None:
        while True:
            while self._others_may_move_rooms():
                await self._review()
                await trio.sleep(REVIEW_EVERY_S)
            self._is_known_alone = False
            if self._serving.plane.are_rooms_fenced:
                await self._wait_for_pins()
                if not self._others_may_move_rooms():
                    self._lift()

            while not self._others_may_move_rooms():
                self._has_had_majority |= self._mesh.is_quorate
                self._view_changed = trio.Event()
                # Without the majority, more than the view matters: a process may have started.
                with trio.move_on_after(math.inf if self._mesh.is_quorate else REVIEW_EVERY_S):
                    await self._view_changed.wait()
            self._down_before_cut = self.down_before_cut()
            self._has_had_majority = False

    async def _review(self) -> None:
        """Raise or lift the fence while other members are out of reach.

        A backend that answers again lifts no fence, because its rooms may have moved meanwhile.
        """
        if self._serving.plane.are_rooms_fenced:
            if await self._are_others_gone():
                self._lift()
            return
        servers = {
            server.address
            for server in self._room_servers()
            if describe_address(server.address) not in self._down_before_cut
        }
        lost = await _first_unreachable(servers)
        if lost is None or await self._has_deciding_vote():
            return
        self._is_known_alone = await self._are_others_gone()
        # The others may have returned meanwhile.
        if not self._is_known_alone and self._others_may_move_rooms():
            log.error("refusing rooms without the majority", unreachable_backend=str(lost))
            self._serving.fence_rooms(is_fenced=True)

    def _lift(self) -> None:
        log.info("serving rooms again")
        self._serving.fence_rooms(is_fenced=False)

    async def _has_deciding_vote(self) -> bool:
        """Return whether this node has the casting vote, and its partner cannot have a proof."""
        if self._casting_voter() != self._mesh.name:
            return False
        probe = await self._probe_partner()
        should_hear_gateway = self._does_gateway_answer
        if should_hear_gateway is None:  # This process has started during the cut.
            should_hear_gateway = probe.has_gateway
        return not (should_hear_gateway and probe.is_silent and not probe.hears_gateway)

    async def _are_others_gone(self) -> bool:
        """Return whether the missing members' processes have ended, or their machine is off."""
        mesh = self._mesh
        if mesh.is_quorate or mesh.membership.me.stands_aside:
            return False  # The winners of the tie are alive.
        probe = await self._probe_partner()
        if probe.is_silent and probe.is_proven:
            return True
        for name in unreachable_nodes(mesh):
            address = self._member_addresses.get(name)
            if address is None or not await refuses_connections(address):
                return False
        return True

    async def _probe_partner(self) -> MachineProbe:
        """Probe for the machine of the other one of two voters; without one, nothing is shown."""
        partners = [*self._mesh.membership.voters - {self._mesh.name}]
        address = self._member_addresses.get(partners[0]) if len(partners) == 1 else None
        return MachineProbe() if address is None else await probe_machine(address.host)

    async def _wait_for_pins(self) -> None:
        """Wait until this node knows where the others have moved rooms."""
        with trio.move_on_after(COMPARISON_S_MAX):
            while True:
                await trio.sleep(REVIEW_EVERY_S / 10)
                if not self._mesh.pins.claims.missing_markers:
                    return

    def _room_servers(self) -> Iterator[Backend]:
        """Yield each backend that can have rooms, or its endpoints if it has a host name."""
        for pool in self._serving.plane.pools.values():
            for backend in pool.backends.values() if pool.has_rooms else ():
                # No cut lies between this node and a Unix socket.
                is_remote = not isinstance(backend.address, UnixAddress)
                if is_remote and backend.admin_state is not BackendState.MAINTENANCE:
                    yield from backend.endpoints or (backend,)


async def _first_unreachable(addresses: set[Address]) -> Address | None:
    """Return an address whose machine neither accepts nor refuses a connection, or None."""
    lost: list[Address] = []

    async def connect_to_each() -> None:
        while addresses and not lost:
            address = addresses.pop()
            if not await _answers(address):
                lost.append(address)

    async with trio.open_nursery() as nursery:
        for _ in range(min(len(addresses), CONNECTS_MAX)):
            nursery.start_soon(connect_to_each)
    return lost[0] if lost else None


async def _answers(address: Address) -> bool:
    with own_time.move_on_after(CONNECT_S_MAX):
        try:
            if (sock := await connect_unseen(address)) is not None:
                sock.close()
        except UpstreamError as error:
            return error.outcome is Reason.CONNECT_REFUSED
        return True
    return False
