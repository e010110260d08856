"""The events and effects of the claim machine, as values.

`ClaimMachine` does no I/O: its caller passes in events such as `ClaimStarted`, and performs effects
such as `Send`. The caller has to give two guarantees:

* *Write, commit, then send*: the store is committed before any effect of a batch of events leaves
  the process.
* *One order*: the messages of `Send` and the log entries of `Stored` reach a peer in the order in
  which the machine emitted them. So a `ViewMarker` arrives after every log entry of an earlier
  `Stored`.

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


@dataclass(frozen=True, slots=True)
class PeerMessages:
    """The messages that an authenticated stream has brought, in their order."""

    sender: NodeName
    messages: tuple[PinMessage, ...]


@dataclass(frozen=True, slots=True)
class PeerConnected:
    """A new stream with `peer` is up; messages on an earlier stream may be lost.

    `has_diverged`: this node may hold pins that `peer` has never heard of, until `TablesCompared`.
    """

    peer: NodeName
    boot_id: BootId
    has_diverged: bool = False


@dataclass(frozen=True, slots=True)
class PeerCaughtUp:
    """All entries of this node's log that `peer` lacked are queued on the new stream."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class TablesCompared:
    """`peer` holds all pins that this node held when the stream with `peer` came up."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class PeerLost:
    """The stream with `peer` is gone; the last messages to it may not have arrived."""

    peer: NodeName


@dataclass(frozen=True, slots=True)
class SuspectsChanged:
    """All members that may be dead; the claim machine does not wait long for them."""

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
    message: PinMessage


@dataclass(frozen=True, slots=True)
class Stored:
    """Append the pin to this node's replication log, which sends it to every peer.

    The pin is in the store already.
    """

    key: SessionKey
    pin: Pin


@dataclass(frozen=True, slots=True)
class ClaimDone:
    """The claim of `token` has ended with `pin`."""

    token: int
    pin: Pin
    outcome: ClaimOutcome


Effect = Send | Stored | ClaimDone
