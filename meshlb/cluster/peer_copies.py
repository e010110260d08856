"""Checks, without joining the cluster, whether peers have all the data that this node has lost.

Suppose voters A and B have confirmed a value that C lacks. A's store is then damaged while B is
down. If A joined with an empty store, it would announce to the voters that its old store is gone
for good, and they might continue without its values. So A only opens a connection to each peer,
reads what every member sends first (its member list, and its state as a voter), and disconnects.
`why_incomplete` judges the answers: with `needs_votes`, C alone is not enough.

Spec: protocol/storage.md, "Damaged files"; protocol/spec/values.md, E18.
"""

import secrets
import socket
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

import trio

from meshlb.cluster.membership.seeds import SeedResolver
from meshlb.cluster.options import ClusterOptions
from meshlb.cluster.transport.link_handshake import Handshaker
from meshlb.core.consensus.electorate import VOTERS_MAX
from meshlb.core.majorities import majority_of
from meshlb.errors import SealError, WireError
from meshlb.model import Address, BootId, NodeName
from meshlb.wire.codec import decode
from meshlb.wire.handshake import EPHEMERAL_KEY_BYTES, Identity, Initiator, SecureStream
from meshlb.wire.messages import PushPull
from meshlb.wire.seal import Keyring, cluster_label
from meshlb.wire.values import Voter, VotersState

ANSWER_TIMEOUT_S: Final = 5.0
"""How long a peer may take for the connection, the handshake and its first messages."""


class PeerCopy(NamedTuple):
    """A peer's report about its own copy of the cluster's data."""

    name: NodeName
    has_pins: bool
    """Whether the peer is in sync, and so has the whole stick table."""
    voters_state: VotersState
    """The list of voters that the peer knows, and its own state as a voter."""


def why_incomplete(me: NodeName, copies: Collection[PeerCopy], *, needs_votes: bool) -> str:
    """Return why these peers may lack something that `me` has lost; empty if they have it all.

    With `needs_votes`, every possible majority of the voters must include a peer with a complete
    copy, as any majority may have confirmed a value.
    """
    if not copies:
        return "no other node answers, or all refuse this one"

    # Take the newest list of voters: `number` is its serial number, and `origin` the cluster's id.
    latest = max(
        (copy.voters_state for copy in copies), key=lambda state: (state.number, state.origin)
    )
    voters = {voter.name for voter in latest.voters}
    # `remembered` is what a peer recalls of this node's earlier stores. With a full list of voters,
    # a member of the cluster may well never have been a voter.
    was_voter = me in voters or any(copy.voters_state.remembered for copy in copies)
    if not was_voter and len(voters) < VOTERS_MAX:
        return "the other nodes have never had this one as a voter, so they may be empty"

    # A complete copy is that of a voter which has caught up, and still has its registered store.
    up_to_date = {
        copy.name
        for copy in copies
        if copy.voters_state.is_whole and Voter(copy.name, copy.voters_state.store) in latest.voters
    }
    if not up_to_date or (needs_votes and len(voters - up_to_date) >= majority_of(len(voters))):
        return f"these voters are away, empty or behind: {', '.join(sorted(voters - up_to_date))}"
    return "" if any(copy.has_pins for copy in copies) else "no other node is in sync yet"


class PeerSurvey:
    """Asks the other nodes about their data, without becoming a member.

    It finds them by `cluster.join`, by the `known` addresses from this node's last run, and by the
    member lists that peers have sent in answer to the previous `ask`.
    """

    def __init__(
        self, me: NodeName, cluster: ClusterOptions, keyring: Keyring, known: Iterable[Address]
    ) -> None:
        self._me = Identity(me, BootId(secrets.randbits(64)), cluster.advertise or cluster.bind)
        self._cluster = cluster
        self._keyring = keyring
        self._own_addresses = {cluster.bind, self._me.address}
        self._reported_addresses: set[Address] = set()
        join = [seed for seed in (*cluster.join, *known) if seed not in self._own_addresses]
        family = socket.AF_INET6 if ":" in cluster.bind.host else socket.AF_INET
        self._seeds = SeedResolver(join, family=family)
        self.is_alone = not join
        """Whether there is no address, other than this node's own, at which to look for peers."""

    async def ask(self) -> list[PeerCopy]:
        """Return the answers of all peers that give one now."""
        copies: list[PeerCopy] = []
        addresses = {
            *(await self._seeds.resolve()).addresses,
            *self._reported_addresses,
        } - self._own_addresses
        self._reported_addresses.clear()

        async def ask_one(address: Address) -> None:
            failures = OSError, SealError, WireError, trio.BrokenResourceError
            with trio.move_on_after(ANSWER_TIMEOUT_S), suppress(*failures):
                async with await trio.open_tcp_stream(address.host, address.port) as raw:
                    copies.append(await self._read_peer_copy(raw))

        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(ask_one, address)
        return copies

    async def _read_peer_copy(self, tcp_stream: trio.SocketStream) -> PeerCopy:
        """Run the handshake, and read until the peer has sent its member list and voter state."""
        initiator = Initiator(
            self._me,
            keyring=self._keyring,
            label=cluster_label(self._cluster.name),
            ephemeral=secrets.token_bytes(EPHEMERAL_KEY_BYTES),
            is_synced=False,
        )
        # The callback admits every peer that has a cluster secret.
        stream, outcome = await Handshaker(self._cluster.tls).handshake(
            tcp_stream, initiator, lambda _: None
        )
        if not isinstance(outcome, SecureStream):
            raise WireError("the handshake has ended with a refusal")

        name = outcome.peer.name
        chunk = outcome.trailing_data
        has_pins = None
        voters_state = None
        while True:
            for message in (
                decoded
                for plaintext in outcome.opener.receive(chunk)
                for decoded in decode(plaintext)
            ):
                if isinstance(message, PushPull):
                    has_pins = any(
                        member.name == name and member.synced for member in message.members
                    )
                    self._reported_addresses.update(member.address for member in message.members)
                elif isinstance(message, VotersState):
                    voters_state = message
            if has_pins is not None and voters_state is not None:
                return PeerCopy(name, has_pins, voters_state)
            if not (chunk := bytes(await stream.receive_some())):
                raise WireError("the peer hung up")
