"""Where backends lead while the resolver answers, fails, is silent, or knows their name no more."""

import socket
import time
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from meshlb.config.schema import BackendSettings, PoolSettings
from meshlb.config.schema.pool import RemotePoolSettings
from meshlb.model import PoolName
from meshlb.upstream.backend import Backend, Endpoint, set_addresses
from meshlb.upstream.discovery import host_names as resolving
from meshlb.upstream.discovery.host_names import BackendResolver
from tests.unit.upstream.discovery.resolvers import FakeResolver

AWAY = socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
GONE = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
A, B, C = "192.0.2.1", "192.0.2.2", "192.0.2.3"


class NamedBackend:
    """One backend whose name is looked up."""

    def __init__(self, kind: type[PoolSettings] = PoolSettings) -> None:
        place = {"name": "s1", "address": "app.example:80"}
        self.backend = Backend(BackendSettings.model_validate(place))
        self.changes = 0
        self.resolver = BackendResolver(self.changed)
        pool = SimpleNamespace(name="app", backends={"s1": self.backend}, settings=kind())
        self.pools: Any = [pool]

    def changed(self) -> None:
        self.changes += 1

    async def begin(self, nursery: trio.Nursery) -> None:
        await nursery.start(self.resolver.run)
        await self.resolver.look_up_new(self.pools)
        self.resolver.follow(self.pools)

    @property
    def places(self) -> list[str]:
        return [endpoint.ip for endpoint in self.backend.endpoints]

    def probe(self) -> None:
        for endpoint in self.backend.endpoints:
            endpoint.reason = ""
            endpoint.set_healthy(True)


@pytest.fixture
async def scene() -> NamedBackend:
    return NamedBackend()


async def some_looks(count: int = 1) -> None:
    await trio.sleep(count * resolving.LOOK_UP_EVERY_S * 1.3)


