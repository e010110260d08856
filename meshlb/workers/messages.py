"""The messages between the main process and its workers, and their encoding.

Both ends run the same version of the program, so there is no negotiation. But a worker reads
untrusted input from clients, so each field of its messages is checked for its type, and none is
unpickled. Settings are pickled, and only go from the main process to its workers.

A batch is a sequence of messages; a message is a msgpack array of its type's number and its fields.
The docstring of `worker` shows the order of the main messages.

The scoreboard is memory that all these processes share. A claim asks the cluster to agree on a pin.
Table time is the stick table's clock. A data plane is the part of a process that proxies traffic. A
tunnel is a connection whose bytes are relayed unread.
"""

from typing import Any, Final, NamedTuple, get_args

import msgpack

from meshlb.core.affinity.diagnosis.samples import SessionSample
from meshlb.core.affinity.split import SplitOverride
from meshlb.core.configuration.acme_schedule import IssuedCertificates
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.core.protocols.http.forwarded_guard import Sighting
from meshlb.errors import WireError, WorkerError
from meshlb.logs.bugs import Bug
from meshlb.model import BackendId, BackendName, BackendState, PoolName, SessionKey
from meshlb.tunnel.room_register import RoomBackend, RoomReport
from meshlb.upstream.backend import EndpointState
from meshlb.wire.messages import Payload
from meshlb.wire.topics import PayloadCodec, pack

# From the main process -----------------------------------------------------------------------


class Setup(NamedTuple):
    """The first message to a worker, with everything that it needs to start.

    Attached are the descriptor of the scoreboard, and then the listeners' sockets.
    """

    number: int
    """The number of this worker, from 1; also its row on the scoreboard."""
    workers: int
    """How many workers the node has."""
    settings: bytes
    """A pickle of the part of the configuration that a data plane needs, and of the files named in
    it."""
    places: dict[BackendId, int]
    """The index of each backend on the scoreboard, such as `{("app", "web1"): 0}`."""
    listeners: tuple[str, ...]
    """The names of the listeners, in the order of their sockets."""
    directory: str
    """The directory of the main process's store."""
    clock_ahead_s: float
    """How far the stick table's clock ("table time") is ahead of the monotonic clock."""
    is_strict: bool
    """Whether the cluster has `mode = "strict"`, so that a session starts only with an agreed pin.
    """
    cookie_secrets: tuple[bytes, ...]
    """The secrets for encrypting cookies."""
    key_secret: bytes
    """The secret for hashing session keys."""
    issued: IssuedCertificates
    """The certificates that the cluster has obtained by ACME."""


class ClaimResult(NamedTuple):
    """The answer to the `Claim` with the same token."""

    token: int
    pin: Pin | None
    """The pin; None if the claim was refused for `reason`."""
    reason: str


class BackendSnapshot(NamedTuple):
    """The state of a backend as the main process knows it; see the attributes of `Backend`."""

    id: BackendId
    healthy: bool
    admin_state: BackendState
    endpoints: tuple[EndpointState, ...]
    weight_override: int | None = None
    warmth: float = 1.0
    """The fraction of its full share of new sessions that the backend gets during slow start."""
    cut_off_at: tuple[str, ...] = ()
    """The backend's IP addresses to which all connections have to be closed, or `ALL_ADDRESSES`."""
    drained_at: float = 0.0
    """The wall-clock time at which an operator started to drain the backend; otherwise 0."""
    asks_for_drain: bool = False
    """Whether the backend has answered its health check with the configured `drain_status`."""
    is_pool_maintenance: bool = False
    """Whether its maintenance was ordered for the whole pool."""
    is_terminating: bool = False
    """Whether it is a pod that Kubernetes is shutting down."""
    pin_count: int = 0


class BackendStates(NamedTuple):
    """An update with the new states of some backends."""

    serial: int
    """The number that the worker returns in its `Applied`."""
    backends: tuple[BackendSnapshot, ...]


class CookieClock(NamedTuple):
    """A notice of the clock by which to timestamp cookies, which is the cluster's clock."""

    ahead_s: float
    """How far the cluster's clock is ahead of the stick table's clock."""


