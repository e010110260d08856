"""Runs a UDP listener: the flows of its clients' datagrams, and the replies to them.

A flow is the traffic of one client address and port, and has a socket that is connected to a single
backend. Replies are sent from the address to which the client has sent, even if the listener is
bound to the wildcard address. A new flow passes the same admission checks (`NewClientGate`) as a
connection, and counts as a client of the listener. If the C fast path is compiled, it reads the
socket and owns most flows; see `udp_plan`.

UDP does not signal an end, so a flow ends when it has been silent for a while. Source addresses can
be forged, so a full table must not shut out new clients: the flow whose client has been silent for
the longest time is closed.

In Python, a datagram goes from `on_datagrams` to `_forward_to_flow`, which finds or admits its
`UdpFlow`. The flow sends the backend's datagrams back through `reply`. Throughout, `source` is the
client's address, and `reply_ancillary` is the ancillary data for `sendmsg` that sets a reply's
source address; it is empty unless the listener is bound to the wildcard address.
"""

import math
import socket
from collections import Counter, OrderedDict
from collections.abc import Collection, Sequence
from typing import Any

import trio

from meshlb.config.schema import ListenerSettings
from meshlb.logs.bugs import report_bug
from meshlb.model import Address
from meshlb.net.containment import Contained, abort_after_bug, keep_running
from meshlb.net.native_clients import NativeClient, take_from_c
from meshlb.net.reactor import READ
from meshlb.net.sockets.tcp import address_of, is_silent
from meshlb.net.sockets.udp import (
    DATAGRAM_BYTES_MAX,
    DROPS_MODULUS,
    Ancillary,
    Source,
    dropped_by_kernel,
    enlarge_queue,
    has_large_queue,
    is_mapped,
    pack_address_pair,
    receive,
    receive_destinations,
    reply_source_host,
    unpack_address_pair,
)
from meshlb.outcomes import Reason
from meshlb.proxy.admission.access_policy import AccessPolicy
from meshlb.proxy.admission.client_register import filter_in_batches
from meshlb.proxy.context.listener_context import RECHECK_S_MAX, ListenerContext
from meshlb.proxy.listeners.reopening import reopen
from meshlb.proxy.listeners.udp_backlog import BacklogBuffer, BacklogPacer
from meshlb.proxy.listeners.udp_flow import HandedOverFlow, UdpFlow
from meshlb.proxy.listeners.udp_plan import FlowPlan, FlowTable, UdpPlan
from meshlb.proxy.listeners.udp_ports import FlowLimit, FlowPorts
from meshlb.proxy.listeners.udp_transparency import TransparentSender
from meshlb.proxy.logs.request_counts import forget_outcomes
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.tunnel.backend_closing import IsLeaving
from meshlb.tunnel.registry import RENEWALS_PER_TTL
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.connector import has_no_route
from meshlb.upstream.health.closed_port import wait_until_reopened
from meshlb.upstream.pool import Pool

DATAGRAMS_PER_EVENT_MAX = 64
"""How many datagrams are read before the reactor handles other events."""

FINAL_BATCHES_MAX = 1_024
"""The most batches of datagrams that are read to empty a socket's queue; no queue holds more."""

REFUSAL_WINDOW_S = 1.0
"""The metrics count a refused source as one client for this long, however much it sends."""

REFUSED_SOURCES_MAX = 256
"""The most refused sources that count as clients within `REFUSAL_WINDOW_S`.

Addresses can be forged, so further sources count only as dropped datagrams.
"""


