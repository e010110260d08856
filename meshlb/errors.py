"""The hierarchy of errors; each says who is at fault.

MeshlbError
├── ConfigError          the operator's configuration file or command line
├── StoreError           the disk, or the data on it
│   └── UnusableStoreError   a damaged store, or another cluster's
│       └── DamagedStoreError
├── KeyCommandError      the operator's command for the secrets          (has a code)
├── AdminError           the operator's request to the admin API         (has a code)
├── NoQuorumError        the cluster: this node is in a minority, and must not decide alone
├── UnsendableError      this node: a message exceeds a limit of the protocol, and was not sent
├── HandOverError        the other process of an upgrade: gone, late, or not a meshlb process
│   └── UpgradeError         the new process does not take over
├── ListenError          an address that cannot be bound
├── NameServerError      a name server: silent, failing, or it does not know the name
├── AuthorityError       a certificate authority: unreachable, or it refuses
├── DescriptorError      this machine: it allows the node too few open files
├── WorkerError          another process of this node: stuck, or it sends malformed messages
│   └── WorkerGoneError      that process has ended
├── DownstreamError      the client: bad syntax, limits, time-outs        (has an HTTP status)
├── UpstreamError        the backend: refused, reset, invalid or late     (has an HTTP status)
│   ├── SharedKeyError       many clients share its session, so no other backend may take over
│   ├── LockedOutError       its sessions have `failover = false`, so no other may take over
│   └── LongResponseHeadError
├── RefusalError         a Redis client, unless it names one of the node's limits
│   └── ValuesError          the cluster: it cannot read or change replicated data  (has a code)
│       ├── NoMajorityError
│       │   └── MissedWritesError
│       └── StoreFullError
└── PeerError            another member, or a machine that claims to be one
    ├── WireError        bytes that are not a message of this protocol
    └── SealError        bytes that none of our keys decrypts
"""

import enum
from collections.abc import Collection, Iterable, Sequence

from meshlb.outcomes import Reason


class MeshlbError(Exception):
    """Base of all errors that meshlb raises on purpose."""


class ConfigError(MeshlbError):
    """The configuration is at fault; `faults` lists every fault, one line each.

    `code` is a machine-readable name of the error. A reload sets another one if it cannot apply a
    file that has no mistake.
    """

    def __init__(self, faults: list[str], *, code: str = "faulty_configuration") -> None:
        super().__init__("\n".join(faults))
        self.faults = faults
        self.code = code


class StoreError(MeshlbError):
    """The store on the disk cannot be opened or written; nothing was changed."""


class UnusableStoreError(StoreError):
    """The store on the disk must not be used, and is unchanged. A node may start without it."""


class DamagedStoreError(UnusableStoreError):
    """The store belongs to this node, but its files are corrupted."""


class KeyCommandError(MeshlbError):
    """A command for the cluster's secrets would cut members off, or names an unknown secret.

    Nothing has changed. `code` is a machine-readable name of the error.
    """

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code


class AdminError(MeshlbError):
    """A request to the admin API names something unknown, or asks for something impossible.

    `status` is the HTTP status, and `code` a machine-readable name of the error. `faults` lists
    each fault if there can be several. `has_changed` says that the request has or may have changed
    something before it failed, so that it belongs into the audit log.
    """

    def __init__(
        self,
        status: int,
        code: str,
        message: str,
        *,
        faults: tuple[str, ...] = (),
        has_changed: bool = False,
    ) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.faults = faults
        self.has_changed = has_changed


class NoQuorumError(MeshlbError):
    """`mode = "strict"`: a new session was refused for lack of a majority; nothing was changed.

    In any mode, a fetch that has found no pin also ends with this error; see `FETCH_BACKEND`.
    """


class ListenError(MeshlbError):
    """An address cannot be bound; the message names the address and the reason."""


class NameServerError(MeshlbError):
    """A name could not be looked up; the message says why."""


