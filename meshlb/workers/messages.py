"""The messages between the main process and its workers, and their encoding.

Both ends run the same version of the program, so there is no negotiation. But a worker reads
untrusted input from clients: each field of its messages is checked for its type, and none is
unpickled. Settings are pickled, and only go from the main process to its workers.

A batch is a sequence of messages; a message is an array of its number and its fields.

`worker` shows the order of the main messages. The
*scoreboard* is memory that all these processes share. A *claim* asks the cluster to agree on a pin.
A *room* is a session key that many clients share. An *earlier process* is left from before an
upgrade, and still serves connections.
"""

from typing import Any, Final, NamedTuple, get_args

import msgpack

from meshlb.core.affinity.samples import SessionSample
from meshlb.core.affinity.split import SplitOverride
from meshlb.core.configuration.acme_schedule import IssuedCertificates
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.errors import WireError, WorkerError
from meshlb.logs.bugs import Bug
from meshlb.model import BackendId, BackendName, BackendState, PoolName, SessionKey
from meshlb.tunnel.room_register import RoomBackend, RoomReport
from meshlb.upstream.backend import EndpointState
from meshlb.wire.messages import Payload
from meshlb.wire.topics import PayloadCodec, pack

# From the main process -----------------------------------------------------------------------


class Setup(NamedTuple):
    """Everything that a worker needs. Descriptors: the scoreboard, then the listeners' sockets."""

    number: int
    """The number of this worker, from 1; also its row on the scoreboard."""
    workers: int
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
    cookie_secrets: tuple[bytes, ...]
    key_secret: bytes
    issued: IssuedCertificates


class ClaimResult(NamedTuple):
    """The outcome of a claim."""

    token: int
    pin: Pin | None
    """The pin; None if the claim was refused for `reason`."""
    reason: str


class BackendSeen(NamedTuple):
    """The state of a backend at the main process."""

    id: BackendId
    healthy: bool
    admin_state: BackendState
    endpoints: tuple[EndpointState, ...]
    weight_override: int | None = None
    warmth: float = 1.0
    cut_off_at: tuple[str, ...] = ()
    drained_at: float = 0.0
    asks_for_drain: bool = False


class States(NamedTuple):
    """New states of some backends."""

    serial: int
    """The number that the worker returns in its `Applied`."""
    backends: tuple[BackendSeen, ...]


class DateCookies(NamedTuple):
    """How far the cluster's clock is ahead of table time."""

    ahead_s: float


class Secrets(NamedTuple):
    """New secrets for encrypting cookies and hashing session keys."""

    cookie_secrets: tuple[bytes, ...]
    key_secret: bytes


class Certificates(NamedTuple):
    """Certificates that the cluster has obtained automatically, to be used from now on."""

    issued: IssuedCertificates


class Open(NamedTuple):
    """A command to accept clients."""


class Drain(NamedTuple):
    """A command to accept no new clients, and to end once all have gone, or after `timeout_s`."""

    timeout_s: float


class FindLongRequests(NamedTuple):
    """A query whether a request at these addresses has taken `so_long_s` or longer.

    The worker answers `Done`, with a non-empty `fault` if it has such a request.
    """

    hosts: tuple[str, ...]
    so_long_s: float


class CloseAfterResponse(NamedTuple):
    """A command to close each connection after its next response."""


class DrainAddresses(NamedTuple):
    """A command to disconnect the clients at these IP addresses; the worker then answers `Done`."""

    hosts: tuple[str, ...]
    timeout_s: float


class CutAddresses(NamedTuple):
    """A command to cut the clients at these IP addresses; the worker then answers `Done`."""

    hosts: tuple[str, ...]
    delivery_s: float


class CountLongLived(NamedTuple):
    """A query about tunnels and long requests; the worker answers `LastingClients`."""


class LastingClients(NamedTuple):
    """The number of a worker's tunnels and long requests at each local IP address."""

    number: int
    counts: dict[str, int]