class UdpListener:
    """The running part of one `[[listener]]` with `protocol = "udp"`.

    Attributes:
        buffer: the buffer into which datagrams are read, one at a time.
        closed_ports: the backends that refuse datagrams (ICMP port unreachable), each with the
            flows that wait for its port to open again.
        handed_over_flows: the flows that the previous process has handed over in an upgrade, each
            with the pool of its backend. `listen` continues them.
        backlogs: the memory budget for the datagrams of flows that wait for a backend.
        pacer: sends those datagrams in small bursts, once the backend is ready.
        transparent: sends datagrams with the client's address as their source.
        flow_limit: the lowest of the limits on this listener's flows.
        evictions: how many flows were evicted for each limit in force.
        recheck_s: how often a flow is checked for time-outs until it has a backend. After that,
            the TTL of its own sticky rule sets the interval.
        tls: None, because datagrams have no TLS.
    """

    def __init__(
        self,
        settings: ListenerSettings,
        pools: ListenerPools,
        sock: socket.socket,
        context: ListenerContext,
        ports: FlowPorts,
        *,
        serves_datagrams: bool,
    ) -> None:
        """Set the listener up. It reads no datagrams before `listen` is called.

        Args:
            sock: a bound socket, which the listener takes ownership of.
            ports: the local ports for flows, which all listeners of the process share.
            serves_datagrams: whether this process reads the socket; if False, another one does.
        """
        self.name = settings.name
        self.ports = ports
        self.context = context
        self.clients = context.clients
        self.reactor = context.reactor
        self.counters = context.counters
        self.listener_counters = context.listener_counters
        self.buffer = bytearray(DATAGRAM_BYTES_MAX)
        self.tls = None
        self._buffer_view = memoryview(self.buffer)
        self._serves_datagrams = serves_datagrams
        self._flows: FlowTable = OrderedDict()
        """The flows by `_key_of`. A value that is not a `UdpFlow` is a struct of the C code."""
        self.closed_ports: dict[Backend, dict[UdpFlow, None]] = {}
        self.handed_over_flows: list[tuple[HandedOverFlow, Pool | None]] = []
        self._refused_sources: set[object] = set()
        """The keys of the sources that were counted as refused in the current time window."""
        self._refusal_window_ends_at = -math.inf
        self.backlogs = BacklogBuffer(lambda: self.count_dropped("waiting"))
        self.pacer = BacklogPacer(context)
        self._is_reading = self._is_reopening = False
        self._is_wildcard = False
        self._is_compiled = self.reactor.fast_path is not None
        self.clients.are_flows = True
        self._plan = UdpPlan(self, self._flows)
        """The settings and counters that the C code reads and updates for this listener."""
        self._sock: socket.socket | None = None
        self.evictions: Counter[FlowLimit] = Counter()
        self.set_socket(sock)
        self.apply(settings, pools)

    def apply(
        self, settings: ListenerSettings, pools: ListenerPools, *, tls: object = None
    ) -> None:
        """Use other settings from now on; flows keep their backends. `tls` is ignored."""
        self.pools = pools
        # Collect the counts of the C code before the settings change.
        self.sum_up()
        self.context.apply(settings, pools, address=self.address, has_tls=False)
        self.timeouts = settings.timeouts
        access_policy = AccessPolicy(self.context, None)
        self.ports.read_limits()
        self.flow_limit = self.ports.limit_of_listener(settings.max_connections)
        # The evictions since the last poll of the limits must still be reported, unless the limit
        # has changed. The `+` drops a count of 0.
        self.evictions = +Counter({self.flow_limit: self.evictions[self.flow_limit]})
        self.context.gate.apply(
            access_policy, pools.connection_limit, max_connections=self.flow_limit.flows_max
        )
        # A check also renews the flow's pin, so it has to come well within each TTL.
        self.recheck_s = min(
            RECHECK_S_MAX,
            settings.timeouts.idle_s,
            *(
                rule.ttl_s / RENEWALS_PER_TTL
                for pool in pools.by_name.values()
                for rule in pool.rules
            ),
        )
        self._plan.apply()

    def follow_blocks(self) -> None:
        """Judge new flows by the present blocks."""
        self.context.renew_address_rules()
        self.context.gate.follow_address_rules()
        self._plan.follow_address_rules()

    async def end_blocked_flows(self) -> None:
        """End the flows of blocked addresses; the others stay in the C code."""

        def is_blocked(key: Any) -> bool:
            if (flow := self._flows.get(key)) is None:
                return False
            source = flow.source if isinstance(flow, UdpFlow) else unpack_address_pair(key)[0]
            return self.context.blocked.has(source[0].encode())

        keys = await filter_in_batches(self._flows, is_blocked)
        flows = [self._flows[key] for key in keys if key in self._flows]
        take_from_c([flow for flow in flows if not isinstance(flow, UdpFlow)])
        self.reactor.update_time()
        self.recheck_access([self._flows.get(key) for key in keys], ())

    def recheck_access(self, clients: Sequence[object], tunnels: Sequence[object]) -> None:
        """End the flows among `clients` that the access rules now refuse; UDP has no tunnels."""
        flows = [client for client in clients if isinstance(client, UdpFlow)]
        self.reactor.for_each_in_batches(
            flows, lambda flow: flow.review(self.context.gate.access_policy)
        )

    @property
    def flows(self) -> list[UdpFlow]:
        """The open flows, the longest silent one first. Those of the C code are moved to Python."""
        take_from_c(self.clients.native)
        return [flow for flow in self._flows.values() if isinstance(flow, UdpFlow)]

    @property
    def settings(self) -> ListenerSettings:
        """The settings in force."""
        return self.context.settings

    @property
    def acceptor(self) -> UdpListener:
        """The listener itself, which stands in for the `Acceptor` of a TCP listener."""
        return self

    @property
    def sock(self) -> socket.socket | None:
        """The socket; None once it has been closed or handed over."""
        return self._sock

    def listen(self) -> None:
        """Accept datagrams from now on."""
        if self._sock is not None and self._serves_datagrams and not self._is_reading:
            self._is_reading = True
            try:
                self._watch()
            except Exception:
                abort_after_bug(self)

    def _watch(self) -> None:
        """Register the socket with the reactor, and continue any flows of the previous process."""
        self._is_reopening = False
        if self._sock is not None and self._is_reading:
            self._is_wildcard = self.address.is_wildcard
            if self._is_wildcard:  # Replies have to come from the address that the client used.
                receive_destinations(self._sock)
            # The C code recognises the plan's handler, and then reads the socket itself.
            reader = self._plan if self._is_compiled else self
            self.reactor.register(self._sock.fileno(), reader.on_datagrams)
            self._adopt_handed_over_flows()

    def _adopt_handed_over_flows(self) -> None:
        """Continue the flows that the previous process has handed over in an upgrade."""
        self.reactor.update_time()
        handed_over = self.handed_over_flows
        self.handed_over_flows = []
        for (state, sock), pool in handed_over:
            source: Source = tuple(state["source"])
            # "answering" is the name of `reply_ancillary` in the handed-over state.
            reply_ancillary = [(level, kind, value) for level, kind, value in state["answering"]]
            self._evict_if_full()
            flow = self._add_flow(self._key_of(source, reply_ancillary), source, reply_ancillary)
            try:
                flow.adopt(state, sock, pool)
            except Exception:
                abort_after_bug(flow)

    def set_socket(self, sock: socket.socket) -> None:
        """Take ownership of `sock`, which may be the current socket."""
        enlarge_queue(sock)
        if sock is self._sock:
            return
        self._sock = sock
        self._counted_drops = dropped_by_kernel(sock)
        self._plan.use_socket(sock.fileno(), self._counted_drops)
        # C may delay its reads to collect datagrams in batches, if the kernel can queue them.
        self._plan.may_pause_reads = has_large_queue(sock)
        self.address: Address = address_of(sock)
        self.transparent = TransparentSender(sock.family, self.address)

    def release_socket(self, *, close: bool) -> None:
        """Give up the current socket, and end its flows, because nothing could send their replies.

        Args:
            close: whether to close the socket, after forwarding the datagrams in its queue. If
                False, the socket stays open for its next owner.
        """
        if close:
            self._read_until_empty()
        self.clients.cut()
        self.sum_up()
        if close:
            self.stop_accepting()
        elif self._sock is not None:
            self._stop_reading()
            self._forget_socket()

    def park(self) -> None:
        """Pause for an upgrade: leave new datagrams in the kernel's queue, for the next process."""
        self._stop_reading()

    def unpark(self) -> None:
        """Undo `park`, because the upgrade has failed."""
        self.listen()

    def on_datagrams(self, event: int) -> None:
        """Read and forward a batch of datagrams. The C code must not own any flow meanwhile."""
        for _ in range(DATAGRAMS_PER_EVENT_MAX):
            if self._sock is None:
                return
            try:
                if self._is_wildcard:
                    size, source, reply_ancillary = receive(self._sock, self.buffer)
                else:
                    size, source = self._sock.recvfrom_into(self.buffer)
                    reply_ancillary = []
            except BlockingIOError:
                break
            except OSError:
                continue  # The error belongs to an earlier reply, and concerns no flow.
            try:
                self._forward_to_flow(size, source, reply_ancillary)
            except Exception:
                report_bug("connections")
                self.count_dropped("unsent")
        self.count_unread()

    def _read_until_empty(self) -> None:
        """Read and forward datagrams until the socket's queue is empty."""
        self.reactor.update_time()
        for _ in range(FINAL_BATCHES_MAX):
            if self._sock is None or not self._is_reading or is_silent(self._sock.fileno()):
                break
            take_from_c(self.clients.native)  # `on_datagrams` needs all flows as Python objects.
            self.on_datagrams(READ)

    def count_unread(self) -> None:
        """Count datagrams that the kernel dropped, as they arrived faster than they were read."""
        if self._sock is not None:
            drops_before = self._counted_drops
            self._counted_drops = dropped_by_kernel(self._sock)
            # The kernel's counter wraps around at `DROPS_MODULUS`.
            self.count_dropped("unread", (self._counted_drops - drops_before) % DROPS_MODULUS)
            # Count one overloaded client, since the kernel does not say how many are affected.
            if self._counted_drops != drops_before:
                self.listener_counters.count(Reason.OVERLOADED)

    @property
    def counted_drops(self) -> int:
        """The value of the kernel's drop counter up to which the metrics include the drops."""
        return self._counted_drops

    def count_drops_after(self, counted_drops: int) -> None:
        """Count drops from the previous process's `counted_drops` on, after an upgrade."""
        self._counted_drops = min(self._counted_drops, counted_drops)

    def _key_of(self, source: Source, reply_ancillary: Ancillary) -> object:
        """Return a flow's key: the client's address, plus the local one on a wildcard socket."""
        if self._is_compiled:  # The C code looks flows up by the same key.
            return pack_address_pair(source, reply_ancillary)
        # The payload of the only ancillary item contains the local address.
        return (source, reply_ancillary[0][2]) if reply_ancillary else source

    def _forward_to_flow(self, size: int, source: Source, reply_ancillary: Ancillary) -> None:
        """Give the `size` bytes in the buffer to the flow of `source`, which may be a new one."""
        key = self._key_of(source, reply_ancillary)
        flow = self._flows.get(key)
        if flow is not None:
            self._flows.move_to_end(key)
        elif self.admit(key, source[0]):
            flow = self._add_flow(key, source, reply_ancillary)
        else:
            return
        assert isinstance(flow, UdpFlow)
        try:
            flow.forward(self.buffer[:size])
        except Exception:
            abort_after_bug(flow)
            self.count_dropped("unsent")

    def admit(self, key: object, client: str) -> bool:
        """Return whether a new flow from the IP address `client` may begin; evict one if needed."""
        if self.clients.draining:
            self.count_dropped("draining")
            return False
        if is_mapped(client):  # The socket takes only IPv6, so an IPv4-mapped source is forged.
            self.count_dropped("refused")
            return False
        if (reason := self.context.gate.refusal_reason(client)) is not None:
            self._refuse(key, client, reason)
            return False
        self.listener_counters.accepted += 1
        self._evict_if_full()
        return True

    def _refuse(self, key: object, client: str, reason: Reason) -> None:
        """Count a refused datagram, and count its source as a refused client once per window."""
        self.counters.datagrams_dropped["refused"] += 1
        now = self.reactor.now
        if now >= self._refusal_window_ends_at:
            self._refused_sources = set()
            self._refusal_window_ends_at = now + REFUSAL_WINDOW_S
        if key not in self._refused_sources and len(self._refused_sources) < REFUSED_SOURCES_MAX:
            self._refused_sources.add(key)
            self.listener_counters.accepted += 1
            self.context.gate.count_refused(client, reason)

    def _evict_if_full(self) -> None:
        """Evict a flow if this listener, or all UDP listeners together, are at their limit."""
        if self.context.gate.is_full:
            self._plan.evict(self.flow_limit)
        else:
            self.ports.evict_if_full()

    def _add_flow(self, key: object, source: Source, reply_ancillary: Ancillary) -> UdpFlow:
        flow = self._flows[key] = UdpFlow(self, key, source, reply_ancillary)
        self.clients.register(flow)
        return flow

    def plan_for(self, pool: Pool, backend: Backend) -> FlowPlan:
        """Return what the C code needs to know in order to own a flow to `backend`."""
        return self._plan.plan_for(pool, backend)

    def sum_up(self) -> None:
        """Bring the counters up to date with the flows of the C code."""
        self._plan.sum_up()
        if self._is_reading:
            self.count_unread()
        forget_outcomes(self.listener_counters, self.pools.by_name)  # Drop series of removed pools.

    def watch_port(self, pool: Pool, backend: Backend) -> None:
        """Note that the port of `backend` is closed, and start probing it.

        The backend stays in `closed_ports` until its port is open, or it is down.
        """
        if backend not in self.closed_ports:
            self.closed_ports[backend] = {}
            self.context.nursery.start_soon(
                keep_running, "health checks", self._wait_for_port, pool, backend
            )
            pool.connector.log_restart(backend, Reason.PORT_UNREACHABLE.description)

    async def _wait_for_port(self, pool: Pool, backend: Backend) -> None:
        """Wait for a backend's port to reopen, and tell the waiting flows whether it has."""
        has_reopened = False
        held_flows = self.closed_ports.get(backend, {})

        def divert() -> None:
            """Send the waiting flows elsewhere, because the port stays closed for too long."""
            backends = self.pools.by_name.get(pool.name, pool).backends.values()
            if held_flows and backend.udp_port.lacks_route and has_no_route(backends, backend):
                self.reactor.update_time()
                self.reactor.for_each_in_batches(
                    list(held_flows), lambda flow: flow.end_hold_without_route(backend)
                )
            else:
                self._end_holds(backend, list(held_flows), has_reopened=False)
            if self._sock is None:  # A reload has removed the listener.
                scope.cancel()

        with trio.CancelScope() as scope, Contained("health checks"):
            has_reopened = await wait_until_reopened(backend, held_flows, divert)
        self._end_holds(
            backend, list(self.closed_ports.pop(backend, {})), has_reopened=has_reopened
        )

    def _end_holds(self, backend: Backend, flows: list[UdpFlow], *, has_reopened: bool) -> None:
        self.reactor.update_time()
        self.reactor.for_each_in_batches(
            flows, lambda flow: flow.end_hold(backend, has_reopened=has_reopened)
        )

    def leave_drained(self, backend: Backend, is_leaving: IsLeaving) -> None:
        """End some of the flows to a draining backend.

        `is_leaving` selects them by session key and flow key.
        """
        fast_path = self.reactor.fast_path
        keys_of_selected: dict[UdpFlow | NativeClient, object] = {}
        for key, flow in self._flows.items():
            if isinstance(flow, UdpFlow):
                if flow.has_to_leave(backend, is_leaving):
                    keys_of_selected[flow] = key
            elif fast_path is not None and (route := fast_path.route_of(flow)) is not None:
                flow_backend, decision = route
                if flow_backend.configured_backend is backend and is_leaving(decision.key, key):
                    keys_of_selected[flow] = key

        def leave(selected_flow: UdpFlow | NativeClient) -> None:
            """End one selected flow. This may run later, so it checks the flow again."""
            flow = self._take_flow(keys_of_selected[selected_flow])
            if flow is not None and flow.has_to_leave(backend, is_leaving):
                flow.close_or_redispatch()

        self.reactor.for_each_in_batches(keys_of_selected, leave)

    async def count_flows(self) -> Counter[str]:
        """Count the flows by the IP address that their clients send to."""
        hosts: list[str] = []
        # The result is not needed: this only visits the keys, and lets other tasks run meanwhile.
        await filter_in_batches(self._flows, lambda key: hosts.append(self._local_host(key)))
        return Counter(hosts)

    async def leave_addresses(self, hosts: Collection[str]) -> None:
        """End the flows to these floating IP addresses, which have moved to another node."""

        def leave_if_there(key: object) -> None:
            if self._local_host(key) in hosts and (flow := self._take_flow(key)) is not None:
                flow.leave_address()

        self.reactor.update_time()
        await filter_in_batches(self._flows, leave_if_there)

    def _local_host(self, key: object) -> str:
        """Return the local IP address to which the client of the flow with `key` sends."""
        host = ""
        if isinstance(key, bytes):  # With the C code, keys are packed addresses.
            host = reply_source_host(unpack_address_pair(key)[1])
        elif isinstance(flow := self._flows.get(key), UdpFlow):
            host = flow.local_host
        return host or self.settings.bind.host

    def _take_flow(self, key: object) -> UdpFlow | None:
        """Return a flow, taking it over from the C code if necessary; None if it has ended."""
        flow = self._flows.get(key)
        if flow is not None and not isinstance(flow, UdpFlow):
            flow.to_python()
            flow = self._flows.get(key)
        return flow if isinstance(flow, UdpFlow) else None

    def reply(self, source: Source, reply_ancillary: Ancillary, size: int) -> None:
        """Send the first `size` bytes of the buffer to a client."""
        # Delaying reads to collect batches suits only traffic that gets no replies, such as logs.
        self._plan.may_pause_reads = False
        if self._sock is None:
            self.count_dropped("unsent")
            return
        try:
            if reply_ancillary:
                self._sock.sendmsg([self._buffer_view[:size]], reply_ancillary, 0, source)
            else:
                self._sock.sendto(self._buffer_view[:size], source)
        except OSError:
            self.count_dropped("unsent")
        else:
            self.counters.relayed_down_bytes += size

    def count_dropped(self, reason: str, datagrams: int = 1) -> None:
        """Count dropped datagrams, or a dropped flow."""
        if datagrams:
            self.counters.datagrams_dropped[reason] += datagrams

    def count_evicted(self, limit: FlowLimit, flows: int = 1) -> None:
        """Count flows that were evicted in order to stay within `limit`."""
        if flows:
            self.evictions[limit] += flows
            self.count_dropped("flow-evicted", flows)

    def forget(self, flow: UdpFlow) -> None:
        """Remove a flow that has ended."""
        if self._flows.get(flow.key) is flow:
            del self._flows[flow.key]
        self.clients.unregister(flow)

    def abort(self) -> None:
        """Register the socket again in a moment: the reactor drops it after an internal error."""
        if self._is_reading and not self._is_reopening:
            self._is_reopening = True
            self.context.nursery.start_soon(keep_running, "listeners", reopen, self._watch)

    def stop_accepting(self) -> None:
        """Forward what can still be sent, and close the socket."""
        with Contained("listeners"):
            self._read_until_empty()
            for flow in self._flows.values():
                if isinstance(flow, UdpFlow):
                    flow.flush()
        self._stop_reading()
        if self._sock is not None:
            self._sock.close()
            self._forget_socket()

    def _forget_socket(self) -> None:
        self._sock = None
        self._plan.forget_socket()
        self.transparent.close()

    def _stop_reading(self) -> None:
        if self._is_reading and self._sock is not None:
            self._is_reading = False
            self._plan.stop_timer()
            self.reactor.unregister(self._sock.fileno())

    def drain(self) -> None:
        """Accept no new flows. The others continue until they fall silent."""
        self.reactor.update_time()
        self.clients.drain()
