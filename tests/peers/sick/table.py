"""The partial failures of one machine, each with a report of that kind of failure.

The figures, and the choice of the cable, are ours.
"""

from dataclasses import dataclass
from socket import IPPROTO_ICMP, IPPROTO_TCP, IPPROTO_UDP

from tests.peers.sick import events, faults
from tests.peers.sick.site import REDIS_PORT, WEB_PORT, Setup
from tests.peers.site.machines import Cable

GRAY = 'Huang et al., "Gray Failure", HotOS 2017'
"""Names random packet loss, flaky I/O and severely degraded performance."""
FAIL_SLOW = 'Gunawi et al., "Fail-Slow at Scale", FAST 2018'
"""Has disks at 100 KB/s, slowed CPUs, and network cards that fall to some kbit/s."""

PARTITIONS = "https://github.com/aphyr/partitions-post, "
BROADCOM = PARTITIONS + '"BCM5709 and friends"'
"""Cards flapped, were slow, or lost one direction, so that keepalived did not fail over."""
DEAD_CARD = PARTITIONS + '"Intel 82574 Packet of Death"'
NO_MEMBERS = PARTITIONS + '"Mnesia split-brain on EC2"'
NO_BACKENDS = PARTITIONS + '"EC2 instability causing MongoDB and ElasticSearch unavailability"'
PAUSES = PARTITIONS + '"Long GC pauses and IO"'

BAD_SWITCH = "https://blog.cloudflare.com/a-byzantine-failure-in-the-real-world/"
FIREWALL = "Stack Exchange, post-mortem of 25 August 2014"
MTU = "https://vourteen14.xyz/2025/08/18/overlay-network-mtu-missmatch.html"
NO_DNS = "https://status.pagerduty.com/incidents/vbp7ht2647l8"
NO_FILES = "https://github.com/hashicorp/nomad/issues/3686"
DISK_FULL = "https://github.com/etcd-io/etcd/issues/3068"
DISK_HUNG = "https://github.com/hashicorp/consul/issues/22064"
READ_ONLY = "https://github.com/cloudfoundry-attic/consul-release/issues/27"
NO_ROUTE = "ip-route(8)"
"""Not a report: a default route is easily lost with a change of the network settings."""

PLAIN, EXT4, ROUTED = Setup(), Setup(disk="ext4"), Setup(is_routed=True)


@dataclass(frozen=True, slots=True)
class Row:
    name: str
    fault: faults.Fault
    source: str = ""
    """Empty for an ordinary event, which needs no finding."""
    setup: Setup = PLAIN
    address: str = "stayed"
    """What must have happened to the floating address; empty if its leases decide."""
    splits_a_pair: bool = False
    """Each node of a pair goes on alone, so they cannot agree on new sessions."""


CONTROL = Row("off", faults.switched_off, address="moved")
HEALTHY = Row("healthy", faults.nothing)
ALL_STARVED = Row("all-starved", faults.starved(0.05, all_nodes=True))
"""No duty may move in these two rows, because no machine is worse than another."""

CLIENTS, CLUSTER, BACKENDS = Cable

