"""Which backends a pool has while the answers for its name change, fail, or are old."""

from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshlb.config.schema import BackendSettings
from meshlb.config.schema.pool import RemotePoolSettings
from meshlb.config.values.kinds import BackendSource, ServicePort
from meshlb.model import WEIGHT_MAX, Address, BackendName, BackendState, PoolName
from meshlb.net.dns.service_records import ServiceAddress
from meshlb.upstream.backend import Backend, DnsPresence
from meshlb.upstream.discovery import service_discovery
from meshlb.upstream.discovery.pod_source import Pod
from meshlb.upstream.discovery.service_discovery import DISCOVERED_MAX, backend_name
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from tests.unit.upstream.discovery.resolvers import APP, PODS, DiscoveredPool, pod

ADDRESSES = BackendSource("app.test", 80)


@pytest.fixture
async def scene() -> DiscoveredPool:
    return DiscoveredPool()


async def test_a_discovered_backend_takes_new_sessions_after_its_first_probe(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    await scene.begin(nursery)
    assert scene.open == ["app-0", "app-1"]
    scene.services.append(pod(2))
    await trio.sleep(scene.ttl_s)
    assert scene.new[-1] == ["app-2"]
    assert (scene.open, scene.held) == (["app-0", "app-1"], ["app-0", "app-1", "app-2"])
    assert scene.backend("app-2").state is BackendState.DRAINING
    scene.probe()
    assert scene.open == ["app-0", "app-1", "app-2"]


async def test_backends_beyond_the_limit_are_left_out_and_counted(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    most = service_discovery.DISCOVERED_MAX
    scene.services = [pod(n, ip=f"10.0.{n >> 8}.{n & 255}") for n in range(most + 7)]
    await scene.begin(nursery)
    known = scene.discoverer.state_of(APP)
    assert known is not None
    assert (len(scene.pool.backends), known.ignored_count) == (most, 7)


async def test_a_vanished_backend_drains_and_is_removed_unless_it_returns(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    await scene.begin(nursery)
    gone = scene.backend("app-1")
    for _ in range(2):
        assert scene.open == ["app-0", "app-1"]
        missing = scene.services.pop()
        await trio.sleep(scene.ttl_s)
        assert (scene.open, scene.held) == (["app-0"], ["app-0", "app-1"])
        scene.services.append(missing)
        await trio.sleep(scene.ttl_s)
        assert scene.backend("app-1") is gone
    scene.services.pop()
    await trio.sleep(scene.ttl_s)
    await trio.sleep(service_discovery.LEAVING_S)
    assert list(scene.pool.backends) == ["app-0"]
    assert gone.is_retired


async def test_a_vanished_backend_that_goes_down_is_not_revived_by_a_probe(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    await scene.begin(nursery)
    del scene.services[1]
    await trio.sleep(scene.ttl_s)
    gone = scene.backend("app-1")
    gone.set_healthy(False)
    gone.set_healthy(True)
    assert scene.held == ["app-0"]
    assert gone.state is BackendState.DOWN

    scene.services.append(pod(1))
    await trio.sleep(scene.ttl_s)
    assert scene.backend("app-1") is not gone
    scene.probe()
    assert scene.open == ["app-0", "app-1"]


async def test_a_pod_with_another_address_is_another_backend_of_the_same_name(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    await scene.begin(nursery)
    before = scene.backend("app-1")
    scene.services[1] = pod(1, ip="10.9.9.9")
    await trio.sleep(scene.ttl_s)
    assert scene.backend("app-1") is not before
    assert before.is_retired
    assert scene.held == ["app-0", "app-1"]


@pytest.mark.parametrize("error", ["SERVFAIL", ""])
async def test_an_answer_that_fails_or_is_empty_changes_nothing(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery, error: str
) -> None:
    await scene.begin(nursery)
    scene.error, scene.services = error, []
    await trio.sleep(3 * service_discovery.LEAVING_S)
    assert scene.open == ["app-0", "app-1"]
    found = scene.discoverer.state_of(APP)
    assert found is not None
    assert found.fault == (error or "the DNS answer lists no backend")

    scene.error, scene.services = "", [pod(0), pod(1)]
    await trio.sleep(service_discovery.RETRY_S)
    assert found.fault == ""


@pytest.mark.parametrize(("ttl_s", "pause_s"), [(0.0, 1.0), (20.0, 20.0), (86_400.0, 60.0)])
async def test_a_name_is_looked_up_when_its_ttl_has_passed_within_bounds(
    scene: DiscoveredPool,
    autojump_clock: MockClock,
    nursery: trio.Nursery,
    ttl_s: float,
    pause_s: float,
) -> None:
    scene.ttl_s = ttl_s
    await scene.begin(nursery)
    before = scene.asked
    await trio.sleep(10 * pause_s)
    assert scene.asked - before == 10


async def test_configured_backends_are_merged_with_discovered_ones(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    listed = [
        BackendSettings.model_validate({"name": name, "address": "10.1.1.1:80", "weight": 7})
        for name in ("own", "app-1")
    ]
    scene = DiscoveredPool(backends=tuple(listed))
    await scene.begin(nursery)
    assert scene.open == ["own", "app-1", "app-0"]
    assert scene.backend("app-1").weight == 7
    scene.services.pop()
    await trio.sleep(2 * service_discovery.LEAVING_S)
    assert scene.open == ["own", "app-1", "app-0"]


async def test_a_reload_keeps_backends_discovered_while_it_is_prepared(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    await scene.begin(nursery)
    known = scene.backend("app-0")
    prepared = scene.make(before=scene.pool, discover=PODS, connect_timeout_s=1.0)
    scene.services.append(pod(2))
    await trio.sleep(scene.ttl_s)
    scene.probe()
    prepared.replace(scene.pool)
    scene.pool = prepared
    scene.discoverer.follow([prepared])
    assert scene.open == ["app-0", "app-1", "app-2"]
    assert scene.backend("app-0") is known
    scene.services.pop()
    await trio.sleep(scene.ttl_s)
    assert scene.open == ["app-0", "app-1"]


@pytest.mark.parametrize("was_down", [False, True])
async def test_a_reload_that_changes_the_protocol_does_not_bring_back_a_vanished_backend(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery, was_down: bool
) -> None:
    await scene.begin(nursery)
    scene.services.pop()
    await trio.sleep(scene.ttl_s)
    scene.backend("app-1").set_healthy(not was_down)
    held = scene.held
    prepared = scene.make(before=scene.pool, discover=PODS, protocol="h2")
    prepared.replace(scene.pool)
    scene.pool = prepared
    assert (scene.open, scene.held) == (["app-0"], held)

    scene.services.append(pod(1))
    await trio.sleep(scene.ttl_s)
    scene.probe()
    assert scene.open == ["app-0", "app-1"]


async def test_a_reload_with_a_name_that_leads_nowhere_keeps_the_backends(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    await scene.begin(nursery)
    prepared = scene.make(before=scene.pool, discover=BackendSource("wrong.test", 80))
    scene.error = "there is no such name"
    await scene.discoverer.look_up_new([prepared])
    prepared.replace(scene.pool)
    assert [b.name for b in prepared.backends.values() if b.accepts_new] == ["app-0", "app-1"]


# Pins to backends that this node does not know


async def met(scene: DiscoveredPool, name: str, *, made_at: float | None = None) -> Backend | None:
    """What a pin to `name` leads to, once that is decided."""
    at = trio.current_time() if made_at is None else made_at
    found = scene.pool.find(BackendName(name), at)
    if isinstance(found, UnknownBackend):
        await found.decided.wait()
        found = scene.pool.find(BackendName(name), at)
    return found


async def test_a_pin_to_a_pod_that_only_other_nodes_know_finds_it(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    scene.ttl_s = 50
    await scene.begin(nursery)
    scene.hosts["app-7.app.test"] = "10.0.0.7"
    found = await met(scene, "app-7")
    assert found is scene.backend("app-7")
    assert str(found.address) == "app-7.app.test:80"
    assert (found.accepts_pinned, found.accepts_new) == (True, False)

    scene.services.append(pod(7))
    await trio.sleep(scene.ttl_s)
    assert scene.backend("app-7") is found
    assert found.presence is DnsPresence.PRESENT


def take_down(backend: Backend) -> float:
    """Have a backend fail its probes; return a time at which it still served."""
    backend.set_healthy(False)
    backend.state_since -= 100  # This clock does not jump with that of trio.
    return trio.current_time() - 200


async def test_a_pin_finds_a_pod_that_has_returned_to_dns_only_for_other_nodes(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    scene.ttl_s = 50
    await scene.begin(nursery)
    scene.services.pop()
    await trio.sleep(scene.ttl_s)
    gone = scene.backend("app-1")
    served_at = take_down(gone)
    assert scene.pool.find(gone.name, served_at) is gone, "an older pin needs no search"
    assert await met(scene, "app-1") is None, "there is no such host"

    await trio.sleep(1)
    scene.hosts["app-1.app.test"] = "10.0.0.1"
    assert await met(scene, "app-1") is scene.backend("app-1")
    assert (scene.open, scene.held) == (["app-0"], ["app-0", "app-1"])


async def test_a_pin_finds_the_new_address_of_a_pod_that_is_down_at_its_old_one(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    scene.ttl_s = 50
    await scene.begin(nursery)
    take_down(scene.backend("app-1"))
    scene.hosts["app-1.app.test"] = "10.0.0.1"
    assert await met(scene, "app-1") is None, "it is just down"
    assert scene.held == ["app-0"]

    await trio.sleep(1)
    scene.hosts["app-1.app.test"] = "10.9.9.9"
    found = await met(scene, "app-1")
    assert found is scene.backend("app-1")
    assert (getattr(found.address, "ip", ""), found.accepts_pinned) == ("10.9.9.9", True)


async def test_a_pin_finds_a_backend_from_another_node_again_after_it_was_down(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    async def find_listed(pool: PoolName, name: BackendName) -> Address:
        return Address("10.0.0.1", 80)

    scene.pool = scene.make()
    scene.pool.replace(None)
    scene.discoverer.peers.bind(SimpleNamespace(find=find_listed, has_member_behind=lambda: False))
    await nursery.start(scene.discoverer.run)
    await met(scene, "new")
    take_down(scene.backend("new"))
    assert await met(scene, "new") is scene.backend("new")
    assert (scene.open, scene.held, len(scene.pool.discovered)) == ([], ["new"], 1)


async def test_an_address_in_a_pin_is_enough_to_find_it(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    scene = DiscoveredPool(ADDRESSES)
    scene.services = [ServiceAddress("app.test", 80, "10.0.0.1")]
    await scene.begin(nursery)
    for name, ip in (("10.0.0.2", "10.0.0.2"), ("2001-db8--2", "2001:db8::2")):
        found = await met(scene, name)
        assert found is not None
        assert getattr(found.address, "ip", "") == ip
    assert await met(scene, "app-7") is None


async def test_a_pod_that_is_gone_for_all_loses_its_pins(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    await scene.begin(nursery)
    assert await met(scene, "app-7") is None, "there is no such host"
    scene.hosts["app-8.app.test"] = "10.0.0.8"
    made_at = trio.current_time()
    await trio.sleep(2 * service_discovery.DNS_LAG_S)
    assert scene.pool.find(BackendName("app-8"), made_at) is None, "all nodes had heard of it"


async def test_a_pod_that_is_gone_loses_the_pins_that_a_fast_clock_has_stamped(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    await scene.begin(nursery)
    assert await met(scene, "app-7", made_at=trio.current_time() + 3_600) is None


async def test_a_new_pod_keeps_the_pins_that_a_slow_clock_has_stamped(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    await scene.begin(nursery)
    scene.discoverer.peers.bind(SimpleNamespace(has_member_behind=lambda: True))
    scene.hosts["app-7.app.test"] = "10.0.0.7"
    assert await met(scene, "app-7", made_at=trio.current_time() - 3_600) is not None


async def test_a_pinned_backend_stays_unknown_while_name_servers_fail(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    await scene.begin(nursery)
    scene.error = "SERVFAIL"
    scene.hosts["app-7.app.test"] = "10.0.0.7"
    assert isinstance(await met(scene, "app-7"), UnknownBackend)
    scene.error = ""
    await trio.sleep(2)
    assert await met(scene, "app-7") is scene.backend("app-7")


# Names


@pytest.mark.parametrize(
    ("source", "service", "name"),
    [
        (PODS, pod(3), "app-3"),
        (PODS, ServiceAddress("n1.node.consul", 23_456, "10.0.0.1"), "n1.node.consul-23456"),
        (ADDRESSES, ServiceAddress("app.test", 80, "10.0.0.1"), "10.0.0.1"),
        (ADDRESSES, ServiceAddress("app.test", 80, "2001:db8::1"), "2001-db8--1"),
    ],
)
def test_a_backend_is_named_after_its_record(
    source: BackendSource, service: ServiceAddress, name: str
) -> None:
    assert backend_name(service, source, "app.test") == name


def test_a_long_name_is_cut_and_stays_unique() -> None:
    names = {
        backend_name(ServiceAddress(f"{'x' * 60}.{zone}.test", 80, "10.0.0.1"), PODS, "app.test")
        for zone in "ab"
    }
    assert {len(name) for name in names} == {63}
    assert len(names) == 2


@pytest.mark.parametrize(
    ("stated", "weights"),
    [
        ((65_535, 6_554, 1), [1_000, 100, 1]),
        ((3, 2, 1), [3, 2, 1]),
        ((2, 1, 0), [1_000, 500, 1]),  # RFC 2782: "a very small chance of being selected".
        ((0, 0), [1, 1]),
    ],
)
async def test_weights_are_those_of_the_records_in_the_range_of_the_configuration(
    scene: DiscoveredPool,
    autojump_clock: MockClock,
    nursery: trio.Nursery,
    stated: tuple[int, ...],
    weights: list[int],
) -> None:
    scene.services = [
        ServiceAddress(f"app-{n}.app.test", 80, f"10.0.0.{n}", weight)
        for n, weight in enumerate(stated)
    ]
    await scene.begin(nursery)
    assert [b.weight for b in scene.pool.backends.values()] == weights


async def test_srv_records_of_higher_numbers_are_backups(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    scene.services = [
        pod(0),
        ServiceAddress("app-1.app.test", 80, "10.0.0.1", priority=50),
        ServiceAddress("app-2.app.test", 80, "10.0.0.2", priority=10),
        ServiceAddress("app-0.app.test", 80, "10.0.0.9", priority=50),
    ]
    await scene.begin(nursery)
    assert scene.first == ["app-0"]
    assert str(scene.backend("app-0").address) == "app-0.app.test:80"
    scene.backend("app-0").set_healthy(False)
    assert scene.first == ["app-2"]
    scene.backend("app-2").set_healthy(False)
    assert scene.first == ["app-1"]
    scene.backend("app-0").set_healthy(True)
    assert scene.first == ["app-0"]
    assert scene.held == ["app-0", "app-1"]


@pytest.mark.parametrize("ip", ["127.0.0.1", "127.9.9.9", "0.0.0.0", "::1", "::", "::ffff:7f00:1"])
async def test_a_remote_pool_uses_no_loopback_address_from_an_answer_or_a_pin(
    nursery: trio.Nursery, autojump_clock: MockClock, ip: str
) -> None:
    scene = DiscoveredPool(ADDRESSES, kind=RemotePoolSettings)
    scene.services = [pod(0), pod(1, ip=ip)]
    await scene.begin(nursery)
    scene.services = [pod(1, ip=ip)]
    scene.pool.find(BackendName(ip.replace(":", "-")), trio.current_time())
    await trio.sleep(10)
    assert list(scene.pool.backends) == ["10.0.0.0"]
    assert "the node's loopback" in scene.discoverer.state_of(APP).fault


async def test_large_weights_are_scaled_to_those_that_a_backend_takes(
    scene: DiscoveredPool, autojump_clock, nursery
) -> None:
    scene.services = [
        ServiceAddress(f"app-{n}.app.test", 80, f"10.0.0.{n}", weight=16 * WEIGHT_MAX >> n)
        for n in range(2)
    ]
    await scene.begin(nursery)
    assert [scene.backend(f"app-{n}").weight for n in range(2)] == [WEIGHT_MAX, WEIGHT_MAX // 2]


# Limits


async def test_a_huge_dns_answer_fills_the_pool_only_up_to_the_limit(
    scene: DiscoveredPool, autojump_clock, nursery
) -> None:
    scene.services = [
        ServiceAddress(f"app-{n}.app.test", 1 + n, "10.0.0.1") for n in range(DISCOVERED_MAX + 3)
    ]
    await nursery.start(scene.discoverer.run)
    scene.discoverer.follow([scene.pool])
    await trio.sleep(1)
    assert (len(scene.pool.backends), scene.discoverer.ignored_counts()) == (
        DISCOVERED_MAX,
        {APP: 3},
    )


async def test_a_name_with_a_ttl_of_a_day_is_looked_up_again_soon(
    scene: DiscoveredPool, autojump_clock, nursery
) -> None:
    scene.ttl_s = 86_400
    await scene.begin(nursery)
    scene.services.append(pod(2))
    await trio.sleep(2 * service_discovery.TTL_S_MAX)
    assert "app-2" in scene.pool.backends


async def test_a_long_ttl_does_not_make_old_pins_wait_for_a_look_up(
    scene: DiscoveredPool, autojump_clock, nursery
) -> None:
    scene.ttl_s = 86_400
    await trio.sleep(2 * service_discovery.STALE_TTL_S_MAX)
    await scene.begin(nursery)
    scene.error = "SERVFAIL"
    assert await met(scene, "app-7", made_at=1.0) is None


async def test_a_silent_name_server_does_not_hold_up_the_start(autojump_clock) -> None:
    class Silent(DiscoveredPool):
        async def look_up(self, *question: Any) -> Any:
            await trio.sleep_forever()

    scene = Silent()
    with trio.fail_after(2 * service_discovery.FIRST_ANSWER_S_MAX):
        await scene.discoverer.look_up_new([scene.pool])
    assert not scene.pool.backends


async def test_backends_from_other_nodes_cannot_grow_a_pool_without_end(
    scene: DiscoveredPool, autojump_clock, nursery
) -> None:
    async def find_listed(pool: PoolName, name: BackendName) -> Address:
        return Address("10.0.0.1", 80)

    scene.pool = scene.make()
    scene.discoverer.peers.bind(SimpleNamespace(find=find_listed, has_member_behind=lambda: False))
    scene.pool.set_discovered([each.settings for each in ListedPods(DISCOVERED_MAX).listed])
    scene.pool.replace(None)
    await nursery.start(scene.discoverer.run)
    assert await met(scene, "new") is scene.backend("new")
    assert len(scene.pool.discovered) == DISCOVERED_MAX


SERVICE: Any = ServicePort("shop", "app", "80")


class ListedPods:
    """The pods of an API server that has listed them once, and answers no further question."""

    def __init__(self, count: int) -> None:
        self.listed = [Pod(f"app-{n}", "10.0.0.1", 1 + n) for n in range(count)]

    async def wait_for(self, sources: object) -> None:
        pass

    def follow(self, sources: object) -> None:
        pass

    def pods(self, source: ServicePort) -> list[Pod]:
        return self.listed

    def age_and_fault(self, source: ServicePort) -> tuple[float, str]:
        return 0.0, ""

    async def fetch(self, source: ServicePort) -> None:
        await trio.sleep_forever()


async def with_pods(count: int, nursery: trio.Nursery) -> DiscoveredPool:
    scene = DiscoveredPool(SERVICE)
    scene.discoverer.open_pod_source.bind(lambda: ListedPods(count))
    await scene.begin(nursery)
    return scene


async def test_pods_beyond_the_limit_are_left_out_and_counted(autojump_clock, nursery) -> None:
    scene = await with_pods(DISCOVERED_MAX + 3, nursery)
    assert (len(scene.pool.backends), scene.discoverer.ignored_counts()) == (
        DISCOVERED_MAX,
        {APP: 3},
    )


async def test_a_pinned_pod_stays_unknown_while_the_api_server_is_silent(
    autojump_clock, nursery
) -> None:
    scene = await with_pods(1, nursery)
    with trio.fail_after(2 * service_discovery.IDENTIFY_S_MAX):
        assert isinstance(await met(scene, "app-7"), UnknownBackend)


async def test_a_partial_reload_prepares_a_limited_number_of_pods(scene: DiscoveredPool) -> None:
    scene.discoverer.open_pod_source.bind(lambda: ListedPods(service_discovery.PREPARED_PODS_MAX))
    pools = [scene.make(discover=SERVICE) for _ in range(2)]
    await scene.discoverer.look_up_new(pools, {APP})
    assert [bool(pool.backends) for pool in pools] == [True, False]


@pytest.mark.plants_bug
async def test_a_bug_in_a_look_up_keeps_the_backends_and_discovery_goes_on(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    await scene.begin(nursery)
    del scene.services
    await trio.sleep(120)
    assert scene.open == ["app-0", "app-1"]
    scene.services = [pod(0), pod(1), pod(2)]
    await trio.sleep(60)
    assert scene.held == ["app-0", "app-1", "app-2"]


async def test_each_port_of_a_target_is_a_backend_and_keeps_its_sessions(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    backup = ServiceAddress("app-0.app.test", 79, "10.0.0.0", priority=5)
    scene.services = [backup, pod(0, port=81), pod(0)]
    await scene.begin(nursery)
    ports = {name: backend.address.port for name, backend in scene.pool.backends.items()}
    assert ports == {"app-0": 80, "app-0.app.test-81": 81, "app-0.app.test-79": 79}
    assert scene.first == ["app-0", "app-0.app.test-81"]

    second = scene.backend("app-0.app.test-81")
    scene.services.pop()
    await trio.sleep(10 * service_discovery.LEAVING_S)
    assert scene.backend("app-0").address.port == 81
    assert second.accepts_pinned
    scene.probe()
    assert scene.first == ["app-0"]
    scene.services.pop()
    await trio.sleep(3 * service_discovery.LEAVING_S)
    assert second.is_retired


async def test_a_port_keeps_its_old_name_through_a_restart_and_a_new_address(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    scene.services = [pod(0), pod(0, port=81)]
    await scene.begin(nursery)
    scene.services = [pod(0, port=81)]
    await trio.sleep(scene.ttl_s)
    scene.probe(healthy=False)
    scene.probe()
    assert scene.held == ["app-0", "app-0.app.test-81"]

    scene.services = [pod(0, port=81, ip="10.9.9.9")]
    await trio.sleep(scene.ttl_s)
    assert scene.backend("app-0.app.test-81").address == scene.backend("app-0").address


async def test_a_port_gets_new_sessions_after_it_takes_over_a_name_that_is_in_maintenance(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    scene.services = [pod(0), pod(0, port=81)]
    await scene.begin(nursery)
    scene.services = [pod(0, port=81)]
    await trio.sleep(scene.ttl_s)
    scene.backend("app-0").set_admin_state(BackendState.MAINTENANCE)
    assert scene.first == ["app-0.app.test-81"]


async def test_a_name_without_a_service_gives_only_the_first_port_of_a_target(
    autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    scene = DiscoveredPool(BackendSource("app.test"))
    scene.services = [pod(0), pod(0, port=9_090)]
    await scene.begin(nursery)
    assert scene.open == ["app-0"]


async def test_a_node_that_starts_later_finds_a_port_by_its_old_name(
    scene: DiscoveredPool, autojump_clock: MockClock, nursery: trio.Nursery
) -> None:
    scene.services = [pod(0, port=81), pod(1)]
    await scene.begin(nursery)
    long_ago = trio.current_time() - 3_600
    assert await met(scene, "app-0.app.test-80", made_at=long_ago) is None
    found = await met(scene, "app-0.app.test-81", made_at=long_ago)
    await trio.sleep(10 * service_discovery.LEAVING_S)
    assert found is scene.backend("app-0.app.test-81")
    assert scene.first == ["app-0", "app-1"]
