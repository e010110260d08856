"""Holds floating (virtual) IP addresses: exchanges leases, and configures the interfaces.

A member keeps an address on its interface while a majority of the voters renew its lease. If one of
only two voters is silent, the other probes the local network instead (`neighbour_probes`). Every
member answers as a voter, even if its configuration names no addresses yet. An address that moves
without a failure is released once its clients have gone or are cut. If a lease lapses, the
address may come straight back, so its connections are closed only once another member has it.
`meshlb.core.addresses` decides which member holds which address, also at a site that is cut off.
No member holds or removes a listed address that a machine needs (`permanent_addresses`).

In each *step*, a member broadcasts a `LeaseRequest`. The keys of `Holder.history`
are the addresses that it holds now. Connections are *stranded* if another member has their address.
In an upgrade, the old process first renews more often, and then *rests*: it stops
renewing, and leaves the addresses on the interfaces. The new process *inherits* them.

Spec: protocol/spec/addresses.md.
"""

import contextlib
import math
import random
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import structlog
import trio

from meshlb.cluster.addresses.neighbour_probes import NeighbourProbes, ProbeReply, TakeoverWarnings
from meshlb.cluster.addresses.permanent_addresses import PermanentAddresses
from meshlb.cluster.addresses.site_reports import SiteReports
from meshlb.cluster.mesh import Mesh
from meshlb.config.values.kinds import IpInterface
from meshlb.core.addresses.holder import KERNEL_S, SEEK_S, VALID_S, Acquired, Holder, Holding, Step
from meshlb.core.addresses.leases import LEASE_S, AddressLeases, LeaseRequest, read_snapshot
from meshlb.core.addresses.network_vote import VOTERS
from meshlb.core.consensus.value import VotersList
from meshlb.core.fitness.checks import Duty
from meshlb.core.majorities import majority_of
from meshlb.model import MemberState, NodeName
from meshlb.net.addresses.interfaces import (
    InterfaceAddress,
    InterfaceError,
    Interfaces,
    interfaces_for,
    networks_of,
    removal,
)
from meshlb.net.addresses.neighbours import Neighbours
from meshlb.net.containment import Contained, keep_running, run_once
from meshlb.net.crash_cleanup import CrashCleanup
from meshlb.net.sockets.tcp import family_of
from meshlb.store.handoff_file import HandoffFile
from meshlb.wire.topics import Topic

LEASES_FILE: Final = "address-leases"


class LeaseReply(NamedTuple):
    """The answer of a voter to a lease request."""

    number: int
    """The number of the request."""
    addresses: tuple[str, ...]


ADDRESSES: Final = Topic("addresses", LeaseRequest, in_lockdown=True)
LEASED: Final = Topic("addresses-leased", LeaseReply, in_lockdown=True)
TAKEN: Final = Topic("addresses-taken", dict[str, tuple[float, str]], in_lockdown=True)
"""Maps each address that the sender holds to (seconds since it took the address, reason)."""

HISTORY_EVERY_S: Final = 10.0
"""How often a member repeats since when it has held its addresses, as other members may have
started meanwhile. Changes are sent at once."""

LOOK_AROUND_EVERY_S: Final = 10.0
"""How often this member records which machines answer on the network while the other one of two
voters is reachable."""

READY_POLL_S: Final = 0.02

UPGRADE_S_MAX: Final = 5.0
"""How long the new process of an upgrade keeps the addresses although it does not serve yet, while
new clients wait. It may look for an absent member for 3.5 s. After this time the addresses move."""

INTERFACES_POLL_S: Final = 2.0
"""How often this member checks the networks of its interfaces."""

REFUSED_S: Final = 10.0
"""How long this member leaves its addresses to others after the kernel has refused one: the
interface may be down."""

ANNOUNCED_AFTER_S: Final = (0.0, 0.2, 1.0, 3.0, 8.0, 20.0)
"""When an address is announced after this member has taken it: announcements get lost, and switches
learn late."""

ALONE_ANNOUNCED_S: Final = 1.0
"""How often the series of announcements restarts while the other one of two voters is silent."""

NAMED_MAX: Final = 1_024
"""The number of addresses in one request; a longer one is malformed."""

_PART: Final = "floating addresses"

_AWAY: Final = "this node is drained or leaving"

_draw = partial(random.SystemRandom().randint, 0)

_log = structlog.get_logger("meshlb.addresses")