async def test_a_backend_follows_dns_changes_and_ignores_the_order_of_records(
    scene: NamedBackend, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    names = FakeResolver(C, A, B)
    await scene.begin(nursery)
    assert scene.places == [A, B, C]
    scene.probe()
    before: list[Endpoint] = list(scene.backend.endpoints)
    await some_looks(5)
    assert scene.backend.endpoints == before
    assert scene.changes == 1
    names.places = [B]
    await some_looks()
    assert scene.backend.endpoints == [before[1]], "what stays is the same, with its connections"
    assert not before[0].accepts_pinned, "nothing begins where the name leads no longer"
    assert scene.backend.healthy


@pytest.mark.parametrize("error", [AWAY, RuntimeError("can't start new thread"), None])
async def test_a_backend_keeps_its_addresses_while_lookups_fail(
    scene: NamedBackend, nursery: trio.Nursery, autojump_clock: MockClock, error: Exception | None
) -> None:
    names = FakeResolver(A)
    await scene.begin(nursery)
    scene.probe()
    names.error, names.takes_s = error, 0.0 if error else 3600.0
    await some_looks(20)
    assert scene.places == [A]
    assert scene.backend.healthy


async def test_a_missing_name_takes_the_backend_down_only_if_it_stays_missing(
    scene: NamedBackend, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    names = FakeResolver(A)
    await scene.begin(nursery)
    scene.probe()
    names.error = GONE
    await some_looks()
    names.error = None
    await some_looks()
    assert scene.places == [A]
    assert scene.backend.healthy
    names.error = GONE
    await some_looks(5)
    assert scene.places == []
    assert not scene.backend.healthy
    assert "app.example does not resolve: name or service not known" in scene.backend.reason


@pytest.mark.parametrize(
    ("error", "reason"), [(AWAY, "temporary failure in name resolution"), (None, "do not answer")]
)
async def test_a_backend_whose_name_was_never_known_says_why(
    scene: NamedBackend,
    nursery: trio.Nursery,
    autojump_clock: MockClock,
    error: Exception | None,
    reason: str,
) -> None:
    names = FakeResolver(A)
    names.error, names.takes_s = error, 0.0 if error else 20.0
    await scene.begin(nursery)
    assert not scene.backend.healthy
    assert reason in scene.backend.reason
    names.error = None
    await trio.sleep(30)  # The late answer counts too.
    assert scene.places == [A]


async def test_addresses_that_a_name_server_gives_by_turns_are_all_kept(
    scene: NamedBackend, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    names = FakeResolver(A, B, C)
    names.answer_size = 1
    await scene.begin(nursery)
    await some_looks(8)
    for _ in range(5):
        await some_looks()
        assert scene.places == [A, B, C]


@pytest.mark.parametrize("error", [None, AWAY])
async def test_a_backend_that_a_reload_recreates_keeps_its_addresses_and_their_ages(
    scene: NamedBackend, nursery: trio.Nursery, autojump_clock: MockClock, error: Exception | None
) -> None:
    names = FakeResolver(A)
    await scene.begin(nursery)
    names.places = [A, B]
    await some_looks()
    ages = {endpoint.ip: endpoint.since_ms for endpoint in scene.backend.endpoints}
    assert ages[A] < ages[B]

    names.error = error
    reloaded = NamedBackend()
    await scene.resolver.look_up_new(reloaded.pools)
    assert {endpoint.ip: endpoint.since_ms for endpoint in reloaded.backend.endpoints} == ages


@pytest.mark.parametrize("event", ["upgrade", "reload", "outage"])
async def test_addresses_that_are_given_by_turns_outlast_a_gap_in_the_lookups(
    scene: NamedBackend, nursery: trio.Nursery, autojump_clock: MockClock, event: str
) -> None:
    names = FakeResolver(A, B, C)
    names.answer_size = 1
    await scene.begin(nursery)
    await some_looks(8)
    after = NamedBackend()
    if event == "upgrade":
        set_addresses(after.backend, [(ip, 0) for ip in scene.places])
        scene.resolver.follow([])
        await nursery.start(after.resolver.run)
        after.resolver.follow(after.pools)
    elif event == "reload":
        await scene.resolver.look_up_new(after.pools)
        scene.resolver.follow(after.pools)
    else:
        after = scene
        names.error = AWAY
        await trio.sleep(100)
        names.error = None
    for _ in range(200):
        await trio.sleep(1)
        assert after.places == [A, B, C]


async def test_a_name_that_loses_an_address_during_a_reload_is_followed_at_once(
    scene: NamedBackend, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    names = FakeResolver(A, B)
    await scene.begin(nursery)
    await some_looks()
    names.places = [B]
    reloaded = NamedBackend()
    await scene.resolver.look_up_new(reloaded.pools)
    assert reloaded.places == [B]


async def test_saved_ages_outlast_failing_dns_and_only_date_the_addresses_of_an_answer(
    scene: NamedBackend, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    saved = [["app", "s1", {A: 5, C: 0}]]
    scene.resolver.ages.inherit(saved)
    names = FakeResolver(A, B)
    names.error = GONE
    await scene.begin(nursery)
    await some_looks(5)
    assert scene.places == []
    assert scene.resolver.ages.pack() == saved

    names.error = None
    await some_looks()
    assert scene.places == [A, B]
    old, new = scene.backend.endpoints
    assert old.since_ms == 5 < new.since_ms


async def test_an_age_that_was_saved_in_the_future_begins_now(
    scene: NamedBackend, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    scene.resolver.ages.inherit([["app", "s1", {A: 2**60}]])
    FakeResolver(A)
    await scene.begin(nursery)
    assert scene.backend.endpoints[0].since_ms <= time.time() * 1_000


def test_ages_are_kept_for_the_backends_that_were_resolved_last() -> None:
    ages = resolving.AddressAges()
    backend = NamedBackend().backend
    for number in range(resolving.AGED_BACKENDS_MAX + 1):
        ages.record(PoolName("app"), backend)
        ages.record(PoolName(str(number)), backend)
    assert len(ages.pack()) == resolving.AGED_BACKENDS_MAX
    assert ["app", "s1", {}] in ages.pack()


async def test_a_name_that_is_switched_back_and_forth_is_followed_at_once_each_time(
    scene: NamedBackend, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    names = FakeResolver(A)
    await scene.begin(nursery)
    for ip in (B, A, B, A, B):
        await trio.sleep(300)
        names.places = [ip]
        await some_looks()
        assert scene.places == [ip]


async def test_missing_addresses_are_kept_only_while_the_answers_go_on_varying(
    scene: NamedBackend,
    nursery: trio.Nursery,
    autojump_clock: MockClock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(resolving, "FORGET_REAPPEARANCES_AFTER_S", 60.0)
    names = FakeResolver(A, B, C)
    names.answer_size = 1
    await scene.begin(nursery)
    await some_looks(8)
    changes = scene.changes
    await trio.sleep(200)
    assert scene.changes == changes

    names.places = [A]
    await trio.sleep(100)
    names.places = [B]
    await some_looks()
    assert scene.places == [B]


async def test_the_number_of_endpoints_per_name_is_bounded(
    scene: NamedBackend, nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    FakeResolver(*(f"192.0.{n // 250}.{n % 250}" for n in range(resolving.ENDPOINTS_MAX + 20)))
    await scene.begin(nursery)
    assert len(scene.places) == resolving.ENDPOINTS_MAX
    await some_looks()
    assert scene.resolver.ignored_counts() == {("app", "s1"): 20}


async def test_a_name_of_a_remote_pool_never_leads_to_the_loopback(
    nursery: trio.Nursery, autojump_clock: MockClock
) -> None:
    names, scene = FakeResolver("127.0.0.1"), NamedBackend(RemotePoolSettings)
    await scene.begin(nursery)
    assert scene.places == []
    assert "the node's loopback" in scene.backend.reason
    names.places = ["::1", A, "0.0.0.0"]
    await trio.sleep(10)
    assert scene.places == [A]


async def test_of_too_many_addresses_the_first_ones_are_used(
    scene: NamedBackend, nursery, autojump_clock
) -> None:
    names = FakeResolver(
        *(f"10.0.{100 + n // 100}.{100 + n % 100}" for n in range(resolving.ENDPOINTS_MAX + 9))
    )
    await scene.begin(nursery)
    assert names.places[4] in scene.places


async def test_addresses_that_are_given_by_turns_are_bounded_too(
    scene: NamedBackend, nursery, autojump_clock
) -> None:
    names = FakeResolver(A, B, C)
    names.answer_size = 1
    await scene.begin(nursery)
    await some_looks(8)
    FakeResolver(*(f"10.0.{n // 250}.{n % 250}" for n in range(resolving.ENDPOINTS_MAX)))
    await some_looks()
    assert len(scene.places) == resolving.ENDPOINTS_MAX


async def test_a_name_with_the_most_addresses_loses_only_the_one_that_was_replaced(
    scene: NamedBackend, nursery, autojump_clock
) -> None:
    names = FakeResolver(*(f"10.0.{n // 250}.{n % 250}" for n in range(resolving.ENDPOINTS_MAX)))
    await scene.begin(nursery)
    await some_looks()
    *staying, replaced = scene.backend.endpoints
    names.places[names.places.index(replaced.ip)] = A
    await some_looks()
    assert [each.ip for each in staying if each not in scene.backend.endpoints] == []
    assert {*scene.places} == {*names.places}
