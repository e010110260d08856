"""Holds floating (virtual) IP addresses: exchanges leases, and configures the interfaces.

A member keeps an address on its interface while a majority of the voters renew its lease. Several
times a second it takes a step, in which it broadcasts a `LeaseRequest`. If one of only two voters
is silent, the other probes the local network instead (`neighbour_probes`). Every member answers as
a voter, even if its configuration names no addresses yet.

`meshlb.core.addresses` decides which member holds which address. That includes a site (the members
on one network) that is cut off from the others. No member holds or removes a configured address
that a machine needs as its own (`permanent_addresses`).

An address that moves without a failure is released once its clients have left or were disconnected.
If a lease lapses, the address may come straight back. So its connections are closed only once
another member has the address, which leaves them stranded here.

In a hot upgrade, the old process first renews its leases more often. Then it stops renewing, and
leaves the addresses on the interfaces, where the new process inherits them.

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
from typing import Final, NamedTuple, Protocol

import structlog
import trio

from meshlb.cluster.addresses.announcements import AddressAnnouncements
from meshlb.cluster.addresses.history_reports import ACQUIRED_TOPIC, HistoryReports
from meshlb.cluster.addresses.lease_grants import LEASE_REQUEST_TOPIC, AddressCleanup, LeaseGrants
from meshlb.cluster.addresses.local_addresses import LocalAddresses
from meshlb.cluster.addresses.neighbour_probes import NeighbourProbes, ProbeReply, TakeoverWarnings
from meshlb.cluster.addresses.peer_probes import PeerProbes
from meshlb.cluster.addresses.permanent_addresses import PermanentAddresses
from meshlb.cluster.addresses.site_reports import SiteReports
from meshlb.cluster.mesh import Mesh
from meshlb.config.values.kinds import IpInterface
from meshlb.core.addresses.holder import (
    ACQUIRE_EVERY_S,
    ADDRESS_LIFETIME_S,
    KERNEL_REMOVAL_S,
    Acquired,
    Holder,
    Holding,
    Step,
)
from meshlb.core.addresses.leases import LEASE_S, LeaseRequest
from meshlb.core.addresses.network_vote import TWO_VOTERS
from meshlb.core.consensus.value import VotersList
from meshlb.core.fitness.checks import Duty
from meshlb.core.majorities import majority_of
from meshlb.hooks import Notification
from meshlb.model import MemberState, NodeName
from meshlb.net.addresses.interfaces import (
    InterfaceAddress,
    InterfaceError,
    Interfaces,
)
from meshlb.net.addresses.neighbours import Neighbours
from meshlb.net.containment import Contained, keep_running, run_once
from meshlb.wire.topics import Topic


class LeaseReply(NamedTuple):
    """The answer of a voter to a lease request."""

    number: int
    """The number of the request that this answers."""
    addresses: tuple[str, ...]
    """The addresses that the voter leases to the sender of the request."""


# `in_lockdown`: this message passes even while stolen secrets are being replaced.
LEASE_REPLY_TOPIC: Final = Topic("addresses-leased", LeaseReply, in_lockdown=True)
REBALANCE_TOPIC: Final = Topic("addresses-rebalance", bool, in_lockdown=True)

READY_POLL_S: Final = 0.02
"""How often a starting node checks whether it has begun to serve clients."""

UPGRADE_S_MAX: Final = 5.0
"""How long the new process of an upgrade keeps the addresses although it does not serve yet, while
new clients wait. It may spend 3.5 s looking for an absent member. After this time the addresses
move to other members.
"""

ERROR_BACKOFF_S: Final = 10.0
"""How long this member leaves its addresses to others after the kernel has refused to add one,
because the interface may be down.
"""

REQUEST_ADDRESSES_MAX: Final = 1_024
"""The most addresses in each list of a lease request; a longer list is malformed."""

_COMPONENT: Final = "floating addresses"
"""The name of this component in bug reports."""

_DRAINED_REASON: Final = "this node is drained or leaving"

_random_up_to = partial(random.SystemRandom().randint, 0)
"""Returns a random integer from 0 to its argument, inclusive."""

_log = structlog.get_logger("meshlb.addresses")


class AddressClients(Protocol):
    """What a move of a floating address needs to do with this node's client connections."""

    @property
    def are_changing_process(self) -> bool:
        """Whether an upgrade is moving connections, so that some might not be found."""

    async def least_used(self, hosts: Sequence[str]) -> str:
        """Return the address among `hosts` whose move would disconnect the fewest clients."""

    async def wait_for_long_requests(self, hosts: Collection[str]) -> None:
        """Wait a limited time for long requests at `hosts` to end; clients notice nothing."""

    def drained(self, hosts: Collection[str]) -> AbstractAsyncContextManager[None]:
        """Like `delaying_new_connections`, but first give the clients a few seconds to leave."""

    def delaying_new_connections(self, hosts: Collection[str]) -> AbstractContextManager[None]:
        """Return a context in which new connections to `hosts` wait."""

    async def disconnect(self, hosts: Collection[str]) -> None:
        """End the connections to `hosts`, and wait briefly until their clients know that."""

    async def close_stranded(self, hosts: Collection[str]) -> None:
        """Close the connections and flows at addresses that another member has taken."""


