"""Overrides and cluster secrets for a member to save."""

from collections.abc import Iterable

from meshlb.cluster.backends.override_gossip import NEW_OVERRIDE_TOPIC, OverrideGossip
from meshlb.cluster.transport.broadcasts import Broadcasts
from meshlb.model import BackendName, BackendState, BootId, ClusterSecret, NodeName, PoolName
from meshlb.store.files import ClusterFile
from meshlb.wire.messages import BackendOverride, Broadcast, Message, Payload
from meshlb.wire.seal import key_id_of
from tests.fakes.collaborators import bare_overrides

ME, B, C = NodeName("me"), NodeName("b"), NodeName("c")
OVERRIDE = BackendOverride(PoolName("app"), BackendName("s1"), BackendState.DRAINING, 7, B)
OLD_SECRET, NEW_SECRET = ClusterSecret(b"o" * 32), ClusterSecret(b"n" * 32)
OLD_ID, NEW_ID = key_id_of(OLD_SECRET), key_id_of(NEW_SECRET)


class GossipingMember(ClusterFile[Iterable[BackendOverride]]):
    """A member whose overrides go nowhere, and whose disk is watched."""

    def __init__(self) -> None:
        self.saved: list[tuple[BackendOverride, ...]] = []
        self.news: list[BackendOverride] = []
        self.told: list[tuple[Message, NodeName | None]] = []
        self.answered: list[tuple[NodeName, Message]] = []
        self.overrides = bare_overrides(ME, self)
        self.broadcasts = Broadcasts(
            lambda peer, message: self.answered.append((peer, message)),
            lambda: (),
            is_refused=lambda topic: False,
        )
        self.gossip = OverrideGossip(
            self.overrides,
            broadcasts=self.broadcasts,
            on_new_override=self.news.append,
            send_to_all=lambda messages, but: self.told.extend((each, but) for each in messages),
        )

    def load(self) -> tuple[BackendOverride, ...]:
        return ()

    def save(self, overrides: Iterable[BackendOverride]) -> None:
        self.saved.append(tuple(overrides))

    def broadcast(self, payload: bytes) -> None:
        message = Broadcast(1, NEW_OVERRIDE_TOPIC.name, Payload(payload))
        self.broadcasts.receive(B, BootId(1), message)
