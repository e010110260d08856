"""The fixed table of outcomes that a request, tunnel, UDP flow or connection can have.

Metrics and the detection of outages count clients by these. Each `Reason` has a label for metrics
and other nodes (`connect_refused`), a description, and a `Blame`.

What counts as served depends on the protocol:

- A request: its response has a status below 400, is not truncated by the backend, and has no gRPC
  server error. A request without a response for 4 to 9 s counts once for that, and once more at its
  end.
- A TCP connection: the backend sends a byte within 4 s, or the client sends and closes without
  waiting. A WebSocket is also served if both sides stay silent.
- A UDP flow: the backend replies.
- A DNS client: it gets a record.
- A Redis client: it reads, writes or publishes.
"""

import enum
from typing import Final, NamedTuple, Self

REDIS_PORT: Final = "[redis]"
NAME_SERVER: Final = "[dns]"
"""The listener names under which the clients of the Redis port and the name server are counted."""

STILL_WAITING_AFTER_S: Final = 4.0
"""A client that has had no response for this long is counted, although it is still waiting."""

GAVE_UP_AFTER_S: Final = 0.5
"""The least wait after which a client that disconnects counts as having given up.

A client that leaves sooner is taken not to have wanted a response.
"""

REDIRECTS: Final = frozenset((301, 302, 303, 307, 308))


class Blame(enum.StrEnum):
    """Whose fault an outcome is."""

    NOBODY = enum.auto()
    SERVICE = enum.auto()
    """The node or a backend is at fault."""
    DOUBTFUL = enum.auto()
    """The fault may be either side's, and only history can tell.

    Scanners, long polls and one-way protocols have the same outcomes as the victims of an outage.
    """
    CLIENT = enum.auto()


# Short aliases for the table below.
_SERVICE: Final = Blame.SERVICE
_DOUBTFUL: Final = Blame.DOUBTFUL