class AuthorityError(MeshlbError):
    """A certificate could not be obtained from an ACME certificate authority (CA).

    Attributes:
        was_reached: whether the CA has responded, and the error is not one of its own.
        ends_order: whether the ACME order has failed permanently.
        retry_after_s: the CA's `Retry-After`; 0 if it sent none.
        blamed: the host names because of which the CA refuses the order. It is empty if the CA does
            not say which, and None if the error is not about names.
    """

    def __init__(
        self,
        reason: str,
        *,
        was_reached: bool = True,
        ends_order: bool = False,
        retry_after_s: float = 0.0,
        blamed: Collection[str] | None = None,
    ) -> None:
        super().__init__(reason)
        self.was_reached = was_reached
        self.ends_order = ends_order
        self.retry_after_s = retry_after_s
        self.blamed = blamed


class DescriptorError(MeshlbError):
    """This process may open too few descriptors for a node; the message says how to allow more."""


class HandOverError(MeshlbError):
    """The other process of a hot upgrade does not cooperate; this one goes on with what it has."""


class UpgradeError(HandOverError):
    """The new process of a hot upgrade does not take over; the old one keeps serving."""

    def __init__(self, message: str, faults: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.faults = tuple(faults)


class WorkerError(MeshlbError):
    """Another process of this node does not keep up, or sends invalid messages."""


class WorkerGoneError(WorkerError):
    """Another process of this node has ended."""


class Cause(enum.StrEnum):
    """Why a request or connection has failed, as one word for access logs and tracing spans."""

    BAD_REQUEST = enum.auto()
    DENIED = enum.auto()
    CLIENT_CLOSED = enum.auto()
    CLIENT_TIMEOUT = enum.auto()
    LOGIN_UNAVAILABLE = enum.auto()
    NO_QUORUM = enum.auto()
    NO_BACKEND = enum.auto()
    QUEUE_FULL = enum.auto()
    QUEUE_TIMEOUT = enum.auto()
    CONNECT_FAILED = enum.auto()
    CONNECT_TIMEOUT = enum.auto()
    BACKEND_FAILED = enum.auto()
    BACKEND_TIMEOUT = enum.auto()
    OVERLOADED = enum.auto()
    ABORTED = enum.auto()


class DownstreamError(MeshlbError):
    """The client is at fault; `status` is the HTTP status of the response."""

    def __init__(self, status: int, reason: str) -> None:
        super().__init__(reason)
        self.status = status


class UpstreamError(MeshlbError):
    """The backend is at fault.

    Attributes:
        status: the HTTP status that the client gets.
        code: the HTTP/2 error code with which the backend has refused or cancelled the request;
            otherwise 0.
        is_unprocessed: whether the backend has said that it has not begun to process the request.
        may_be_restart: whether nothing answers at the backend's address, as during a restart.
        outcome: what is counted for the client; the log's `Cause` follows from it. By default,
            status 503 means that this node is overloaded, and any other that the response is
            invalid.
        took_s: how long a failed attempt to connect has waited for the network.
    """

    def __init__(
        self,
        status: int,
        reason: str,
        *,
        code: int = 0,
        is_unprocessed: bool = False,
        may_be_restart: bool = False,
        outcome: Reason | None = None,
    ) -> None:
        super().__init__(reason)
        self.status = status
        self.code = code
        self.is_unprocessed = is_unprocessed
        self.may_be_restart = may_be_restart
        self.outcome = outcome or (Reason.OVERLOADED if status == 503 else Reason.BAD_RESPONSE)
        self.took_s = 0.0


class SharedKeyError(UpstreamError):
    """The backend of a session key that many clients share (a room) cannot be reached.

    All clients of such a key have to meet at one backend, so no other backend may take over.
    """

    def __init__(self, reason: str, *, outcome: Reason = Reason.NO_BACKEND) -> None:
        super().__init__(503, reason, outcome=outcome)


class LockedOutError(UpstreamError):
    """The backend of a session cannot be used, and its sticky rule has `failover = false`.

    Attributes:
        backend: the name of that backend.
    """

    def __init__(self, backend: str, cause: UpstreamError | None = None) -> None:
        """Describe the refusal; `cause` is the failure to connect, if the backend was tried."""
        reason = f"the session's backend {backend} cannot be used, and its rule has no failover"
        super().__init__(
            503, reason if cause is None else f"{reason}: {cause}", outcome=Reason.LOCKED_OUT
        )
        self.backend = backend


class LongResponseHeadError(UpstreamError):
    """The head of a response exceeds the size limit."""


class UnsendableError(MeshlbError):
    """A message was not sent, because it exceeds a limit and its receiver would refuse it."""


class PeerError(MeshlbError):
    """A peer is at fault; the connection or datagram is dropped and no state changes."""


class WireError(PeerError):
    """Bytes that are not a message of this protocol; no state changes."""


class SealError(PeerError):
    """Bytes that none of our keys decrypts, or that were seen before; no state changes."""


class RedisLimit(enum.StrEnum):
    """A limit for which the Redis port refuses work; `redis_limits` describes each one.

    The values are the labels of a metric.
    """

    KEY = "key"
    VALUE = "value"
    ATOMIC_VALUE = "atomic_value"
    COLLECTION = "collection"
    UNDIVIDED_ELEMENTS = "undivided_elements"
    STORE = "store"
    REQUEST = "request"
    ARGUMENTS = "arguments"
    INLINE_REQUEST = "inline_request"
    REPLY = "reply"
    REPLY_BUDGET = "reply_budget"
    TRANSACTION = "transaction"
    WATCHED_KEYS = "watched_keys"
    CONFLICTS = "conflicts"
    WAITING_COMMANDS = "waiting_commands"
    UNSENT_VALUES = "unsent_values"
    ACTIVE_KEYS = "active_keys"
    WAITING_PER_KEY = "waiting_per_key"
    PATTERN = "pattern"
    DRAWN_ELEMENTS = "drawn_elements"
    LISTED_KEYS = "listed_keys"
    CHANNEL = "channel"
    MESSAGE = "message"
    SUBSCRIPTIONS = "subscriptions"
    UNREAD_MESSAGES = "unread_messages"
    BLOCKED_INPUT = "blocked_input"
    CLIENTS = "clients"
    LOGINS = "logins"
    SCRIPT_TEXT = "script_text"
    SCRIPT_COMMANDS = "script_commands"
    SCRIPT_COMMAND_SIZE = "script_command_size"
    SCRIPT_INSTRUCTIONS = "script_instructions"
    SCRIPT_CPU = "script_cpu"
    SCRIPT_TIME = "script_time"
    SCRIPT_MEMORY = "script_memory"
    SCRIPT_RESULT = "script_result"
    SCRIPT_OUTPUT = "script_output"
    SCRIPT_DEPTH = "script_depth"
    SCRIPT_ELEMENTS = "script_elements"
    SCRIPT_RUNS = "script_runs"


class RefusalError(MeshlbError):
    """A request of a Redis client is refused.

    Attributes:
        limit: the limit that the request exceeds; None for any other reason, such as bad syntax.
    """

    def __init__(self, *reason: object, limit: RedisLimit | None = None) -> None:
        super().__init__(*reason)
        self.limit = limit


class ValuesError(RefusalError):
    """The cluster cannot read or change a replicated value, such as Redis data, at present.

    The message is for the client. `code` is the prefix by which Redis clients recognise the kind of
    error.
    """

    def __init__(self, code: str, reason: str, *, limit: RedisLimit | None = None) -> None:
        super().__init__(reason, limit=limit)
        self.code = code


class NoMajorityError(ValuesError):
    """Too few members respond; a requested change may take effect later, or never."""

    def __init__(self, reason: str) -> None:
        super().__init__("NOREPLICAS", reason)


class MissedWritesError(NoMajorityError):
    """This node lacks confirmed writes, and cannot reach the voting members that have them."""

    def __init__(self, voters: Iterable[str], outcome: str = "nothing was changed") -> None:
        super().__init__(
            f"this node has missed writes: bring back {', '.join(voters)}, or give these writes"
            f" up with `meshlb forget`; {outcome}"
        )


class StoreFullError(ValuesError):
    """The replicated values have reached their size limit; nothing was changed."""

    def __init__(self) -> None:
        """Use the message of Redis itself, which programs recognize."""
        super().__init__(
            "OOM", "command not allowed when used memory > 'maxmemory'.", limit=RedisLimit.STORE
        )


def first_of(error: BaseException) -> BaseException:
    """Return the first error in an exception group, however nested; else `error` itself."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error
