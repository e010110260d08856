"""Answers DNS queries for names that are delegated to the cluster, so clients avoid dead nodes.

A name resolves to the floating addresses that some node holds, or else to the nodes' own addresses.
"""

import random
from collections.abc import Callable, Mapping, Sequence
from socket import socket
from typing import Final

import trio

from meshlb.cluster.addresses.client_addresses import ClientAddresses, MemberAddresses
from meshlb.cluster.addresses.floating_addresses import FloatingAddresses
from meshlb.cluster.mesh import Mesh
from meshlb.config import Settings
from meshlb.config.schema import DnsSettings
from meshlb.core.addresses.dns_answers import NodeStanding, best_addresses, of_version
from meshlb.net.containment import Contained, keep_running
from meshlb.views import DnsView
lazy from meshlb.nameserver.messages import Zones, answer
lazy from meshlb.nameserver.server import NameServer

IP_VERSIONS: Final = (4, 6)

STARTUP_WAIT_S_MAX: Final = 2.0
"""How long queries wait after the start, until some node is known to serve clients. After that they
are told that none does, and the resolver asks another server.
"""

STARTUP_POLL_S: Final = 0.02


class DelegatedNames:
    """This node's name server for the DNS names that are delegated to the cluster.

    Without a `[dns]` table it does nothing. An instance lasts for one membership of the node in its
    cluster.

    Attributes:
        outcomes: the number of queries by outcome.
    """

    _server: NameServer | None = None

    def __init__(
        self,
        settings: Callable[[], Settings],
        mesh: Mesh,
        sockets: Sequence[socket],
        *,
        floating: FloatingAddresses,
        refuses_redis: Callable[[], bool],
        why_closed: Callable[[], str],
        why_degraded: Callable[[], str],
        text_records: Callable[[], Mapping[str, Sequence[str]]] = dict,
        absent_addresses: Callable[[], Sequence[str]] = tuple,
    ) -> None:
        """Store the dependencies, and create the name server if the settings have one.

        Args:
            settings: returns the settings in force.
            mesh: the connection to the other members.
            sockets: the sockets that receive queries; the caller keeps ownership.
            floating: the floating addresses.
            refuses_redis: returns whether this node turns Redis clients away.
            why_closed: returns why this node accepts no clients; empty if it does.
            why_degraded: returns why clients should prefer other nodes; empty if there is no
                reason.
            text_records: returns the TXT records by name, in a new mapping after each change.
            absent_addresses: returns the addresses that this node binds, but its machine lacks.
        """
        self.outcomes: Mapping[str, int] = {}
        if settings().dns is None:
            return
        self._settings = settings
        self._mesh = mesh
        self._sockets = sockets
        self._floating = floating
        self._refuses_redis = refuses_redis
        self._why_closed = why_closed
        self._why_degraded = why_degraded
        self._absent_addresses = absent_addresses
        self._is_leaving = False
        self._text_records = text_records
        self._cached_text_records = text_records()
        self._cached_settings: DnsSettings | None = None
        """The settings from which `_cached_zones` was built."""
        self._server = NameServer(
            lambda wire, by_tcp, is_rate_limited: answer(
                wire, self._zones(), self.addresses, by_tcp=by_tcp, is_rate_limited=is_rate_limited
            )
        )
        self.outcomes = self._server.outcomes
        self._answering_scope = trio.CancelScope()
        self._client_addresses = ClientAddresses(mesh, self._own_report)
        """Exchanges with the other members at which addresses clients reach each node."""

    @property
    def _dns(self) -> DnsSettings:
        dns = self._settings().dns
        assert dns is not None, "a reload neither adds nor removes it"
        return dns

    def _zones(self) -> Zones:
        """Return the zones to answer from, rebuilt if the settings or TXT records have changed."""
        if (
            self._cached_settings is not self._dns
            or self._cached_text_records != self._text_records()
        ):
            dns = self._dns
            texts = self._text_records()
            self._cached_zones = Zones(
                dns.names, dns.nameservers, ttl_s=int(dns.ttl_s), texts=texts
            )
            self._cached_settings = dns
            self._cached_text_records = texts
        return self._cached_zones

    # Answers to queries ------------------------------------------------------------------

    def _own_report(self) -> MemberAddresses:
        """Return how well this node can serve clients, and at which addresses."""
        if self._is_leaving or self._why_closed():
            return MemberAddresses(NodeStanding.CLOSED, ())
        # `is_away` says that an operator has drained this node.
        is_ready = self._mesh.is_quorate and not self._floating.is_away and not self._why_degraded()
        standing = NodeStanding.READY if is_ready else NodeStanding.DEGRADED
        configured = self._settings().dns_answer_addresses
        absent = self._absent_addresses()
        return MemberAddresses(
            standing, tuple(address for address in configured if address not in absent)
        )

    def _best_addresses(self, version: int) -> Sequence[str]:
        """Return the addresses to put into an answer, for IP `version` 4 or 6."""
        cluster = self._settings().cluster
        # In strict mode a minority starts no sessions, but a majority that it cannot see may do so.
        # So it lists all addresses, also those of nodes that it considers dead. So does a node that
        # refuses Redis clients.
        lists_lost_nodes = self._refuses_redis() or (
            cluster is not None and cluster.mode == "strict" and not self._mesh.is_quorate
        )
        holders = self._floating.holders()
        floating = of_version(
            [address for address, holder in holders.items() if holder or lists_lost_nodes], version
        )
        if floating and not lists_lost_nodes:
            return floating
        return [
            *floating,
            *best_addresses(
                self._client_addresses.all_nodes(), version, include_unreachable=lists_lost_nodes
            ),
        ]

    def addresses(self, version: int) -> Sequence[str] | None:
        """Return the addresses for an answer, in random order.

        The result is empty if nodes serve only by the other IP version, and None if no node serves
        at all.
        """
        found = self._best_addresses(version)
        if found:
            return random.sample(found, len(found))
        return None if not any(map(self._best_addresses, IP_VERSIONS)) else ()

    # The life of a node ------------------------------------------------------------------

    async def run(self) -> None:
        """Tell the other members where clients reach this node, and answer queries."""
        if self._server is None:
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_running, "name server", self._client_addresses.run)
            with self._answering_scope:
                with Contained("name server"), trio.move_on_after(STARTUP_WAIT_S_MAX):
                    while not any(map(self._best_addresses, IP_VERSIONS)):  # noqa: ASYNC110 - until peers report
                        await trio.sleep(STARTUP_POLL_S)
                await keep_running("name server", self._server.run, self._sockets)

    def leave(self) -> None:
        """Make all nodes direct clients elsewhere from now on."""
        self._is_leaving = True
        if self._server is not None:
            self._client_addresses.announce()

    def stop_answering(self) -> None:
        """Stop answering during a hot upgrade, which leaves further queries to the next process."""
        if self._server is not None:
            self._answering_scope.cancel()

    def view(self) -> DnsView | None:
        """Return the state for the admin API; None if the node has no delegated names."""
        if self._server is None:
            return None
        answers = [address for version in IP_VERSIONS for address in self._best_addresses(version)]
        return DnsView(names=self._dns.names, answers=tuple(sorted(answers)))
