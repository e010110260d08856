"""Ids and small values that every layer shares."""

import enum
from typing import NewType, Self

from meshlb.records import dataclass
from meshlb.text.host_port import in_brackets

NodeName = NewType("NodeName", str)
"""The stable name of a node, 1 to 63 bytes of `[A-Za-z0-9._-]`."""

BootId = NewType("BootId", int)
"""64 random bits, drawn once per start of a node."""

PoolName = NewType("PoolName", str)
BackendName = NewType("BackendName", str)

BackendId = tuple[PoolName, BackendName]
"""Names a backend among those of all pools."""

BACKUP_WEIGHT = -1
"""Stands for the weight of a split's pool that gets new sessions only if no other one can."""

WEIGHT_MAX = 1_000
"""The highest weight of a backend; it allows shares as small as a thousandth."""

SessionKey = NewType("SessionKey", bytes)
"""16 bytes: the keyed BLAKE2b hash of (pool, kind of key, name, value). Never the value itself."""

SESSION_KEY_BYTES = 16

POSITIONS = 1 << 16
"""The number of positions of session keys, by which a backend's sessions move a part at a time."""


def position_of(key: SessionKey) -> int:
    """Return the position of a key, which is its first two bytes."""
    return int.from_bytes(key[:2])


KeyId = NewType("KeyId", bytes)
"""4 bytes that name a cluster secret without telling it."""

ClusterSecret = NewType("ClusterSecret", bytes)
"""32 random bytes that all members share. Never logged, shown or sent unsealed."""

HashKey = NewType("HashKey", bytes)
"""32 bytes that key the hash of session keys; the same on all nodes."""

KEY_ID_BYTES = 4
CLUSTER_SECRET_BYTES = 32
HASH_KEY_BYTES = 32


@dataclass(frozen=True, slots=True, order=True)
class Address:
    """An IP address (v4 or v6, as text, without brackets) and a port (0 to 65535)."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `host:port` or `[v6]:port`.

        Raises:
            ValueError: with a message that says what is allowed.
        """
        host, colon, port = text.rpartition(":")
        if host.startswith("[") and host.endswith("]"):
            host = host[1:-1]
        elif ":" in host:
            raise ValueError(f"{text!r}: an IPv6 address goes in brackets, like [::1]:8080")
        if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 65535:
            raise ValueError(f"{text!r}: expected host:port with a port from 0 to 65535")
        return cls(host, int(port))

    @property
    def is_wildcard(self) -> bool:
        """Whether a socket there is reached at all addresses of its version of IP."""
        return self.host in ("0.0.0.0", "::")

    def meets(self, other: "Address") -> bool:
        """Whether some client could mean both; all sockets of this program have IPV6_V6ONLY."""
        if self.port != other.port or (":" in self.host) != (":" in other.host):
            return False
        return self.host == other.host or self.is_wildcard or other.is_wildcard

    def __str__(self) -> str:
        """`host:port`, with brackets around a v6 host; the inverse of `parse`."""
        return f"{in_brackets(self.host)}:{self.port}"


@dataclass(frozen=True, slots=True, order=True)
class UnixAddress(Address):
    """A Unix socket of this machine, as in `unix:/run/app.sock`.

    It has neither a host nor a port; `host` is what the program there is called in requests.
    """

    path: str

    @classmethod
    def at(cls, path: str) -> Self:
        """Return the address of the Unix socket at `path`."""
        return cls("localhost", 0, path)

    def __str__(self) -> str:
        """Return the address as it is written in the configuration."""
        return f"unix:{self.path}"


class MemberState(enum.IntEnum):
    """What the view thinks of a member; the order decides between equal incarnations."""

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class BackendState(enum.StrEnum):
    """What routing may do with a backend; never to be mixed with `MemberState`."""

    UP = "up"
    DOWN = "down"
    DRAINING = "draining"
    """Keeps its pinned sessions and gets no new ones."""
    MAINTENANCE = "maintenance"
    """Gets nothing; its pins move when they are next used."""


class KeySource(enum.StrEnum):
    """Where a session key is read from, as pins record it.

    The store numbers them in this order: append only.
    """

    COOKIE = "cookie"
    APP_COOKIE = "app-cookie"
    SOURCE_IP = "source-ip"
    HEADER = "header"
    QUERY = "query"
    PATH = "path"
    SOAP = "soap"


class StickyBy(enum.StrEnum):
    """The `by` of the configuration: each has a row in `core.affinity.key_kinds`."""

    COOKIE = "cookie"
    APP_COOKIE = "app-cookie"
    SOURCE_IP = "source-ip"
    HEADER = "header"
    QUERY = "query"
    PATH = "path"
    SOAP = "soap"
    CERTIFICATE = "certificate"
    URL_PATH = "url-path"