class Secrets(NamedTuple):
    """New secrets for encrypting cookies and hashing session keys."""

    cookie_secrets: tuple[bytes, ...]
    key_secret: bytes


class Certificates(NamedTuple):
    """Certificates that the cluster has obtained automatically, to be used from now on."""

    issued: IssuedCertificates


class StartAccepting(NamedTuple):
    """A command to start accepting clients; the worker then answers `Accepting`."""


class Drain(NamedTuple):
    """A command to accept no new clients, and to end once all have gone, or after `timeout_s`."""

    timeout_s: float


class FindLongRequests(NamedTuple):
    """A query whether a request at the local IP addresses `hosts` has taken `so_long_s` or more.

    The worker answers `Done`, with a non-empty `fault` if it has such a request.
    """

    hosts: tuple[str, ...]
    so_long_s: float


class CloseAfterResponse(NamedTuple):
    """A command to close each connection after its next response."""


class DrainAddresses(NamedTuple):
    """A command to drain the clients at these local IP addresses; the worker answers `Done`."""

    hosts: tuple[str, ...]
    timeout_s: float


class CutAddresses(NamedTuple):
    """A command to reset the connections at these local IP addresses; the worker answers `Done`."""

    hosts: tuple[str, ...]
    delivery_s: float
    """How long clients get to receive unsent bytes first, which a reset would discard."""


class CountLongLived(NamedTuple):
    """A query about tunnels and long requests; the worker answers `LongLivedCounts`."""


class LongLivedCounts(NamedTuple):
    """The worker's answer to `CountLongLived`."""

    number: int
    """The `CommandNumber` of the query."""
    counts: dict[str, int]
    """The number of the worker's tunnels and long requests, by local IP address."""


class KeepConnections(NamedTuple):
    """A command to keep connections open again, as before `CloseAfterResponse`."""


class CloseRooms(NamedTuple):
    """A command to close the connections of rooms whose pins have moved to another backend."""

    places: tuple[RoomBackend, ...]
    """Each room, with the backend at which its connections are to be closed."""


class CloseSurplusTunnels(NamedTuple):
    """A command to close some tunnels, so that their clients spread over the nodes."""

    tunnels: int
    """How many tunnels to close."""
    kind: str
    """The value of a `ConnectionKind`."""


class CloseTunnels(NamedTuple):
    """A command to close some of a backend's tunnels; see `tunnel.backend_closing`."""

    backend: BackendId
    upto: int
    """How far the drain has got. Each session key maps to a position from 0 to 65,535.

    A tunnel is closed if its position is below this, or if its session key is in `keys`.
    """
    keys: tuple[SessionKey, ...] = ()
    streams: str = "end"
    """The value of a `StreamAction`."""


class EarlierConnections(NamedTuple):
    """A notice of how many connections are still open in processes from before an upgrade."""

    listeners: dict[str, int]
    """The number of these connections, by the name of their listener."""


class OverrideSplits(NamedTuple):
    """A notice of the weights that operators have set for traffic splits, by the split's name."""

    overrides: dict[str, SplitOverride]


class ChangeBlocks(NamedTuple):
    """A notice of the networks that are blocked from now on, and of those that no longer are."""

    added: tuple[str, ...]
    removed: tuple[str, ...] = ()


class FenceRooms(NamedTuple):
    """A notice of whether the node refuses rooms, as it may when it lacks the majority."""

    is_fenced: bool


class SampleMore(NamedTuple):
    """A command to sample more requests of these pools, whose sticky rules may be faulty."""

    pools: tuple[PoolName, ...]


class Linger(NamedTuple):
    """A command to keep serving the clients that an upgrade could not hand over.

    The worker closes its socket to the main process, and no longer ends with it.
    """


class Pause(NamedTuple):
    """A command to accept no clients, as another process of this node is about to take over.

    The worker answers `Done`. From then on it no longer reads the store.
    """

    has_line: bool
    """Whether a socket to that process is attached, for the protocol of `control_channel`."""


class SendConnections(NamedTuple):
    """A command to hand all connections to other processes in `timeout_s`, and answer `Done`."""

    lines: int
    """The number of attached sockets, each of which is connected to one of these processes."""
    timeout_s: float


