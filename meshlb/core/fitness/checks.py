"""Says which work a node should give up for which fault, if it is alive but sick.

A node with a full disk, for example, should stop serving Redis clients, but can still proxy. Each
job that can move is a `Duty`. A sensor reports the result of a `Check` as a `Reading`. A
`Diagnosis` attributes a failing check to a machine or to a network path. `RULES` lists the duties
that each failing check costs a node: the node gives them up, and a healthy node takes them over.

Moving a floating address cuts every connection on it. So only a node that cannot serve its clients
loses them; slowness, load and a bad disk only cost the duties whose move cuts no proxied client.
The destinations of a forward proxy are never held against a node, because clients choose them.

Spec: protocol/spec/fitness.md.
"""

import enum
from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from meshlb.model import NodeName
from meshlb.records import dataclass


class Duty(enum.IntFlag):
    """Work that a sick node leaves to healthier ones. The values are those on the wire."""

    SLOTS = 1
    """Being one of the two members (primary and backup) that agree on a session key's backend."""
    AWAITED = 2
    """Being a node whose answer other nodes wait for while they hold up a client."""
    ADDRESS = 4
    """Holding floating addresses."""
    DNS = 8
    """Being listed in the DNS answers."""
    REDIS = 16
    """Serving Redis clients."""


NO_DUTY: Final = Duty(0)
MEMBER_DUTIES: Final = Duty.SLOTS | Duty.AWAITED
CLIENT_TRAFFIC_DUTIES: Final = Duty.ADDRESS | Duty.DNS
"""The duties that lead the proxy's clients to a node; `/readyz` follows `DNS`."""
ALL_DUTIES: Final = MEMBER_DUTIES | CLIENT_TRAFFIC_DUTIES | Duty.REDIS


class Check(enum.StrEnum):
    """A way in which a machine can be sick. The values are those on the wire.

    A "line" is the network path between two members. The amount and the subject are the fields of a
    `Reading` that say how bad the fault is, and what was checked.
    """

    LINE_SLOW = "line-slow"
    """The node answers late; the amount is the round trip in milliseconds."""
    LINE_LOSS = "line-loss"
    """The node's packets get lost; the amount is the percentage of unanswered pings."""
    LINE_CUT = "line-cut"
    """Nothing passes in at least one direction, though the node is still a live member."""
    NO_STREAM = "no-stream"
    """Datagrams pass, but TCP does not."""
    NO_DATAGRAMS = "no-datagrams"
    """TCP passes, but datagrams do not."""
    LARGE_PACKETS = "large-packets"
    """Only small packets pass."""
    LINE_NARROW = "line-narrow"
    """Datagrams are prompt, but the TCP stream is backed up; the amount is its delay in ms."""
    CPU = "cpu"
    """The node's event loop does not get to run; the amount is the lag in milliseconds."""

    DISK_FAILED = "disk-failed"
    """The node's disk is full or read-only, or reports errors."""
    DISK_HUNG = "disk-hung"
    DISK_SLOW = "disk-slow"
    """The node's disk is slow; the amount is the duration of a flush in milliseconds."""

    POOL = "pool"
    """The node reaches no backend of a pool; the subject is that pool."""
    BACKEND = "backend"
    """One backend fails its probes; the subject is `POOL/NAME at ADDRESS`."""
    PARENT = "parent"
    """The node cannot connect to a parent proxy; the subject is that proxy's address."""
    BACKEND_NETWORK = "backend-network"
    """Only small packets reach a machine with backends; the subject is its IP address."""
    BACKEND_NETWORK_POOR = "backend-network-poor"
    """The node reaches a machine with backends only slowly, or with losses."""
    RESOLVER = "resolver"
    """The node cannot resolve the backends of a pool; the subject is that pool."""
    CLIENT_LINK = "client-link"
    """The node's interface on the clients' network is down."""
    CLIENT_NETWORK = "client-network"
    """No packets, or only small ones, pass on a network of clients; the subject is that network."""
    CLIENT_NETWORK_POOR = "client-network-poor"
    """The node's packets on the clients' network are delayed or lost."""
    CLIENT_PORT = "client-port"
    """A listener's port or the Redis port no longer answers; the subject is `port N in NETWORK`."""
    UNOPENED_PORT = "unopened-port"
    """A listener's port has never answered, but does at another member; the subject is as above."""
    GATEWAY = "gateway"
    """The node has no default route, or none with a router; the subject is `IPv4` or `IPv6`."""
    DESCRIPTORS = "descriptors"
    """The node has run out of file descriptors."""


PEER_PATH_CHECKS: Final = frozenset(
    {Check.LINE_SLOW, Check.LINE_LOSS, Check.LINE_NARROW}
    | {Check.LINE_CUT, Check.NO_STREAM, Check.LARGE_PACKETS}
)
"""The checks that show a network link between members to be of little use."""

CLIENT_PATH_CHECKS: Final = frozenset({Check.CLIENT_LINK, Check.CLIENT_NETWORK, Check.GATEWAY})
"""The checks of the network between a node and its clients."""


