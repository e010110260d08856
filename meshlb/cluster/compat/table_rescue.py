"""Saves the pins of a starting member of a release up to 0.9.0, before it pulls this node's table.

After an hour's absence, such a member drops each of its pins that the table of a member in sync
lacks, even if that member has started with an empty or old disk. So unless this node has seen it
go, this node first fetches the member's table, and only then answers its request.

Spec: protocol/spec/replication.md, A5.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from meshlb.cluster.pins.replicated_pins import PinsMessage, ReplicatedPins
from meshlb.core.membership.membership import Membership
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.wire.messages import Message, PullChunk, PullRequest

RESCUE_REQUEST: Final = 2**32
"""The request id of a rescue, which the numbers of ordinary pulls never reach."""


@dataclass(slots=True)
class _Rescue:
    held_request: PullRequest
    has_progressed: bool = False
    """Whether a chunk has arrived since `held_request`."""


class TableRescue:
    """Holds back the pull requests of such members until their own pins are in this table.

    Attributes:
        peers: the peers whose messages have to pass `intercept`, each with its rescue once that
            is under way.
    """

    def __init__(
        self,
        membership: Membership,
        pins: ReplicatedPins,
        send: Callable[[NodeName, Iterable[Message]], None],
    ) -> None:
        self._membership = membership
        self._pins = pins
        self._send = send
        self.peers: dict[NodeName, _Rescue | None] = {}

    def on_stream_opened(self, peer: NodeName, *, is_older_release: bool) -> None:
        """Watch the new stream to `peer`, if that may drop pins which this node has never had."""
        self.on_stream_closed(peer)
        streaks = self._pins.replication.absence.streaks
        if is_older_release and not streaks.has_met(peer, self._pins.now()):
            self.peers[peer] = None

    def on_stream_closed(self, peer: NodeName) -> None:
        """Forget `peer`, as its stream has closed."""
        self.peers.pop(peer, None)

    def intercept(self, peer: NodeName, messages: Sequence[PinsMessage]) -> list[PinsMessage]:
        """Handle the messages of `peer` that concern a rescue; return those to handle as usual."""
        passed: list[PinsMessage] = []
        for message in messages:
            if peer not in self.peers:
                passed.append(message)
            elif type(message) is PullRequest:
                passed += self._on_pull_request(peer, message)
            elif type(message) is PullChunk and message.request == RESCUE_REQUEST:
                passed += self._on_chunk(peer, message)
            else:
                passed.append(message)
        return passed

    def _on_pull_request(self, peer: NodeName, request: PullRequest) -> list[PullRequest]:
        """Begin a rescue if it is needed; return the request if it is to be answered now."""
        earlier = self.peers[peer]
        if earlier is None and not self._may_drop_pins(peer):
            return [request]
        if earlier is not None and not earlier.has_progressed:
            # The peer's request has timed out, and it sends nothing. It must not wait for ever.
            del self.peers[peer]
            return [request]
        self.peers[peer] = _Rescue(request)
        if earlier is None:
            self._send(peer, [PullRequest(RESCUE_REQUEST)])
        return []

    def _may_drop_pins(self, peer: NodeName) -> bool:
        """Return whether `peer` is starting, and takes this node's table for the cluster's."""
        me, *others = self._membership.members()
        is_peer_synced = any(member.name == peer and member.synced for member in others)
        return me.synced and not is_peer_synced and peer not in self._pins.replication.pulled_from

    def _on_chunk(self, peer: NodeName, chunk: PullChunk) -> list[PullRequest]:
        """Merge `chunk`, and replicate what is new; return the held request after the last one."""
        rescue = self.peers[peer]
        if rescue is None:
            return []
        rescue.has_progressed = True
        now = self._pins.now()
        for record in chunk.pins:
            # An expired record would begin its grace period again.
            if record.expires_in_ms and (
                pin := self._pins.claims.replica.merge_record(record, now)
            ):
                self._pins.on_stored(record.key, pin)
        if not chunk.last:
            return []
        del self.peers[peer]
        return [rescue.held_request]