ROWS = [
    CONTROL,
    HEALTHY,
    ALL_STARVED,
    Row("event-busy-disk", faults.slow_disk(bytes_per_s=50_000, for_s=6), setup=EXT4),
    # A frozen file system stops the whole process, so its leases end.
    Row("event-snapshot", events.stalled_disk(6), setup=EXT4, address=""),
    Row("event-restart", events.restarts(1), setup=Setup(rests_backends=True)),
    Row("event-rollout", events.restarts(2), setup=Setup(rests_backends=True)),
    Row("event-tool", events.tool_on_another_machine, setup=Setup(has_tool=True)),
    Row("event-full-uplink", events.full_uplink),
    Row("event-crowd", events.crowd),
    Row("event-reload", events.reload),
    Row("gateway-nowhere", faults.no_gateway(all_nodes=True)),
    Row("gateway-unneeded", faults.no_gateway(), NO_ROUTE),
    Row("gateway-lost", faults.no_gateway(), NO_ROUTE, ROUTED, address="moved"),
    Row("gateway-wrong", faults.wrong_gateway, NO_ROUTE, ROUTED, address="moved"),
    Row("clients-unplugged", faults.unplugged(CLIENTS), DEAD_CARD, address="moved"),
    Row("clients-deaf", faults.deaf(CLIENTS), BROADCOM, address="moved"),
    Row("clients-mute", faults.mute(CLIENTS), BROADCOM, address="moved"),
    Row("clients-flapping", faults.flapping(CLIENTS), BROADCOM, address="moved"),
    Row("clients-loss", faults.lossy(CLIENTS, 0.3), GRAY),
    Row("clients-300ms", faults.delayed(CLIENTS, 0.3), BROADCOM),
    Row("clients-mtu", faults.small_mtu(CLIENTS), MTU, address="moved"),
    Row(
        "clients-firewall",
        faults.dropping(CLIENTS, lambda it: it.is_tcp_to(WEB_PORT)),
        FIREWALL,
        address="moved",
    ),
    Row("clients-no-pings", faults.without(CLIENTS, IPPROTO_ICMP), FIREWALL, ROUTED),
    Row(
        "clients-no-redis",
        faults.dropping(CLIENTS, lambda it: it.is_tcp_to(REDIS_PORT)),
        FIREWALL,
        address="moved",
    ),
    Row("cluster-unplugged", faults.unplugged(CLUSTER), NO_MEMBERS, splits_a_pair=True, address=""),
    Row("cluster-deaf", faults.deaf(CLUSTER), BROADCOM, splits_a_pair=True, address=""),
    Row("cluster-mute", faults.mute(CLUSTER), BROADCOM, splits_a_pair=True, address=""),
    Row(
        "cluster-one-member", faults.cut_from_one_member, BAD_SWITCH, splits_a_pair=True, address=""
    ),
    Row(
        "cluster-no-tcp",
        faults.without(CLUSTER, IPPROTO_TCP),
        FIREWALL,
        splits_a_pair=True,
        address="",
    ),
    Row("cluster-no-udp", faults.without(CLUSTER, IPPROTO_UDP), FIREWALL, address=""),
    Row("cluster-loss", faults.lossy(CLUSTER, 0.3), GRAY, address=""),
    Row("cluster-150ms", faults.delayed(CLUSTER, 0.15), BROADCOM, address=""),
    Row("cluster-450ms", faults.delayed(CLUSTER, 0.45), BROADCOM, address=""),
    Row("cluster-mtu", faults.small_mtu(CLUSTER), MTU, address=""),
    Row("cluster-narrow", faults.narrow(CLUSTER, bits_per_s=32_000), FAIL_SLOW, address=""),
    Row("backends-unplugged", faults.unplugged(BACKENDS), NO_BACKENDS, address="moved"),
    Row("backends-deaf", faults.deaf(BACKENDS), BROADCOM, address="moved"),
    Row("backends-loss", faults.lossy(BACKENDS, 0.3), GRAY),
    Row("backends-200ms", faults.delayed(BACKENDS, 0.2), BROADCOM),
    Row("backends-mtu", faults.small_mtu(BACKENDS), MTU, address="moved"),
    Row("dns", faults.no_name_server, NO_DNS, Setup(uses_dns=True), address="moved"),
    Row("cpu-starved", faults.starved(0.01), FAIL_SLOW, address=""),
    Row("cpu-pauses", faults.pausing(stopped_s=0.7, running_s=0.2), PAUSES, address=""),
    Row("descriptors", faults.no_descriptors, NO_FILES),
    Row("disk-slow", faults.slow_disk(bytes_per_s=50_000), FAIL_SLOW, EXT4),
    Row("disk-hung", faults.slow_disk(bytes_per_s=2), DISK_HUNG, EXT4),
    Row("disk-frozen", faults.frozen_disk, DISK_HUNG, EXT4, address=""),
    Row("disk-full", faults.full_disk, DISK_FULL),
    Row("disk-read-only", faults.read_only_disk, READ_ONLY, EXT4),
]