@dataclass(frozen=True, slots=True)
class CheckRule:
    """The consequences of a failing check, and the conditions for them."""

    costs: Duty
    """The duties that a healthier node takes over; without any, the fault is only reported."""
    fail_after_s: float = 3.0
    """How long another node must have been healthier before duties move.

    Nodes notice a common fault at different times, and this covers the difference.
    """
    recover_after_s: float = 30.0
    """How long the check must pass before its fault counts as over, as many faults come and go.

    It is 0 for checks that explain another finding of `meshlb status`, and have to end with it.
    """
    may_be_load: bool = False
    """Whether clients can cause the fault, which might then follow them to the next node."""
    needs_proof: bool = False
    """Whether another node counts as healthier only if it passes the check for the same subject."""
    needs_demand: bool = False
    """Whether `CLIENT_TRAFFIC_DUTIES` move only if clients are affected, that is, if the amount is
    not 0.

    The amount is then the percentage of new clients that fail because of the fault, or 0 if they
    are few.
    """
    is_shown_without_proof: bool = False
    """Whether a failure is reported even if the check `needs_proof` and no node passes it."""


_SLOW: Final = CheckRule(MEMBER_DUTIES | Duty.REDIS, may_be_load=True)
_CUT_OFF: Final = CheckRule(MEMBER_DUTIES | Duty.REDIS | Duty.DNS)
"""The rule for a node that is cut off from its peers, and so learns no new pins.

It does not cost `ADDRESS`, because a node holds an address by a lease that its peers have to renew,
and that decides whether such a node keeps it.
"""
_CANNOT_SERVE: Final = CheckRule(CLIENT_TRAFFIC_DUTIES, needs_proof=True, needs_demand=True)
"""The rule for a node that has lost its way to clients or backends."""

RULES: Final[Mapping[Check, CheckRule]] = {
    Check.LINE_SLOW: _SLOW,
    Check.LINE_LOSS: _SLOW,
    Check.LINE_CUT: _CUT_OFF,
    Check.NO_STREAM: _CUT_OFF,
    Check.NO_DATAGRAMS: CheckRule(NO_DUTY),
    Check.LARGE_PACKETS: _CUT_OFF,
    Check.LINE_NARROW: _SLOW,
    Check.CPU: _SLOW,
    # The disk.
    Check.DISK_FAILED: CheckRule(Duty.REDIS, fail_after_s=1.0, recover_after_s=0.0),
    Check.DISK_HUNG: CheckRule(Duty.REDIS | Duty.AWAITED, recover_after_s=0.0),
    Check.DISK_SLOW: CheckRule(Duty.REDIS | Duty.AWAITED, may_be_load=True, needs_proof=True),
    # The paths to clients and backends.
    Check.POOL: replace(_CANNOT_SERVE, recover_after_s=0.0),
    Check.BACKEND: replace(_CANNOT_SERVE, recover_after_s=0.0),
    Check.PARENT: replace(_CANNOT_SERVE, fail_after_s=5.0),
    Check.BACKEND_NETWORK: _CANNOT_SERVE,
    Check.BACKEND_NETWORK_POOR: CheckRule(NO_DUTY, fail_after_s=5.0, needs_proof=True),
    Check.RESOLVER: CheckRule(NO_DUTY, needs_proof=True),
    Check.CLIENT_LINK: CheckRule(CLIENT_TRAFFIC_DUTIES, fail_after_s=1.0),
    Check.CLIENT_NETWORK: replace(_CANNOT_SERVE, is_shown_without_proof=True),
    Check.CLIENT_NETWORK_POOR: CheckRule(NO_DUTY, needs_proof=True, is_shown_without_proof=True),
    Check.CLIENT_PORT: replace(_CANNOT_SERVE, fail_after_s=6.0, may_be_load=True),
    Check.UNOPENED_PORT: CheckRule(NO_DUTY, fail_after_s=6.0, recover_after_s=0.0),
    Check.GATEWAY: _CANNOT_SERVE,
    Check.DESCRIPTORS: CheckRule(Duty.DNS | Duty.REDIS, may_be_load=True),
}


def depends_on_load(check: Check) -> bool:
    """Return whether judging `check` takes the members' event-loop lags into account.

    That includes all checks of paths between members, since a flood can even silence a link.
    """
    return RULES[check].may_be_load or check in PEER_PATH_CHECKS


class Reading(NamedTuple):
    """The current result of a check. A check without a reading passes, unless it `needs_proof`."""

    member: NodeName
    """The member that was checked. If it is not the reporter, the fault may be at either end."""
    check: Check
    subject: str = ""
    """What was checked, under a name that is the same on all nodes, such as that of a pool."""
    is_failing: bool = True
    amount: int = 0
    """How bad the fault is, in the unit that `Check` names."""
    detail: str = ""
    """A few words for operators, such as the system's error message."""


class Diagnosis(NamedTuple):
    """One failing check of one machine, or of the network link between two."""

    members: tuple[NodeName, ...]
    """The sick member; or two, sorted, if nobody can tell which end of their link is at fault."""
    check: Check
    subject: str = ""
    amount: int = 0
    detail: str = ""
    given_up: Duty = NO_DUTY
    """The duties that were given up for this fault; none if no other node is healthier."""
    is_over: bool = False
    """Whether the check has passed for its `recover_after_s`, and the duties have not yet returned.
    """

    @property
    def costs(self) -> Duty:
        """The duties that a healthy node should take over because of this fault."""
        rule = RULES[self.check]
        # Clients stay if only a link between two members is bad, or if few clients are affected.
        keeps_clients = len(self.members) > 1 or (rule.needs_demand and not self.amount)
        return rule.costs & ~CLIENT_TRAFFIC_DUTIES if keeps_clients else rule.costs
