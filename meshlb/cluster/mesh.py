"""The cluster as the rest of a node sees it: a stick table, members, broadcasts, backend overrides.

`Mesh` is the public interface of `meshlb.cluster`. Every node has one: a node without a cluster
uses the same table and the same state machines, and is the only member of its view.

`ClusterMember` holds what only a node in a cluster needs: the components that talk to other
members, the tasks that wait for datagrams and streams on their behalf, and the ticker that measures
the lag of the event loop. A member that leaves first lets its peers read its replication log, and
then announces that it leaves.

The cluster replicates three kinds of data:

* A claim is a request to agree on a new pin. A node is "in sync" once it has the whole stick table.
* Values are the items of the key-value store, such as the data of Redis clients.
* Overrides are the results of operators' commands, such as the drain of a backend.

The view is this node's list of members and their states. Voters are the members that count towards
the majority. Seeds are the addresses at which a node looks for members.

Spec: protocol/spec/pins.md, W2.
"""

import math
import random
import secrets
import socket
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Final

import trio

from meshlb.cluster.backends.overrides import (
    POOL_MAINTENANCE,
    OverrideLimitError,
    Overrides,
    Setting,
    ages_file,
)
from meshlb.cluster.dispatcher import Dispatcher
from meshlb.cluster.fitness import NO_TRANSPORT, Fitness
from meshlb.cluster.member_loop import RealTimeLoop
from meshlb.cluster.membership.known_members import KnownMembers
from meshlb.cluster.membership.retirements import Retirements
from meshlb.cluster.membership.seeds import JoinAttempts, SeedResolver, Seeds
from meshlb.cluster.membership.zones import MemberZones
from meshlb.cluster.options import ClusterOptions
from meshlb.cluster.pins.interfaces import LocalTable, TableStore
from meshlb.cluster.pins.replicated_pins import ReplicatedPins
from meshlb.cluster.pins.stick_table import MemberTable, TableClock
from meshlb.cluster.secrets import ClusterKeys
from meshlb.cluster.transport.broadcasts import (
    BestEffortBroadcasts,
    Broadcasts,
    Receipt,
    merge_receipts,
)
from meshlb.cluster.transport.datagrams import DatagramPort, open_ports
from meshlb.cluster.transport.links import Credentials, Links, LinkStreams, RefusalLog
from meshlb.cluster.transport.quiet_links import QuietLinks
from meshlb.cluster.values.replicated_values import ReplicatedValues
from meshlb.core.clock.ticks import TICK_S
from meshlb.core.consensus.events import MembersChanged
from meshlb.core.membership.members import Member
from meshlb.core.membership.membership import Membership
from meshlb.core.membership.timings import LAN
from meshlb.core.pins.log import ReplicationLog
from meshlb.core.pins.pin import Pin
from meshlb.core.pins.slots import SlotMap
from meshlb.counters import MeshCounters
from meshlb.hooks import Notification
from meshlb.model import (
    Address,
    BackendName,
    BackendState,
    BootId,
    MemberState,
    NodeName,
    PoolName,
    SessionKey,
)
from meshlb.net import alarms
from meshlb.net.containment import Contained, call_each, keep_running
from meshlb.net.loop_lag import own_lag
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import can_bind
from meshlb.store.disk_queue import DiskQueue
from meshlb.store.files import NO_CLUSTER, keyring_file, members_file, overrides_file
from meshlb.store.pins.lmdb_pins import TombstoneKeeper
from meshlb.wire.handshake import Identity
from meshlb.wire.messages import BEST_EFFORT_NUMBER, Broadcast, Override
from meshlb.wire.seal import DatagramOpener, DatagramSealer, cluster_label
from meshlb.wire.topics import Topic
from meshlb.wire.versions import OUR_VERSIONS, STRICT_VERSIONS, Feature, versions_to_announce

BOOT_ID_BYTES: Final = 8

NO_PORT: Final = Address("127.0.0.1", 0)
"""The address of a node that has no cluster port."""

EMPTY_RECEIPT: Final = Receipt((), (), ())
"""The outcome of a broadcast when there are no other members."""