class KeepConnections(NamedTuple):
    """A command to keep connections open again, as before `CloseAfterResponse`."""


class CloseRooms(NamedTuple):
    """A command to close the connections of shared session keys whose pins have moved."""

    places: tuple[RoomBackend, ...]


class CloseSurplus(NamedTuple):
    """A command to close some tunnels, so that their clients spread over the nodes."""

    tunnels: int
    kind: str
    """The value of a `ConnectionKind`."""


class CloseTunnels(NamedTuple):
    """A command to close some of a backend's tunnels; see `tunnel.backend_closing`."""

    backend: BackendId
    upto: int
    """A tunnel is closed if its `position` is below this, or its session key is in `keys`."""
    keys: tuple[SessionKey, ...] = ()


class EarlierConnections(NamedTuple):
    """The connections that earlier processes of the node still have, by listener."""

    listeners: dict[str, int]


class OverrideSplits(NamedTuple):
    """The weights that operators have set, by the names of their splits."""

    overrides: dict[str, SplitOverride]


class MergeNames(NamedTuple):
    """Whether a room's name gives the same session key under all `shared` rules of a pool."""

    merges: bool


class SampleMore(NamedTuple):
    """The pools whose sticky rules may be faulty; see `SessionMeter.sample_more`."""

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
    """Whether a socket is attached, which is the worker's `control_channel` to that process."""


class SendConnections(NamedTuple):
    """A command to hand all connections to other processes in `timeout_s`, and answer `Done`."""

    lines: int
    """The number of sockets that come with the message, each connected to one of these
    processes."""
    timeout_s: float
    lingers: bool = False
    """Whether `Linger` follows, so that connections which cannot move are left alone."""


class Resume(NamedTuple):
    """A command to continue after `Pause` with the remaining clients, as nobody took over."""

    directory: str
    """The directory of the main process's store."""
    clock_ahead_s: float
    """How far table time is ahead of the monotonic clock."""


class ReceiveConnections(NamedTuple):
    """A command to take over another process's connections; a socket to it is attached."""


class Reload(NamedTuple):
    """Other settings to apply; the listeners' sockets are attached."""

    serial: int
    settings: bytes
    """A pickle as in `Setup`, or of a `SitesChange`."""
    places: dict[BackendId, int]
    """The index of each backend on the scoreboard."""
    listeners: tuple[str, ...]
    backends: tuple[BackendSeen, ...]
    """The states of all backends; with a `SitesChange`, these and `places` are for its pools."""


class BackendsFound(NamedTuple):
    """The new backends of a pool whose name resolves to other addresses."""

    serial: int
    pool: PoolName
    listed: bytes
    """A pickle of the settings of all its backends."""
    places: dict[BackendId, int]
    """The index of each backend on the scoreboard."""
    backends: tuple[BackendSeen, ...]


class BackendIdentified(NamedTuple):
    """The answer to `IdentifyBackend`: what happened to a backend that the worker does not know."""

    pool: PoolName
    backend: BackendName
    gone_before: float | None
    """The backend is gone for pins made up to this table time; None: it is not known to be gone."""


class ShareLimits(NamedTuple):
    """The `part` of each rate limit that a group of `processes` share by exchanging counts."""

    part: float
    processes: int
    owed_s: float = 0.0
    """The requests that others have admitted but not reported, as seconds at each limit's rate."""
    place: int = 0
    """The offset of this node's first process among them; see `DataPlane.round_offset`."""


class ReportRooms(NamedTuple):
    """A command to report all rooms again, as a report may have been lost."""


# From a worker -------------------------------------------------------------------------------


class Ready(NamedTuple):
    """The worker is set up, and waits for `Open`."""


class Accepting(NamedTuple):
    """The worker accepts clients."""


class Claim(NamedTuple):
    """A request to agree with the cluster on a pin; the `ClaimResult` has the same token."""

    token: int
    proposal: Proposal


