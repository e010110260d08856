"""Decides when this member stops voting on changes, and tells its peers.

A member abstains if, for example, its disk fails or hangs. Another voter, its delegate, then writes
for its clients.

Spec: protocol/spec/values.md, "Sick members".
"""

from meshlb.core.consensus.electorate import Electorate
from meshlb.core.consensus.pair import Pair
from meshlb.core.consensus.state import LocalMember
from meshlb.model import NodeName
from meshlb.wire.values import (
    Abstention,
    Accept,
    DeletionsCheck,
    DeletionsKnown,
    Forget,
    LeaseAsk,
    Prepare,
    Records,
    RecordsPull,
    ValuesMessage,
)


class Abstentions:
    """Knows what this member has announced about its vote, and which peers understand that."""

    def __init__(self, member: LocalMember, electorate: Electorate, pair: Pair) -> None:
        self._name = member.name
        self._member = member
        self._electorate = electorate
        self._pair = pair
        self.announced = Abstention(abstains=False, takes_records=True)
        """Whether this member abstains, and still stores the changes of a minority if it does."""
        self.connected_peers: set[NodeName] = set()

    def should_abstain(self, *, is_disk_hung: bool) -> bool:
        """Return whether clients fare better if this member abstains, although it could vote."""
        member = self._member
        electorate = self._electorate
        if self._name not in member.unfit_members:
            return False
        # Another voter has to act for this member's clients, and do so faster than it could itself.
        good_delegates = set(self.delegates()) - member.unfit_members - electorate.witnesses
        if not good_delegates:
            return False
        if len(electorate.voting_peers) >= member.quorum.majority:
            # The others are a majority by themselves, so a merely slow disk delays nobody.
            return is_disk_hung or bool(member.abstains)
        if not (is_disk_hung or electorate.has_all_voters):
            return False  # This side of a partition has to remain the majority.

        # Without this vote, the others have to continue as a minority, or by a casting vote.
        # A newcomer needs this member's vote to get its own.
        all_peers_have_votes = (
            electorate.peer_states.keys() <= self.connected_peers & electorate.proven.proven
        )
        return all_peers_have_votes and (member.mode == "available" or self._pair.is_dispensable)

    def delegates(self) -> tuple[NodeName, ...]:
        """Return the voters that could act for this member while it abstains, the best first.

        Witnesses, which only vote and are often far away, rank lower.
        """
        electorate = self._electorate
        health_rank = self._member.health_rank
        candidates = electorate.voting_peers & self.connected_peers
        return tuple(
            sorted(
                candidates,
                key=lambda name: (health_rank(name), name in electorate.witnesses, name),
            )
        )

    def announce(self, abstention: Abstention) -> bool:
        """Tell the peers whether this member abstains; return False if they know that already."""
        if abstention == self.announced:
            return False
        self.announced = abstention
        for peer in sorted(self.connected_peers):
            self._member.send(peer, abstention, before_commit=True)
        return True

    def on_peer_connected(self, peer: NodeName) -> None:
        """Note a new stream to a peer, and repeat an abstention on it."""
        self.connected_peers.add(peer)
        if self._member.abstains:
            self._member.send(peer, self.announced, before_commit=True)

    def forget(self, peer: NodeName) -> None:
        """Forget what `peer` has announced on a stream that has ended."""
        self.connected_peers.discard(peer)
        self._member.abstainers.pop(peer, None)

    def needs_disk(self, message: ValuesMessage) -> bool:
        """Return whether this member has to ignore `message` while it abstains."""
        if isinstance(message, Records):
            # With a request number this is an answer; without one, it has the changes of a
            # minority.
            return not (message.request or self.announced.takes_records)
        if isinstance(message, RecordsPull):
            return not self._member.is_voter_status_on_disk
        return isinstance(
            message, (Prepare, Accept, LeaseAsk, DeletionsCheck, DeletionsKnown, Forget)
        )
