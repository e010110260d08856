"""Floods of made-up keys at members with real stores, on simulated streams, clocks and space."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from meshlb.cluster.pins.anti_entropy import COMPARE_EVERY_S
from meshlb.cluster.pins.interfaces import LocalTable
from meshlb.cluster.pins.table_transfer import CopySender
from meshlb.core.membership.events import ViewChanged
from meshlb.core.pins import quota
from meshlb.core.pins.pin import GRACE_S_MAX, Pin
from meshlb.errors import StoreError
from meshlb.model import SessionKey
from meshlb.store import LmdbPins
from tests.fakes.loop import ManualPins
from tests.fakes.members import World
from tests.fakes.pins import a_key, a_proposal, summed

BOUND = 80
IN_MEMORY = 30
NAMES = "abc"


class Cluster:
    """Three members. One without a bound treats pins as a node of 0.4.1 does."""

    def __init__(self, directory: Path) -> None:
        self.world = world = World(*NAMES)
        self.stores = {name: LmdbPins(directory / name) for name in NAMES}
        self.random = Random(1)
        world.wire.clear()
        for name, member in world.members.items():
            table = LocalTable(name, self.stores[name], member, member.counters)
            member.turns = ManualPins(table, ord(name), lambda: world.now)
            member.turns.on_event(ViewChanged(view_id=1, owners=tuple(world.members), quorate=True))
        for pair in ("ab", "ac", "bc"):
            world.link(*pair)

    def bound(self, names: str, records: int = BOUND) -> None:
        for name in names:
            vars(self.stores[name].environment)["available_bytes"] = lambda: (
                2 * quota.PIN_BYTES * records
            )
        self.run(1)

    def run(self, seconds: float) -> None:
        for _ in range(10):
            self.world.run(seconds / 10)
            for store in self.stores.values():
                store.update_quota(self.world.now, store.environment.available_bytes())
                store.sweep(self.world.now)

    def ask(self, at: str, key: SessionKey, *, is_issued: bool = False) -> str:
        proposal = a_proposal(key, f"s{self.random.randrange(50)}")
        pins: list[Pin] = []
        self.world[at].turns.claim_soon(replace(proposal, is_unproven=not is_issued), pins.append)
        for _ in range(10):
            self.world.settle()
        return pins[0].backend

    def begin(self, at: str, count: int, *, is_issued: bool = False) -> dict[SessionKey, str]:
        keys = [SessionKey(self.random.randbytes(16)) for _ in range(count)]
        return {key: self.ask(self.random.choice(at), key, is_issued=is_issued) for key in keys}

    def table(self, name: str) -> dict[SessionKey, str]:
        return checked_table(self.stores[name])


def checked_table(store: LmdbPins) -> dict[SessionKey, str]:
    records: list[tuple[SessionKey, Pin]] = []
    while page := store.scan(records[-1][0] if records else None, 7):
        records += page
    assert store.buckets.checksums() == summed(records).checksums()
    assert len(store) == sum(store.counts().values()) == len(records)
    return {key: pin.backend for key, pin in records}


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    monkeypatch.setattr(quota, "RECORDS_MIN", 2)
    monkeypatch.setattr(quota, "TRIAL_PINS_MAX", IN_MEMORY)
    monkeypatch.setattr(quota, "WAITING_PINS_MAX", IN_MEMORY)
    cluster = Cluster(tmp_path)
    yield cluster
    for store in cluster.stores.values():
        store.close()


@pytest.mark.parametrize("small", ["abc", "ab"])
def test_a_flood_displaces_no_user_and_ends_at_every_member(cluster: Cluster, small: str) -> None:
    cluster.bound(small)
    kept = cluster.begin(small, BOUND // 2)
    for _ in range(6):
        kept |= cluster.begin(small, 2, is_issued=True)
        for key, backend in cluster.begin("a", 2).items():
            assert cluster.ask("b", key) == backend
            kept[key] = backend
        cluster.begin(small, BOUND // 2)
        cluster.run(10)
        for name in small:
            assert cluster.stores[name].quota.records == len(kept)
            assert len(cluster.table(name)) == len(kept) + IN_MEMORY
    cluster.run(quota.TRIAL_S + GRACE_S_MAX + 1)
    assert [cluster.table(name) for name in NAMES] == [kept] * 3


def test_a_small_disk_moves_no_session_and_repair_does_not_refill_it(cluster: Cluster) -> None:
    cluster.bound("b")
    users = cluster.begin("ac", 3 * BOUND)
    small = cluster.stores["b"]
    cluster.run(3 * COMPARE_EVERY_S)
    assert (small.quota.records, small.dropped_pins) == (BOUND, 2 * BOUND - IN_MEMORY)
    assert {key: cluster.ask("b", key) for key in users} == users
    cluster.run(2 * quota.TRIAL_S)
    assert cluster.table("a") == cluster.table("c") == users
    cluster.bound("b", 10 * BOUND)
    cluster.run(3 * COMPARE_EVERY_S)
    assert (cluster.table("b"), small.quota.records) == (users, len(users))


def test_pins_in_memory_survive_a_stop_and_a_crash_leaves_the_sums_right(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.bound(NAMES)
    written = cluster.begin("a", BOUND // 2)
    in_memory = cluster.begin("a", 10)
    key, backend = in_memory.popitem()
    written |= cluster.begin("a", 1, is_issued=True) | {key: backend}
    cluster.ask("a", key)
    cluster.stores["a"].close()
    cluster.stores.pop("b").environment.close()
    with closing(LmdbPins(tmp_path / "a")) as stopped, closing(LmdbPins(tmp_path / "b")) as crashed:
        assert checked_table(stopped) == written | in_memory
        assert checked_table(crashed) == written


def test_a_copy_beyond_the_bound_is_refused(cluster: Cluster) -> None:
    cluster.bound("b")
    cluster.begin("a", BOUND + 1)
    run = CopySender(cluster.stores["a"], 1).next_part(stamp_ms=0, now=cluster.world.now)
    with pytest.raises(StoreError, match="room"):
        cluster.stores["b"].incoming().add(run, cluster.world.now)


def test_any_claim_of_a_trial_pin_gives_it_the_whole_ttl(cluster: Cluster) -> None:
    """The second request may open a WebSocket, at a worker that cannot read the pin."""
    cluster.bound(NAMES)
    cluster.begin("a", BOUND // 2)
    key, backend = cluster.begin("a", 1).popitem()
    cluster.ask("b", key, is_issued=True)
    cluster.run(2 * quota.TRIAL_S)
    assert cluster.table("c").get(key) == backend


def test_keys_that_are_sent_twice_stay_within_the_bound(cluster: Cluster) -> None:
    cluster.bound(NAMES)
    users = cluster.begin("a", 10)
    for _ in range(2 * BOUND):
        cluster.ask("a", *cluster.begin("a", 1))
    cluster.run(1)
    for name in NAMES:
        assert cluster.stores[name].quota.records == BOUND
        assert len(cluster.table(name)) == BOUND + IN_MEMORY
        assert users.items() <= cluster.table(name).items()


def test_a_version_pin_names_the_pool_of_a_session_in_memory(cluster: Cluster) -> None:
    cluster.bound(NAMES)
    *_, key = cluster.begin("a", BOUND + 1, is_issued=True)
    drawn = replace(a_proposal(a_key(), "@pool:other"), session_keys=(a_key(2), key))
    pins: list[Pin] = []
    cluster.world["b"].turns.claim_soon(drawn, pins.append)
    cluster.run(1)
    assert [pin.backend for pin in pins] == ["@pool:app"]
