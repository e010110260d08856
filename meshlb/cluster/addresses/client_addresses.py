"""Exchanges the addresses at which clients reach each member, and whether it can serve them.

The built-in DNS server answers with these addresses. A member sends each change to all others at
once, and its full state on each new stream. Its last report is kept for as long as it is in the
member list.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import math
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import Reports, Until
from meshlb.core.addresses.dns_answers import NodeAddresses, NodeStanding, Reachability
from meshlb.core.membership.members import Member
from meshlb.model import MemberState, NodeName
from meshlb.net import alarms
from meshlb.net.sockets.tcp import is_ip
from meshlb.wire.topics import Topic

ADDRESSES_MAX: Final = 16
"""The number of addresses of one member; a payload with more is malformed."""

POLL_S: Final = 0.1
"""How often this member checks whether it can serve clients. It has to poll, because no single
event signals a change.
"""


class MemberAddresses(NamedTuple):
    """A member's report: how well it can serve clients, and the IP addresses that they use."""

    standing: NodeStanding
    addresses: tuple[str, ...]


CLIENT_ADDRESSES_TOPIC: Final = Topic("client-addresses", MemberAddresses, in_lockdown=True)
"""The members' reports; they pass even while stolen secrets are being replaced."""


class ClientAddresses:
    """Exchanges client addresses between nodes that have a `[dns]` table."""

    def __init__(self, mesh: Mesh, own_state: Callable[[], MemberAddresses]) -> None:
        """Listen to the other members in `mesh`; `own_state` returns this member's own state."""
        self._mesh = mesh
        self._own_state = own_state
        self._sent_state = MemberAddresses(NodeStanding.CLOSED, ())
        """This member's state as it was last broadcast."""
        self._peer_reports = Reports[MemberAddresses](
            mesh,
            CLIENT_ADDRESSES_TOPIC,
            self._receive,
            Until.DISCONNECTED,
            # Keep the report of a disconnected member until `_tick` finds the member forgotten.
            grace_s=math.inf,
            on_reconnected=self._post,
        )

    def _receive(self, sender: NodeName, report: MemberAddresses) -> None:
        if len(report.addresses) > ADDRESSES_MAX or not all(map(is_ip, report.addresses)):
            raise ValueError("the list of addresses for clients is malformed or too long")
        self._peer_reports.store(sender, report)

    def _post(self, peer: NodeName | None = None) -> None:
        """Send this member's state to `peer`, or to all members."""
        report = self._sent_state._replace(addresses=self._sent_state.addresses[:ADDRESSES_MAX])
        self._mesh.best_effort.post(CLIENT_ADDRESSES_TOPIC, report, to=peer)

    def announce(self) -> None:
        """Send this member's state to all others if it has changed."""
        report = self._own_state()
        if report != self._sent_state:
            self._sent_state = report
            self._post()

    async def run(self) -> None:
        """Broadcast each change until cancelled."""
        await alarms.repeat(self._tick)

    def _tick(self) -> float:
        """Broadcast any change, forget former members, and return the seconds to the next call."""
        self.announce()
        member_names = {member.name for member in self._mesh.members()}
        self._peer_reports.forget(*self._peer_reports.latest().keys() - member_names)
        return POLL_S

    def all_nodes(self) -> Iterator[NodeAddresses]:
        """Yield the client addresses and the state of this member, and then of each other one."""
        standing, addresses = self._own_state()
        yield NodeAddresses(addresses, standing, Reachability.REACHABLE)
        reports = self._peer_reports.latest()
        for member in self._mesh.members()[1:]:
            if member.name in reports and member.state is not MemberState.LEFT:
                standing, addresses = reports[member.name]
                yield NodeAddresses(addresses, standing, self._observed_state_of(member))

    def _observed_state_of(self, member: Member) -> Reachability:
        """Return how `member` looks from here; a live but disconnected one counts as suspect."""
        if not member.is_live:
            return Reachability.DEAD
        is_reachable = member.state is MemberState.ALIVE and not self._peer_reports.has_expired(
            member.name
        )
        return Reachability.REACHABLE if is_reachable else Reachability.SUSPECT
