"""The inputs (events) and outputs (effects) of `ClaimMachine`, which agrees on pins.

A claim is a request to agree on one. `ClaimMachine` does no I/O: its caller passes in events such
as `ClaimStarted`, and performs effects such as `Send`. The caller has to give two guarantees:

* It commits the store before any effect of a batch of events leaves the process.
* The messages of `Send` and the log entries of `AppendToLog` reach a peer in the order in which the
  machine emitted them. So a `ViewMarker`, which says "you have all my pins from before this change
  of the members", arrives after every log entry of an earlier `AppendToLog`.

Spec: protocol/spec/pins.md, "Claims".
"""

from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins.pin import ClaimOutcome, Pin, Proposal
from meshlb.model import BootId, NodeName, SessionKey
from meshlb.records import dataclass
from meshlb.wire.messages import (
    BucketPins,
    Claim,
    ClaimAnswer,
    Delta,
    DirectMessage,
    PullChunk,
    Replicate,
    ReplicateAnswer,
    ViewMarker,
)

PinMessage = (
    Claim | ClaimAnswer | Replicate | ReplicateAnswer | ViewMarker | Delta | PullChunk | BucketPins
)
"""The messages that the claim machine reads: claims and their answers, and pins to merge."""


@dataclass(frozen=True, slots=True)
class ClaimStarted:
    """This node wants a pin; `token`, chosen by the caller, comes back in `ClaimDone`."""

    token: int
    proposal: Proposal
    """The pin to make if the key has none, or if its session has to move."""


@dataclass(frozen=True, slots=True)
class PeerMessages:
    """Messages that have arrived, in this order, on the authenticated stream from `sender`."""

    sender: NodeName
    messages: tuple[PinMessage, ...]


@dataclass(frozen=True, slots=True)
class PeerConnected:
    """A new stream with `peer` is up; messages on an earlier stream may be lost."""

    peer: NodeName
    boot_id: BootId
    """The random id of the peer's current process; it changes when the peer restarts."""
    has_diverged: bool = False
    """Whether this node may have pins that `peer` has never received. `TablesCompared` ends that.
    """


@dataclass(frozen=True, slots=True)
class PeerCaughtUp:
    """All entries of this node's replication log that `peer` lacked are queued on its stream."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class TablesCompared:
    """A comparison of tables has given `peer` all pins that this node had when they connected."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class PeerLost:
    """The stream with `peer` is gone; the last messages to it may not have arrived."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class SuspectsChanged:
    """The set of members that may be dead has changed. Claims do not wait long for these."""

    suspects: frozenset[NodeName]


Event = (
    ClaimStarted
    | PeerMessages
    | ViewChanged
    | PeerConnected
    | PeerCaughtUp
    | TablesCompared
    | PeerLost
    | SuspectsChanged
)


@dataclass(frozen=True, slots=True)
class Send:
    """Queue `message` on the stream to `peer`, or drop it if there is no stream."""

    peer: NodeName
    message: PinMessage | DirectMessage


@dataclass(frozen=True, slots=True)
class AppendToLog:
    """Append the pin to this node's replication log, which sends it to every peer.

    The pin is in the store already.
    """

    key: SessionKey
    pin: Pin


@dataclass(frozen=True, slots=True)
class ClaimDone:
    """The claim that began with the `ClaimStarted` of this `token` has ended with `pin`."""

    token: int
    pin: Pin
    outcome: ClaimOutcome


Effect = Send | AppendToLog | ClaimDone
