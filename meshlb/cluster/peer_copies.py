"""Checks, without joining the cluster, whether peers have all the data that this node has lost.

Suppose voters A and B have confirmed a value that C lacks. A's store is then damaged while B is
down. If A joined with an empty store, it would tell the voters that its own is gone for good, and
they might go on without its values. So it only opens a stream to each peer, reads what every member
sends first (its view, and its state as a voter), and disconnects. `why_incomplete` judges the
answers: with `needs_votes`, C alone is not enough.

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
from meshlb.cluster.transport.link_handshake import HandshakeChannel
from meshlb.core.consensus.electorate import VOTERS_MAX
from meshlb.core.majorities import majority_of
from meshlb.errors import SealError, WireError
from meshlb.model import Address, BootId, NodeName
from meshlb.wire.codec import decode
from meshlb.wire.handshake import EPHEMERAL_BYTES, Identity, Initiator, SecureStream
from meshlb.wire.messages import PushPull
from meshlb.wire.seal import Keyring, cluster_label
from meshlb.wire.values import Voter, VotersState

ANSWER_S: Final = 5.0
"""How long a peer may take for the connection, the handshake and its first messages."""


class PeerCopy(NamedTuple):
    """What a peer says of its own data."""

    name: NodeName
    has_pins: bool
    voting: VotersState


def why_incomplete(me: NodeName, copies: Collection[PeerCopy], *, needs_votes: bool) -> str:
    """Return why these peers may lack something that `me` has lost; empty if they have it all.

    With `needs_votes`, every possible majority of the voters must include a peer with a complete
    copy, as any majority may have confirmed a value.
    """
    if not copies:
        return "no other node answers, or all refuse this one"
    latest = max((each.voting for each in copies), key=lambda it: (it.number, it.origin))
    names = {voter.name for voter in latest.voters}
    is_known = me in names or any(each.voting.remembered for each in copies)
    if not is_known and len(names) < VOTERS_MAX:
        return "the other nodes have never had this one as a voter, so they may be empty"
    holders = {
        each.name
        for each in copies
        if each.voting.is_whole and Voter(each.name, each.voting.store) in latest.voters
    }
    if not holders or (needs_votes and len(names - holders) >= majority_of(len(names))):
        return f"these voters are away, empty or behind: {', '.join(sorted(names - holders))}"
    return "" if any(each.has_pins for each in copies) else "no other node is in sync yet"


class PeerSurvey:
    """Finds the other nodes by `join`, by the `known` addresses, and by the views of peers."""

    def __init__(
        self, me: NodeName, cluster: ClusterOptions, keyring: Keyring, known: Iterable[Address]
    ) -> None:
        self._me = Identity(me, BootId(secrets.randbits(64)), cluster.advertise or cluster.bind)
        self._cluster = cluster
        self._keyring = keyring
        self._own = {cluster.bind, self._me.address}
        self._reported: set[Address] = set()
        join = [each for each in (*cluster.join, *known) if each not in self._own]
        family = socket.AF_INET6 if ":" in cluster.bind.host else socket.AF_INET
        self._seeds = SeedResolver(join, family=family)
        self.is_alone = not join

    async def ask(self) -> list[PeerCopy]:
        """Return the answers of all peers that give one now."""
        copies: list[PeerCopy] = []
        addresses = {*(await self._seeds.resolve()).addresses, *self._reported} - self._own
        self._reported.clear()

        async def ask_one(address: Address) -> None:
            failures = OSError, SealError, WireError, trio.BrokenResourceError
            with trio.move_on_after(ANSWER_S), suppress(*failures):
                async with await trio.open_tcp_stream(address.host, address.port) as raw:
                    copies.append(await self._read(raw))

        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(ask_one, address)
        return copies

    async def _read(self, raw: trio.SocketStream) -> PeerCopy:
        side = Initiator(
            self._me,
            keyring=self._keyring,
            label=cluster_label(self._cluster.name),
            ephemeral=secrets.token_bytes(EPHEMERAL_BYTES),
            is_synced=False,
        )
        stream, secure = await HandshakeChannel(self._cluster.tls).greet(raw, side, lambda _: None)
        if not isinstance(secure, SecureStream):
            raise WireError("the handshake has ended with a refusal")
        name = secure.peer.name
        chunk = secure.rest
        has_pins = None
        voting = None
        while True:
            for message in (it for plain in secure.opener.receive(chunk) for it in decode(plain)):
                if isinstance(message, PushPull):
                    has_pins = any(each.name == name and each.synced for each in message.members)
                    self._reported.update(each.address for each in message.members)
                elif isinstance(message, VotersState):
                    voting = message
            if has_pins is not None and voting is not None:
                return PeerCopy(name, has_pins, voting)
            if not (chunk := bytes(await stream.receive_some())):
                raise WireError("the peer hung up")
