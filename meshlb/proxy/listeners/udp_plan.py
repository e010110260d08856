"""Tells the C fast path how to serve the flows of one UDP listener, and collects its counts.

C (`native/clients/udp.h`) reads the listening socket. For a new flow it uses a cached decision or a
backend chosen in advance, or calls `UdpPlan.begin`. A flow is a Python `UdpFlow` only while it
needs more, such as the cluster's agreement on its pin, or another backend. Both kinds of flow share
one table, in LRU order.

A plan is an object whose fields the C code reads and updates directly. A flow's `address_pair` is
its key in the table: the client's address and, if known, the local one, as packed by
`pack_address_pair`.

A flow is the traffic of one client address and port. A `Decision` names its backend, with the key
and the pin of its sticky session if it has one.
"""

import os
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from meshlb.bounded import BriefCache
from meshlb.core.affinity.decision import Decision
from meshlb.core.load.rate_limits import Limit
from meshlb.core.monitoring.connection_line import EndedBy
from meshlb.native import c_struct
from meshlb.net.connection_rate import key_of_address
from meshlb.net.containment import abort_after_bug
from meshlb.net.native_clients import NativeClient
from meshlb.net.sockets.connecting import known_sockaddr, pack_sockaddr
from meshlb.net.sockets.udp import pack_address_pair, unpack_address_pair
from meshlb.outcomes import Reason
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.decision_cache.decisions import DECISIONS_MAX
from meshlb.proxy.decision_cache.prepared_picks import PreparedPicks
from meshlb.proxy.listeners.pool_choice import choose_pool_locally
from meshlb.proxy.listeners.udp_flow import (
    FlowListener,
    FlowState,
    UdpFlow,
    is_diverted,
    is_rolled_back,
    log_flow,
    may_leave_fallback,
)
from meshlb.proxy.listeners.udp_ports import FlowLimit, FlowOwner, FlowPorts
from meshlb.proxy.logs.request_counts import labels_of
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool

PICKS_VALID_S: Final = 1.0
"""How long a backend chosen in advance stays valid. This can be long, since there is no cookie that
could age, and any change of the backends discards the choice.
"""

SPARE_SOCKET_S: Final = 2.0
"""How long the backend socket of a flow that has timed out is kept, for reuse by a new flow.

Each new flow uses or closes one such spare socket, so flows and spare sockets together stay within
`max_connections`.
"""

PAUSE_S_MAX: Final = 0.004
DATAGRAMS_PER_PAUSE: Final = 16
"""The limits for coalescing: a busy listener that sends no replies pauses between its reads.

It waits for about `DATAGRAMS_PER_PAUSE` datagrams, but at most for `PAUSE_S_MAX`. Larger bursts
would save little, and could overflow a backend's socket. See `native/clients/udp_coalescing.h`.
"""

FlowTable = OrderedDict[Any, UdpFlow | NativeClient]
"""The flows of a listener; the one whose client has been silent for the longest time is first."""


class PlanListener(FlowListener, Protocol):
    """The part of a `UdpListener` that its plan uses."""

    flow_limit: FlowLimit

    def admit(self, key: object, client: str) -> bool: ...
    def count_evicted(self, limit: FlowLimit, flows: int = 1) -> None: ...
    def count_unread(self) -> None: ...
    def on_datagrams(self, event: int) -> None: ...

    def abort(self) -> None: ...