class Mesh(TombstoneKeeper):
    """The public interface of the cluster; must be created inside trio.

    The cluster port is bound at once, and used by `run`.

    Attributes:
        boot_id: identifies this start of the node.
        membership: the view, and which side has the majority.
        keys: the cluster's secrets; None for a node without a cluster.
        on_forgotten: called with each member that an operator removes.
        broadcasts, best_effort: messages between members, with acknowledgements and without; in a
            node without a cluster, they reach nobody.
        fitness: which degraded members have given up duties, such as floating addresses, and why.
        table, clock: this member's stick table, and the clock by which pins expire.
        loop: runs the state machines of membership, pins and values.
        pins: claims, replicates and repairs pins.
        disk: writes the small files in `data_dir`; the node runs it once the table is in sync.
        overrides: operators' latest overrides of backend states and settings.
        value_streams: the streams to the other members, for the agreement on values.
        quiet_links: the second streams to some members, for copies of new pins.
    """

    def __init__(
        self,
        name: NodeName,
        *,
        cluster: ClusterOptions | None,
        store: TableStore,
        reactor: Reactor,
        data_dir: Path | None = None,
        last_contact: float | None = None,
        last_member_count: int = 0,
        alive_since: Mapping[NodeName, float] = MappingProxyType({}),
        ports: Sequence[socket.socket] = (),
        on_override: Callable[[Override], None],
        on_keys: Callable[[], None],
    ) -> None:
        """Bind the cluster port, if there is a cluster.

        Args:
            name: this node's name.
            cluster: the options of the cluster; None for a node without one.
            store: the pins of this node; the caller closes it after `run`.
            reactor: the reactor of the node; the caller runs it for as long as this mesh.
            data_dir: the directory for secrets and overrides; None keeps them in memory only.
            ports: the cluster's UDP and TCP sockets, if bound already; the mesh owns them.
            last_contact: when this node was last in the majority, by `clock`; None if unknown.
            last_member_count: the number of members at `last_contact`.
            alive_since: since when each member, including this node, has been alive; the previous
                process hands this over in an upgrade.
            on_override: called with each new override, of this node's operator or another's.
            on_keys: called after each change of `keys`.

        Raises:
            ListenError: the cluster address cannot be bound.
            StoreError: the saved secrets or overrides cannot be read.
        """
        self.on_forgotten: Notification[NodeName] = Notification()
        self.name = name
        self._on_override = on_override
        self._slots = SlotMap(())
        """Maps ranges of session keys to the members in charge of them; a cache for `holders`."""
        self.clock = TableClock()
        self.counters = MeshCounters()
        self.disk = DiskQueue()
        self.boot_id = BootId(int.from_bytes(secrets.token_bytes(BOOT_ID_BYTES), "big"))
        label = NO_CLUSTER if cluster is None else cluster_label(cluster.name)
        files = overrides_file(data_dir, label), ages_file(data_dir, label)
        self.overrides = Overrides(name, *files, self.disk)
        self._streams = LinkStreams()
        self.value_streams = LinkStreams()
        self.quiet_links = QuietLinks(reactor)
        self.loop = RealTimeLoop(reactor)
        is_strict = cluster is not None and cluster.is_strict
        self.pins = self._new_pins(store, last_contact, is_strict=is_strict)
        self._member: ClusterMember | None = None
        self._view_watchers: list[Callable[[], None]] = []
        self.keys: ClusterKeys | None = None
        if cluster is None:
            self._init_standalone(alive_since)
        else:
            self._member = member = ClusterMember(
                self,
                cluster,
                data_dir,
                ports,
                reactor,
                on_override,
                on_keys,
                last_member_count,
                alive_since,
            )
            self.keys = member.keys
            self.membership = member.membership
            self.broadcasts = member.dispatcher.broadcasts
            self.best_effort = member.dispatcher.best_effort
            self.fitness = member.dispatcher.fitness
            member.dispatcher.on_view_changed.subscribe(self._on_view_changed)
            self._streams.links = self.value_streams.links = member.links
        self.table = MemberTable(self.pins, self.clock, self.membership, is_strict=is_strict)

    def _new_pins(
        self, store: TableStore, last_contact: float | None, *, is_strict: bool
    ) -> ReplicatedPins:
        pins = ReplicatedPins(
            LocalTable(self.name, store, self._streams, self.counters, self.quiet_links),
            log=ReplicationLog(self.boot_id),
            loop=self.loop,
            now=self.clock.now,
            ahead_s=self.clock.ahead_s,
            is_strict=is_strict,
        )
        pins.replication.absence.begin(
            last_contact,
            self.clock.now(),
            has_served_in_minority=store.contact.has_served_in_minority(),
        )
        return pins

    def _init_standalone(self, alive_since: Mapping[NodeName, float]) -> None:
        """Make this node the only member, which is in sync and has no peers."""
        now = trio.current_time()
        self.membership = Membership(
            name=self.name,
            address=NO_PORT,
            boot_id=self.boot_id,
            incarnation=0,
            timings=LAN,
            rng=random.Random(),
            now=now,
            size=1,
            previous_since=alive_since,
        )
        self.membership.set_synced(now)
        self.broadcasts = Broadcasts(lambda peer, message: None, lambda: (), lambda topic: False)
        self.best_effort = BestEffortBroadcasts(lambda: (), lambda topic: False)
        self.fitness = Fitness(self.membership, self.loop.now, NO_TRANSPORT)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run this node's share of the cluster until cancelled.

        `task_status.started()` is called once claims are answered, even if the table is not in
        sync.
        """
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.loop.run)
                if self._member is None:
                    # Without a dispatcher, nothing else reports that this node owns all keys.
                    self.pins.on_event(self.membership.ownership)
                else:
                    await nursery.start(self._member.run)
                task_status.started()
                await trio.sleep_forever()
        finally:
            self.close()

    def close(self) -> None:
        """Close the cluster port, as `run` does when it ends; call this if `run` never started."""
        if self._member is not None:
            self._member.close()

    # Queries of the node -----------------------------------------------------------------

    @property
    def is_quorate(self) -> bool:
        """Whether this node is in the majority."""
        return self.membership.ownership.quorate

    @property
    def member_count(self) -> int:
        """The number of members of the cluster, including missing ones."""
        return self.membership.cluster_size

    @property
    def exited_members(self) -> Collection[NodeName]:
        """The members whose process is known to have exited; other silent ones may still run."""
        return () if self._member is None else self._member.dispatcher.exited_members.names

    @property
    def refusing_members(self) -> Collection[NodeName]:
        """The members at whose cluster address nothing listens any more."""
        return () if self._member is None else self._member.dispatcher.exited_members.refusing

    @property
    def old_peers(self) -> list[NodeName]:
        """The nodes that this one has recently refused because their release is too old."""
        return [] if self._member is None else self._member.dispatcher.old_peers

    def saved_member_addresses(self) -> dict[NodeName, Address]:
        """Return where the other members were when this node last ran."""
        names = {} if self._member is None else self._member.known_members.names
        return {name: address for address, name in names.items()}

    def take_surviving_members(self) -> Collection[NodeName]:
        """Return the members whose process has newly shown that it runs on without a link."""
        if self._member is None:
            return ()
        return self._member.dispatcher.exited_members.take_survivors(self.members())

    @property
    def silent_voters(self) -> Collection[NodeName]:
        """The voters whose ack of a ping is overdue; this node may be cut off from them."""
        return self.membership.silent_voters(trio.current_time())

    def readiness(self) -> tuple[bool, str]:
        """Return whether the table is in sync, and the reason if not; that is empty if it is."""
        reason = "" if self._member is None else self._member.dispatcher.not_ready_reason
        return not reason, reason

    def members(self) -> tuple[Member, ...]:
        """Return every member that this node knows, itself first."""
        return self.membership.members()

    def proxies(self) -> tuple[Member, ...]:
        """Return the members that serve clients, which are all except witnesses."""
        return tuple([member for member in self.members() if not member.is_witness])

    def live_peers(self) -> dict[NodeName, BootId]:
        """Return all live members except this node, each with its present boot id.

        Broadcasts go to these members.
        """
        return {member.name: member.boot_id for member in self.members()[1:] if member.is_live}

    def members_lacking(self, feature: Feature, *, or_dead: bool = False) -> list[NodeName]:
        """Return the live members that serve clients, and whose release lacks `feature`.

        With `or_dead`, include dead members, which may still serve behind a partition.
        """
        return sorted(
            member.name
            for member in self.proxies()
            if (member.is_live or (or_dead and member.state is MemberState.DEAD))
            and feature not in member.versions.features
        )

    def watch_view(self, on_view: Callable[[], None]) -> None:
        """Call `on_view` now, and whenever a member has changed."""
        self._view_watchers.append(on_view)
        on_view()

    def _on_view_changed(self) -> None:
        call_each("rooms", self._view_watchers)

    def holders(self, key: SessionKey) -> tuple[NodeName | None, NodeName | None]:
        """Return the primary and the backup of `key`; None for a role that no member can fill.

        They are the two members that agree on the key's pin.
        """
        owners = self.membership.ownership.owners
        if self._slots.owners != frozenset(owners):  # Computing the slots is expensive.
            self._slots = SlotMap(owners)
        return self._slots.primary_and_backup(key)

    def prolong_tombstone(self, key: SessionKey, tombstone: Pin) -> bool:
        """Extend an expiring `tombstone` if a member is away; return whether it was extended.

        That member may still have the pin that the tombstone has deleted.
        """
        return not self.membership.has_all_members and self.pins.prolong_tombstone(key, tombstone)

    # Commands of the node ----------------------------------------------------------------

    def seal_datagram[T](self, topic: Topic[T], content: T) -> bytes:
        """Return a best-effort broadcast as an encrypted datagram, without sending it.

        It is meant to be sent soon by other code, such as the clean-up after this process is
        killed.
        """
        assert self._member is not None, "there are members to send it to"
        return self._member.port.seal(
            Broadcast(BEST_EFFORT_NUMBER, topic.name, topic.pack(content))
        )

    def attach_values(self, values: ReplicatedValues) -> None:
        """Connect the key-value store `values` to the other members; call this before `run`.

        Its voters also determine whether this node is in the majority for pins.
        """
        self.on_forgotten.subscribe(values.rounds.give_up_voter)
        if self._member is None:
            # A node without a cluster is a majority by itself, and may become the first voter.
            me = frozenset({self.name})
            values.rounds.receive(MembersChanged(me, 1, may_found=True, has_majority=True))
        else:
            dispatcher = self._member.dispatcher
            values.rounds.on_voters.subscribe(dispatcher.on_voters_changed)
            dispatcher.consensus.bind(values.consensus)
            dispatcher.value_peers.begin(values.rounds.receive)
            dispatcher.on_voters_changed(values.consensus.voters)

    def use_zones(self, zones: MemberZones) -> None:
        """Spread the voters over zones from now on."""
        self.fitness.zones.bind(zones)
        if self._member is not None:
            value_peers = self._member.dispatcher.value_peers
            value_peers.zones.bind(zones)
            value_peers.on_view_changed()

    async def set_backend_states(
        self, pool: PoolName, backends: Iterable[BackendName], state: BackendState
    ) -> Receipt:
        """Set backends to `UP` (health decides), `DRAINING` or `MAINTENANCE`, cluster-wide.

        All of them change in one step here, so that no session moves from one of them to the next.

        Returns:
            The members that have the overrides, and those that have not acknowledged them in time.

        Raises:
            OverrideLimitError: the table of overrides is full at this node or another one.
        """
        return await self._apply_and_replicate(
            self.overrides.make(pool, backends, state, wall_ms=wall_ms())
        )

    async def set_pool_state(
        self,
        pool: PoolName,
        backends: Sequence[BackendName],
        state: BackendState,
        *,
        has_pins_without_failover: bool,
    ) -> Receipt:
        """Set the state of all `backends` of a pool; maintenance also applies to later ones.

        The result and the errors are those of `set_backend_states`.
        """
        stamp_ms = wall_ms()
        receipts = []
        if state is BackendState.MAINTENANCE and has_pins_without_failover:
            stamp_ms = self.overrides.next_pool_stamp(pool, wall_ms=stamp_ms)
            # Members need the setting first, or they would move pins until it arrives.
            receipts.append(await self.override_setting(POOL_MAINTENANCE, pool, "", stamp_ms))
        overrides = self.overrides.make(pool, backends, state, wall_ms=stamp_ms, is_whole_pool=True)
        return merge_receipts([*receipts, await self._apply_and_replicate(overrides)])

    async def override_setting[T](
        self, setting: Setting[T], scope: str, name: str, value: T | None
    ) -> Receipt:
        """Override a setting, cluster-wide; a `value` of None resets it.

        `scope` and `name` say what it applies to, such as the pool and the backend of a weight.
        """
        override = self.overrides.make_setting(setting, scope, name, value, wall_ms=wall_ms())
        return await self._apply_and_replicate([override])

    async def restore_overrides(self, overrides: Iterable[Override]) -> int:
        """Apply the overrides of a backup, unless there are later ones; return how many applied."""
        new = self.overrides.merge(overrides, is_in_use=True)
        self.overrides.save()
        await self._apply_and_replicate(new)
        return len(new)

    async def _apply_and_replicate(self, overrides: Sequence[Override]) -> Receipt:
        """Apply this node's new overrides, and wait for all members and for this node's disk."""
        for override in overrides:
            self._on_override(override)
        began_at = trio.current_time()
        receipt = await self._broadcast_overrides(overrides)
        is_saved = await self.disk.wait(spent_s=trio.current_time() - began_at)
        if is_saved:
            return receipt
        # List this node among the members that have not acknowledged.
        return merge_receipts([receipt, Receipt((), (self.name,), ())])

    async def _broadcast_overrides(self, overrides: Sequence[Override]) -> Receipt:
        """Broadcast `overrides`; raise `OverrideLimitError` if a member's table of them is full."""
        if self._member is None:
            return EMPTY_RECEIPT
        gossip = self._member.dispatcher.override_gossip
        receipts = list[Receipt]()
        full_members: set[NodeName] = set()

        def alive() -> list[NodeName]:
            return [member.name for member in self.members() if member.state is MemberState.ALIVE]

        async def broadcast_one(override: Override) -> None:
            receipt, refused_by = await gossip.broadcast(override, alive)
            receipts.append(receipt)
            full_members.update(refused_by)

        if len(overrides) > 1:
            # Each broadcast carries one override, and sessions would move between their arrivals.
            # A refresh carries many, which a member applies in one step.
            gossip.refresh(overrides)
        async with trio.open_nursery() as nursery:
            for override in overrides:
                nursery.start_soon(broadcast_one, override)
        if names := sorted(member.name for member in self.proxies() if member.name in full_members):
            raise OverrideLimitError(
                f"the table of overrides is full at {', '.join(names)}, so this override may be in"
                " force only at the other nodes. Undo other overrides; then repeat this one"
            )
        return merge_receipts(receipts)

    def review_overrides(self, elapsed_s: int) -> None:
        """Expire overrides whose backend, pool or split is long gone, and refresh those in use.

        `elapsed_s` is the time since the previous call.
        """
        absent_voters = self.membership.voters - {self.name, *self.live_peers()}
        # A member refreshes the overrides whose targets it has. So none may expire while a voter is
        # away.
        gets_all_refreshes = self.is_quorate and not absent_voters
        to_refresh = self.overrides.review(elapsed_s, reaches_all_members=gets_all_refreshes)
        if self._member is not None:
            self._member.dispatcher.override_gossip.refresh(to_refresh)

    def reconfigure(self, cluster: ClusterOptions) -> None:
        """Use other seeds, secrets and certificates from now on.

        Streams stay open, unless the new certificates do not admit the member at the other end.
        """
        if self._member is not None:  # Joining a cluster takes a restart.
            self._member.reconfigure(cluster)

    def forget(self, name: NodeName) -> bool:
        """Remove a member that will not return; return False if it is live or unknown.

        It is treated as having left, cluster-wide, and no longer has a vote.
        """
        live = {member.name for member in self.members() if member.is_live}
        known = self.membership.voters | {member.name for member in self.members()}
        if self._member is None or name in live or name not in known:
            return False
        self._member.dispatcher.forget(name)
        self.on_forgotten.notify(name)
        return True

    async def leave(self, *, for_good: bool = True) -> None:
        """Let all members read this node's replication log, then announce that this node leaves.

        The waits are limited in time. If `for_good` is false, another process continues as this
        member, and nothing is announced.
        """
        if self._member is not None:
            await self._member.leave(for_good=for_good)