class AddressClients(Protocol):
    """The clients of this node, as far as they matter to a move of their address."""

    @property
    def are_changing_process(self) -> bool:
        """Whether an upgrade is moving connections, so that some might not be found."""

    async def least_used(self, hosts: Sequence[str]) -> str:
        """Return the address whose move would cut the fewest clients."""

    async def wait_for_long_requests(self, hosts: Collection[str]) -> None:
        """Wait a limited time for long requests at `hosts`; clients notice nothing of it."""

    def drained(self, hosts: Collection[str]) -> AbstractAsyncContextManager[None]:
        """Like `newcomers_waiting`, but first give the clients a few seconds to leave."""

    def newcomers_waiting(self, hosts: Collection[str]) -> AbstractContextManager[None]:
        """Return a context in which new connections to `hosts` wait."""

    async def cut(self, hosts: Collection[str]) -> None:
        """End the connections to `hosts`, and wait briefly until their clients know that."""

    async def close_stranded(self, hosts: Collection[str]) -> None:
        """Close the connections and flows at addresses that another member has taken."""


class AddressCleanup:
    """The clean-up of addresses if this process is killed, and the leases for the next one.

    Attributes:
        found: the leases that the previous process left; empty if that is not known.
    """

    def __init__(self, mesh: Mesh, folder: Path) -> None:
        """Take the leases from `folder`; no clean-up is prepared yet."""
        self._mesh = mesh
        self._file = HandoffFile(folder / LEASES_FILE)
        self.found = self._file.found
        self._last_will = CrashCleanup(self._file.fd)
        self._is_told = False

    def write(
        self, held: Sequence[tuple[IpInterface, int]], farewell: LeaseRequest, left: bytes
    ) -> None:
        """Prepare the clean-up for the case that this process is killed.

        The clean-up removes each (address, interface index) in `held`, and only then sends
        `farewell` to all members. The next process finds `left`, a snapshot of the granted leases.
        """
        others = [member.address for member in self._mesh.members()[1:]]
        members = [(int(family_of(place.host)), (place.host, place.port)) for place in others]
        removals = [removal(address, index) for address, index in held]
        try:
            self._last_will.write(removals, self._mesh.sealed(ADDRESSES, farewell), members, left)
        except OSError as error:
            if not self._is_told:
                self._is_told = True
                _log.warning(
                    "cannot set up crash clean-up: floating addresses will move more slowly if"
                    " this node is killed",
                    reason=str(error),
                )

    def revoke(self) -> None:
        """Cancel the clean-up."""
        self._last_will.revoke()

    def leave(self, left: bytes) -> None:
        """Save the snapshot of granted leases for the next process, as this one ends normally."""
        self._file.leave(left)


