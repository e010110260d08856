"""The table `[cluster]`: how a node finds the other members, and the secrets that they share.

The options' texts use these terms of the manual. A floating address is a virtual IP that moves to a
live node. A sick node is alive but degraded, and its duties are the jobs that it can leave to
others. A finding is a problem that `meshlb status` reports.
"""

from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from meshlb.config.schema.table import LABEL, Table, if_unset
from meshlb.config.values.kinds import (
    ATTACHED_FILE,
    FILE_PATH,
    FLAG,
    INTERFACE_ADDRESS,
    SECRET,
    SEED_ADDRESS,
    DnsSeed,
    IpInterface,
    duration,
    ip_port,
    whole_number,
)
from meshlb.core.load.rebalancing import RATE_MAX
from meshlb.core.membership.members import MEMBERS_LIVE_MAX
from meshlb.model import Address


class ClusterTlsSettings(Table):
    """Mutual TLS for the TCP connections between members.

    Either all members have this table or none has. The connections then use TLS 1.3. The cluster's
    secrets are still required: they encrypt gossip and sticky cookies. A connection needs both a
    secret and a certificate. [Renew](tls.md#renew-a-certificate) it in time: when a certificate
    expires, open connections stay up, but new ones fail.
    """

    cert: Annotated[Path, FILE_PATH]
    """This node's certificate with any intermediate certificates, in [any usual
    format](tls.md#certificate-files). The node uses it both as a server and as a client, so
    an extended key usage, if present, must include `serverAuth` and `clientAuth`."""

    key: Annotated[Path, FILE_PATH]
    """The certificate's private key, without a passphrase."""

    ca: Annotated[Path, ATTACHED_FILE]
    """The CA certificates that members' certificates are verified against. Use a CA that serves
    only this cluster: anybody who has one of its certificates and the secret can join.

    To change the CA, put both into this file on all nodes, replace the certificates, and then
    remove the old one. That is also the only way to revoke a certificate, so use short lifetimes.
    """

    verify_names: Annotated[bool, FLAG] = True
    """Require that a member's certificate lists its node name as a DNS name (SAN), so that one node
    cannot impersonate another. `false` accepts any certificate that the CA has issued."""


class RebalanceSettings(Table):
    """How WebSockets are [spread over the nodes again](rebalancing.md)."""

    auto: Annotated[bool, FLAG] = False
    """Rebalance automatically after a node has joined, returned or become ready. A rebalance that
    fails is tried twice more, and then not before a node becomes ready again. Switch this on only
    if your clients reconnect after a Close with code 1012."""

    delay_s: Annotated[float, duration("1s", "1h")] = Field(default=60.0, alias="delay")
    """How long after such a change an automatic rebalance begins. Make it longer than DNS, or the
    balancer in front, takes to send clients to a node. The second attempt waits 4 times as long,
    and the third 16 times."""

    rate: Annotated[int, whole_number(1, RATE_MAX)] = 50
    """The most WebSockets that all nodes together close in a second. Your backends see as many new
    connections."""


