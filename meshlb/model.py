"""Ids and small values that every layer shares."""

import enum
from typing import NewType, Self

from meshlb.records import dataclass
from meshlb.text.host_port import in_brackets, split_port

NodeName = NewType("NodeName", str)
"""The stable name of a node, 1 to 63 bytes of `[A-Za-z0-9._-]`."""

BootId = NewType("BootId", int)
"""64 random bits that identify one start of a node."""

PoolName = NewType("PoolName", str)
BackendName = NewType("BackendName", str)

BackendId = tuple[PoolName, BackendName]
"""The identity of a backend across all pools."""

BACKUP_WEIGHT = -1
"""A special weight for a pool in a route's weighted split.

Such a pool gets new sessions only if no other pool of the split can take them.
"""

WEIGHT_MAX = 1_000
"""The highest weight of a backend; it allows shares as small as a thousandth."""

SessionKey = NewType("SessionKey", bytes)
"""16 bytes that identify a sticky session.

They are the keyed BLAKE2b hash of (pool, kind of key, name, value), and never the value itself.
"""

SESSION_KEY_BYTES = 16

POSITIONS = 1 << 16
"""The size of the range 0 to 65,535, onto which `position_of` maps session keys.

A backend's sessions can be moved gradually, one slice of this range at a time.
"""


def position_of(key: SessionKey) -> int:
    """Return the position of a key, which is its first two bytes."""
    return int.from_bytes(key[:2])


KeyId = NewType("KeyId", bytes)
"""4 bytes that identify a cluster secret without revealing it."""

ClusterSecret = NewType("ClusterSecret", bytes)
"""32 random bytes that all members share. Never logged, shown or sent unencrypted."""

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
        host, port = split_port(text)
        if ":" in host and not text.startswith(f"[{host}]"):
            raise ValueError(f"{text!r}: an IPv6 address goes in brackets, like [::1]:8080")
        if not host or not port.isascii() or not port.isdigit() or int(port) > 65535:
            raise ValueError(f"{text!r}: expected host:port with a port from 0 to 65535")
        return cls(host, int(port))

    @property
    def is_wildcard(self) -> bool:
        """Whether a socket bound here is reached at all addresses of its IP version."""
        return self.host in ("0.0.0.0", "::")

    def meets(self, other: Address) -> bool:
        """Return whether sockets bound to the two addresses could get the same client.

        IPv4 and IPv6 never overlap, since all sockets of this program have IPV6_V6ONLY.
        """
        if self.port != other.port or (":" in self.host) != (":" in other.host):
            return False
        return self.host == other.host or self.is_wildcard or other.is_wildcard

    def __str__(self) -> str:
        """`host:port`, with brackets around a v6 host; the inverse of `parse`."""
        return f"{in_brackets(self.host)}:{self.port}"


@dataclass(frozen=True, slots=True, order=True)
class UnixAddress(Address):
    """A Unix socket of this machine, as in `unix:/run/app.sock`.

    It has no real host or port. `host` is only the name by which requests address the server.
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
    """The state of a cluster member in SWIM.

    SWIM is the gossip protocol that detects failures. Of two reports with the same incarnation
    number, which a member raises to refute a suspicion, the one with the higher state wins.
    """

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class BackendState(enum.StrEnum):
    """The state of a backend for routing; not to be confused with `MemberState`."""

    UP = "up"
    DOWN = "down"
    DRAINING = "draining"
    """The backend keeps its pinned sessions, and gets no new ones."""
    MAINTENANCE = "maintenance"
    """The backend gets no requests; each of its sessions moves with its next request."""


class StreamAction(enum.StrEnum):
    """What a step of a drain does with the HTTP responses that are still open at its backend."""

    END = "end"
    """End the event streams as if they were complete, and let other requests finish."""
    KEEP = "keep"
    """Let all requests finish, including event streams."""
    CUT = "cut"
    """Cut all requests, so that their clients see a failure."""


class KeySource(enum.StrEnum):
    """Where a session key was read from, as recorded in its pin.

    The store numbers the members in this order, so only append new ones.
    """

    COOKIE = "cookie"
    APP_COOKIE = "app-cookie"
    SOURCE_IP = "source-ip"
    HEADER = "header"
    QUERY = "query"
    PATH = "path"
    SOAP = "soap"


class StickyBy(enum.StrEnum):
    """The `by` of a sticky rule in the configuration: what identifies a session.

    Each has a row in `core.affinity.keys.key_kinds`.
    """

    COOKIE = "cookie"
    APP_COOKIE = "app-cookie"
    SOURCE_IP = "source-ip"
    HEADER = "header"
    QUERY = "query"
    PATH = "path"
    """A path parameter, as in `/cart;jsessionid=KEY`; `URL_PATH` is the path itself."""
    SOAP = "soap"
    CERTIFICATE = "certificate"
    URL_PATH = "url-path"
    MQTT = "mqtt"
    RDP = "rdp"