@c_struct
class FlowPlan:
    """What C needs for one listener's flows to one backend, or to one IP address of a backend.

    Attributes:
        address: the packed address to which C connects; empty if a name has to be looked up.
        is_sticky: whether sessions get pinned to the backend; its option `sticky`.
        is_transparent: whether datagrams keep the client's address as their source.
        flows: how many flows are open.
        received_bytes, sent_bytes: the bytes from clients and to clients, since `sum_up`.
        served, unanswered: how often a flow got a reply, or waited for one in vain, since `sum_up`.
    """

    listener: UdpPlan
    backend: Backend
    address: bytes
    is_sticky: bool
    is_transparent: bool
    flows: int
    received_bytes: int
    sent_bytes: int
    served: int
    unanswered: int

    __slots__ = (
        "address",
        "backend",
        "flows",
        "is_sticky",
        "is_transparent",
        "listener",
        "pool",
        "received_bytes",
        "sent_bytes",
        "served",
        "unanswered",
    )

    def __init__(self, listener: UdpPlan, pool: Pool, backend: Backend) -> None:
        self.listener = listener
        self.pool = pool
        self.backend = backend
        self.is_sticky = backend.configured_backend.is_sticky
        self.is_transparent = pool.settings.transparent
        sockaddr = known_sockaddr(backend.address)
        self.address = b"" if sockaddr is None else pack_sockaddr(sockaddr)
        self.flows = self.received_bytes = self.sent_bytes = self.served = self.unanswered = 0

    def sum_up(self) -> None:
        """Move what the C code has counted to the counters."""
        context = self.listener.context
        if self.received_bytes or self.sent_bytes:
            context.clients.count_bytes(
                self.backend.configured_backend, self.received_bytes, self.sent_bytes
            )
        if self.served:  # C does not record when the backend has replied, so assume that it is now.
            self.backend.udp_port.replied_at = context.reactor.now
        for reason, times in (Reason.SERVED, self.served), (Reason.UNANSWERED, self.unanswered):
            if times:
                context.listener_counters.count(reason, labels_of(self.pool, self.backend), times)
        self.received_bytes = self.sent_bytes = self.served = self.unanswered = 0