class ClusterSettings(Table):
    """The cluster, in which nodes agree on pins. Without this table the node runs alone."""

    name: Annotated[str, LABEL]
    """The cluster's name. A node with another cluster name is refused even if it has the right
    secret, which keeps a staging cluster out of production."""

    bind: Annotated[Address, ip_port()]
    """The address on which this node listens for members, by UDP and TCP. All traffic is
    authenticated and encrypted."""

    advertise: Annotated[Address, ip_port()] | None = if_unset("the same as `bind`")
    """The address at which other members should reach this node. Set it if `bind` is a wildcard, or
    if the node is behind NAT."""

    join: tuple[Annotated[Address | DnsSeed, SEED_ADDRESS], ...] = ()
    """The addresses to contact at the start, and whenever members are missing. For a DNS name, all
    of its addresses are tried. One live member is enough. The list may include the node's own
    address, so all nodes can share it."""

    size: Annotated[int, whole_number(1, MEMBERS_LIVE_MAX)] | None = if_unset("derived from `join`")
    """The number of nodes in a new cluster, which forms once more than half of them are present. If
    it is not set, each address in `join` counts as one node until then. Set it, to the same value
    on every node, if that count would be wrong: for instance if a DNS name at first resolves to too
    few nodes, or to machines that are gone. Also set it for a single node that joins by a DNS name.
    Otherwise that node waits a minute for others, or five minutes with `mode = "strict"`."""

    witness: Annotated[bool, FLAG] = False
    """Make this node a [witness](first-cluster.md#two-machines-and-a-witness), which votes but
    serves no clients. With a witness, a cluster of two other nodes keeps its majority when one of
    them fails."""

    addresses: tuple[Annotated[IpInterface, INTERFACE_ADDRESS], ...] = ()
    """The floating addresses, which your DNS records point to. Use the same list on all nodes. They
    are spread evenly, and each is held by exactly one live node of the majority (clusters of two
    nodes have [their own rule](failover.md#floating-addresses)). When a node dies, hangs or is cut
    off, other nodes take over its addresses after about three seconds. A node needs an interface in
    the address's network, and the capabilities `CAP_NET_ADMIN` and `CAP_NET_RAW`. Listeners that
    are bound to a wildcard serve these addresses.

    In a planned move, an address waits up to `shutdown_timeout` for long requests, and new clients
    then wait a few seconds at most. After a failure, clients that only listen are told at once that
    their connection is lost, unless a firewall drops that packet.
    """

    preempt: Annotated[bool, FLAG] = True
    """Whether this node hands floating addresses to a node that has returned or joined, half a
    minute later, to even them out. That ends their connections. With `false`, it
    [keeps them](failover.md#keep-an-address-where-it-is) until `meshlb rebalance`, unless it stops,
    is drained or is sick."""

    secrets: tuple[Annotated[bytes, SECRET], ...] = Field(default=(), repr=False)
    """The cluster's secrets, at most 8. The first one encrypts, and all of them decrypt. Set either
    this or `secrets_file`.

    Changes by [`meshlb keys`](secrets.md) take precedence over this list, which no node updates.
    To rotate by reloads alone, append the new secret on every node and witness, then move it to the
    front on each, and remove the old one after the longest `ttl` of a cookie.
    """

    secrets_file: Annotated[Path, FILE_PATH] | None = None
    """A file with one secret per line; empty lines and lines that begin with `#` are skipped. Set
    either this or `secrets`. Prefer the file, because you can make it readable by the node only.
    From the first `meshlb keys rotate secret` on, the node updates it, unless it is read-only."""

    tls: ClusterTlsSettings | None = None
    """Certificates that members present to each other, in addition to the secret."""

    rebalance: RebalanceSettings = Field(default_factory=RebalanceSettings)
    """How WebSockets are spread over the nodes again."""

    mode: Literal["safe", "available", "strict"] = "safe"
    """What a node does without the majority. With `"safe"` it refuses Redis clients, so that no
    confirmed write is lost, but [one node of a pair](guarantees.md#two-nodes) goes on. It still
    pins new sessions, with the rank `minority`; when the partition heals, the majority's pins win.
    With `"available"` it also serves Redis clients, who may then read old values, and whose writes
    may be discarded. With `"strict"` the node refuses Redis commands and new sessions, also in a
    pair. `"strict"` makes every new session wait until two nodes have agreed on its pin, even
    without a partition, which adds a round trip between nodes to a client's first request."""

    on_sickness: Literal["hand-over", "report"] = "hand-over"
    """What this node does when it is [sick](sick-nodes.md). With `"hand-over"` it leaves the
    affected duties to healthy nodes. With `"report"` there is only a finding, and it takes back any
    duties that it has given up. Its floating addresses still move if it stops, is drained, or loses
    its link or its leases."""

    profile: Literal["lan", "wan", "local"] = "lan"
    """The timings of failure detection: `"local"` for nodes on one machine, `"lan"` for one site,
    `"wan"` for several sites. Profiles for slower networks wait longer before they declare a silent
    member dead."""
