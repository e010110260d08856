"""Records how each member pins new keys, so that those which need no claim cannot collide.

Suppose all nodes hash the keys of a pool to the same backends. Then any of them can pin a new key
on its own. But once node B has drained web1, it would choose web2 for a key that node A still gives
to web1. So each member announces an intent for each group of keys that it has had lately: the
`Method` by which it pins them. A placing member stops as soon as a peer's intent differs from its
own, and that peer waits with its claims until the member has heard of it.

An own intent passes these stages; a change of the view or of a stream puts it back to the first:

    UNSETTLED ─ no peer's intent is in the way ─▶ SETTLING ─ two thorough asks ─▶ SETTLED

Only a settled intent allows pins without a claim. The two asks wait for the claims that were open
meanwhile, and then fetch their pins.

Spec: protocol/spec/direct.md, "Intents".
"""

import enum
import math
from typing import Final, NamedTuple

from meshlb.model import KeySource, NodeName, PoolName
from meshlb.records import dataclass
from meshlb.wire.messages import Intent, Way

KeyGroup = tuple[PoolName, KeySource]
"""The keys of one pool that come from one part of a request, such as a header."""


class Method(NamedTuple):
    """How a node pins a new key."""

    way: Way
    placement: int = 0
    """For `Way.PLACE`, a hash of all that determines the backend of a key."""


CLAIMING: Final = Method(Way.CLAIM)
ISSUING: Final = Method(Way.ISSUE)

INTENT_S: Final = 600.0
"""How long an intent to place keys or to pin issued ids outlasts its last key."""

CLAIM_INTENT_S: Final = 10.0
"""How long a group's keys are claimed at all members after one key has needed that."""

DISPUTED_INTENT_S: Final = 1.0
"""How long an intent to place keys outlasts its last key while a peer's intent differs. So a node
without clients does not hold the others to the backends of an earlier time.
"""

OWN_INTENTS_MAX: Final = 1_024
"""The most groups whose keys this node pins without a claim. Those of further ones are claimed."""

PEER_INTENTS_MAX: Final = 128 * OWN_INTENTS_MAX
"""The most groups for which the intents of peers are kept: as many as 128 members can begin."""


class Stage(enum.Enum):
    """How far an own intent is from allowing pins without a claim."""

    UNSETTLED = enum.auto()
    SETTLING = enum.auto()
    SETTLED = enum.auto()


@dataclass(slots=True, eq=False)
class OwnIntent:
    """The method that this node has announced for one group of keys."""

    method: Method
    used_at: float
    stage: Stage = Stage.UNSETTLED
    is_heard: bool = False
    """Whether the peers that placed keys in another way have answered an ask since."""


