"""When a failed probe of a port, the gateway or the clients' network leads clients away."""

from ipaddress import ip_address, ip_network
from types import SimpleNamespace

import pytest

from meshlb.core.fitness.checks import Check, Diagnosis
from meshlb.counters import ListenerCounters, ProxyCounters, WorkerCounters
from meshlb.model import Address
from meshlb.net.sockets.tcp_connections import TcpActivity
from meshlb.node.sensors.arrivals import HISTORY_ROUNDS, ROUNDS_MAX, ClientArrivals

PORTS = {"web": 80, "stats": 81, "quic": 80}
WEB, STATS, REDIS = (Diagnosis((), Check.CLIENT_PORT, f"port {n} in lan") for n in (80, 81, 6379))
GATEWAY, NEVER_HAD = (Diagnosis((), Check.GATEWAY, subject) for subject in ("IPv4", "IPv6"))
NETWORK = Diagnosis((), Check.CLIENT_NETWORK, "lan")

BUSY = TcpActivity(ip_address("192.0.2.1"), is_unanswered=False, silent_s=1, idle_s=1, segments=99)
IDLE = BUSY._replace(silent_s=100, idle_s=100)
HANGING = IDLE._replace(is_unanswered=True)
FALLEN_SILENT = BUSY._replace(silent_s=ROUNDS_MAX + 3, idle_s=ROUNDS_MAX + 3)
LISTENING = FALLEN_SILENT._replace(idle_s=100)
JUST_OPENED = FALLEN_SILENT._replace(segments=1)
NEARBY = BUSY._replace(client=ip_address("10.0.0.9"))


class ListeningNode:
    def __init__(self) -> None:
        self.counters = {name: ListenerCounters() for name in PORTS}
        self.lan, self.near_and_far = SimpleNamespace(tcp_results_without_pings={}), (0, 0)
        self.redis = SimpleNamespace(remote_clients=0, address=Address("0.0.0.0", 6379))
        self.gateways = SimpleNamespace(
            has_worked="IPv4".__eq__, count_clients=lambda *_: self.near_and_far, silent_routers=()
        )
        plane = SimpleNamespace(
            listeners=(),
            settings=SimpleNamespace(listeners=[SimpleNamespace(name="quic", protocol="udp")]),
            addresses={name: Address("0.0.0.0", port) for name, port in PORTS.items()},
        )
        self.serving = SimpleNamespace(
            plane=plane,
            backend_counts=SimpleNamespace(connections=dict),
            counters=lambda: WorkerCounters(ProxyCounters(listeners=self.counters)),
            listener_counters=lambda name: [self.counters[name]],
        )
        self.gateways.local_networks = lambda: [ip_network("10.0.0.0/24")]
        self.open: dict[int, list[TcpActivity]] = {}
        self.arrivals = ClientArrivals(
            self.serving, self.redis, self.gateways, self.lan, self.sample
        )

    def sample(self, ports: set[int]) -> list[TcpActivity]:
        return [each for port in ports for each in self.open.get(port, ())]

    def accept(self, *failing_checks: Diagnosis, rounds: int = ROUNDS_MAX, **per_round: int) -> int:
        """Accept so many clients at each listener; return the weight of the failing checks."""
        for _ in range(rounds):
            self.redis.remote_clients += per_round.get("redis", 0)
            for name, counters in self.counters.items():
                counters.accepted += per_round.get(name, 0)
            self.arrivals.update(failing_checks)
        return sum(map(self.arrivals.percent_missing, failing_checks))


@pytest.mark.parametrize(
    ("failing_check", "arriving", "percent"),
    [
        (WEB, {"web": 1}, 80),  # Only a monitor is left.
        (WEB, {"web": 50}, 0),  # A flood crowds the probes out.
        (WEB, {"stats": 5, "quic": 50}, 100),
        (STATS, {"web": 5}, 0),
        (REDIS, {"web": 5}, 0),
        (GATEWAY, {"web": 1, "redis": 50}, 80),
        (GATEWAY, {"web": 5}, 0),  # The clients are on the node's own network.
        (NEVER_HAD, {}, 0),
        (NETWORK, {"web": 5}, 100),  # Only small packets pass.
    ],
)
async def test_a_port_or_gateway_matters_if_its_clients_stay_away(failing_check, arriving, percent):
    (node := ListeningNode()).accept(web=5)
    assert node.accept(failing_check, **arriving) == percent


async def test_the_redis_port_matters_although_its_clients_rarely_connect():
    (node := ListeningNode()).accept(redis=1, rounds=1)
    assert node.accept(REDIS, web=500) == 100
    assert node.accept(REDIS, WEB, web=500) == 0, "only the probes are filtered"


async def test_neither_an_earlier_burst_nor_a_later_lull_is_blamed_on_the_fault():
    (node := ListeningNode()).accept(web=5)
    node.accept(web=500, rounds=2)
    assert node.accept(WEB, web=5) == 0
    node.accept(WEB, web=5, rounds=HISTORY_ROUNDS)
    assert node.accept(WEB, web=1) == 0
    assert node.accept(WEB) == 100


@pytest.mark.parametrize(
    ("ports", "flows", "percent"),
    [([False, True], 0, 0), ([False], 5, 100), ([], 5, 0), ([], 0, 100)],
)
async def test_lost_pings_matter_only_if_nothing_else_passes(ports, flows, percent):
    (node := ListeningNode()).lan.tcp_results_without_pings["lan"] = ports
    assert node.accept(NETWORK, quic=flows) == percent