class CreateUnclaimed(NamedTuple):
    """A request to store a pin of a new key that no other node can be claiming."""

    proposal: Proposal
    epoch: int | None


class Touch(NamedTuple):
    """A report that a pin was used; without a backend, whichever pin the key has."""

    key: SessionKey
    backend: BackendName
    epoch: int
    ttl_s: float


class ConnectFailed(NamedTuple):
    """A report that a connection to a backend has failed."""

    pool: PoolName
    backend: BackendName
    endpoint: str
    """The IP address if the backend is a host name; otherwise empty."""
    failures: int
    """The number of consecutive failures of this worker there."""


class IdentifyBackend(NamedTuple):
    """A query about a backend that a pin names and the worker does not know."""

    pool: PoolName
    backend: BackendName
    made_at: float
    """When the pin was made, in table time."""


class Applied(NamedTuple):
    """The worker has applied the `States` or the `Reload` with this serial."""

    serial: int


class CommandNumber(NamedTuple):
    """The number of the next command, which its answer repeats.

    The main process may stop waiting for a command, and must not take the late answer for another
    one's.
    """

    number: int


class Done(NamedTuple):
    """The worker has carried out a command that is answered, such as `Pause`."""

    number: int
    fault: str
    """The error message; empty if the command succeeded."""


class Admitted(NamedTuple):
    """The requests that a process has counted against rate limits; sent in both directions."""

    payload: Payload
    """See `meshlb.core.load.rate_limits.Limits.news`."""
    is_total: bool = False
    """See `meshlb.core.load.rate_limits.Limits.receive`."""


class CounterReport(NamedTuple):
    """The worker's counters since its start, see `meshlb.counters.WorkerCounters.pack`."""

    counts: dict[str, Any]
    lag_s: float = 0.0
    largest_lag_s: float = 0.0


class Logged(NamedTuple):
    """An event of the worker's log, for the node's list of recent events."""

    level: str
    event: str
    fields: dict[str, Any]


class BugReport(NamedTuple):
    """The internal errors of the worker since its last such report."""

    bugs: tuple[Bug, ...]


class SampleReport(NamedTuple):
    """A sample of an exchange with a sticky pool; the main process judges those of all workers."""

    sample: SessionSample


Message = (
    Setup
    | ClaimResult
    | States
    | Secrets
    | Certificates
    | Open
    | Drain
    | FindLongRequests
    | CloseAfterResponse
    | DrainAddresses
    | CutAddresses
    | CountLongLived
    | LastingClients
    | KeepConnections
    | CloseSurplus
    | CloseTunnels
    | EarlierConnections
    | OverrideSplits
    | MergeNames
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
    | Logged
    | DateCookies
    | SampleReport
    | RoomReport
    | CloseRooms
    | BugReport
    | ReportRooms
    | SampleMore
)

Essential = (
    Reload
    | Secrets
    | MergeNames
    | Open
    | Pause
    | Resume
    | SendConnections
    | ReceiveConnections
    | Ready
    | Accepting
)
"""The messages whose failure ends the worker. Otherwise it would serve with outdated access rules
or secrets, or disagree with the main process about descriptors or about who accepts clients."""

PART: Final = "messages of workers"
"""The part under which the failure of any other message is reported. That makes the supervisor
send all states again."""

News = Accepting | Admitted | ConnectFailed | IdentifyBackend | SampleReport | RoomReport
"""The messages that a `WorkerSlot` passes on to the supervisor."""

_FORMS: Final = [PayloadCodec[Message](kind) for kind in get_args(Message)]
_NUMBERS: Final = {kind: number for number, kind in enumerate(get_args(Message))}


def encode(message: Message) -> bytes:
    """Encode one message of a batch."""
    return pack((_NUMBERS[type(message)], message))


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
        return [_FORMS[number].read(fields) for number, fields in unpacker]
    except (WireError, ValueError, TypeError, IndexError, msgpack.UnpackException) as error:
        raise WorkerError(f"malformed message: {error}") from error