class FloatingAddresses:
    """Acquires, renews and releases this member's floating addresses, and votes on others'.

    Attributes:
        addresses: the configured floating addresses, by their IP address as text.
        blocker: why this process may not hold addresses; empty if it may.
        takeover_count: how often this member has taken over an address.
        local: the addresses on this machine's interfaces.
        on_taken: called with each address that this member takes over.
    """

    def __init__(
        self,
        mesh: Mesh,
        addresses: Sequence[IpInterface],
        *,
        netns: int,
        interfaces: Interfaces,
        neighbours: Neighbours,
        blocker: str,
        voters: Callable[[], VotersList],
        may_serve: Callable[[], bool],
        preempts: Callable[[], bool],
        prefers_partner: Callable[[str], bool],
        clients: AddressClients,
        cleanup: AddressCleanup,
        sites: SiteReports,
        permanent: PermanentAddresses,
    ) -> None:
        """Answer other members' lease requests from now on; `run` starts to send this member's.

        Args:
            addresses: the floating addresses in the configuration.
            netns: identifies this kernel and network namespace; see `core.addresses.leases`.
            neighbours: sends ARP and NDP packets on these interfaces.
            blocker: why this process may not hold addresses; empty if it may.
            voters: returns the voters, as far as this member knows.
            may_serve: returns whether this node serves clients that connect to it.
            preempts: returns the option `cluster.preempt`.
            prefers_partner: returns whether this node refuses some clients of an address, which the
                other one of two voters would serve.
            cleanup: removes the addresses if this process is killed.
            sites: knows which members are on the network of each address.
            permanent: knows which of the addresses belong to a machine, and must not move.
        """
        self.on_taken: Notification[str] = Notification()
        self._mesh = mesh
        self._interfaces = interfaces
        self._sites = sites
        self._neighbours = neighbours
        self._warnings = TakeoverWarnings()
        """Explains why the probes of the network do not let this member take an address."""
        probes = NeighbourProbes(interfaces, neighbours, [str(address.ip) for address in addresses])
        self.blocker = blocker
        self._voters = voters
        self._may_serve = may_serve
        self._preempts = preempts
        self._prefers_partner = prefers_partner
        self._clients = clients
        self._permanent = permanent
        self.addresses = {str(address.ip): address for address in addresses}
        self._ahead_s = time.monotonic() - trio.current_time()
        """How far the machine's monotonic clock is ahead of trio's."""
        self._fails_since = math.inf
        """Since when renewals have been raising unexpected errors; infinity if they work."""
        self._last_error = ""
        """The kernel's latest error when interfaces were read or changed."""
        self._backoff_until = 0.0
        """Until when this member holds no addresses because of that error."""
        self.local = LocalAddresses(
            self.addresses,
            interfaces,
            probes=probes,
            sites=sites,
            permanent=permanent,
            on_unreadable=self._back_off,
            now=self._now(),
        )
        self._grants = LeaseGrants(
            mesh.name, netns, self.addresses, local=self.local, cleanup=cleanup, clock=self._now
        )
        self._holder = Holder(
            mesh.name, netns, _random_up_to, present=self.local.installed_on, now=self._now()
        )
        """Decides which addresses this member holds; they are the keys of its `history`."""
        self._probes = PeerProbes(
            mesh, probes, self.local, self._holder, sites, voters=voters, clock=self._now
        )
        self._history = HistoryReports(mesh, self._holder, self._now)
        self._announcements = AddressAnnouncements(self.addresses, self.local, neighbours)
        self.takeover_count = 0
        self._init_move_state()
        self._subscribe(mesh)

    def _init_move_state(self) -> None:
        """Create the state for addresses that pass to another member or process."""
        self._has_stopped_renewing = False
        """Whether this process has stopped renewing, and leaves the addresses to the next one."""
        self._is_away = False
        """Whether this member leaves its addresses to others; see `stay_away`."""
        self._release_reasons: dict[str, str] = {}
        """Why this member last released each address, if that was its own decision."""
        self._in_use = set[str]()
        """The addresses at which this node may have connections."""
        self._move_lock = trio.Lock()
        self._drain_lock = trio.Lock()
        """Held while `stay_away` is under way."""
        self._due_to_move: tuple[str, ...] = ()
        """The addresses that should move to another member, as of the last step."""
        self._long_requests_scope = trio.CancelScope()
        """The scope in which a move waits for long requests; an upgrade cancels it."""
        self._step_now = trio.Event()
        """Set to run the next step at once, as when another member has released an address."""
        self._inherited = frozenset[str]()
        """The addresses inherited from the previous process; empty once this process serves."""
        self._is_upgrading = False
        """Whether the next process is about to take over; see `prepare_upgrade`."""

    def _subscribe(self, mesh: Mesh) -> None:
        """Register for the address topics, and offer to take over a sick member's addresses."""
        mesh.broadcasts.handle(LEASE_REQUEST_TOPIC, self.receive_request)
        mesh.broadcasts.handle(LEASE_REPLY_TOPIC, self.receive_answer)
        mesh.broadcasts.handle(ACQUIRED_TOPIC, self._history.receive)
        mesh.broadcasts.handle(
            REBALANCE_TOPIC, lambda sender, _: self._holder.request_rebalance(self._now())
        )
        mesh.best_effort.watch(opened=self._on_peer_connected)
        mesh.fitness.offer(
            Duty.ADDRESS, lambda: bool(self._holdable_addresses(may_serve=self._may_serve()))
        )

    def _now(self) -> float:
        """Return the machine's monotonic time, because trio's clock differs between processes."""
        return trio.current_time() + self._ahead_s

    # State for operators -----------------------------------------------------------------

    def holders(self) -> dict[str, NodeName | None]:
        """Return the holder of each configured address, as far as this member knows."""
        return {
            address: None if holding is None else holding.name
            for address, holding in self.holdings().items()
        }

    def holdings(self) -> dict[str, Holding | None]:
        """Return the holder of each configured address, and since when and why it holds it."""
        holdings = self._holder.holders(self._now())
        permanent = self.permanent_owners()
        return {
            address: None if address in permanent else holdings.get(address)
            for address in self.addresses
        }

    def permanent_owners(self) -> dict[str, NodeName]:
        """Map each address that must not move to the member whose machine has it permanently."""
        return self._permanent.owners()

    def peers_able_to_hold(self, address: str) -> list[NodeName]:
        """Return the other members that could hold an address."""
        return self._holder.peers_able_to_hold(address, self._now())

    def next_giver(self) -> NodeName | None:
        """Return the member that a rebalance takes an address from next; None if they are even."""
        return self._holder.next_giver(self._now())

    def held_for_s(self) -> dict[str, float]:
        """Return for how long each address has had its present holder; 0 if it has none."""
        now = self._now()
        return {
            address: 0.0 if holding is None else now - holding.since
            for address, holding in self.holdings().items()
        }

    def why_cannot_hold(self, address: str) -> str:
        """Return why this member cannot hold an address; empty if it can."""
        if owner := self.permanent_owners().get(address):
            return f"{address} is the permanent address of {owner}"
        if self.blocker:
            return self.blocker
        if self._now() < self._backoff_until:
            return self._last_error
        if address not in self.local.indices:
            return f"no interface of this machine has a network with {address}"
        has_holder = address in self._holder.holders(self._now())
        # If nobody holds the address, the network probes may explain why this member does not.
        return "" if has_holder else self._warnings.reason(address, self._now())

    def may_hold_in_minority(self) -> bool:
        """Return whether this member may hold an address although it is not in the majority."""
        site = self._sites.site
        # A cut-off site may keep its addresses. This member needs no other lease for an address
        # without rivals, that is, without other members that might get it from the majority.
        needs_no_other_lease = site.may_keep and frozenset() in site.rivals.values()
        return self._may_serve() and (needs_no_other_lease or self._mesh.membership.has_majority)

    def is_held_by_silent_member(self, address: str) -> bool:
        """Return whether `address` is presumably held by a member that is alive but silent.

        A member is silent if its lease requests do not arrive here. It must be the holder if this
        member could hold the address and reaches a majority, yet gets no lease. That is also
        assumed if only silent members are on the address's network.
        """
        if address in self.permanent_owners():
            return False

        alive = [member for member in self._mesh.members()[1:] if member.state is MemberState.ALIVE]
        silent = self._holder.silent_members(
            (member.name for member in alive if not member.is_witness), self._now()
        )
        on_its_network = self._sites.sites.members_on_network(address).intersection(
            member.name for member in alive
        )
        if on_its_network and on_its_network <= silent and address not in self.local.indices:
            return True

        responsive = {self._mesh.name, *(member.name for member in alive)} - silent
        voters = self._voters()
        votes = len(responsive & {*voters.names})
        # `may_lease`: this member has a vote, and no next list of voters is being decided on.
        reaches_majority = voters.may_lease and votes >= majority_of(len(voters.names))
        return (
            bool(silent)
            and reaches_majority
            and address in self._holdable_addresses(may_serve=self._may_serve())
        )

    def gateways_or_neighbours(
        self, own: InterfaceAddress, *, only_gateway: bool = False
    ) -> list[str]:
        """Return the gateways in the network of this machine's address `own`.

        If there are none, return the neighbours seen there instead, unless `only_gateway` is set.
        Floating addresses and `own` itself are left out.
        """
        index = own.interface
        network = own.address.network
        with contextlib.suppress(OSError):
            neighbour_ips = (
                *self._neighbours.recent_senders(index),
                *self._interfaces.neighbours(index),
            )
            for ips in (self._interfaces.gateways(index), () if only_gateway else neighbour_ips):
                other_ips = (ip for ip in ips if ip not in (*self.addresses, str(own.address.ip)))
                if found := [ip for ip in other_ips if ip_address(ip) in network]:
                    return found
        return []

    def held_history(self) -> dict[str, tuple[float, str]]:
        """Return since when and why this member holds each address, for its next process."""
        return {**self._holder.history}

    def addresses_in_use(self) -> list[str]:
        """Return the addresses at which this node may have connections, held or not."""
        return sorted(self._in_use)

    def restore(
        self,
        held_history: Mapping[str, tuple[float, str]],
        addresses_in_use: Iterable[str] = (),
        *,
        is_away: bool = False,
    ) -> None:
        """Restore the previous process's `held_history`, `addresses_in_use` and `is_away`."""
        self._is_away = is_away
        self._in_use.update(held_history, addresses_in_use)
        self._inherited = frozenset(held_history)
        self._holder.restore_history(
            {address: Acquired(*since_and_why) for address, since_and_why in held_history.items()}
        )

    # Requests and leases -----------------------------------------------------------------

    def receive_request(self, sender: NodeName, request: LeaseRequest) -> None:
        """Handle a member's request, which reports its addresses and asks for leases."""
        # These are the addresses that the sender holds, wants to take, and could hold.
        if max(map(len, (request.held, request.sought, request.able))) > REQUEST_ADDRESSES_MAX:
            raise ValueError("the lease request lists too many addresses")
        now = self._now()
        has_released_address = self._holder.receive(sender, request, now)
        if has_released_address:
            self._step_now.set()

        # Besides the voters, a member with site-local addresses grants leases too. `rivals` has an
        # entry for each such address.
        voters = self._voters()
        is_at_site = self._sites.site.rivals and sender in self._sites.sites.reports
        if self._mesh.name in voters.names or is_at_site:
            leased = self._grants.grant(request, voters, now)
            if leased:
                self._mesh.best_effort.post(
                    LEASE_REPLY_TOPIC, LeaseReply(request.number, leased), to=sender
                )

    def receive_answer(self, voter: NodeName, reply: LeaseReply) -> None:
        """Use the leases that a voter has granted to this member."""
        # `Contained` reports an exception as a bug, and swallows it.
        with Contained(_COMPONENT) as renewal:
            renewed = [*self._holder.on_lease_reply(voter, *reply, self._now())]
            if renewed:
                for address in renewed:
                    self._renew(address, reply.number)
                self._fails_since = math.inf
        if renewal.has_failed:
            self._fails_since = min(self._fails_since, self._now())
            # Leases that this member cannot use would only keep others from the addresses.
            if self._now() >= self._fails_since + ADDRESS_LIFETIME_S:
                self._back_off("an internal error keeps this node from using its leases")

    async def _probe(
        self, addresses: Collection[str], interface_index: int, request_number: int
    ) -> None:
        """Probe by ARP or NDP for addresses whose leases lack a majority, and act on the result.

        `request_number` identifies the lease request that these probes belong to.
        """
        try:
            replies = await self._probes.probe(addresses, interface_index)
        except KeyError:
            return  # The interface is gone.
        for address, reply in replies.items():
            if not self._has_stopped_renewing:
                self._on_probe_reply(address, reply, request_number)

        # Close the connections at addresses that another machine has answered for. That is not done
        # at a site, where a switch may answer on behalf of this machine.
        if len(self._voters().names) == TWO_VOTERS:
            held_elsewhere = [
                address
                for address, reply in replies.items()
                if reply.other and reply.other.has_address
            ]
            if stranded := self._pop_stranded(held_elsewhere):
                await self._clients.close_stranded(stranded)

    def _on_probe_reply(self, address: str, reply: ProbeReply, request_number: int) -> None:
        """Keep, take or release an address, depending on the neighbours' answers."""
        now = self._now()
        other_machine = reply.other
        self._warnings.note(address, reply, now, is_here=address in self._holder.history)

        if (
            reply.is_wanted_by_neighbour
            and self._prefers_partner(address)
            and self._holder.leave_to_partner(address, now)
        ):
            self._release((address,), "this node refuses Redis clients, which its peer serves")
            self._step_now.set()
        elif other_machine is not None:  # Another machine has the address, or probes for it too.
            must_yield = self._holder.on_probe_conflict(
                address,
                request_number,
                now,
                neighbour_has_address=other_machine.has_address,
                neighbour_has_lower_mac=other_machine.has_lower_mac,
            )
            if must_yield:
                self._release((address,), self._warnings.reason(address, now))
                self._step_now.set()
            else:
                for renewed in self._holder.defend(
                    address, request_number, now, neighbour_has_address=other_machine.has_address
                ):
                    self._renew(renewed, request_number)
                    if other_machine.has_address:
                        # Clients may have cached the other machine's MAC address. So announce the
                        # address again, once that machine has released it.
                        self._announcements.begin(renewed, now)
        elif not reply.error:
            # Nobody answered. That proves something only if a known neighbour did answer its own
            # probe, which shows that this machine is not the one that is cut off.
            is_proven = not reply.why_unproven
            for renewed in self._holder.on_probe_unanswered(
                address, request_number, now, is_proven=is_proven
            ):
                self._renew(renewed, request_number)
            if is_proven:
                self._announcements.send_alone(address, now)

    def _renew(self, address: str, request_number: int) -> None:
        """Put the address on its interface for another second; announce it if it is new there."""
        if address not in self.local.indices:
            return  # The interface is no longer in that network.
        try:
            self.local.add(address)
            if not self._holder.is_request_fresh(request_number, self._now()):
                # This process was suspended meanwhile, so the lease may have ended.
                self.local.remove(address)
                return
        except InterfaceError as error:
            _log.error(
                "cannot add a floating address to its interface", address=address, reason=str(error)
            )
            self._back_off(str(error))
            return

        if (
            address not in self._announcements.addresses
        ):  # This member has only just acquired the address.
            if address not in self._inherited:  # An upgrade moves nothing between nodes.
                self.takeover_count += 1
            self._announcements.begin(address, self._now())
            reason = self._holder.history[address].why
            _log.info("this node acquired a floating address", address=address, reason=reason)
            self._announcements.send_if_due(self._now(), (address,))
            self.on_taken.notify(address)
            self.local.remove_copies(address)

    def _remove_lost_copies(self, now: float) -> None:
        """Remove addresses found on the interfaces at the start, once another member holds them."""
        for address in self.local.installed_on.keys() - self._holder.history.keys():
            holding = self.holdings()[address]
            # A member that has just started reports the addresses that it found as held, without
            # any lease. So trust the report only after the duration of a lease.
            if holding is not None and now >= holding.since + LEASE_S:
                self.local.remove_lost_copy(address)

    def _back_off(self, reason: str) -> None:
        """Leave all addresses to other members for `ERROR_BACKOFF_S`, and remember why."""
        self._last_error, self._backoff_until = reason, self._now() + ERROR_BACKOFF_S

    # Steps -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Request addresses and hold them until cancelled.

        While steps fail, nothing is renewed: the kernel removes each address before its lease ends.
        """
        try:
            if self.addresses:
                async with trio.open_nursery() as nursery:
                    if self._inherited:
                        # Inherited addresses have to be renewed even before this process serves.
                        nursery.start_soon(
                            run_once, _COMPONENT, self._wait_until_serving, UPGRADE_S_MAX
                        )
                    else:
                        await run_once(_COMPONENT, self._wait_until_serving, KERNEL_REMOVAL_S)
                    await keep_running(_COMPONENT, self._run_steps, nursery)
                    nursery.cancel_scope.cancel()
        finally:
            # Leave the addresses in place for the other process of an upgrade: the next one, or the
            # previous one, which resumes if this process ends before it has served.
            if not self._has_stopped_renewing and not self._inherited:
                with Contained(_COMPONENT):
                    self.give_up()
            self._grants.revoke_cleanup()
            self._neighbours.close()
            self._interfaces.close()

    def close(self) -> None:
        """Save the leases that this voter has granted for its next process, at a normal end."""
        self._grants.save()

    async def _run_steps(self, nursery: trio.Nursery) -> None:
        """Run steps, and start the moves and probes that they call for, until `stop_renewing`."""
        while not self._has_stopped_renewing:
            step = self._step(may_serve=self._may_serve())
            if not self._inherited:
                self._start_move(step, nursery)
            if stranded := self._pop_stranded(self._holder.holders(self._now())):
                nursery.start_soon(run_once, _COMPONENT, self._clients.close_stranded, stranded)

            # Probe for the addresses that lack a majority, in one task for each interface.
            for index in {self.local.indices[address] for address in step.probed}:
                probed = [
                    address for address in step.probed if self.local.indices[address] == index
                ]
                nursery.start_soon(
                    run_once, _COMPONENT, self._probe, probed, index, step.request.number
                )
            if self._probes.is_survey_due():
                nursery.start_soon(run_once, _COMPONENT, self._probes.survey_neighbours)

            # During an upgrade, renew more often, so that the addresses outlast the handover.
            self._step_now = trio.Event()
            renews_often = self._is_upgrading or self._inherited
            with trio.move_on_after(
                ACQUIRE_EVERY_S if renews_often else self._holder.step_interval_s
            ):
                await self._step_now.wait()

    def _start_move(self, step: Step, nursery: trio.Nursery) -> None:
        """Start to move addresses to a healthier member, or one with fewer, if `step` says so."""
        if self._move_lock.locked() or self._is_upgrading:
            return
        if step.for_healthier_member:
            reason = "another node is fitter"
            nursery.start_soon(
                run_once, _COMPONENT, self._hand_over, step.for_healthier_member, reason
            )
        elif step.surplus:
            nursery.start_soon(run_once, _COMPONENT, self._rebalance, step.surplus)

    def _pop_stranded(self, held_addresses: Iterable[str]) -> set[str]:
        """Return the addresses that may still have connections here, but are now held elsewhere.

        `held_addresses` lists the addresses that have a holder. Each address is returned only once.
        """
        self._in_use.update(self._holder.history)
        # While an upgrade moves connections between processes, some of them might not be found.
        if self._inherited or self._is_upgrading or self._clients.are_changing_process:
            return set()
        stranded = self._in_use.intersection(held_addresses).difference(self._holder.history)
        self._in_use -= stranded
        return stranded

    async def _wait_until_serving(self, timeout_s: float) -> None:
        """Wait for at most `timeout_s` until this process serves clients.

        After that, inherited addresses are no exception: it holds addresses only while it serves.
        """
        with Contained(_COMPONENT), trio.move_on_after(timeout_s):
            while not self._may_serve():  # noqa: ASYNC110 - it depends on many things
                await trio.sleep(READY_POLL_S)
        self._inherited = frozenset()

    def _on_peer_connected(self, peer: NodeName) -> None:
        """Request leases at once when a voter connects during an upgrade."""
        if self._inherited and peer in self._voters().names:
            self._step_now.set()

    async def prepare_upgrade(self) -> None:
        """Prepare an upgrade: renew often, so that the leases last until the next process starts.

        A move that clients have noticed, or that an operator has ordered, is completed first. Any
        other move is left to the next process.
        """
        self._is_upgrading = True
        self._step_now.set()
        self._long_requests_scope.cancel()
        await self._move_lock.acquire()  # It is never released, so no further move begins.

    def stop_renewing(self) -> None:
        """Stop renewing the addresses, but leave them on the interfaces for the next process."""
        self._has_stopped_renewing = True
        self._grants.revoke_cleanup()

    def give_up(self) -> None:
        """Release the addresses of this member at once."""
        if self.addresses:
            self._is_away = True
            self._step(may_serve=False)

    async def disconnect_and_give_up(self) -> None:
        """Disconnect clients, and release the addresses that `stay_away` had no time to drain."""
        if held := [*self._holder.history]:
            with self._clients.delaying_new_connections(held):
                await self._clients.disconnect(held)
                self.give_up()

    async def stay_away(self) -> None:
        """Drain and release this member's addresses, and hold none until `come_back`."""
        async with self._drain_lock:
            await self._hand_over(self._holder.history, _DRAINED_REASON, then_stay_away=True)

    async def wait_for_drain(self) -> None:
        """Wait until earlier calls of `stay_away` have ended, so that `come_back` undoes them."""
        async with self._drain_lock:
            pass

    @property
    def is_away(self) -> bool:
        """Whether this member leaves its addresses to others until `come_back`."""
        return self._is_away

    @property
    def is_upgrading(self) -> bool:
        """Whether the next process is about to take over, so that no move can begin."""
        return self._is_upgrading

    def request_rebalance(self) -> None:
        """Make all members even out the addresses; repeat this until `next_giver` returns None."""
        self._holder.request_rebalance(self._now())
        self._mesh.best_effort.post(REBALANCE_TOPIC, True)

    def come_back(self) -> None:
        """Hold addresses again after `stay_away`."""
        self._is_away = False

    async def _hand_over(
        self, addresses: Collection[str], reason: str, *, then_stay_away: bool = False
    ) -> None:
        async with self._move_lock:
            await self._drain_and_release(addresses, reason, then_stay_away=then_stay_away)

    async def _rebalance(self, surplus: Sequence[str]) -> None:
        async with self._move_lock:
            address = await self._clients.least_used(surplus)
            reason = "rebalancing: another node holds fewer addresses"
            await self._drain_and_release((address,), reason, then_stay_away=False)

    async def _drain_and_release(
        self, addresses: Collection[str], reason: str, *, then_stay_away: bool
    ) -> None:
        """Wait for long requests, drain the clients, disconnect the rest, and release `addresses`.

        With `then_stay_away`, this member holds no addresses until `come_back`. Otherwise the move
        may be called off, if it is no longer due or an upgrade begins.
        """

        def still_due(among: Collection[str]) -> list[str]:
            held = [address for address in among if address in self._holder.history]
            return [address for address in held if then_stay_away or address in self._due_to_move]

        # First let long requests finish, which clients do not notice.
        moving = still_due(addresses)
        if moving and then_stay_away:
            # An upgrade must not shorten this wait, as the clients would then be disconnected.
            await self._clients.wait_for_long_requests(moving)
        elif moving and not self._is_upgrading:
            with trio.CancelScope() as self._long_requests_scope:
                await self._clients.wait_for_long_requests(moving)
        if self._is_upgrading and not then_stay_away:
            return  # The move is left to the next process.

        # Then give the clients a few seconds to leave, while new connections wait.
        moving = still_due(addresses)
        candidates_before = {address: self._healthy_candidates(address) for address in moving}
        async with self._clients.drained(moving) if moving else contextlib.nullcontext():
            if not then_stay_away:
                # The clients have left by now. So complete even a move that is no longer due,
                # unless one of the members that could take the address has dropped out.
                moving = [
                    address
                    for address in moving
                    if address in self._due_to_move
                    or candidates_before[address] <= self._healthy_candidates(address)
                ]
            if moving:
                await run_once("draining", self._clients.disconnect, moving)
            self._is_away |= then_stay_away
            self._release(
                [address for address in moving if address in self._holder.history], reason
            )

            # Take a step at once, so that the other members learn of the release.
            if self.addresses and not self._has_stopped_renewing:
                self._step(may_serve=self._may_serve())

    def _healthy_candidates(self, address: str) -> set[NodeName]:
        """Return the other members that could hold an address, and are not too sick for that."""
        duties_given_up = self._mesh.fitness.given_up
        return {
            name
            for name in self.peers_able_to_hold(address)
            if Duty.ADDRESS not in duties_given_up(name)
        }

    def _release(self, addresses: Collection[str], reason: str) -> None:
        for address in addresses:
            self.local.remove(address)
        self._release_reasons |= dict.fromkeys(addresses, reason)
        self._holder.release(addresses, self._now())

    def _holdable_addresses(self, *, may_serve: bool) -> Collection[str]:
        """Return the addresses that this member could hold, regardless of its own health checks."""
        if self._is_away or self.blocker or self._now() < self._backoff_until:
            return ()
        movable = self.local.indices.keys() - self.permanent_owners().keys()
        if self._inherited:  # These are kept even before this process serves.
            return self._inherited.intersection(movable)
        return movable if may_serve else ()

    def _step(self, *, may_serve: bool) -> Step:
        """Decide which addresses to hold, report them to all members, and request their leases."""
        now = self._now()
        self.local.read_if_due(now)

        # Collect what the decision depends on.
        holdable = self._holdable_addresses(may_serve=may_serve)
        voters = self._voters()
        alive = [
            member.name for member in self._mesh.members() if member.state is MemberState.ALIVE
        ]
        # An unfit member is alive but degraded, and has given up the duty of holding addresses.
        unfit = {name for name in alive if Duty.ADDRESS in self._mesh.fitness.given_up(name)}
        self._sites.review(voters.names, now, is_joining=bool(self._inherited))
        # These are slow, are out of descriptors, or fail a check that most members pass.
        slow = self._mesh.fitness.strained_members()
        site = self._sites.site
        step = self._holder.step(
            now,
            able=holdable,
            alive=alive,
            voters=voters,
            unfit=unfit,
            slow=slow,
            site=site,
            preempt=self._preempts(),
        )
        self._due_to_move = (*step.surplus, *step.for_healthier_member)

        # Addresses have to leave the interfaces before the request reports them as released.
        for address in step.given_up:
            self.local.remove(address)
            if address in holdable:
                self._release_reasons[address] = "another node took it during a partition"
        self._remove_lost_copies(now)
        for address in self._announcements.addresses - self._holder.history.keys():
            self._announcements.end(address)
            reason = self._why_given_up(address, may_serve=may_serve)
            _log.info("this node released a floating address", address=address, reason=reason)

        self._warnings.forget_all_but(step.probed)
        # Addresses that are being probed wait for the result; see `send_alone`.
        self._announcements.send_if_due(now, self._announcements.addresses - {*step.probed})

        # Prepare no clean-up of inherited addresses: if the upgrade fails, the previous process
        # needs them.
        self._grants.prepare_cleanup(None if self._inherited else step.request)

        # Report this machine's permanent addresses as held too, so that no member takes them.
        request = step.request._replace(held=(*step.request.held, *self._permanent.here))
        self._mesh.best_effort.post(LEASE_REQUEST_TOPIC, request)
        self._history.send_if_due()

        # If this member grants leases, it answers its own request as well.
        if self._mesh.name in voters.names or site.rivals:
            leased = self._grants.grant(request, voters, now)
            self.receive_answer(self._mesh.name, LeaseReply(step.request.number, leased))
        return step

    def _why_given_up(self, address: str, *, may_serve: bool) -> str:
        """Return why this member no longer holds `address`, for the log."""
        release_reason = self._release_reasons.pop(address, "most voters do not answer")
        if self._is_away:
            return _DRAINED_REASON
        if reason := self.why_cannot_hold(address):
            return reason
        if not may_serve:
            return "this node does not serve clients"
        return release_reason

    def announce(self, address: str) -> None:
        """Restart the announcements of an address, if this member holds it."""
        if address in self._announcements.addresses:
            self._announcements.begin(address, self._now())
