"""The schema of the admin API's responses: the fields of these classes are the fields of the JSON.

This module must not know where a node gets the values from. The docstrings are also for users of
the API: `make reference` writes them into docs/openapi.json.

A push applies one configuration file on all nodes. A finding is something that is wrong, as
`meshlb status` reports it. The manual's glossary has the other terms.
"""

from collections.abc import Mapping
from dataclasses import field
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from meshlb.model import BackendState
from meshlb.records import dataclass


def utc_time(wall_s: float) -> datetime:
    """Return a time within the years 1000 to 9999, since a faulty member may send any number."""
    # The bounds are the first second of the year 1000 and the last of 9999, in Unix time.
    return datetime.fromtimestamp(max(-30_610_224_000, min(wall_s, 253_402_300_799)), UTC)


def iso_time(wall_s: float) -> str:
    """Format a time of the wall clock as the admin API does: ISO 8601, in UTC."""
    return utc_time(wall_s).isoformat(timespec="milliseconds")


class KeepsJson:
    """A view that remembers the `json` from which a command has decoded it, as for `--json`."""

    __slots__ = ("json",)
    if TYPE_CHECKING:  # It is not a field of the response.
        json: Mapping[str, Any]


# The table is the stick table; members compare theirs to repair missed updates.
@dataclass(frozen=True, slots=True, kw_only=True)
class SyncView:
    """The latest comparison of this node's table with that of a peer."""

    age_s: float
    differing_keys: int
    """The number of keys that differed, and were repaired."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RebalanceNodeView:
    """The connections of one node in a rebalance."""

    name: str
    before: int
    """The connections at the start."""
    connections: int
    """The connections at the latest step."""
    websockets: int
    """The former name of `connections`."""
    surplus: int
    """The connections above the mean; 0 once the nodes are even."""


# A rebalance closes long-lived connections at the fullest nodes, so that their clients reconnect
# and spread evenly.
@dataclass(frozen=True, slots=True, kw_only=True)
class RebalanceView(KeepsJson):
    """A rebalance; the defaults say that there was none."""

    state: str = "none"
    """`none`, `planned` (a dry run), `running`, `even`, `stopped` or `failed`."""
    kind: str = "websockets"
    """The connections that it spreads: `websockets`, `tcp`, `forward` or `redis`."""
    reason: str = ""
    """Why it has stopped or failed."""
    leader: str | None = None
    automatic: bool = False
    """Whether the leading node began it without a command."""
    rate: int = 0
    """The most connections that are closed in a second."""
    closed: int = 0
    expected: int = 0
    """The estimate of `closed` at the start."""
    nodes: tuple[RebalanceNodeView, ...] = ()
    others: dict[str, dict[str, int]] = field(default_factory=dict)
    """The connections that it leaves alone, by kind (also `http` and `udp`) and node. Only the
    leader and a dry run report them."""
    left_out: dict[str, str] = field(default_factory=dict)
    """Why nodes do not take part, by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AddressSpreadView(KeepsJson):
    """How the floating addresses are spread over the nodes."""

    holders: dict[str, str | None]
    """The node that has each address."""
    giver: str | None
    """The node that a rebalance takes an address from next; null if the addresses are even."""
    move_s_max: float
    """How long one move may take."""


# When a network partition ends, the sides merge their pins, and a session that had a different
# backend on each side moves.
@dataclass(frozen=True, slots=True, kw_only=True)
class MoveView:
    """A pin that moved when a partition healed."""

    key: str
    pool: str
    moved_from: str
    """The backend before; this or `moved_to` is empty if the key was unpinned on that side."""
    moved_to: str