class FloatingAddresses:
    """The floating addresses, from the point of view of one member.

    Attributes:
        taken: how often this member has taken over an address.
        networks: this machine's own address on each network that has floating ones.
        on_taken: called with each address that this member takes over.
    """

    on_taken: Callable[[str], None] = staticmethod(lambda address: None)

    def __init__(
        self,
        mesh: Mesh,
        addresses: Sequence[IpInterface],
        *,
        netns: int,
        interfaces: Interfaces,
        neighbours: Neighbours,
        lacks: str,
        voters: Callable[[], VotersList],
        may_serve: Callable[[], bool],
        clients: AddressClients,
        will: AddressCleanup,
        sites: SiteReports,
        permanent: PermanentAddresses,
    ) -> None:
        """Answer the requests of others from now on; `run` starts to send its own.

        Args:
            addresses: the floating addresses in the configuration.
            netns: identifies this kernel and network namespace; see `core.addresses.leases`.
            neighbours: sends ARP and NDP packets on these interfaces.
            lacks: why this process may not hold addresses; empty if it may.
            voters: returns the voters, as far as this member knows.
            may_serve: returns whether this node serves clients that connect to it.
            will: removes the addresses if this process is killed.
            sites: knows which members are on the network of each address.
            permanent: knows which of the addresses belong to a machine, and must not move.
        """
        self._mesh = mesh
        self._interfaces = interfaces
        self._sites = sites
        self._neighbours = neighbours
        self._warnings = TakeoverWarnings()
        self._probes = NeighbourProbes(interfaces, neighbours, [str(each.ip) for each in addresses])
        self._looked_around_at = -LOOK_AROUND_EVERY_S
        self._others = tuple[str, ...]()
        self.lacks = lacks
        self._voters = voters
        self._may_serve = may_serve
        self._clients = clients
        self._will = will
        self._permanent = permanent
        self.addresses = {str(address.ip): address for address in addresses}
        self._ahead_s = time.monotonic() - trio.current_time()
        self._lender = AddressLeases(netns, read_snapshot(will.found), now=self._now())
        self._request: LeaseRequest | None = None
        """The latest request of this member; None while no clean-up is prepared."""
        self._interface_indices: dict[str, int] = {}
        """Maps each floating address to the index of the interface in whose network it lies."""
        self._interfaces_at = -INTERFACES_POLL_S
        self._saved_grants = self._lender.granted
        self._fails_since = math.inf
        self._refusal, self._refused_until = "", 0.0
        """The kernel's latest error when interfaces were read or changed."""
        self._given = self._find_interfaces(self._now())
        """The interface that has each address now, as far as this process knows."""
        self._holder = Holder(mesh.name, netns, _draw, present=self._given, now=self._now())
        self._told = dict[str, Acquired]()
        self._told_at = 0.0
        self._announcing: dict[str, tuple[float, int]] = {}
        """When each address was taken, and how often it has been announced."""
        self.taken = 0
        self._is_resting = False
        self._is_away = False
        self._released: dict[str, str] = {}
        """Why this member last released each address, if that was its own decision."""
        self._used = set[str]()
        """The addresses at which this node may have connections."""
        self._prepare_moves()
        self._join(mesh)

    def _prepare_moves(self) -> None:
        """Create the state for addresses that pass to another member or process."""
        self._moving = trio.Lock()
        self._due: tuple[str, ...] = ()
        """The addresses that another member should have, as of the last step."""
        self._long_wait = trio.CancelScope()
        """The scope in which a move waits for long requests."""
        self._is_free = trio.Event()
        """Set when a step is due early, for instance as another member has released an address."""
        self._inherited = frozenset[str]()
        """The addresses of the previous process, until this one serves."""
        self._is_handing_over = False
        """Whether the next process is about to take over; see `prepare_rest`."""

    def _join(self, mesh: Mesh) -> None:
        mesh.broadcasts.handle(ADDRESSES, self.receive_request)
        mesh.broadcasts.handle(LEASED, self.receive_answer)
        mesh.broadcasts.handle(TAKEN, self._receive_history)
        mesh.best_effort.watch(opened=self._ask_new_peer)
        mesh.fitness.offer(Duty.ADDRESS, lambda: bool(self._able(may_serve=self._may_serve())))

    def _now(self) -> float:
        """Return the time of this machine's clock, as trio's differs between processes."""
        return trio.current_time() + self._ahead_s

    # State for operators -----------------------------------------------------------------

    def holders(self) -> dict[str, NodeName | None]:
        """Return the holder of each configured address, as far as this member knows."""
        return {a: None if held is None else held.name for a, held in self.holdings().items()}

    def holdings(self) -> dict[str, Holding | None]:
        """Return the holder of each configured address, and since when and why it holds it."""
        known = self._holder.holders(self._now())
        owners = self.permanent_at()
        return {a: None if a in owners else known.get(a) for a in self.addresses}

    def permanent_at(self) -> dict[str, NodeName]:
        """Map each address that must not move to the member whose machine has it permanently."""
        return self._permanent.owners()

    def able(self, address: str) -> list[NodeName]:
        """Return the other members that could hold an address."""
        return self._holder.able(address, self._now())

    def held_for_s(self) -> dict[str, float]:
        """Return for how long each address has had its present holder; 0 if it has none."""
        now = self._now()
        return {a: 0.0 if h is None else now - h.since for a, h in self.holdings().items()}

    def why_not(self, address: str) -> str:
        """Return why this member cannot hold an address; empty if it can."""
        if owner := self.permanent_at().get(address):
            return f"{address} is the permanent address of {owner}"
        if self.lacks:
            return self.lacks
        if self._now() < self._refused_until:
            return self._refusal
        if address not in self._interface_indices:
            return f"no interface of this machine has a network with {address}"
        has_holder = address in self._holder.holders(self._now())
        return "" if has_holder else self._warnings.reasons.get(address, "")

    def holds_in_minority(self) -> bool:
        """Return whether this member may hold an address although it is not in the majority."""
        site = self._sites.site
        # The site may stand in for the majority, and has a local address without any rival.
        is_on_its_own = site.may_keep and frozenset() in site.rivals.values()
        return self._may_serve() and (is_on_its_own or self._mesh.membership.has_majority)

    def is_held_unheard(self, address: str) -> bool:
        """Return whether the address must be held by a live member whose requests do not arrive.

        That follows if this member could hold it and reaches a majority, yet gets no lease. It is
        also assumed if only such members are on the address's network.
        """
        if address in self.permanent_at():
            return False
        alive = [m for m in self._mesh.members()[1:] if m.state is MemberState.ALIVE]
        unheard = self._holder.unheard((m.name for m in alive if not m.is_witness), self._now())
        on_its_network = self._sites.sites.near(address).intersection(m.name for m in alive)
        if on_its_network and on_its_network <= unheard and address not in self._interface_indices:
            return True
        heard = {self._mesh.name, *(m.name for m in alive)} - unheard
        voters = self._voters()
        votes = len(heard & {*voters.names})
        reaches_majority = voters.may_lease and votes >= majority_of(len(voters.names))
        return (
            bool(unheard)
            and reaches_majority
            and address in self._able(may_serve=self._may_serve())
        )

    def others_at(self, own: InterfaceAddress, *, only_gateway: bool = False) -> list[str]:
        """Return the gateways in the network of `own`; without any, the neighbours seen there."""
        index = own.interface
        network = own.address.network
        with contextlib.suppress(OSError):
            heard = *self._neighbours.heard(index), *self._interfaces.neighbours(index)
            for ips in (self._interfaces.gateways(index), () if only_gateway else heard):
                others = (ip for ip in ips if ip not in (*self.addresses, str(own.address.ip)))
                if found := [ip for ip in others if ip_address(ip) in network]:
                    return found
        return []

    def kept(self) -> dict[str, tuple[float, str]]:
        """Return since when and why this member holds each address, for its next process."""
        return {**self._holder.history}

    def used(self) -> list[str]:
        """Return the addresses at which this node may have connections, held or not."""
        return sorted(self._used)

    def recall(
        self,
        kept: Mapping[str, tuple[float, str]],
        used: Iterable[str] = (),
        *,
        is_away: bool = False,
    ) -> None:
        """Restore the values that `kept`, `used` and `is_away` had in the previous process."""
        self._is_away = is_away
        self._used.update(kept, used)
        self._inherited = frozenset(kept)
        self._holder.recall({address: Acquired(*taken) for address, taken in kept.items()})

    def _announce_history(self) -> None:
        """Send since when and why this member holds its addresses, if others may not know."""
        now = self._now()
        history = dict(self._holder.history)
        if history != self._told or (history and now >= self._told_at + HISTORY_EVERY_S):
            self._told = history
            self._told_at = now
            ages = {address: (now - taken.since, taken.why) for address, taken in history.items()}
            self._mesh.best_effort.post(TAKEN, ages)

    def _receive_history(self, sender: NodeName, ages: Mapping[str, tuple[float, str]]) -> None:
        now = self._now()
        history = {address: Acquired(now - age_s, why) for address, (age_s, why) in ages.items()}
        self._holder.history_received(sender, history)

    # Requests and leases -----------------------------------------------------------------

    def receive_request(self, sender: NodeName, request: LeaseRequest) -> None:
        """Handle the request of a member, which reports its addresses and asks for leases."""
        if max(map(len, (request.held, request.sought, request.able))) > NAMED_MAX:
            raise ValueError("the lease request lists too many addresses")
        now = self._now()
        if self._holder.receive(sender, request, now):
            self._is_free.set()
        voters = self._voters()
        is_at_site = self._sites.site.rivals and sender in self._sites.sites.reports
        if self._mesh.name in voters.names or is_at_site:
            leased = self._lease(request, voters, now)
            if leased:
                self._mesh.best_effort.post(LEASED, LeaseReply(request.number, leased), to=sender)

    def _lease(self, request: LeaseRequest, voters: VotersList, now: float) -> tuple[str, ...]:
        """Grant the leases that are possible; save each new one before it is used."""
        if self._mesh.name not in voters.names:  # Only the members of its site count this lease.
            voters = voters._replace(may_lease=True)
        leased = self._lender.answer(request, voters, now)
        if self._lender.granted > self._saved_grants:
            self._prepare_cleanup()
            self._saved_grants = self._lender.granted
        return leased

    def receive_answer(self, voter: NodeName, leased: LeaseReply) -> None:
        """Use the leases that a voter has granted to this member."""
        with Contained(_PART) as renewal:
            if renewed := [*self._holder.answered(voter, *leased, self._now())]:
                for address in renewed:
                    self._renew(address, leased.number)
                self._fails_since = math.inf
        if renewal.has_failed:
            self._fails_since = min(self._fails_since, self._now())
            if self._now() >= self._fails_since + VALID_S:  # Unused leases would keep others out.
                self._refused("an internal error keeps this node from using its leases")

    async def _look_around(self) -> None:
        """Record which neighbours answer while the other one of two voters is still reachable."""
        now = self._now()
        self._looked_around_at = now
        for index in {*self._interface_indices.values()}:
            with contextlib.suppress(OSError, KeyError):  # The interface is being removed.
                await self._probes.look_around(index, self._other_voter(), now)

    def _is_calm(self) -> bool:
        """Return whether `_look_around` is due: the network may vote, and a peer is reachable."""
        now = self._now()
        return (
            now >= self._looked_around_at + LOOK_AROUND_EVERY_S
            and (len(self._voters().names) == VOTERS or bool(self._sites.site.rivals))
            and any(self._holder.able(address, now) for address in self._interface_indices)
        )

    def _other_voter(self) -> tuple[str, ...]:
        """Return the IPs of the other voter or the site's members, and floating IPs not held."""
        names: Collection[NodeName] = self._voters().names
        if local := self._sites.site.rivals:
            names = {name for address in local for name in self._sites.sites.near(address)}
        # A voter that has been gone for long is no longer a member.
        hosts = [str(m.address.host) for m in self._mesh.members()[1:] if m.name in names]
        self._others = tuple(hosts) or self._others
        return *self._others, *(self._interface_indices.keys() - self._holder.history.keys())

    async def _probe(self, addresses: Collection[str], index: int, number: int) -> None:
        """Ask the neighbours on an interface about addresses, as the other voter is silent."""
        try:
            replies = await self._probes.ask(addresses, index, self._other_voter(), self._now())
        except KeyError:
            return  # The interface is gone.
        for address, reply in replies.items():
            if not self._is_resting:
                self._follow(address, reply, number)
        if len(self._voters().names) == VOTERS:  # At a site, a switch may answer for this machine.
            taken = [a for a, reply in replies.items() if reply.other and reply.other.has_it]
            if stranded := self._take_stranded(taken):
                await self._clients.close_stranded(stranded)

    def _follow(self, address: str, reply: ProbeReply, number: int) -> None:
        """Keep, take or release an address, depending on the neighbours' answers."""
        now = self._now()
        other = reply.other
        self._warnings.note(address, reply, now, is_here=address in self._holder.history)
        if other is not None:
            if self._holder.opposed(
                address, number, now, has_it=other.has_it, is_first=other.is_first
            ):
                self._release((address,), self._warnings.reasons[address])
                self._is_free.set()
            else:
                for renewed in self._holder.insists(address, number, now, has_it=other.has_it):
                    self._renew(renewed, number)
                    if other.has_it:
                        # Clients may have learnt the other machine: announce this one again once
                        # that one releases the address.
                        self._announcing[renewed] = now, 0
        elif not reply.error:
            is_proven = not reply.why_unproven
            for renewed in self._holder.silent(address, number, now, is_proven=is_proven):
                self._renew(renewed, number)
            if is_proven:
                self._announce_alone(address, now)

    def _renew(self, address: str, number: int) -> None:
        """Make the interface keep the address for another second."""
        if address not in self._interface_indices:
            return  # The interface is no longer in that network.
        place = self.addresses[address]
        index = self._interface_indices[address]
        try:
            self._given[address] = index
            self._interfaces.add(place, index, valid_s=VALID_S)
            if not self._holder.may_use(number, self._now()):
                self._remove(address)  # This process was suspended meanwhile.
                return
        except InterfaceError as error:
            _log.error(
                "cannot add a floating address to its interface", address=address, reason=str(error)
            )
            self._refused(str(error))
            return
        if address not in self._announcing:
            self.taken += 1
            self._announcing[address] = self._now(), 0
            reason = self._holder.history[address].why
            _log.info("this node acquired a floating address", address=address, reason=reason)
            self._announce_again(self._now(), (address,))
            self.on_taken(address)
            self._remove_copies(address, index)

    def _remove_copies(self, address: str, index: int) -> None:
        """Remove what keepalived or an operator has left of an address that this member holds.

        Such a copy never expires, and would be permanent if the machine lost its own address.
        """
        with contextlib.suppress(InterfaceError, OSError):  # `_remove` tries again.
            if not self._permanent.is_here_now(address):
                self._interfaces.remove_copies(self.addresses[address], index)

    def _remove_lost_copies(self, now: float) -> None:
        """Remove copies that were here at the start, once another member holds their address."""
        for address in self._given.keys() - self._holder.history.keys():
            held = self.holdings()[address]
            # A member that has just started names its own copies as held, without any lease.
            if held is None or now < held.since + LEASE_S:
                continue
            index = self._given.pop(address)
            ip = self.addresses[address].ip
            # A copy on `lo` may serve direct server return. In IPv6, a copy cannot be told from the
            # machine's own address.
            if index != self._interface_indices.get(address) or ip.version == 6:
                continue
            with contextlib.suppress(InterfaceError, OSError):
                copies = [each for each in self._interfaces.addresses() if each.address.ip == ip]
                # Another node on this machine may hold a leased copy.
                is_leased = any(each.is_leased for each in copies)
                if not is_leased and not self._permanent.is_here_now(address):
                    self._interfaces.remove(self.addresses[address], index)

    def _remove(self, address: str) -> None:
        index = self._given.pop(address, None)
        # The machine may have been renumbered since this member took the address.
        if index is not None and not self._permanent.is_here_now(address):
            # If the interface is gone, so is the address.
            with contextlib.suppress(InterfaceError):
                self._interfaces.remove(self.addresses[address], index)

    def _refused(self, reason: str) -> None:
        """Leave all addresses to other members for `REFUSED_S`, and remember why."""
        self._refusal, self._refused_until = reason, self._now() + REFUSED_S

    # Steps -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Request addresses and hold them until cancelled.

        While steps fail, nothing is renewed: the kernel removes each address before its lease ends.
        """
        try:
            if self.addresses:
                async with trio.open_nursery() as nursery:
                    if self._inherited:
                        nursery.start_soon(run_once, _PART, self._wait_for_clients, UPGRADE_S_MAX)
                    else:
                        await run_once(_PART, self._wait_for_clients, KERNEL_S)
                    await keep_running(_PART, self._hold, nursery)
                    nursery.cancel_scope.cancel()
        finally:
            # If this process ends before it has served, the previous one resumes.
            if not self._is_resting and not self._inherited:
                with Contained(_PART):
                    self.give_up()
            self._revoke_cleanup()
            self._neighbours.close()
            self._interfaces.close()

    def close(self) -> None:
        """Stop granting leases, and leave them to the next process of this voter."""
        self._will.leave(self._lender.snapshot(self._now()))

    async def _hold(self, nursery: trio.Nursery) -> None:
        """Run steps, and start the moves and probes that they call for, until `rest`."""
        while not self._is_resting:
            step = self._step(may_serve=self._may_serve())
            if not self._inherited:
                self._start_move(step, nursery)
            if stranded := self._take_stranded(self._holder.holders(self._now())):
                nursery.start_soon(run_once, _PART, self._clients.close_stranded, stranded)
            for index in {self._interface_indices[address] for address in step.probed}:
                probed = [
                    address for address in step.probed if self._interface_indices[address] == index
                ]
                nursery.start_soon(run_once, _PART, self._probe, probed, index, step.request.number)
            if self._is_calm():
                nursery.start_soon(run_once, _PART, self._look_around)
            self._is_free = trio.Event()
            is_upgrading = self._is_handing_over or self._inherited
            with trio.move_on_after(SEEK_S if is_upgrading else self._holder.next_in_s):
                await self._is_free.wait()

    def _start_move(self, step: Step, nursery: trio.Nursery) -> None:
        if self._moving.locked() or self._is_handing_over:
            return
        if step.for_fitter:
            reason = "another node is fitter"
            nursery.start_soon(run_once, _PART, self._hand_over, step.for_fitter, reason)
        elif step.surplus:
            nursery.start_soon(run_once, _PART, self._rebalance, step.surplus)

    def _take_stranded(self, taken: Iterable[str]) -> set[str]:
        """Return, once, the former addresses of this member that are among those `taken` now."""
        self._used.update(self._holder.history)
        if self._inherited or self._is_handing_over or self._clients.are_changing_process:
            return set()
        stranded = self._used.intersection(taken).difference(self._holder.history)
        self._used -= stranded
        return stranded

    async def _wait_for_clients(self, timeout_s: float) -> None:
        """Wait until this process serves; after that, it has addresses only while it does."""
        with Contained(_PART), trio.move_on_after(timeout_s):
            while not self._may_serve():  # noqa: ASYNC110 - it depends on many things
                await trio.sleep(READY_POLL_S)
        self._inherited = frozenset()

    def _ask_new_peer(self, peer: NodeName) -> None:
        """Request leases at once when a voter connects during an upgrade."""
        if self._inherited and peer in self._voters().names:
            self._is_free.set()

    async def prepare_rest(self) -> None:
        """Renew the addresses often, so that they last until the next process asks.

        A move that clients have noticed, or that an operator has ordered, is completed first. Any
        other move is left to the next process.
        """
        self._is_handing_over = True
        self._is_free.set()
        self._long_wait.cancel()
        await self._moving.acquire()  # It is never released, so no further move begins.

    def rest(self) -> None:
        """Stop renewing the addresses, but leave them on the interfaces for the next process."""
        self._is_resting = True
        self._revoke_cleanup()

    def give_up(self) -> None:
        """Release the addresses of this member at once."""
        if self.addresses:
            self._is_away = True
            self._step(may_serve=False)

    async def cut_and_give_up(self) -> None:
        """Release the addresses that `stay_away` had no time for, after cutting their clients."""
        if here := [*self._holder.history]:
            with self._clients.newcomers_waiting(here):
                await self._clients.cut(here)
                self.give_up()

    async def stay_away(self) -> None:
        """Release the addresses of this member once their clients have gone."""
        await self._hand_over(self._holder.history, _AWAY, for_good=True)

    @property
    def is_away(self) -> bool:
        """Whether this member leaves its addresses to others until `come_back`."""
        return self._is_away

    @property
    def is_upgrading(self) -> bool:
        """Whether the next process is about to take over, so that no move can begin."""
        return self._is_handing_over

    def come_back(self) -> None:
        """Hold addresses again after `stay_away`."""
        self._is_away = False

    async def _hand_over(
        self, addresses: Collection[str], reason: str, *, for_good: bool = False
    ) -> None:
        async with self._moving:
            await self._drain_and_release(addresses, reason, for_good=for_good)

    async def _rebalance(self, surplus: Sequence[str]) -> None:
        async with self._moving:
            address = await self._clients.least_used(surplus)
            reason = "rebalancing: another node holds fewer addresses"
            await self._drain_and_release((address,), reason, for_good=False)

    async def _drain_and_release(
        self, addresses: Collection[str], reason: str, *, for_good: bool
    ) -> None:
        """Wait for long requests, drain the clients, cut the remaining ones, and release.

        With `for_good`, this member holds no addresses until `come_back`. Otherwise the move may
        be called off, if it is no longer due or an upgrade begins.
        """

        def still_due(among: Collection[str]) -> list[str]:
            held = [address for address in among if address in self._holder.history]
            return [address for address in held if for_good or address in self._due]

        here = still_due(addresses)
        if here and for_good:  # An upgrade must not shorten this wait, as the cut would follow.
            await self._clients.wait_for_long_requests(here)
        elif here and not self._is_handing_over:
            with trio.CancelScope() as self._long_wait:
                await self._clients.wait_for_long_requests(here)
        if self._is_handing_over and not for_good:
            return
        here = still_due(addresses)
        receivers = {address: self._takers(address) for address in here}
        async with self._clients.drained(here) if here else contextlib.nullcontext():
            if not for_good:  # Clients have left by now, so only a lost receiver ends the move.
                here = [it for it in here if it in self._due or receivers[it] <= self._takers(it)]
            if here:
                await run_once("draining", self._clients.cut, here)
            self._is_away |= for_good
            self._release([address for address in here if address in self._holder.history], reason)
            if self.addresses and not self._is_resting:
                self._step(may_serve=self._may_serve())

    def _takers(self, address: str) -> set[NodeName]:
        """Return the other members that could hold an address, and are fit for that."""
        given_up = self._mesh.fitness.given_up
        return {name for name in self.able(address) if Duty.ADDRESS not in given_up(name)}

    def _release(self, addresses: Collection[str], reason: str) -> None:
        for address in addresses:
            self._remove(address)
        self._released |= dict.fromkeys(addresses, reason)
        self._holder.release(addresses, self._now())

    def _able(self, *, may_serve: bool) -> Collection[str]:
        """Return the addresses that this member could hold, whether it is fit or not."""
        if self._is_away or self.lacks or self._now() < self._refused_until:
            return ()
        movable = self._interface_indices.keys() - self.permanent_at().keys()
        if self._inherited:
            return self._inherited.intersection(movable)
        return movable if may_serve else ()

    def _step(self, *, may_serve: bool) -> Step:
        """Report the addresses of this member, and request leases for them."""
        now = self._now()
        if now >= self._interfaces_at + INTERFACES_POLL_S:
            self._find_interfaces(now)
        able = self._able(may_serve=may_serve)
        voters = self._voters()
        alive = [m.name for m in self._mesh.members() if m.state is MemberState.ALIVE]
        unfit = {name for name in alive if Duty.ADDRESS in self._mesh.fitness.given_up(name)}
        self._sites.review(voters.names, now, is_joining=bool(self._inherited))
        slow = self._mesh.fitness.strained()
        site = self._sites.site
        step = self._holder.step(
            now, able=able, alive=alive, voters=voters, unfit=unfit, slow=slow, site=site
        )
        self._due = (*step.surplus, *step.for_fitter)
        for address in step.given_up:
            self._remove(address)
            if address in able:
                self._released[address] = "another node took it during a partition"
        self._remove_lost_copies(now)
        for address in self._announcing.keys() - self._holder.history.keys():
            del self._announcing[address]
            reason = self._why_given_up(address, may_serve=may_serve)
            _log.info("this node released a floating address", address=address, reason=reason)
        self._warnings.forget_all_but(step.probed)
        self._announce_again(now, self._announcing.keys() - {*step.probed})
        if not self._inherited:  # If an upgrade fails, the previous process needs the addresses.
            self._request = step.request
        self._prepare_cleanup()
        # Releases up to 0.8.0 leave an address alone only while another member names it as held.
        request = step.request._replace(held=(*step.request.held, *self._permanent.here))
        self._mesh.best_effort.post(ADDRESSES, request)
        self._announce_history()
        if self._mesh.name in voters.names or site.rivals:
            leased = self._lease(request, voters, now)
            self.receive_answer(self._mesh.name, LeaseReply(step.request.number, leased))
        return step

    def _why_given_up(self, address: str, *, may_serve: bool) -> str:
        if self._is_away:
            return _AWAY
        if reason := self.why_not(address):
            return reason
        if not may_serve:
            return "this node does not serve clients"
        return self._released.pop(address, "most voters do not answer")

    def _prepare_cleanup(self) -> None:
        """Prepare the clean-up, with a farewell to all members, in case this process is killed."""
        request = self._request
        if request is not None:
            named = [a for a in (*request.held, *request.sought) if a in self._interface_indices]
            farewell = request._replace(number=request.number + 1, held=(), sought=(), able=())
            self._will.write(
                [(self.addresses[address], self._interface_indices[address]) for address in named],
                farewell,
                self._lender.snapshot(self._now()),
            )

    def _revoke_cleanup(self) -> None:
        self._request = None
        self._will.revoke()

    def _find_interfaces(self, now: float) -> dict[str, int]:
        """Find the interface of each address by its network; return those left there before."""
        self._interfaces_at = now
        try:
            configured = self._interfaces.addresses() if self.addresses else []
            if self.addresses:
                self._update_permanent(configured)
            self._interface_indices = interfaces_for([*self.addresses.values()], configured)
            self._probes.set_interfaces({*self._interface_indices.values()}, configured, now)
        except OSError as error:
            self._refused(f"cannot read the network interfaces: {error}")
            configured = []
            self._interface_indices = {}
        self.networks = networks_of([*self.addresses.values()], configured)
        own_networks = [each.address.network for each in self.networks.values()]
        self._sites.add_near(
            [a for a, it in self.addresses.items() if any(it.ip in n for n in own_networks)]
        )
        found = {str(each.address.ip): each.interface for each in configured}
        movable = (address for address in self.addresses if address not in self._permanent.here)
        return {address: found[address] for address in movable if address in found}

    def _update_permanent(self, configured: Sequence[InterfaceAddress]) -> None:
        """Remove an address that the machine no longer needs, as another member may take it now."""
        before = self._permanent.here
        self._permanent.update(configured)
        freed = {*before}.difference(self._permanent.here)
        for each in configured:
            if (address := str(each.address.ip)) in freed:
                self._given[address] = each.interface
                self._remove(address)

    def announce(self, address: str) -> None:
        """Restart the announcements of an address, if this member holds it."""
        if address in self._announcing:
            self._announcing[address] = self._now(), 0

    def _announce_alone(self, address: str, now: float) -> None:
        """Repeatedly announce an address that this member holds without the other voter.

        The other voter may have announced it too, behind a partition, and releases it once the
        partition has healed.
        """
        if address in self._announcing:
            since, _ = self._announcing[address]
            if now >= since + ALONE_ANNOUNCED_S:
                self._announcing[address] = now, 0
            self._announce_again(now, (address,))

    def _announce_again(self, now: float, addresses: Iterable[str]) -> None:
        """Send the next ARP or NDP announcement of each address, if it is due."""
        for address in addresses:
            since, times = self._announcing[address]
            if times < len(ANNOUNCED_AFTER_S) and now >= since + ANNOUNCED_AFTER_S[times]:
                self._announcing[address] = since, times + 1
                try:
                    self._neighbours.announce(
                        self.addresses[address].ip, self._interface_indices[address]
                    )
                except (OSError, KeyError) as error:
                    _log.warning(
                        "cannot announce a floating address to the network",
                        address=address,
                        reason=str(error),
                    )