class Resume(NamedTuple):
    """A command to continue after `Pause` with the remaining clients, as the upgrade has failed."""

    directory: str
    """The directory of the main process's store."""
    clock_ahead_s: float
    """How far the stick table's clock is ahead of the monotonic clock."""


class ReceiveConnections(NamedTuple):
    """A command to take over another process's connections; a socket to it is attached."""


class Reload(NamedTuple):
    """A command to apply new settings; the sockets of `listeners` are attached."""

    serial: int
    """The number that the worker returns in its `Applied`."""
    settings: bytes
    """A pickle as in `Setup`, or of a `SitesChange` if only Kubernetes routing has changed."""
    places: dict[BackendId, int]
    """The index of each backend on the scoreboard."""
    listeners: tuple[str, ...]
    backends: tuple[BackendSnapshot, ...]
    """The states of all backends. With a `SitesChange`, this and `places` cover only its pools."""


class BackendsFound(NamedTuple):
    """The new backends of a pool, after service discovery has found other addresses for it."""

    serial: int
    pool: PoolName
    listed: bytes
    """A pickle of the settings of all backends of the pool."""
    places: dict[BackendId, int]
    """The index of each backend on the scoreboard."""
    backends: tuple[BackendSnapshot, ...]


class BackendIdentified(NamedTuple):
    """The answer to `IdentifyBackend`: what happened to a backend that the worker does not know."""

    pool: PoolName
    backend: BackendName
    gone_before: float | None
    """The backend is gone for pins made up to this table time; None: it is not known to be gone."""


class ShareLimits(NamedTuple):
    """A notice of how the processes of the cluster share the rate limits by exchanging counts."""

    part: float
    """The fraction of each limit that these processes may use together."""
    processes: int
    """How many processes exchange counts."""
    owed_s: float = 0.0
    """The requests that others have admitted but not reported, as the time in which each limit's
    rate would allow that many.
    """
    place: int = 0
    """The index of this node's first process among the `processes`; its round-robin offset."""


class ReportRooms(NamedTuple):
    """A command to report the connections of all rooms again, as a `RoomReport` may be lost."""


# From a worker -------------------------------------------------------------------------------


class Ready(NamedTuple):
    """The worker is set up, and waits for `StartAccepting`."""


class Accepting(NamedTuple):
    """The worker accepts clients."""


class Claim(NamedTuple):
    """A request to agree with the cluster on a pin; the `ClaimResult` has the same token."""

    token: int
    proposal: Proposal
    """The session key, and the backend that the worker suggests for it."""


class CreateUnclaimed(NamedTuple):
    """A request to store a pin without a claim, as no other node can be claiming its key."""

    proposal: Proposal
    epoch: int | None
    """The epoch (version) of the pin in the client's cookie; None if the key is newly generated."""


class Touch(NamedTuple):
    """A report that a pin was used, which postpones its expiry."""

    key: SessionKey
    backend: BackendName
    """The pin's backend; if empty, the report applies to whichever pin the key has."""
    epoch: int
    """The pin's epoch (version); with a `backend`, the report applies only if both match."""
    ttl_s: float


class ConnectFailed(NamedTuple):
    """A report that a connection to a backend has failed."""

    pool: PoolName
    backend: BackendName
    endpoint: str
    """The IP address that has failed, if the backend's address is a host name; otherwise empty."""
    failures: int
    """How many times in a row this worker has failed at that backend or address."""


class IdentifyBackend(NamedTuple):
    """A query about a backend that a pin names and the worker does not know."""

    pool: PoolName
    backend: BackendName
    made_at: float
    """When the pin was made, in table time."""


class Applied(NamedTuple):
    """The worker has applied the `BackendStates`, `Reload` or `BackendsFound` with this serial."""

    serial: int


class CommandNumber(NamedTuple):
    """The number of the command that follows; it goes from the main process to a worker.

    The worker's answer repeats the number. The main process may stop waiting for a command, and
    must not mistake the late answer for the answer to another command.
    """

    number: int


class Done(NamedTuple):
    """The worker's answer to a command that needs one, such as `Pause`."""

    number: int
    """The `CommandNumber` of the command."""
    fault: str
    """The error message; empty if the command succeeded."""