DNS_PEER_WAIT_S: Final = 60.0
"""How long a node expects other members if the DNS names in `join` resolve only to itself.

Resolvers usually cache an answer for a minute.
"""

DNS_PEER_WAIT_STRICT_S: Final = 300.0
"""The same wait as `DNS_PEER_WAIT_S`, for strict mode.

It is longer because two nodes must not each consider themselves the whole cluster there. After this
time other nodes have long started, so names that resolve only to this node are believed.
"""


LAG_TICK_S: Final = 0.1
"""How often the event loop's lag is measured while the node joins or suspects a member.

At other times the timers of the membership notice a lag themselves.
"""

UPKEEP_S: Final = 0.25
"""The minimum interval between two calls of `Dispatcher.upkeep`."""

FLUSH_S_MAX: Final = 1.0
"""How long a leaving node waits for peers to read its log, and again for its announcement."""

FLUSH_POLL_S: Final = 0.01


class ClusterMember:
    """The part of a node that is a member of a cluster; must be created inside trio.

    The cluster port is bound at once, and used by `run`.

    Attributes:
        keys: the cluster's secrets.
        membership: the view.
        dispatcher: routes events and messages between the components of this member.
        port: sends and receives datagrams.
        links: the streams to other members.
    """

    def __init__(
        self,
        mesh: Mesh,
        cluster: ClusterOptions,
        data_dir: Path | None,
        ports: Sequence[socket.socket],
        reactor: Reactor,
        on_override: Callable[[Override], None],
        on_keys: Callable[[], None],
        size_before: int,
        alive_since: Mapping[NodeName, float],
    ) -> None:
        """Bind the cluster port; for arguments and errors see `Mesh`."""
        label = cluster_label(cluster.name)
        counters = mesh.counters
        self.keys = _new_keys(mesh, cluster, data_dir, on_keys)
        self.known_members = KnownMembers(members_file(data_dir, label), mesh.disk)
        self._udp_socket, self._listener, address = open_ports(cluster.bind, ports)
        me = Identity(mesh.name, mesh.boot_id, cluster.advertise or address)
        keyring = self.keys.keyring
        self._loop = mesh.loop
        self._pins = mesh.pins
        self._join = cluster.join
        self._reactor = reactor
        self._next_upkeep_at = -math.inf
        # The members of the last run are seeds too, as all machines in `join` may be gone.
        join = (*cluster.join, *self.known_members.addresses)
        self._discovery = SeedResolver(join, family=self._udp_socket.family)
        seeds = self._discovery.seeds()
        refusals = RefusalLog(counters)
        self.membership = _new_membership(me, cluster, seeds, size_before, alive_since)
        sealer = DatagramSealer(keyring, label=label, sender=me.name, boot_id=me.boot_id)
        opener = DatagramOpener(keyring, label=label)
        self.port = DatagramPort(self._udp_socket, sealer=sealer, opener=opener, counters=counters)
        self.dispatcher = Dispatcher(
            me,
            membership=self.membership,
            pins=mesh.pins,
            port=self.port,
            overrides=mesh.overrides,
            on_override=on_override,
            counters=counters,
            refusals=refusals,
            join_attempts=_new_join_attempts(me, cluster, seeds, self.known_members),
            now=mesh.loop.now,
            keys=self.keys,
        )
        self._retirements = Retirements(self.membership, self.dispatcher.broadcasts, mesh.forget)
        """Forgets the voters that have left for good, and have asked for that."""
        self.links = Links(
            Credentials(me, keyring, label, STRICT_VERSIONS if cluster.is_strict else OUR_VERSIONS),
            reactor=reactor,
            events=self.dispatcher,
            counters=counters,
            refusals=refusals,
            random_bytes=secrets.token_bytes,
            tls=cluster.tls,
            # The machine may not have been given the cluster address yet.
            missing_address=None if can_bind(address) else address,
            quiet_links=mesh.quiet_links,
        )

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Talk to other members until cancelled; `started` once the dispatcher accepts calls."""
        self.dispatcher.begin(self.links, self._loop)
        async with trio.open_nursery() as nursery:
            await nursery.start(self.links.run, self._listener)
            nursery.start_soon(self.port.run, self._reactor, self.dispatcher.receive_datagram)
            with Contained("cluster upkeep"):
                self.dispatcher.upkeep()
            nursery.start_soon(
                keep_running, "cluster upkeep", alarms.repeat, self._tick, LAG_TICK_S
            )
            nursery.start_soon(
                keep_running, "look-ups of members", self._discovery.run, self.dispatcher.set_seeds
            )
            task_status.started()

    def _tick(self) -> float:
        """Report the event loop's lag, and do any upkeep; return the seconds to the next tick."""
        self.dispatcher.on_lag(own_lag.latest_s)
        if (now := self._loop.now()) >= self._next_upkeep_at:
            self._next_upkeep_at = now + UPKEEP_S
            self.dispatcher.upkeep()
            call_each("cluster upkeep", (self._save_member_addresses, self._retirements.review))
        return TICK_S if self.dispatcher.is_settled else LAG_TICK_S

    def _save_member_addresses(self) -> None:
        """Save the members' addresses for the next start.

        Once this node is in the majority, the addresses of its last run are no longer used as
        seeds.
        """
        others = self.membership.members()[1:]
        if not self.known_members.is_up_to_date(others):
            seeds = self._discovery.seeds()
            self.known_members.save_if_changed(
                others,
                voters=self.membership.voters,
                seeds=seeds.addresses,
                has_unresolved_seeds=bool(seeds.unresolved),
            )
        if self.known_members.addresses and self.membership.ownership.quorate:
            self.known_members.addresses = ()
            self._discovery.set_join(self._join)
            self.dispatcher.set_seeds(self._discovery.seeds())

    async def leave(self, *, for_good: bool) -> None:
        """Leave once every peer has read this node's replication log, or after `FLUSH_S_MAX`.

        If `for_good` is false, another process continues as this member, and nothing is announced.
        """
        self._pins.leave()
        await _wait_for_flush(lambda: not self._pins.has_unacknowledged())
        if for_good:
            # Wait until the announcement is written, except to the excused member: one that has
            # resigned because it is sick.
            excused = self.membership.ownership.excused
            self.dispatcher.leave()
            await _wait_for_flush(
                lambda: (
                    not any(link.outbox_bytes for link in self.links.all() if link.name != excused)
                )
            )

    def reconfigure(self, cluster: ClusterOptions) -> None:
        """Use other seeds, secrets and certificates from now on; see `Mesh.reconfigure`."""
        self._join = cluster.join
        self._discovery.set_join((*cluster.join, *self.known_members.addresses))
        self.dispatcher.set_seeds(self._discovery.seeds(), size=cluster.size)
        self.keys.configure(cluster.secrets, cluster.secrets_file, cluster.theft)
        self.links.set_tls(cluster.tls)

    def close(self) -> None:
        """Close the cluster port."""
        self._udp_socket.close()
        self._listener.close()