@c_struct
class UdpPlan:
    """What the C code needs to know of a `UdpListener`.

    Attributes:
        fd: the listening socket; -1 if there is none.
        raw_fd: the raw socket that sends from clients' addresses; -1 until a flow needs it.
        flows: the listener's table of flows, whose keys come from `pack_address_pair`.
        move_to_end: the method of `flows` that marks a flow as recently used.
        flows_max: the limit on the flows of this listener.
        all_flows_max: the limit on the flows of all listeners in this process.
        listener_plans: the plans of all UDP listeners that have a socket; shared with `ports`.
        cooldowns: recently closed local ports, with the time when each may be reused; also shared.
        is_split: whether the listener divides its flows between several pools.
        closed_ports: the backends whose port is closed, each with the flows that wait for it.
        checks_address: whether a new flow has to pass address rules or a rate limit.
        admitted_addresses: a cache of the addresses that the options `from` and `not_from` have let
            in, each with its key for the rate limit `rate`.
        is_logged: whether flows are written to the access log.
        picks: the balancer's next choices, made in advance; None with a sticky rule or a split.
        spare_sockets: the backend sockets that a new flow may reuse; see
            `native/clients/udp_sockets.h`.
        pause_timers: the timer that ends a pause between two reads, if there is one; see
            `PAUSE_S_MAX`.
        may_pause_reads: whether such pauses are allowed: the socket has a large queue, and has
            never sent a reply.
        reads_per_s: the recent rate of datagrams; `window_reads` have come since `window_at`.
        plans: the `FlowPlan` of each backend that has had flows since `sum_up`.
        kernel_drops: the kernel's count of datagrams dropped at `fd`, as the C code last saw it.
        up_bytes, down_bytes: the bytes relayed to backends and to clients since `sum_up`.
        unsent, evicted, pins_hit: the datagrams that could not be sent, the evicted flows, and the
            new flows that found their pin, since `sum_up`.
    """

    context: ListenerContext
    fd: int
    raw_fd: int
    buffer: bytearray
    flows: FlowTable
    move_to_end: Callable[[bytes], None]
    flows_max: int
    ports: FlowPorts
    listener_plans: list[FlowOwner]
    cooldowns: dict[int, float]
    all_flows_max: int
    idle_s: float
    recheck_s: float
    is_logged: bool
    is_split: bool
    checks_address: bool
    admitted_addresses: BriefCache[bytes, bytes]
    rate: Limit | None
    picks: PreparedPicks | None
    spare_sockets: Sequence[NativeClient]
    pause_timers: Sequence[NativeClient]
    may_pause_reads: bool
    reads_per_s: float
    window_at: float
    window_reads: int
    plans: dict[Backend, FlowPlan]
    closed_ports: dict[Backend, dict[UdpFlow, None]]
    kernel_drops: int
    up_bytes: int
    down_bytes: int
    unsent: int
    evicted: int
    pins_hit: int

    __slots__ = (
        "_listener",
        "admitted_addresses",
        "all_flows_max",
        "buffer",
        "checks_address",
        "closed_ports",
        "context",
        "cooldowns",
        "down_bytes",
        "evicted",
        "fd",
        "flows",
        "flows_max",
        "idle_s",
        "is_logged",
        "is_split",
        "kernel_drops",
        "listener_plans",
        "may_pause_reads",
        "move_to_end",
        "pause_timers",
        "picks",
        "pins_hit",
        "plans",
        "ports",
        "rate",
        "raw_fd",
        "reads_per_s",
        "recheck_s",
        "spare_sockets",
        "unsent",
        "up_bytes",
        "window_at",
        "window_reads",
    )

    def __init__(self, listener: PlanListener, flows: FlowTable) -> None:
        """Share the listener's state. The plan is incomplete until `apply` has been called."""
        self._listener = listener
        self.context = listener.context
        self.buffer = listener.buffer
        self.flows = flows
        self.move_to_end = flows.move_to_end
        self.plans = {}
        self.closed_ports = listener.closed_ports
        self.picks = None
        self.spare_sockets = listener.reactor.native_clients()
        self.pause_timers = listener.reactor.native_clients()
        self.may_pause_reads = False
        self.reads_per_s = 0.0
        self.window_at = listener.reactor.now
        self.window_reads = 0
        self.ports = ports = listener.ports
        self.listener_plans = ports.owners
        self.cooldowns = ports.cooldowns
        self.fd = self.raw_fd = self.kernel_drops = -1
        self.up_bytes = self.down_bytes = self.unsent = self.evicted = self.pins_hit = 0

    def apply(self) -> None:
        """Take the listener's new settings, for its open flows too."""
        listener = self._listener
        context = self.context
        target = self._listener.pools.target
        self.flows_max = context.gate.free_capacity + len(self.flows)
        self.all_flows_max = self.ports.limit.flows_max
        self.idle_s = listener.timeouts.idle_s
        self.recheck_s = listener.recheck_s
        self.is_logged = context.recorder.connection_log.is_on
        self.follow_address_rules()
        self.rate = listener.pools.connection_limit
        self.is_split = not isinstance(target, Pool)

        if self.picks is not None:  # Return unused choices, so that the balancer keeps its order.
            self.picks.put_back()
        uses_picks = isinstance(target, Pool) and not target.rules
        self.picks = context.cache.picks_of(target) if uses_picks else None

        # The reload may have replaced the pools of open flows, or changed their options.
        for plan in self.plans.values():
            plan.pool = listener.pools.by_name.get(plan.pool.name, plan.pool)
            plan.is_sticky = plan.backend.configured_backend.is_sticky
            plan.is_transparent = plan.pool.settings.transparent

    def follow_address_rules(self) -> None:
        """Have Python judge the next flow of each address, if there are any rules."""
        self.checks_address = self.context.gate.checks_address
        self.admitted_addresses = BriefCache()

    def plan_for(self, pool: Pool, backend: Backend) -> FlowPlan:
        """Return the plan for a flow that the C code is about to get."""
        if (plan := self.plans.get(backend)) is None:
            # A reload may have replaced the pool.
            pool = self._listener.pools.by_name.get(pool.name, pool)
            plan = self.plans[backend] = FlowPlan(self, pool, backend)
        return plan

    def sum_up(self) -> None:
        """Move what the C code has counted to the counters."""
        if not self.plans:
            return
        for plan in self.plans.values():
            plan.sum_up()
        self.plans = {backend: plan for backend, plan in self.plans.items() if plan.flows}
        counters = self.context.counters
        counters.relayed_up_bytes += self.up_bytes
        counters.relayed_down_bytes += self.down_bytes
        counters.pins_hit += self.pins_hit
        self._listener.count_dropped("unsent", self.unsent)
        self._listener.count_evicted(self._listener.flow_limit, self.evicted)
        self.up_bytes = self.down_bytes = self.unsent = self.evicted = self.pins_hit = 0

    def evict(self, limit: FlowLimit) -> None:
        """End the flow whose client has been silent for the longest time, because of `limit`."""
        self._listener.count_evicted(limit)
        next(iter(self.flows.values())).abort()

    def use_socket(self, fd: int, kernel_drops: int) -> None:
        """Note the listening socket, and how many datagrams the kernel has dropped there."""
        self.fd = fd
        self.kernel_drops = kernel_drops
        if self not in self.listener_plans:
            self.listener_plans.append(self)

    def stop_timer(self) -> None:
        """Cancel the timer of a pause between reads, so that C does not read the socket again."""
        if self.pause_timers:
            self.pause_timers[0].abort()

    def forget_socket(self) -> None:
        """Note that the listening socket is gone, so that no flow will need a spare socket."""
        self.fd = self.raw_fd = -1
        if self in self.listener_plans:
            self.listener_plans.remove(self)
        while self.spare_sockets:
            self.spare_sockets[0].abort()  # This closes the socket, and removes it from the list.

    def on_datagrams(self, event: int) -> None:
        """Read the listening socket. C recognises this handler, and runs its own code instead."""
        self._listener.on_datagrams(event)

    def abort(self) -> None:
        """Count a datagram that was lost to an internal error, and keep the listener reading."""
        self._listener.abort()
        self.context.listener_counters.count(Reason.INTERNAL_ERROR)
        self._listener.count_dropped("unsent")

    # Calls from the C code

    def begin(
        self, address_pair: bytes, client: bytes, size: int
    ) -> tuple[FlowPlan, Decision[Backend], bool] | None:
        """Admit a new flow and choose its backend. Its first datagram is in the buffer.

        `client` is the client's IP address, and `size` is the datagram's length.

        Returns:
            If C is to serve the flow: its plan, its decision, and whether the decision has a
            session key. None if the flow is refused, or has begun as a `UdpFlow`.
        """
        listener = self._listener
        context = self.context
        if not listener.admit(address_pair, client.decode()):
            return None
        # Cache the address, so that C can admit the client's next flows itself.
        if self.checks_address and client not in self.admitted_addresses:
            self.admitted_addresses.keep(client, key_of_address(client), DECISIONS_MAX)

        choice = None
        if (pool := choose_pool_locally(context, listener.pools.target, client)) is not None:
            decision, backend = self._choose(pool, client)
            if backend is not None and (plan := self.plan_for(pool, backend)).address:
                # Cache the decision, so that C can use it for the client's next flows.
                if decision.pin is not None and not self.is_split:
                    context.cache_decision(client, pool, decision, backend)
                return plan, decision, decision.key is not None
            choice = pool, decision

        # Python serves this flow with a new socket, so close a spare one; see `SPARE_SOCKET_S`.
        if self.spare_sockets:
            self.spare_sockets[0].abort()
        flow = self._make_flow(address_pair)
        try:
            flow.forward(self.buffer[:size], choice)
        except Exception:
            abort_after_bug(flow)
            listener.count_dropped("unsent")
        return None

    def _choose(self, pool: Pool, client: bytes) -> tuple[Decision[Backend], Backend | None]:
        """Return a new flow's decision and backend; the backend is None if the flow must wait."""
        context = self.context
        now = self.context.reactor.now
        if (picks := self.picks) is not None:
            if not picks.prepared or now >= picks.until:
                picks.prepare(now, False)  # False: the client does not use TLS.
                picks.until = now + PICKS_VALID_S
            if picks.prepared:
                pick = picks.prepared.pop()
                return pick.decision, pick.backend

        # None stands for the HTTP request, and `table_now` is the time by which pins expire.
        decision = pool.chooser.route(None, client, context.table_now)
        if decision.pin is not None:
            context.counters.pins_hit += 1
        pool.connector.meter.count(decision)
        backend = decision.backend
        # The decision may name a backend that the pool does not know yet, or no longer has.
        if backend is None or pool.backends.get(backend.name) is not backend:
            return decision, None
        if backend.endpoints:  # Its address is a host name, so choose one of the IP addresses.
            return decision, pool.connector.endpoints.find_now(decision)
        return decision, backend

    def _make_flow(self, address_pair: bytes, check_at: float | None = None) -> UdpFlow:
        flow = self.flows[address_pair] = UdpFlow(
            self._listener, address_pair, *unpack_address_pair(address_pair), check_at
        )
        self.context.clients.register(flow)
        return flow

    def pass_on(self, address_pair: bytes, size: int) -> None:
        """Give the datagram in the buffer to a flow that Python owns, and offer that flow to C."""
        flow = self.flows[address_pair]
        assert isinstance(flow, UdpFlow)
        self.move_to_end(address_pair)
        try:
            flow.forward(self.buffer[:size])
            flow.leave_to_c()
        except Exception:
            abort_after_bug(flow)
            self._listener.count_dropped("unsent")

    def adopt(
        self,
        plan: FlowPlan,
        address_pair: bytes,
        fields: tuple[Any, ...],
        error: int,
        unsent: bytes | None,
    ) -> None:
        """Create the `UdpFlow` for a flow that the C code hands to Python.

        Args:
            fields: the values for the flow's `FlowState`.
            error: the `errno` that its socket has reported, or 0.
            unsent: a datagram of the client that has yet to be forwarded.
        """
        state = FlowState(*fields)
        flow = self._make_flow(address_pair, state.check_at)
        try:
            flow.take_from_c(plan.pool, plan.backend, state)
            if error:
                flow.on_error(OSError(error, os.strerror(error)), unsent)
            elif unsent is not None:
                flow.forward(bytearray(unsent))
        except Exception:
            abort_after_bug(flow)

    def envelope_for(
        self, address_pair: bytes, backend: bytes
    ) -> tuple[bytes, int, int, int] | None:
        """Return the header fields with which C sends a flow's datagrams from the client's address.

        Returns:
            The packed backend and client addresses, the client's port, the backend's port, and
            the constant part of the UDP checksum. None if the flow has to use the node's address.
        """
        sender = self._listener.transparent
        headers = sender.envelope_for(
            unpack_address_pair(address_pair)[0], unpack_address_pair(backend)[0]
        )
        if headers is None or sender.sock is None:
            return None
        self.raw_fd = sender.sock.fileno()
        packed = pack_address_pair(headers.backend, headers.client)
        return packed, headers.client_port, headers.backend_port, headers.partial_sum

    def renew(self, plan: FlowPlan, decision: Decision[Backend], address_pair: bytes) -> bool:
        """Postpone the expiry of a flow's pins; return False if the flow has to end instead.

        The client's next datagram then begins a new flow, for which a backend is chosen again.
        """
        # End the flow if an operator has overridden the split so that sessions leave this pool.
        if is_rolled_back(self._listener.pools, plan.pool):
            return False
        if not plan.is_sticky or is_diverted(decision, plan.backend):
            # The flow is at a fallback: a backend without pins, or not the one that its pin names.
            # End it if its client can return to its pinned backend, or to a preferred one.
            source, _ = unpack_address_pair(address_pair)
            client = source[0].encode()
            if may_leave_fallback(self._listener, plan.pool, plan.backend, client):
                return False
        plan.pool.chooser.pins.renew(decision, self.context.table_now)
        return True

    def log_end(
        self, plan: FlowPlan, address_pair: bytes, fields: tuple[Any, ...], has_timed_out: bool
    ) -> None:
        """Log a flow that the C code has ended; `fields` are the values for its `FlowState`."""
        source, _ = unpack_address_pair(address_pair)
        ended_by = EndedBy.TIMEOUT if has_timed_out else EndedBy.NODE
        log_flow(self.context, source, FlowState(*fields), plan.pool, plan.backend, ended_by)

    def count_unread_replies(self, replies: int) -> None:
        """Count replies that the kernel has dropped at the socket of a flow."""
        self._listener.count_dropped("unread", replies)

    def count_unread(self) -> None:
        """Count the datagrams that the kernel has dropped at the listening socket."""
        self._listener.count_unread()