class Admitted(NamedTuple):
    """The requests that a process has counted against rate limits; sent in both directions."""

    payload: Payload
    """The counts, as `meshlb.core.load.rate_limits.Limits` packs them."""
    is_total: bool = False
    """Whether the counts are whole bucket levels instead of increments."""


class ProxySightings(NamedTuple):
    """The changes of a worker's `ForwardedGuard`."""

    sightings: tuple[Sighting, ...]


class KnownProxies(NamedTuple):
    """The sightings that the main process passes on to the `ForwardedGuard` of each worker."""

    habits: tuple[Sighting, ...]


class CounterReport(NamedTuple):
    """The worker's counters since its start, see `meshlb.counters.WorkerCounters.pack`."""

    counts: dict[str, Any]
    lag_s: float = 0.0
    """The latest lag of the worker's event loop."""
    largest_lag_s: float = 0.0


class LogReport(NamedTuple):
    """An event of the worker's log, for the node's list of recent events."""

    level: str
    event: str
    fields: dict[str, Any]


class BugReport(NamedTuple):
    """The internal errors of the worker since its last such report."""

    bugs: tuple[Bug, ...]


class SampleReport(NamedTuple):
    """A sample of a request to a sticky pool, and of its response.

    From the samples of all workers, the main process finds out whether the sticky rules work.
    """

    sample: SessionSample


Message = (
    Setup
    | ClaimResult
    | BackendStates
    | Secrets
    | Certificates
    | StartAccepting
    | Drain
    | FindLongRequests
    | CloseAfterResponse
    | DrainAddresses
    | CutAddresses
    | CountLongLived
    | LongLivedCounts
    | KeepConnections
    | CloseSurplusTunnels
    | CloseTunnels
    | EarlierConnections
    | OverrideSplits
    | FenceRooms
    | Linger
    | Pause
    | SendConnections
    | Resume
    | ReceiveConnections
    | Reload
    | BackendsFound
    | BackendIdentified
    | ShareLimits
    | Ready
    | Accepting
    | Claim
    | CreateUnclaimed
    | Touch
    | ConnectFailed
    | IdentifyBackend
    | Applied
    | CommandNumber
    | Done
    | Admitted
    | CounterReport
    | LogReport
    | CookieClock
    | SampleReport
    | RoomReport
    | CloseRooms
    | BugReport
    | ReportRooms
    | SampleMore
    | ProxySightings
    | KnownProxies
    | ChangeBlocks
)

EssentialMessage = (
    Reload
    | Secrets
    | ChangeBlocks
    | FenceRooms
    | StartAccepting
    | Pause
    | Resume
    | SendConnections
    | ReceiveConnections
    | Ready
    | Accepting
)
"""The messages whose handling must not fail: an exception ends the worker. Otherwise it would serve
with outdated access rules or secrets, or disagree with the main process about descriptors or about
who accepts clients.
"""

BUG_LABEL: Final = "messages of workers"
"""The name under which an exception in the handling of any other message is reported as a bug. Such
a report makes the supervisor send all states again.
"""

SupervisorMessage = (
    Accepting
    | Admitted
    | ConnectFailed
    | IdentifyBackend
    | SampleReport
    | RoomReport
    | ProxySightings
)
"""The messages that a `WorkerSlot` passes on to the supervisor."""

_CODECS: Final = [PayloadCodec[Message](kind) for kind in get_args(Message)]
_TYPE_NUMBERS: Final = {kind: number for number, kind in enumerate(get_args(Message))}
"""The number that identifies each type of message: its position in `Message`."""


def encode(message: Message) -> bytes:
    """Encode one message of a batch."""
    return pack((_TYPE_NUMBERS[type(message)], message))


def decode(batch: bytes) -> list[Message]:
    """Decode the messages of a batch.

    Raises:
        WorkerError: the batch is malformed.
    """
    try:
        unpacker = msgpack.Unpacker(
            max_buffer_size=len(batch), use_list=False, strict_map_key=False
        )
        unpacker.feed(batch)
        return [_CODECS[number].read(fields) for number, fields in unpacker]
    except (WireError, ValueError, TypeError, IndexError, msgpack.UnpackException) as error:
        raise WorkerError(f"malformed message: {error}") from error