class Reason(enum.Enum):
    """The outcome of one client; each member's value is (blame, description).

    Its `label` is a public interface, and must not change.
    """

    def __init__(self, blame: Blame, description: str) -> None:
        self.blame = blame
        self.description = description
        """The description, as a clause for messages to the operator."""
        self.label = self.name.lower()

    @classmethod
    def find(cls, label: str) -> Self | None:
        """Return the reason with this label; None if only a later release knows it."""
        return cls.__members__.get(label.upper())

    SERVED = Blame.NOBODY, "clients are served"
    CONFIGURED = Blame.NOBODY, "the route is configured to answer with an error"
    CLIENT_LEFT = Blame.CLIENT, "clients leave without waiting for an answer"
    CLIENT_SLOW = Blame.CLIENT, "clients stop sending or reading"
    BLOCKED = Blame.CLIENT, "`meshlb block` refuses the clients' addresses"

    # Before the first request
    OVERLOADED = _SERVICE, "the node is overloaded, or out of descriptors, ports or memory"
    CONNECTION_LIMIT = _SERVICE, "the limit of connections is reached"
    ADDRESS_DENIED = _DOUBTFUL, "the clients' addresses are refused by `from` or `not_from`"
    PROXY_HEADER = _DOUBTFUL, "the PROXY header is missing or invalid"
    NOT_TLS = _DOUBTFUL, "clients do not speak TLS at a TLS port"
    TLS_BROKEN_OFF = _DOUBTFUL, "clients break off the TLS handshake, perhaps over the certificate"
    TLS_MISMATCH = _DOUBTFUL, "clients share no TLS version, cipher or protocol with the listener"
    TLS_FAILED = _DOUBTFUL, "TLS handshakes fail"
    OWN_CERT_EXPIRED = _DOUBTFUL, "clients reject the listener's certificate as expired"
    OWN_CERT_REJECTED = _DOUBTFUL, "clients reject the listener's certificate"
    CLIENT_CERT_MISSING = _DOUBTFUL, "clients present no certificate"
    CLIENT_CERT_EXPIRED = _DOUBTFUL, "the clients' certificates have expired, or are not valid yet"
    CLIENT_CERT_REVOKED = _DOUBTFUL, "the clients' certificates are revoked"
    CLIENT_CERT_UNTRUSTED = _DOUBTFUL, "the clients' certificates are not from a trusted authority"
    REVOCATION_LIST = _SERVICE, "a revocation list has expired, or is invalid"
    REVOCATION_LIST_MISSING = _DOUBTFUL, "no revocation list covers the clients' certificates"

    # Before a backend is chosen
    BAD_REQUEST = _DOUBTFUL, "requests are malformed, or their heads too large"
    NO_ROUTE = _DOUBTFUL, "no route matches the requests, or the clients' addresses"
    DENIED = _DOUBTFUL, "an access rule refuses the clients' addresses, certificates or requests"
    LOGIN_REFUSED = _DOUBTFUL, "logins are refused: the password or token is missing or wrong"
    LOGIN_UNAVAILABLE = _SERVICE, "logins cannot be checked: the login service fails or is too slow"
    RATE_LIMIT = _DOUBTFUL, "clients exceed the rate limit"
    BODY_LIMIT = _DOUBTFUL, "request bodies exceed the size limit"
    BUFFER_FULL = _SERVICE, "there is no room to buffer bodies"
    FILE_MISSING = _DOUBTFUL, "the requested files are missing or forbidden"
    FILE_FAILED = _SERVICE, "files cannot be read"
    NO_QUORUM = _SERVICE, "the node reaches no majority of the cluster"
    NO_BACKEND = _SERVICE, "no backend is available"
    LOCKED_OUT = _SERVICE, "the clients' backend cannot be used, and their rule has no failover"

    # On the way to the backend
    QUEUE_FULL = _SERVICE, "the backend is at `max_connections`, and its queue is full"
    QUEUE_TIMEOUT = _SERVICE, "clients wait too long in the queue of a backend at `max_connections`"
    CONNECT_REFUSED = _SERVICE, "the backend refuses connections"
    CONNECT_FAILED = _SERVICE, "the backend is unreachable, or its name does not resolve"
    CONNECT_TIMEOUT = _SERVICE, "the backend does not accept connections in time"
    BACKEND_CERT_EXPIRED = _SERVICE, "a certificate for TLS with the backend has expired"
    BACKEND_CERT = _SERVICE, "a certificate for TLS with the backend is missing or rejected"
    HOST_UNKNOWN = _DOUBTFUL, "the backend has no certificate for the requested host"
    NO_HTTP2 = _SERVICE, "the backend does not speak HTTP/2"
    BACKEND_TLS = _SERVICE, "TLS with the backend fails"

    # At the backend
    STILL_WAITING = _DOUBTFUL, "clients are still waiting for an answer"
    GAVE_UP = _DOUBTFUL, "clients give up waiting for an answer"
    NODE_STOPPED = _SERVICE, "the node or the listener stops before the backend has answered"
    BACKEND_TIMEOUT = _SERVICE, "the backend does not answer in time"
    BACKEND_CLOSED = _SERVICE, "the backend closes or resets connections before a complete answer"
    BAD_RESPONSE = _SERVICE, "the backend's responses are invalid, or their heads too large"
    REQUEST_REJECTED = _DOUBTFUL, "the backend rejects requests, or resets their HTTP/2 streams"
    BODY_STALLED = _DOUBTFUL, "responses stall before their end"
    STATUS_401 = _DOUBTFUL, "the backend answers with status 401"
    STATUS_403 = _DOUBTFUL, "the backend answers with status 403"
    STATUS_404 = _DOUBTFUL, "the backend answers with status 404"
    STATUS_429 = _DOUBTFUL, "the backend answers with status 429"
    STATUS_4XX = _DOUBTFUL, "the backend answers with a 4xx status"
    STATUS_500 = _SERVICE, "the backend answers with status 500"
    STATUS_501 = _DOUBTFUL, "the backend answers with status 501"
    STATUS_502 = _SERVICE, "the backend answers with status 502"
    STATUS_503 = _SERVICE, "the backend answers with status 503"
    STATUS_504 = _SERVICE, "the backend answers with status 504"
    STATUS_5XX = _SERVICE, "the backend answers with a 5xx status"
    GRPC_FAILED = _SERVICE, "gRPC calls end with a server error, such as UNAVAILABLE or INTERNAL"
    GRPC_REFUSED = _DOUBTFUL, "gRPC calls are refused, unimplemented or past their deadline"
    UPGRADE_REFUSED = _DOUBTFUL, "the backend refuses WebSocket upgrades"
    CLOSED_AT_ONCE = _SERVICE, "the backend closes or resets connections at once"
    CLOSED_UNANSWERED = _DOUBTFUL, "the backend closes or resets connections without an answer"
    UNANSWERED = _DOUBTFUL, "the backend does not answer"
    PORT_UNREACHABLE = _SERVICE, "the backend's UDP port is unreachable"

    # At a forward proxy
    NOT_ALLOWED = _DOUBTFUL, "the destinations are not in `allow`"
    DESTINATION_FAILED = _DOUBTFUL, "the destinations fail, refuse connections, or are not in DNS"
    PARENT_FAILED = _SERVICE, "the parent proxy is unreachable, or rejects this proxy's login"
    PARENT_REFUSED = _DOUBTFUL, "the parent proxy refuses requests, or does not answer them"

    # At the Redis port and the name server
    DISK_FAILED = _SERVICE, "values cannot be saved to the disk"
    VALUES_FULL = _SERVICE, "the store of values is full (`max_total`)"
    VALUES_UNAVAILABLE = _SERVICE, "values are not available, and clients are told to try again"
    UNKNOWN_NAME = _DOUBTFUL, "the requested names are not in `dns.names`"
    NO_ADDRESS = _SERVICE, "no node is serving clients, so there is no address to answer with"
    INTERNAL_ERROR = _SERVICE, "the node has an internal error"


