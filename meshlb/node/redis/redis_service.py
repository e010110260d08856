"""Runs this node's Redis server, and connects its keys and its pub/sub to the cluster.

Redis clients are served only while the node is in the cluster, whose mesh of connections carries
the messages that they publish.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict
from socket import socket
from typing import Any, Final

import structlog
import trio

from meshlb.cluster.mesh import Mesh
from meshlb.config import RedisSettings
from meshlb.core.consensus.value import SharedValues
from meshlb.core.fitness.checks import Duty
from meshlb.counters import PubsubCounters
from meshlb.errors import RedisLimit
from meshlb.model import Address
from meshlb.net.reactor import Reactor
from meshlb.net.sockets.tcp import address_of
from meshlb.node.credentials import NodeSecrets
from meshlb.node.redis.redis_gate import RedisGate
from meshlb.outcomes import Reason
from meshlb.views import PubsubView
lazy from meshlb.node.redis.pubsub_wiring import hub_on, run_upkeep
lazy from meshlb.redis.clients.connection import Connection
lazy from meshlb.redis.clients.draining import DrainMode
lazy from meshlb.redis.clients.server import RedisServer
lazy from meshlb.redis.keys.keyspace import Keyspace
lazy from meshlb.redis.keys.stream_sizes import StreamUsage
lazy from meshlb.redis.pubsub.replay_log import LogLimit
lazy from meshlb.redis.upgrade import shared_state
lazy from meshlb.redis.upgrade.client_handover import ParkedClient

ABILITIES: Final = ("redis", "subscribers", "redis_state", "messages")
"""What this program can take over in an upgrade: connections (`redis`), their subscriptions
(`subscribers`), transactions and scripts (`redis_state`), and the published messages that wait for
them (`messages`). 0.10.0 hands over only what `hello` names."""

FLUSH_S_MIN: Final = 0.2
FLUSH_S_MAX: Final = 1.0
"""How long a node that stops waits at most for its peers to get its last published messages.

