"""The reasons why a node refuses another one in the handshake.

Spec: protocol/spec/handshake.md.
"""

import enum


class Refusal(enum.StrEnum):
    """Why a node refuses another one; the value is the reason in the log."""

    OTHER_SECRET = "other-secret"
    OTHER_CLUSTER = "other-cluster"
    SEPARATE = "separate-cluster"
    """The peer's cluster has the same name and secrets, but was founded separately."""
    NAME_TAKEN = "name-taken"
    """A live member at another address has this name."""
    OTHER_VERSION = "other-version"
    CLUSTER_FULL = "cluster-full"
    """The refusing node already knows the maximum number of members."""
    TOO_MANY = "too-many-connections"
    SELF = "self"
    """The node has connected to itself; this is not an error."""
    LINKED = "already-linked"
    """There already is a stream to this node, under another address; this is not an error."""
    TLS_REQUIRED = "tls-required"
    """The refusing node accepts only streams over TLS, and this stream does not use TLS."""
    NO_TLS = "no-tls"
    """This stream uses TLS, and the refusing node has no certificate."""
    CERTIFICATE = "certificate"
    """A certificate has failed verification, or belongs to another node."""
    UNKNOWN = "unknown"
    """A placeholder for a reason that only a later version knows. It is never sent."""

    @classmethod
    def of(cls, reason: str) -> Refusal:
        """Return the refusal for the `reason` that a peer has sent."""
        return cls(reason) if reason in _REASONS else cls.UNKNOWN


_REASONS = frozenset(refusal.value for refusal in Refusal)