def labels(*reasons: Reason) -> frozenset[str]:
    """Return the labels of these reasons."""
    return frozenset(reason.label for reason in reasons)


PROVOKABLE: Final = labels(
    *(Reason.STATUS_500, Reason.STATUS_502, Reason.STATUS_503, Reason.STATUS_504),
    *(Reason.STATUS_5XX, Reason.GRPC_FAILED),
    *(Reason.BACKEND_CLOSED, Reason.BACKEND_TIMEOUT, Reason.BAD_RESPONSE),
)
"""The failures that an odd request can cause at a healthy backend."""


class Remark(enum.StrEnum):
    """A tag that says how an outcome compares with earlier traffic.

    Nodes append it to the outcome's label, as in `served:slow`. `core.monitoring.served_before`
    chooses the tags.
    """

    # The symptoms: clients were served, but worse than before.
    REDIRECTED = enum.auto()
    SLOW = enum.auto()
    BRIEF = enum.auto()
    """The backend has sent something, such as "too many connections", and closed at once."""

    STRANGER = enum.auto()
    """The client is at fault: it asks for what was never served, fails alone, or claims falsely."""
    LOST = enum.auto()
    """The same request would have been served earlier."""
    CROWD = enum.auto()
    """Clients from many addresses have the same outcome."""
    IMAGE = enum.auto()
    """The missing page is an image that is embedded in another page."""


class ClientSample(NamedTuple):
    """One sampled client of a listener, for telling scanners from real users.

    Its `address`, `page`, `family` and `query` are checksums.
    """

    serial: int
    """A random number, which tells otherwise equal samples apart."""
    address: int
    page: int
    """The method, host, path and names of parameters; 0 if the client has sent no request."""
    family: int
    """Like `page`, without the path segments that have a digit, which are mostly ids."""
    query: int
    """The checksum of the parameters with their values; 0 if there are none."""
    took_ms: int
    redirects: int
    """1 if the response was a redirect, otherwise 0."""
    is_crawler: int
    wants_image: int
    """`is_crawler` and `wants_image` are 1 or 0, according to the request's headers.

    A client can forge both, so they may only make its trouble count for less.
    """
    outcome: str
    pool: str
    backend: str
    route: str

    def pack(self) -> str:
        """Return the sample as a key for a counter; only `route` can contain slashes."""
        return "/".join(map(str, self))

    @classmethod
    def unpack(cls, key: str) -> Self:
        """Return the sample that `pack` has turned into `key`."""
        *numbers, outcome, pool, backend, route = key.split("/", len(cls._fields) - 1)
        return cls._make((*map(int, numbers), outcome, pool, backend, route))
