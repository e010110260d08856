"""Which pods are the backends of a pool, by the conditions in EndpointSlices."""

import time
from collections.abc import Callable
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshlb.config.values.kinds import ServicePort
from meshlb.kubernetes.api import ApiError
from meshlb.kubernetes.kinds import SERVICES, SLICES, Name
from meshlb.kubernetes.mirror import Mirror
from meshlb.kubernetes.pods import ServicePods
from meshlb.model import BackendName
from meshlb.upstream.discovery.unknown_backends import UnknownBackend
from tests.unit.upstream.discovery.resolvers import APP, DiscoveredPool

READY = {"ready": True, "serving": True}
ENDING = {"ready": False, "serving": True, "terminating": True}
NOT_READY = {"ready": False, "serving": False}
PORTS = [
    {"name": "dns", "port": 80, "protocol": "UDP"},
    {"name": "http", "port": 80, "protocol": "TCP", "targetPort": 3000},
]


def slice_of(pods: dict[str, dict[str, bool]], family: str = "IPv4") -> dict[str, Any]:
    prefix = "10.0.0." if family == "IPv4" else "fd00::"
    return {
        "metadata": {"labels": {"kubernetes.io/service-name": "app"}},
        "addressType": family,
        "ports": [{"name": "http", "port": 8080}, {"name": "dns", "port": 53}],
        "endpoints": [
            {
                "addresses": [f"{prefix}{ord(name)}"],
                "targetRef": {"name": name},
                "conditions": state,
            }
            for name, state in pods.items()
        ],
    }


class WatchedPods(DiscoveredPool):
    """A pool of pods; the test plays the watch, and the API server's answer to a list."""

    url = "https://api.test"

    def __init__(self, port: str = "80") -> None:
        super().__init__(ServicePort("shop", "app", port))
        self.mirror = Mirror(self, None)
        self.pods = ServicePods(self.mirror)
        self.discoverer.open_pod_source.bind(lambda: self.pods)
        self.newest: dict[str, dict[str, bool]] | None = {}

    async def list(self, path: str, query: object, keep: Callable[[Any], Any]) -> Any:
        await trio.lowlevel.checkpoint()
        if self.newest is None:
            raise ApiError("away")
        return [keep(slice_of(self.newest))], "1"

    async def start(self, nursery: trio.Nursery) -> None:
        await nursery.start(self.discoverer.run)
        self.discoverer.follow([self.pool])
        service = {Name("shop", "app"): SERVICES.trim({"spec": {"ports": PORTS}})}
        self.mirror._apply_list(self.mirror.collection_for(SERVICES, "shop"), service, time.time())

    async def hear(self, *slices: dict[str, Any]) -> None:
        listed = {Name("shop", f"app-{n}"): SLICES.trim(each) for n, each in enumerate(slices)}
        self.mirror._apply_list(self.mirror.collection_for(SLICES, "shop"), listed, time.time())
        self.discoverer.update_pods(await self.pods.changed())


@pytest.fixture
async def watched(nursery: trio.Nursery) -> WatchedPods:
    made = WatchedPods()
    await made.start(nursery)
    return made


async def test_a_terminating_pod_keeps_its_sessions_for_as_long_as_it_serves(
    watched: WatchedPods, autojump_clock: MockClock
) -> None:
    await watched.hear(slice_of({"a": ENDING, "b": READY, "c": NOT_READY, "d": {}}))
    await trio.sleep(24 * 3_600)
    assert (watched.open, watched.held) == (["b", "d"], ["a", "b", "d"])
    assert str(watched.backend("a").address) == "10.0.0.97:8080"
    await watched.hear(slice_of({"a": {**ENDING, "serving": False}, "b": READY}))
    assert watched.held == ["b"]


async def test_terminating_pods_get_new_sessions_only_while_there_are_no_others(
    watched: WatchedPods,
) -> None:
    await watched.hear(slice_of({"a": ENDING, "b": NOT_READY}))
    assert watched.open == ["a"]
    await watched.hear(slice_of({"a": ENDING, "b": READY}))
    assert (watched.open, watched.held) == (["b"], ["a", "b"])