@dataclass(frozen=True, slots=True, kw_only=True)
class HealedPartitionView:
    """The end of a partition, as this node saw it."""

    at: str
    members: tuple[str, ...]
    """The members that came back."""
    over: bool
    """Whether `pins_moved` is final."""
    pins_moved: int
    moves: tuple[MoveView, ...]
    """At most 1,000 of the pins that moved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreView:
    """Whether the stick table is being saved to disk."""

    written: bool = True
    reason: str = ""
    """Why it is not saved."""
    waiting: int = 0
    """The records that are only in memory."""
    forgotten: int = 0
    """The records that were dropped because too many were waiting."""


# A push applies one configuration file on all nodes.
@dataclass(frozen=True, slots=True, kw_only=True)
class PushedView:
    """The most recently pushed file."""

    # The serial number of the push; each push that the cluster accepts gets the next one.
    number: int
    digest: str
    # The user that pushed the file.
    by: str
    at: str
    files: tuple[str, ...] = ()
    """Files that were pushed together with it."""
    superseded: Mapping[str, str] = field(default_factory=dict)
    """The files that a reload has replaced since, each with the first node that did."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlierPushView:
    """One of the last pushed configurations."""

    number: int
    by: str
    at: str
    goes_back_to: int | None = None
    """The push whose configuration this one has restored."""
    changes: tuple[str, ...] | None = None
    """A line for each option and file, without secrets; None if that was not recorded."""
    superseded: Mapping[str, str] = field(default_factory=dict)
    """For the last push, the files that a reload has replaced, each with the first such node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigView:
    """The configuration that the node uses."""

    loaded_at: str = ""
    failed_at: str | None = None
    """When a later reload has failed, because of `faults`."""
    faults: tuple[str, ...] = ()
    digest: str = ""
    """The SHA-256 of the file, and of the included files that a push carries."""
    pushed: PushedView | None = None
    differing: Mapping[str, str] = field(default_factory=dict)
    """Live members that use another file than the pushed one or than most members, and why."""
    waiting_for: tuple[str, ...] | None = None
    """The members that the current push at this node waits for; None if there is no push."""
    overdue_rotations: tuple[str, ...] = ()
    """The credentials whose rotation began over a week ago, and is not finished."""
    failed_rotations: Mapping[str, str] = field(default_factory=dict)
    """The credentials whose rotation this node cannot follow, and why."""


# The result of a push, which applies one configuration file on all nodes.
@dataclass(frozen=True, slots=True, kw_only=True)
class PushView:
    """A file that all live members use, or soon will."""

    number: int
    # The live members that use the file already, and those that do not yet, except `to_upgrade`.
    taken_by: tuple[str, ...]
    waiting_for: tuple[str, ...]
    to_upgrade: tuple[str, ...] = ()
    """Members that have the file, but only use it after `meshlb upgrade`."""
    away: tuple[str, ...]
    """Members that are gone: they get the file when they come back."""
    removed: tuple[str, ...] = ()
    """The included files of the previous push that this one lacks."""
    changed: tuple[str, ...] = ()
    """The files that are new or changed since the previous push, unless all members had them."""
    has_changed: bool = True
    """False if the push equals the previous one, and what all live members were running."""
    other_admin_token: tuple[str, ...] = ()
    """Members whose `admin.token_file` has another token than this node's."""
    # Witnesses are members that only vote, and serve no clients.
    for_witnesses: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The changes that an operator has to repeat on each witness."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeChangesView:
    """What a push would change at one node."""

    needs: str
    """`nothing`, `reload`, `upgrade` or `restart`."""
    changes: tuple[str, ...]
    """A line for each option and file, without secrets."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PushPreviewView(KeepsJson):
    """The result of a dry run."""

    nodes: Mapping[str, NodeChangesView]
    """The changes by node; one that cannot read the file is missing."""
    away: tuple[str, ...]
    """The members that are dead, and have not checked the file."""
    faults: tuple[str, ...]
    """Why the push or the upgrades after it would fail, each with its node."""
    for_witnesses: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The changes that an operator would have to repeat on each witness."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberUpgradeView:
    """Whether a member needs an upgrade, and is ready for one."""

    name: str
    """The member's name."""
    is_self: bool = False
    """Whether this is the node that was asked."""
    is_older: bool = False
    """This is always false."""
    version: str | None = None
    """The version that it runs."""
    pid: int = 0
    """Its main process; 0 if it has not answered."""
    not_ready: str = ""
    """Why the others cannot rely on it now; empty if they can."""
    is_container: bool = False
    """Whether an upgrade would end its container."""
    installed: str = ""
    """After a check, the version that an upgrade would start."""
    has_changes: bool = False
    """After a check, whether its files have changes that need an upgrade."""
    faults: tuple[str, ...] = ()
    """After a check, what is in the way. Otherwise, why its last upgrade has failed."""
    warnings: tuple[str, ...] = ()
    """After a check for a release, what clients would lose by downgrading to it now."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RotationView:
    """A step in the rotation of a token, the Redis password or the CA."""

    file: str
    """The file on this node whose content clients need."""
    is_repeated: bool
    """Whether the step had been taken before."""
    applied_by: tuple[str, ...]
    """Members at which the step is in force."""
    own: tuple[str, ...]
    """Members that have another credential or none, and so are unchanged."""
    away: tuple[str, ...]
    """Members that are gone: they take the step when they come back."""
    failed: Mapping[str, str]
    """Live members that have not taken the step, and why; they keep trying."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KernelRelayView:
    """Whether the kernel relays the bytes of tunnels, which it never does."""

    active: bool = False
    reason: str = ""
    """Why it does not."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenSslView:
    """Whether the node's Python lets it call OpenSSL's functions."""

    available: bool
    reason: str = ""
    """Why it does not."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PubsubView:
    """Publish and subscribe at this node."""

    address: str
    clients: int
    subscriptions: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ValuesView:
    """The values that Redis clients have stored, as this node knows them."""

    keys: int
    size_bytes: int
    room_bytes: int
    """The limit on `size_bytes`."""
    written: bool
    """Whether the values are saved to disk; if not, `reason` says why."""
    reason: str
    voters: tuple[str, ...]
    in_sync: bool
    """Whether this node has all values."""
    casting_voter: str = ""
    """The one of two voters that serves Redis clients without the other; empty if there is none."""
    waits_for: str = ""
    """The other one of two voters, if this node serves no keys until that one is back."""
    refuses_clients: bool = False
    """Whether this node has closed its Redis port, because it is not in the majority."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerView:
    """A process that serves clients."""

    number: int
    pid: int | None
    """The process ID; None until a new worker starts."""
    accepting: bool
    connections: int
    """Its connections, without the tunnels."""
    tunnels: int
    restarts: int


# After a hot upgrade, the old process stays until the connections that could not move have ended.
@dataclass(frozen=True, slots=True, kw_only=True)
class EarlierProcessView:
    """A process that still has connections from before an upgrade."""

    pid: int
    version: str
    since: str
    connections: int


@dataclass(frozen=True, slots=True, kw_only=True)
class UpgradeView:
    """The latest failed upgrade of this process, and what is left of earlier ones."""

    failed_at: str | None = None
    reason: str = ""
    taking_over: bool = False
    """Whether `earlier` may be incomplete, as the previous process is still handing over."""
    earlier: tuple[EarlierProcessView, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NextProcess:
    """The new process of an upgrade, and where its admin API will be."""

    pid: int
    admin: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayApiView:
    """How many Gateways and routes are served, and the faults of objects, by kind and name."""

    gateways: int
    routes: int
    rejected: Mapping[str, str]
    notes: Mapping[str, tuple[str, ...]]


@dataclass(frozen=True, slots=True, kw_only=True)
class KubernetesView:
    """The connection to Kubernetes, and what became of the Ingress objects, by their names."""

    api: str
    reason: str
    """Why pods or routes may be outdated; empty if they are not."""
    ingresses: int | None = None
    """The number of objects that are served; None if the node has no `ingress_class`."""
    rejected: Mapping[str, str] = field(default_factory=dict)
    notes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    gateway_api: GatewayApiView | None = None
    """The objects of the Gateway API; None if the node has none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DiscoveryView:
    """The DNS name or the Kubernetes Service behind a pool."""

    source: str
    backends: int
    """The number of backends, without those that are leaving."""
    answered_at: str | None
    """The time of the last good answer."""
    reason: str
    """Why a later answer has changed nothing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateView:
    """A certificate that the cluster orders automatically."""

    names: tuple[str, ...]
    ends: str | None
    """When it expires; None if there is none yet, and clients get an earlier or a self-signed
    one."""
    next_order: str
    """When the next one is ordered, or the next attempt begins."""
    ordered_by: str
    """The node that talks to the authority now; empty if none does."""
    failures: int
    """How many attempts in a row have failed."""
    reason: str
    """Why the last attempt has failed; empty after a success."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FloatingAddressView:
    """A floating address as this node knows it."""

    holder: str | None
    """The node that has it."""
    since: str | None = None
    """Since when that node has had it."""
    why: str = ""
    """Why that node has it: what has happened to it at the previous node."""
    why_not: str
    """Why this node cannot have it; empty if it can."""
    also_at: str | None = None
    """The hardware address of another machine that has it too and is not a node; a node only checks
    this for addresses that it holds."""
    permanent_at: str | None = None
    """The member whose machine has it as its only or primary address in a network. No node holds
    such an address."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DnsView:
    """The names for which this node answers DNS queries, and their current addresses."""

    names: tuple[str, ...]
    answers: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitView:
    """A limit of the program or the configuration that has been reached, and the consequence."""

    limit: str
    where: str
    """The pool, listener or backend; empty if it is the whole node."""
    most: int
    """The value of the limit."""
    beyond: str
    """What happens to anything beyond the limit."""
    about: Mapping[str, str] = field(default_factory=dict)
    """The names in `where`, as a map."""
    is_recent: bool = False
    """Whether it was reached in about the last 30 seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FindingView:
    """One thing that is wrong."""

    severity: str
    """`error` or `warning`."""
    kind: str
    """A constant word, such as `backends_down`, which has a section in troubleshooting.md."""
    text: str
    detail: str
    since: str
    # How many findings this one represents; it is 1 except in the summary described below.
    stands_for: int
    """After ten findings of a kind, the status has one more, which counts the rest here."""
    id: str
    """A constant name for this finding, by which it can be muted."""
    about: Mapping[str, str]
    causes: tuple[str, ...]
    nodes: tuple[str, ...]
    """The nodes that see it."""
    muted_until: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class FindingGroupView(FindingView):
    """Several findings with one cause. `stands_for` counts them, and `id` cannot be muted."""

    findings: tuple[FindingView, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class IdleMuteView:
    """A mute that covers no finding now, but would hide one that returns."""

    target: str
    """A kind of finding, or the id of one finding."""
    until: str
    text: str
    """The text that the finding last had; empty for a kind, or if the node has forgotten it."""


MOVES_SUBJECT = "session"
"""The `subject` of the events that sum up moves of sessions."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EventView(KeepsJson):
    """A recent event: a sentence for people, and the text and the fields that it has in the log."""

    at: str
    level: str
    """`info`, `warning` or `error`."""
    subject: str
    """`member`, `backend`, `session`, `configuration`, `upgrade`, `operator`, `order`, `finding`,
    `certificate` or `node`."""
    text: str
    """A sentence for people. Programs use `event` and `fields`."""
    event: str
    fields: Mapping[str, Any]
    """The fields of the log line, with long values shortened."""
    nodes: tuple[str, ...] = ()
    """The nodes that have seen the event, or have made the moves."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EventGapView:
    """Something that a list of events lacks, or may lack."""

    node: str
    text: str
    is_loss: bool
    """Whether the list is incomplete because of it. If not, it is only a caution, such as that the
    node has left for good."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EventsView(KeepsJson):
    """A list of events, oldest first, and what it lacks."""

    events: tuple[EventView, ...]
    nodes: tuple[str, ...] = ()
    """The nodes whose events were searched."""
    has_earlier: bool = False
    """Whether earlier events were left out, because there are too many."""
    gaps: tuple[EventGapView, ...] = ()


# A split divides a route's new sessions between several pools by weight, as for a canary.
@dataclass(frozen=True, slots=True, kw_only=True)
class SplitPoolView:
    """One pool of a split."""

    name: str
    weight: int
    configured_weight: int | None = None
    """None if no route has the split any more."""
    share: float = 0.0
    """The part of this node's new sessions that it gets now, from 0 to 1."""
    is_available: bool = False
    """Whether one of its backends takes new sessions."""
    is_backup: bool = False
    """Whether it is configured to get new sessions if no other pool can."""
    moves_sessions: bool = False
    pins: int = 0
    """The pins of the whole cluster, from whichever route."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SplitOverrideView:
    """At which node and when an operator has set the weights of a split."""

    by: str
    at: str


@dataclass(frozen=True, slots=True, kw_only=True)
class SplitView(KeepsJson):
    """The pools between which some routes split their new sessions."""

    name: str
    """Its pools in alphabetical order, joined by `+`."""
    routes: tuple[str, ...]
    """Each as `LISTENER: HOST/PATH`; empty if only the override is left."""
    override: SplitOverrideView | None
    pools: tuple[SplitPoolView, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class InternalErrorView(KeepsJson):
    """All occurrences of one unexpected exception. Its message is only in the log."""

    part: str
    """The work that it has interrupted."""
    error: str
    """The class of the exception."""
    frames: tuple[str, ...]
    """The end of the latest traceback, innermost last."""
    times: int
    last_at: str


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusView(KeepsJson):
    """The state of this node at a glance."""

    node: str
    version: str
    pid: int
    cluster: str | None
    zone: str | None = None
    uptime_s: float
    findings: tuple[FindingView, ...] = ()
    """What is wrong in the cluster and not muted, the most severe first; empty if all is well."""
    muted: tuple[FindingView, ...] = ()
    idle_mutes: tuple[IdleMuteView, ...] = ()
    unreported: tuple[str, ...] = ()
    """Live members whose findings this node lacks."""
    internal_errors: tuple[InternalErrorView, ...] = ()
    """The bugs that this node has survived since its start or upgrade, the latest last."""
    members: Mapping[str, int]
    """The number of members, by state."""
    backends: Mapping[str, int] = field(default_factory=dict)
    """The number of backends, by state."""
    pins: int
    """The number of live pins."""
    blocks: int = 0
    """The number of addresses and networks that `meshlb block` refuses now."""
    in_sync: bool
    """Whether the node has the whole stick table."""
    ready: bool
    """Whether the node accepts clients; if not, `reason` says why."""
    reason: str
    drained: bool = False
    """Whether the node would be ready if an operator had not drained it."""
    quorate: bool
    """Whether the node is in the majority."""
    unserved: tuple[str, ...] = ()
    """Messages about clients that are not served, for example because a listener is full."""
    unserved_pools: Mapping[str, str] = field(default_factory=dict)
    """Why requests fail or wait, by pool."""
    backends_down: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Backends that are down while others serve, by pool; healthy standbys are left out."""
    limits: tuple[LimitView, ...] = ()
    unmet: tuple[str, ...] = ()
    """Addresses in `join` where no node was found, which count as missing members."""
    minority: str = ""
    """Why the node is not in the majority, and what to do."""
    voters: tuple[str, ...] = ()
    witnesses: tuple[str, ...] = ()
    """The members that only vote."""
    cost_of_leaving: str = ""
    """What the others could not do without this node."""
    rooms_depend_on: str = ""
    """The one of two nodes without which the other may refuse rooms; empty if there is none."""
    duties_given_up: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The duties that each sick member leaves to others."""
    addresses: Mapping[str, FloatingAddressView] = field(default_factory=dict)
    dns: DnsView | None = None
    protocol: int | None
    """The protocol version that all live members speak; None if they have none in common."""
    listeners: Mapping[str, str]
    # The latest comparison of stick tables with each peer.
    sync: Mapping[str, SyncView] = field(default_factory=dict)
    store: StoreView = StoreView()
    workers: tuple[WorkerView, ...] = ()
    discovery: Mapping[str, DiscoveryView] = field(default_factory=dict)
    """The pools of the file that discover their backends."""
    unchecked_pools: tuple[str, ...] = ()
    """The pools with `health = false`, whose backends count as up."""
    splits: tuple[SplitView, ...] = ()
    kubernetes: KubernetesView | None = None
    config: ConfigView = ConfigView()
    upgrade: UpgradeView = UpgradeView()
    kernel_relay: KernelRelayView = KernelRelayView()
    pubsub: PubsubView | None = None
    values: ValuesView | None = None
    certificates: tuple[CertificateView, ...] = ()
    """Those that are ordered automatically, and one for each name that has failed."""
    # Whether the node has the C fast path.
    compiled: bool = False
    openssl: OpenSslView | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberView:
    """A member as this node's view knows it."""

    name: str
    address: str
    state: str
    """`alive`, `suspect`, `dead` or `left`."""
    # As in SWIM: the number that a member raises to refute a suspicion.
    incarnation: int
    boot_id: str
    """16 hexadecimal digits, which identify its current life together with `incarnation`."""
    synced: bool
    """Whether it reports that it has the whole stick table."""
    is_self: bool
    """Whether it is the node that answers."""
    for_s: float
    """For how long this node has seen its `state`."""
    protocol: tuple[int, int]
    """The lowest and the highest version of the protocol that it speaks."""
    features: tuple[str, ...] = ()
    """The optional features that it shares with this node."""
    sync: SyncView | None = None
    """None for this node itself, and before the first comparison."""
    version: str | None = None
    """The version of its program; None if that is unknown."""
    zone: str | None = None
    witness: bool = False
    clock_ahead_s: float | None = None
    """How far its clock is ahead of this node's; None if that is unknown."""
    # A sick member is alive but degraded, and leaves work (duties) to healthy ones; see `Duty` in
    # `core/fitness/checks.py`.
    duties_given_up: tuple[str, ...] = ()
    """Empty unless it is sick: any of `slots`, `awaited`, `address`, `dns` and `redis`."""
    condition: str = ""
    """`drained`, `unready`, `sick`, or empty. This field and the next ones need `details=true`."""
    requests_per_s: float | None = None
    """Its rate of HTTP requests in its latest ten-second period; None if that is unknown."""
    connections: int | None = None
    """The open connections of its listeners; None if that is unknown."""
    cpu_cores: float | None = None
    """The CPU that it has used in that period, with its workers; None if that is unknown."""
    client_hosts: tuple[str, ...] | None = None
    """The IP addresses of its listeners, without floating ones; None if they are unknown."""
    admin_url: str = ""
    """The URL of its dashboard; empty if that is unknown, or only for its own machine."""


# An override is set by a command, and takes precedence over the configuration file.
@dataclass(frozen=True, slots=True, kw_only=True)
class OverrideView:
    """The state that an operator has last set for a backend; `order` in the responses."""

    state: BackendState
    """`up` leaves the state to the health checks."""
    by: str
    """The node that was asked, whose clock has given `at`."""
    at: str


@dataclass(frozen=True, slots=True, kw_only=True)
class WeightOverrideView:
    """The weight that an operator has set for a backend, in place of the configured one."""

    weight: int
    by: str
    at: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterLoadView:
    """The load of all counted nodes on a backend; `connections` are requests and tunnels."""

    connections: int = 0
    in_flight: int = 0
    tunnels: int = 0
    waiting: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class CountedNodesView:
    """The nodes whose load is in the figures of the cluster, and those whose load is not."""

    this: str
    """The node that answers."""
    counted: tuple[str, ...]
    missing: Mapping[str, str]
    """Why the load of nodes is unknown, by name."""
    older: tuple[str, ...]
    """Nodes whose release reports no traffic, or counts tunnels as `in_flight`."""


# This and `RemainderView` show what still uses a backend that is being drained.
@dataclass(frozen=True, slots=True, kw_only=True)
class NodeRemainderView:
    """What one node has of a backend; `state` is None if it does not know the backend."""

    name: str
    state: str | None
    drained: bool
    in_flight: int
    tunnels: int
    waiting: int
    pins: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RemainderView(KeepsJson):
    """What is left of a backend at all nodes, which have just been asked."""

    pool: str
    backend: str
    order: BackendState
    """The state that an operator has set."""
    empty: bool
    """Whether every node has answered, and none has or will send anything there."""
    in_flight: int
    tunnels: int
    waiting: int
    pins: int
    returning_s: float
    """For how long clients without a live pin may still come back."""
    nodes: tuple[NodeRemainderView, ...]
    missing: Mapping[str, str]
    """Why nodes have given no answer, by name."""
    older: tuple[str, ...]
    """This is always empty."""
    unable_to_cut: tuple[str, ...] = ()
    """This is always empty."""
    is_locking_out: bool = False
    """Whether it keeps its sessions in maintenance, by `failover = false`, until they are moved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MovedView:
    """How many pins one step of a move has taken to other backends."""

    pool: str
    backend: str
    moved: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolBalanceView:
    """The plan to spread a pool's sessions over its backends by weight."""

    pool: str
    sessions: dict[str, int]
    """The sessions that may move, at each backend that takes part."""
    changes: dict[str, int]
    """How many sessions each backend has to gain; negative if it loses some."""
    issued: int
    """The further pins that stay, because a server may have issued their ids."""
    hashes: bool
    """Whether a key may only move to the backend of its hash."""
    rate: int
    """The configured number of sessions to move in a second."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolStepView:
    """The result of one step of that plan."""

    moved: int
    changes: dict[str, int]
    """The rest of the plan, for the next step."""
    after: str
    """Where the next step continues; empty after the last one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientsView:
    """What has become of the clients of all nodes in the last five to ten minutes."""

    served: int
    failed: int
    """The clients that have failed because of a node or a backend."""
    reasons: Mapping[str, int]
    """The number of all clients that were not served, by reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BackendView(KeepsJson):
    """A backend as this node sees it."""

    name: str
    address: str
    state: BackendState
    for_s: float = 0.0
    """For how long this node has seen its `state`."""
    weight: int
    """The weight that is in force."""
    connections: int
    """This node's connections to it; `connections_elsewhere` are those of the other nodes."""
    connections_elsewhere: int
    waiting: int = 0
    """The requests in this node's queue; `waiting_elsewhere` are those at the other nodes."""
    waiting_elsewhere: int = 0
    cluster: ClusterLoadView = ClusterLoadView()
    """The load of all nodes, with their workers and earlier processes; at most a second old."""
    pins: int
    """The pins of the whole cluster."""
    reason: str
    """The result of the last health check, or that the backend rests."""
    is_checked: bool = True
    """Whether it gets health checks; false if its pool has `health = false`."""
    failing: str = ""
    """How its clients fail, whatever its checks say; empty if they are served."""
    standby: bool = False
    """Whether it is `down` only because it is a healthy standby."""
    reserve: str = ""
    """Why new sessions begin elsewhere although it is up: it is a backup, or in another zone."""
    # The state that an operator has set by a command; None if there is no such override.
    order: OverrideView | None = None
    configured_weight: int = 1
    """The weight from the file or from DNS."""
    weight_override: WeightOverrideView | None = None
    warmth: float = 1.0
    """The part of its full share that it gets during a slow start; otherwise 1."""
    in_panic: bool = False
    """Whether it is up only because of `panic_below`."""
    is_idle_backup: bool = False
    """Whether it is a backup that is not needed now."""
    endpoints: tuple[str, ...] = ()
    """Its IP addresses, if `address` has a host name."""
    requests: int = 0
    """Its HTTP responses to the clients of all nodes in the last five to ten minutes."""
    errors: int = 0
    """Those of them with a status of 5xx."""
    median_s: float | None = None
    """The median of their times to the first byte; `p95_s` is the 95th percentile."""
    p95_s: float | None = None
    clients: ClientsView | None = None


# A request is `keyless` if it has no session key, such as a cookie.
@dataclass(frozen=True, slots=True, kw_only=True)
class SessionsView:
    """How a sticky pool's clients have found their backends in the last five to ten minutes."""

    known: int
    """The requests to all nodes whose session was known. The others were `new` or `keyless`."""
    new: int
    keyless: int
    moved: dict[str, int]
    """The sessions that have moved in the last ten minutes, by reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolView:
    """A pool and its backends, in the order of the configuration."""

    name: str
    balance: str
    backends: tuple[BackendView, ...]
    max_connections: int | None = None
    discovery: DiscoveryView | None = None
    unserved: str = ""
    """Why its requests fail or wait for room; empty if they do not."""
    cookie_ttl_s: float | None = None
    """The `ttl` of its `cookie` rule."""
    slow_start_s: float | None = None
    sessions: SessionsView | None = None
    clients: ClientsView | None = None
    has_rooms: bool = False
    """Whether one of its sticky rules is `shared`."""
    fails_over: bool = True
    """False if a sticky rule has `failover = false`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfiguredRouteView:
    """A route as the configuration, or an Ingress object, has it."""

    host: str
    path: str
    target: str
    """What answers its requests, in words."""
    conditions: tuple[str, ...]
    """The names of its further conditions. Like `options`, they come without their values."""
    options: tuple[str, ...]
    clients: ClientsView | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ListenerView:
    """A listener of this node; `matching` also counts the routes beyond the limit."""

    name: str
    address: str
    protocol: str
    tls: bool
    connections: int
    routes: tuple[ConfiguredRouteView, ...]
    matching: int
    clients: ClientsView | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CertificateFileView:
    """A certificate from a file, which the node presents to clients, backends or members."""

    file: str
    names: tuple[str, ...]
    ends: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PassedView:
    """A route that does not take a request, and the option that excludes it."""

    route: str
    why: str


@dataclass(frozen=True, slots=True, kw_only=True)
class RouteView(KeepsJson):
    """The route that a request takes at one listener: to a pool, or to a response of this node."""

    listener: str
    route: str
    """Its host and path; empty for any. At a forward proxy it is the destination, and for TLS that
    is passed through, the server name."""
    pool: str | None
    """None if the route has a `split`, or the node responds itself."""
    status: int | None
    """The status of the node's own response; at a forward proxy, it says whether that allows it."""
    location: str
    split: SplitView | None = None
    """The pools that share the requests, in place of `pool`."""
    passed: tuple[PassedView, ...] = ()
    """The earlier routes that might have taken the request."""
    compiled: bool = False
    """Whether such a request uses the fast path."""
    obstacle: str = ""
    """The option that prevents this; empty if the node has no fast path, or responds itself."""
    needs_certificate: bool = False
    """Whether `status` is only for clients without a certificate."""
    python_reason: str = ""
    """The `reason` in `meshlb_python_requests_total`; with `compiled`, only if a file exists."""
    filters: tuple[str, ...] = ()
    """A line for each filter of the route, in their order."""
    action: str = ""
    """The line for the action of the route."""
    protocol: str = "http"
    """`http`, `forward`, or how the node passes bytes on unread: `tcp` or `udp`."""
    is_refused: bool = False
    """Whether a block, or the listener's `from` or `not_from`, refuses the client."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrafficView:
    """The requests of a ten-second period."""

    at: str
    """The end of the period."""
    requests_per_s: float
    errors_per_s: float
    """The rate of responses with a status of 5xx."""
    median_s: float | None
    """An estimate, like `p95_s`; None without requests."""
    p95_s: float | None
    wait_p95_s: float | None = None
    """How long new clients have waited for their turn; None if none had to."""
    shed_per_s: float = 0.0
    """The rate of clients that were shed because of overload."""
    connections: int | None = None
    """The open client connections at its end; None if a node has not reported them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterTrafficView:
    """The requests of all nodes together."""

    traffic: tuple[TrafficView, ...]
    nodes: CountedNodesView
    since: Mapping[str, str]
    """The nodes whose figures begin later than those of others, and when."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PinView:
    """A live pin of this node's replica."""

    key: str
    """The hash of the session key."""
    pool: str
    backend: str
    by: str
    """Where the key comes from; a `url-path` rule has `path` here. Rules by `certificate`, `mqtt`
    and `rdp` have `header`."""
    rule: str = ""
    """The `by` of the `sticky` rule; the same as `by` if several rules may have made the pin."""
    epoch: int
    """How often the pin has moved."""
    # Who has agreed on the pin: nodes of the majority, nodes of a minority, or a single node.
    rank: str
    """`quorate`, `minority` or `provisional`; an explanation has `cookie` for one without a pin."""
    made_by: str
    made_at: str
    expires_in_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class PinChange:
    """An event in the life of a pin, as this node saw it."""

    at: str
    what: str


RANK_OF_COOKIES = "cookie"
"""The `rank` in the explanation of a load-balancer cookie whose pin the node does not have."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoomView:
    """The WebSockets, streams and TCP connections that share a session key."""

    connections: Mapping[str, Mapping[str, int]]
    """For each node that has answered, their number at each backend."""
    missing: Mapping[str, str]
    """The nodes whose connections are unknown, with the reasons."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation(PinView):
    """Why a session key is routed to its backend."""

    # Two nodes agree on the pin of each key: its primary (`home`) and its `backup`.
    home: str
    """The key's primary, which decides on it; empty for a single node."""
    backup: str
    backend_state: str
    reserve: str = ""
    """Why new sessions begin at other backends, if they do."""
    history: tuple[PinChange, ...]
    endpoint: str = ""
    """The session's IP address, if the backend has a host name."""
    room: RoomView | None = None
    """Where the clients are, if they share the key."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyView:
    """One of the cluster's secrets, by its id; the secret itself is never shown."""

    id: str
    """8 hexadecimal digits."""
    sealing: bool
    """Whether this node encrypts with it."""
    members: Mapping[str, str]
    """For each member that has not left: `sealing`, `held`, `missing`, or `unknown` if this node
    has not heard from it since its start."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TheftView:
    """How far a node is with the replacement of stolen secrets."""

    id: str
    """The id of the new secret."""
    done: bool
    """Whether the stolen secrets no longer work."""
    waiting_for: tuple[str, ...]
    """The members that lack the new secret."""
    push: int | None
    """The number of the node's last push; null for a witness."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyStep:
    """A step of a rotation of secrets, and the members that have acknowledged it."""

    id: str
    acknowledged: tuple[str, ...]
    waiting_for: tuple[str, ...]
    """Live members that have not confirmed within 3 s."""
    away: tuple[str, ...]
    """Dead members, which follow when they return."""