Within these bounds, that is the time that the drain has left. A peer that lacks a message
afterwards disconnects its subscribers.
"""

log = structlog.get_logger("meshlb.redis")


class RedisService:
    """The Redis server of this node; if none is configured, the methods do nothing.

    Attributes:
        ports: the listening sockets for Redis clients; empty if the node serves none.
        address: the address of that socket; None if there is none.
        counters: the numbers of pub/sub messages, by what happened to them.
        floating_addresses: the floating addresses of the cluster.
    """

    _server: RedisServer | None = None
    address: Address | None = None
    floating_addresses: Collection[str] = ()

    def __init__(
        self,
        settings: RedisSettings | None,
        mesh: Mesh,
        port: socket | None,
        values: SharedValues | None,
        reactor: Reactor,
        *,
        gate: RedisGate,
        previous_state: dict[str, Any] | None = None,
    ) -> None:
        """Create the server, and subscribe to the broadcasts and the peers of `mesh`.

        Call `apply_settings` before `open`, to set the password, TLS and the address rules.

        Args:
            port: the listening socket; None if the node serves no Redis clients.
            values: the replicated store for Redis keys; None if clients cannot store any.
            gate: applies the address rules and the rate limit to clients, and logs them.
            previous_state: the `state` of the previous service in an upgrade; `open` needs it too.
        """
        self.ports: Sequence[socket] = ()
        self.counters = PubsubCounters()
        if settings is None or port is None:
            return
        self.ports = (port,)
        self.address = address_of(port)
        self._may_accept = trio.Event()
        self._hub = hub = hub_on(mesh, reactor)  # The hub routes pub/sub messages.
        if previous_state is not None:
            hub.restore(previous_state.get("hub"))
        self.counters = hub.counters
        self._gate = gate
        self._server = RedisServer(hub, values, reactor=reactor, password=None, gate=gate)
        self._mesh = mesh
        self._is_fit = True
        """False while this node is sick (degraded), and leaves the Redis clients to other nodes."""
        mesh.fitness.watch(self._on_fitness_changed)

    def _on_fitness_changed(self) -> None:
        """Begin or stop asking clients to reconnect elsewhere, if this node is or was sick."""
        is_fit = Duty.REDIS not in self._mesh.fitness.given_up(self._mesh.name)
        if self._server is not None and is_fit != self._is_fit:
            self._is_fit = is_fit
            self._server.prefer_other_nodes(not is_fit, self.floating_addresses)

    def turn_clients_away(self, turns_away: bool) -> None:
        """Begin or end to refuse all clients, because this node cannot serve keys."""
        if self._server is None:
            return
        if turns_away:
            log.warning("refusing Redis clients: this node is not in the majority")
        else:
            log.info("accepting Redis clients again")
        self._server.turn_clients_away(turns_away)

    def is_served_at(self, host: str) -> bool:
        """Return whether the Redis port is bound to the IP address `host`, or to all."""
        return self.address is not None and str(self.address.host) in (host, "0.0.0.0", "::")

    @property
    def keyspace(self) -> Keyspace | None:
        """The keys of Redis clients; None if they can store none at this node."""
        return None if self._server is None else self._server.keyspace

    def large_streams(self) -> list[StreamUsage]:
        """Return the streams that have used much of their room."""
        return [] if self.keyspace is None else self.keyspace.large_streams()

    @property
    def is_serving(self) -> bool:
        """Whether this node accepts Redis clients."""
        return self._server is not None and self._server.is_accepting

    async def run(self) -> None:
        """Serve clients from the call of `open` until cancelled."""
        if self._server is not None:
            async with trio.open_nursery() as nursery:
                # Peers already send their subscriptions. Later the server runs these jobs.
                nursery.start_soon(self._hub.jobs.run)
                await self._may_accept.wait()
                nursery.cancel_scope.cancel()
            if self.ports[0].fileno() >= 0:  # `close` may have come first.
                await self._server.run(*self.ports)

    async def run_pubsub_upkeep(self) -> None:
        """Acknowledge and expire the published messages between members, until cancelled."""
        if self._server is not None:
            await run_upkeep(self._hub, self._mesh)

    def open(self, state: dict[str, Any] | None = None) -> None:
        """Accept clients, now that the node is ready; `state` is that of the previous service."""
        if self._server is None:
            return
        if state is not None:
            shared_state.restore(self._server.counters, state)
            self._gate.remote_clients = state["remote_clients"]
            for name, count in state.get("messages", {}).items():
                # Another release may have other counters.
                if hasattr(self.counters, name):
                    setattr(self.counters, name, getattr(self.counters, name) + count)
        self._may_accept.set()

    def apply_settings(self, settings: RedisSettings | None, secrets: NodeSecrets) -> None:
        """Apply the settings and the secrets, also to connected clients."""
        if (server := self._server) is not None and settings is not None:
            # If a bug interrupts the change, the server repeats it before it admits a client.
            server.retry_rules_change = lambda: self.apply_settings(settings, secrets)
            try:
                self._gate.apply(settings)
                server.review_addresses()
                server.use_tls(secrets.redis_tls)
            except Exception:
                # Set a password even so. But do not remove one until the other rules are in force.
                if secrets.redis_password is not None:
                    server.use_password(secrets.redis_password, secrets.old_password_digest)
                raise
            server.use_password(secrets.redis_password, secrets.old_password_digest)
            server.retry_rules_change = None

    def review_addresses(self) -> None:
        """Disconnect the clients whose addresses have been blocked."""
        if self._server is not None:
            self._server.review_addresses()

    async def pause_for_upgrade(self, *, timeout_s: float) -> Sequence[ParkedClient]:
        """Stop serving for an upgrade, and park the clients that the next process can take over.

        No further command is read from a parked client, so that its connection can move.

        The other clients are disconnected: they connect again, and wait for the next process.

        Returns:
            The clients whose connections can be moved, see `RedisServer.pause_for_upgrade`.
        """
        if self._server is None:
            return ()
        parked = await self._server.pause_for_upgrade(timeout_s=timeout_s)
        self._server.stop()
        return parked

    def state(self) -> dict[str, Any] | None:
        """Return the cached scripts, the counters and the kept messages, for the next service."""
        if self._server is None:
            return None
        service_state = {
            "hub": self._hub.pack(),
            "messages": asdict(self.counters),
            "remote_clients": self.remote_clients,
        }
        return shared_state.state_of(self._server.counters) | service_state

    def adopt(self, clients: Iterable[tuple[socket, dict[str, Any]]]) -> None:
        """Serve the clients that `pause_for_upgrade` has parked here or in the previous process."""
        if self._server is not None:
            self._server.adopt(clients)
            return
        for sock, _ in clients:
            sock.close()  # This node no longer serves Redis, so they have to connect elsewhere.

    async def close(self, *, timeout_s: float) -> None:
        """Disconnect all clients and refuse new ones, so that they connect to another node."""
        if self._server is not None:
            deadline = trio.current_time() + timeout_s
            await self._server.close(*self.ports, timeout_s=timeout_s)
            self._server.stop()
            self._hub.announce_end()
            left_s = deadline - trio.current_time()
            with trio.move_on_after(min(max(left_s, FLUSH_S_MIN), FLUSH_S_MAX)):
                await self._hub.flush()

    async def leave_addresses(self, hosts: Collection[str], *, timeout_s: float) -> None:
        """Disconnect the clients at these IP addresses, which another node is taking over."""
        if self._server is not None:
            await self._server.drain_clients(DrainMode.RECONNECT, timeout_s=timeout_s, hosts=hosts)

    def clients_at(self, hosts: Collection[str]) -> Sequence[Connection]:
        """Return the clients that have connected to these IP addresses."""
        return () if self._server is None else self._server.clients_at(hosts)

    def close_surplus(self, count: int) -> None:
        """Disconnect this many clients for a rebalance."""
        if self._server is not None:
            self._server.close_surplus(count)

    @property
    def staying(self) -> int:
        """The number of clients that a rebalance counts: those that are not being disconnected."""
        return 0 if self._server is None else self._server.unfinished_count

    @property
    def rebalanced(self) -> int:
        """The number of clients that were disconnected for rebalances."""
        return 0 if self._server is None else self._server.counters.rebalanced

    @property
    def denied(self) -> Counter[Reason]:
        """How many clients the options `from`, `not_from`, `limit` and `tls` have refused."""
        return Counter() if self._server is None else self._server.counters.denied

    @property
    def accepted(self) -> int:
        """The number of Redis clients that have connected."""
        return 0 if self._server is None else self._server.counters.connections

    @property
    def remote_clients(self) -> int:
        """The number of Redis clients that have connected other than through the loopback."""
        return 0 if self._server is None else self._gate.remote_clients

    @property
    def clients(self) -> int:
        """The number of connected Redis clients."""
        return 0 if self._server is None else self._server.counters.clients

    @property
    def refused(self) -> int:
        """The number of Redis clients refused because there were too many."""
        return 0 if self._server is None else self._server.counters.refused

    @property
    def beyond_limits(self) -> Counter[RedisLimit]:
        """How many commands and clients each limit has refused."""
        return Counter() if self._server is None else self._server.counters.beyond_limits

    @property
    def logins_refused(self) -> int:
        """The number of commands that were refused for a wrong or missing password."""
        return 0 if self._server is None else self._server.counters.logins_refused

    @property
    def message_limits_reached(self) -> Mapping[LogLimit, int]:
        """How often each limit has made members miss messages, since this service began."""
        return {} if self._server is None else self._hub.limits_reached

    @property
    def subscriptions(self) -> int:
        """The number of channels and patterns to which this node's Redis clients subscribe."""
        return 0 if self._server is None else self._hub.local_subscription_count()

    def view(self) -> PubsubView | None:
        """Return the state for the admin API; None if the node serves no Redis clients."""
        if self._server is None:
            return None
        return PubsubView(
            address=str(self.address), clients=self.clients, subscriptions=self.subscriptions
        )


def disconnect_subscribers(clients: Sequence[ParkedClient]) -> list[ParkedClient]:
    """Close the parked clients that have subscriptions, and return the others.

    This is for an upgrade whose new process has served them and then ended. Nobody knows which
    messages it has sent them.
    """
    others = []
    for client in clients:
        if any(client.state["subscriptions"].values()):
            client.sock.close()
        else:
            others.append(client)
    return others