async def test_a_pod_in_several_slices_is_one_backend(watched: WatchedPods) -> None:
    six = slice_of({"a": READY}, "IPv6")
    await watched.hear(six, slice_of({"a": READY}), slice_of({"a": READY, "b": READY}))
    assert [str(each.address) for each in watched.pool.backends.values()] == [
        *("10.0.0.97:8080", "10.0.0.98:8080")
    ]
    await watched.hear(six)
    assert str(watched.backend("a").address) == "[fd00::97]:8080"


async def test_a_port_is_also_found_by_its_target_port(nursery: trio.Nursery) -> None:
    watched = WatchedPods("3000")
    await watched.start(nursery)
    await watched.hear(slice_of({"a": READY}))
    assert watched.held == ["a"]


async def test_a_wrong_port_is_explained(nursery: trio.Nursery) -> None:
    watched = WatchedPods("8080")
    await watched.start(nursery)
    await watched.hear(slice_of({"a": READY}))
    fault = watched.discoverer.state_of(APP).fault
    assert (watched.held, fault) == (
        [],
        "the Service shop/app has no port 8080; it has: http 80, dns 80",
    )


@pytest.mark.parametrize(
    ("newest", "outcome"),
    [({"a": READY, "n": READY}, "n"), ({"a": READY}, None), (None, "unknown")],
)
async def test_a_pin_to_a_pod_that_the_watch_has_not_brought_moves_only_if_the_pod_is_gone(
    watched: WatchedPods, autojump_clock: MockClock, newest: Any, outcome: str | None
) -> None:
    await watched.hear(slice_of({"a": READY}))
    watched.newest, made_at = newest, trio.current_time()
    unknown = watched.pool.find(BackendName("n"), made_at)
    await trio.sleep(0.5)
    if outcome == "n":
        assert not unknown.decided.is_set()
        await watched.hear(slice_of(newest))
    await unknown.decided.wait()
    found = watched.pool.find(BackendName("n"), made_at)
    assert ("unknown" if isinstance(found, UnknownBackend) else found and found.name) == outcome


def test_endpoints_keep_the_form_in_which_earlier_releases_have_saved_them() -> None:
    saved = {"name": "a", "ip": "10.0.0.97", "serves": True, "is_ending": True}
    assert SLICES.trim(slice_of({"a": ENDING}))["endpoints"] == [saved]


async def test_a_pod_with_only_ipv6_serves_next_to_those_with_both(watched: WatchedPods) -> None:
    six = slice_of({"a": READY, "b": READY, "c": READY}, "IPv6")
    await watched.hear(six, slice_of({"a": READY, "c": NOT_READY}))
    addresses = [str(each.address) for each in watched.pool.backends.values()]
    assert addresses == ["10.0.0.97:8080", "[fd00::98]:8080"]


@pytest.mark.parametrize(
    ("name", "target", "in_slice", "found"),
    [
        ("http", 3000, {"": 1}, [3000]),
        ("http", 3000, {}, [3000]),
        ("http", 3000, {"http": None}, [3000]),
        ("http", "web", {"metrics": 1}, []),
        ("", 3000, {"web": 1}, [1]),
        ("", 3000, {"metrics": 1, "web": 3000}, [3000]),
    ],
)
async def test_a_slice_written_by_hand_may_name_its_port_otherwise(
    watched: WatchedPods, name: str, target: object, in_slice: dict[str, Any], found: list[int]
) -> None:
    kept = SERVICES.trim({"spec": {"ports": [{"name": name, "port": 80, "targetPort": target}]}})
    watch = watched.mirror.collection_for(SERVICES, "shop")
    watched.mirror._apply_list(watch, {Name("shop", "app"): kept}, time.time())
    ports = [{"name": key, "port": number} for key, number in in_slice.items()]
    await watched.hear({**slice_of({"a": READY}), "ports": ports})
    assert [each.address.port for each in watched.pool.backends.values()] == found