@pytest.mark.parametrize(("silent", "percent"), [({"IPv4"}, 0), ((), 100)])
async def test_a_node_that_drops_pings_only_needs_a_route_and_a_router(silent, percent):
    (node := ListeningNode()).lan.tcp_results_without_pings["lan"] = [True]
    node.gateways.silent_routers = silent
    assert node.accept(GATEWAY) == percent


@pytest.mark.parametrize(
    ("near", "far", "usual", "percent"),
    [(20, 1, 0, 0), (20, 9, 0, 100), (2, 0, 0, 100), (200, 0, 1, 100)],
)
async def test_a_gateway_does_not_matter_to_quiet_clients_nearby(near, far, usual, percent):
    (node := ListeningNode()).accept(web=usual)
    node.near_and_far = near, far
    assert node.accept(GATEWAY) == percent


async def test_a_monitor_does_not_hide_that_a_node_has_started_without_a_gateway():
    (node := ListeningNode()).accept(web=1, rounds=1)
    assert node.accept(NEVER_HAD) == 100


async def test_the_use_of_ports_is_known_after_an_upgrade():
    (node := ListeningNode()).counters["web"].accepted = 40
    node.serving.listener_counters = lambda _: []
    assert [node.accept(STATS), node.accept(WEB)] == [0, 100]


@pytest.mark.parametrize(("failing_check", "port"), [(REDIS, 6379), (WEB, 80)])
@pytest.mark.parametrize(
    ("connection", "percent"),
    [(BUSY, 0), (IDLE, 0), (JUST_OPENED, 0), (LISTENING, 0), (HANGING, 100), (FALLEN_SILENT, 100)],
)
async def test_working_connections_excuse_a_quiet_port(failing_check, port, connection, percent):
    (node := ListeningNode()).accept(redis=1, web=30, rounds=1)
    node.open = {80: [BUSY] * 30, 6379: [BUSY]}
    node.open[port] = [connection] * len(node.open[port])
    assert node.accept(failing_check) == percent


@pytest.mark.parametrize(("failing_check", "arriving"), [(REDIS, {"web": 1}), (WEB, {"stats": 1})])
async def test_working_connections_are_no_excuse_if_new_ones_have_dropped(failing_check, arriving):
    (node := ListeningNode()).accept(redis=1, web=1, stats=1)
    node.open = {80: [BUSY] * 30, 6379: [BUSY] * 10}
    assert node.accept(failing_check, **arriving) == 100


@pytest.mark.parametrize(
    ("lull_rounds", "visitors", "percent"), [(0, 0, 100), (0, 1, 0), (150, 0, 0)]
)
async def test_rare_clients_are_missed_after_a_longer_time(lull_rounds, visitors, percent):
    (node := ListeningNode()).open[80] = [BUSY] * 30
    for _ in range(5):
        node.accept(rounds=29)
        node.accept(web=1, rounds=1)
    node.accept(rounds=lull_rounds)
    assert node.accept(WEB, rounds=60) == 0
    node.accept(WEB, web=visitors, rounds=1)
    assert node.accept(WEB, rounds=300) == percent


@pytest.mark.parametrize(("reconnects", "percent"), [(0, 100), (1, 0)])
async def test_an_application_that_cannot_connect_again_is_missed(reconnects, percent):
    (node := ListeningNode()).accept(redis=1, rounds=1)
    node.open = {80: [BUSY] * 30, 6379: [BUSY]}
    assert node.accept(REDIS, redis=reconnects) == 0
    del node.open[6379]
    assert node.accept(REDIS) == percent


@pytest.mark.parametrize("failing_check", [STATS, REDIS])
@pytest.mark.parametrize(("websockets", "percent"), [(0, 100), (1, 0), (30, 0)])
async def test_nobody_is_cut_for_the_single_visitor_of_a_port(failing_check, websockets, percent):
    (node := ListeningNode()).accept(web=1, stats=1, redis=1, rounds=1)
    node.open[80] = [IDLE] * websockets
    assert node.accept(failing_check) == percent


@pytest.mark.parametrize(("websockets", "per_s", "percent"), [(5, 1, 0), (5, 4, 50), (0, 1, 100)])
async def test_open_connections_outweigh_the_monitor_of_another_port(websockets, per_s, percent):
    (node := ListeningNode()).accept(web=1, stats=per_s)
    node.open[80] = [BUSY] * websockets
    assert node.accept(STATS, web=1) == percent


@pytest.mark.parametrize(("connection", "percent"), [(BUSY, 0), (HANGING, 100), (NEARBY, 100)])
async def test_connections_through_a_router_excuse_its_lost_pings(connection, percent):
    (node := ListeningNode()).accept(web=1, rounds=1)
    node.gateways.silent_routers = {"IPv4"}
    node.open[80] = [connection]
    assert node.accept(GATEWAY) == percent


async def test_a_monitor_that_gets_through_does_not_hide_that_connections_hang():
    (node := ListeningNode()).open[80] = [HANGING] * 30
    assert [node.accept(WEB, web=1), node.accept(WEB)] == [0, 100]


@pytest.mark.parametrize(("quiet_rounds", "percent"), [(0, 0), (600, 100)])
async def test_connections_of_a_listener_without_new_clients_hide_no_trickle(quiet_rounds, percent):
    (node := ListeningNode()).accept(stats=3, rounds=1)
    node.open[81] = [IDLE] * 3
    node.accept(rounds=quiet_rounds)
    for _ in range(5):
        node.accept(rounds=9)
        node.accept(web=1, rounds=1)
    assert node.accept(WEB, rounds=50) == percent