class Intents:
    """The intents of this node and of its peers.

    Attributes:
        own: the intents of this node.
        of_peers: for each group, the peers that have an intent for it, with their methods.
        review_at: when `drop_unused` may have something to drop.
    """

    def __init__(self) -> None:
        self.own: dict[KeyGroup, OwnIntent] = {}
        self.of_peers: dict[KeyGroup, dict[NodeName, Method]] = {}
        self.review_at = math.inf

    # This node ---------------------------------------------------------------------------

    def adopt(self, group: KeyGroup, wanted: Method, now: float) -> Intent | None:
        """Note that this node has a new key to pin by `wanted`; return any change to announce.

        An intent that keeps all members from placing keys stays until it is no longer used, so that
        a mixture of keys does not make it flap.
        """
        own = self.own.get(group)
        if own is None and len(self.own) >= OWN_INTENTS_MAX:
            wanted = CLAIMING
        if own is None:
            if wanted == CLAIMING and not self.rivals(group):
                return None  # Nobody has to be stopped.
        elif own.method == wanted:
            own.used_at = now
            return None
        elif own.method.way is not Way.PLACE and wanted != ISSUING:
            return None
        else:
            own.stage = Stage.UNSETTLED  # Keys may be waiting to be pinned by it.
        self.own[group] = own = OwnIntent(wanted, now)
        self.review_at = min(self.review_at, self._ends_at(group, own))
        return Intent(*group, *wanted)

    def announcements(self) -> list[Intent]:
        """Return all intents of this node, for a new stream."""
        return [Intent(*group, *own.method) for group, own in self.own.items()]

    def drop_unused(self, now: float) -> list[Intent]:
        """End the intents that this node has not used for too long; return what to announce."""
        ended = [group for group, own in self.own.items() if self._ends_at(group, own) <= now]
        for group in ended:
            self.own.pop(group).stage = Stage.UNSETTLED
        ends = (self._ends_at(group, own) for group, own in self.own.items())
        self.review_at = min(ends, default=math.inf)
        return [Intent(*group, Way.NONE, 0) for group in ended]

    def _ends_at(self, group: KeyGroup, own: OwnIntent) -> float:
        if own.method == CLAIMING:
            return own.used_at + CLAIM_INTENT_S
        return own.used_at + (DISPUTED_INTENT_S if self.is_disputed(group) else INTENT_S)

    def is_disputed(self, group: KeyGroup) -> bool:
        """Return whether this node intends to place the group's keys, and a peer differs."""
        own = self.own[group].method
        methods = self.of_peers.get(group, {}).values()
        return own.way is Way.PLACE and any(method != own for method in methods)

    def begin_settling(self) -> list[OwnIntent]:
        """Move the unsettled intents that nothing disputes to the next stage, and return them."""
        begun = [
            own
            for group, own in self.own.items()
            if own.stage is Stage.UNSETTLED
            and own.method != CLAIMING
            and not self.is_disputed(group)
        ]
        for own in begun:
            own.stage = Stage.SETTLING
        return begun

    def unsettle_all(self) -> None:
        """Allow no pin without a claim until its intent is settled again."""
        for own in self.own.values():
            own.stage = Stage.UNSETTLED

    # Peers -------------------------------------------------------------------------------

    def receive(self, peer: NodeName, intent: Intent) -> None:
        """Record the intent of `peer`, and stop placing keys if it differs from this node's."""
        group = intent.pool, intent.by
        if intent.way is Way.NONE:
            self._forget(group, peer)
        elif group in self.of_peers or len(self.of_peers) < PEER_INTENTS_MAX:
            self.of_peers.setdefault(group, {})[peer] = Method(intent.way, intent.placement)
            if (own := self.own.get(group)) is not None and self.is_disputed(group):
                own.stage = Stage.UNSETTLED
                self.review_at = min(self.review_at, self._ends_at(group, own))

    def forget_peer(self, peer: NodeName) -> None:
        """Forget all intents of `peer`."""
        for group in list(self.of_peers):
            self._forget(group, peer)

    def _forget(self, group: KeyGroup, peer: NodeName) -> None:
        methods = self.of_peers.get(group, {})
        if methods.pop(peer, None) and not methods:
            del self.of_peers[group]

    def peers(self) -> set[NodeName]:
        """Return the peers that have any intent."""
        return {peer for methods in self.of_peers.values() for peer in methods}

    def rivals(self, group: KeyGroup) -> list[NodeName]:
        """Return the peers that may still place the group's keys, and elsewhere than this node."""
        own = self.own.get(group)
        if own is not None and own.is_heard:
            return []
        return [
            peer
            for peer, method in self.of_peers.get(group, {}).items()
            if method.way is Way.PLACE and (own is None or method != own.method)
        ]

    def makers(self, pool: PoolName) -> set[NodeName]:
        """Return the peers that may have pinned a key of `pool` without a claim."""
        return {
            peer
            for source in KeySource
            for peer, method in self.of_peers.get((pool, source), {}).items()
            if method != CLAIMING
        }

    def issuers(self, group: KeyGroup) -> list[NodeName]:
        """Return the peers that may have pinned a key of the group because a backend issued it."""
        pool, by = group
        # A claim that only asks about an id has the source `COOKIE`, as has a first visit's key.
        sources = KeySource if by is KeySource.COOKIE else (by,)
        return [
            peer
            for source in sources
            for peer, method in self.of_peers.get((pool, source), {}).items()
            if method == ISSUING
        ]