def _new_keys(
    mesh: Mesh, cluster: ClusterOptions, data_dir: Path | None, on_keys: Callable[[], None]
) -> ClusterKeys:
    return ClusterKeys(
        mesh.name,
        cluster.secrets,
        file=keyring_file(data_dir, cluster_label(cluster.name)),
        wall_ms=wall_ms,
        on_change=on_keys,
        secrets_file=cluster.secrets_file,
        theft=cluster.theft,
        is_witness=cluster.is_witness,
        disk=mesh.disk,
    )


def _new_join_attempts(
    me: Identity, cluster: ClusterOptions, seeds: Seeds, known: KnownMembers
) -> JoinAttempts:
    alone_at = trio.current_time() + (
        DNS_PEER_WAIT_STRICT_S if cluster.is_strict else DNS_PEER_WAIT_S
    )
    return JoinAttempts(me.address, seeds, dns_settles_at=alone_at, earlier_members=known.names)


def _new_membership(
    me: Identity,
    cluster: ClusterOptions,
    seeds: Seeds,
    size_before: int,
    alive_since: Mapping[NodeName, float],
) -> Membership:
    return Membership(
        name=me.name,
        address=me.address,
        boot_id=me.boot_id,
        # Starting from the wall clock lets this start supersede the node's earlier ones.
        incarnation=wall_ms(),
        timings=cluster.timings,
        rng=random.Random(),
        now=trio.current_time(),
        seeds=seeds.addresses,
        has_unresolved=seeds.unresolved > 0,
        size=cluster.size,
        size_before=size_before,
        previous_since=alive_since,
        versions=versions_to_announce(is_witness=cluster.is_witness, is_strict=cluster.is_strict),
        is_strict=cluster.is_strict,
    )


def wall_ms() -> int:
    """Return the wall-clock time in milliseconds."""
    return int(time.time() * 1000)


async def _wait_for_flush(is_done: Callable[[], bool]) -> None:
    """Poll until `is_done()` is true, or give up after about `FLUSH_S_MAX`."""
    for _ in range(round(FLUSH_S_MAX / FLUSH_POLL_S)):
        if is_done():
            return
        await trio.sleep(FLUSH_POLL_S)
