"""Commands with several keys at real nodes, one of which runs the previous release."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from threading import Barrier, Event

import pytest
from redis import Redis
from redis.exceptions import OutOfMemoryError, TryAgainError

from meshlb.redis.transactions.point_in_time import BATCH_KEYS_MAX
from tests.peers.conftest import StartMesh
from tests.peers.harness.history import RELEASES, compiled
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.ports import free_port


@pytest.fixture
def mixed(tmp_path: Path) -> Mesh:
    """Three voters; the last runs 0.10.0."""
    mesh = Mesh(tmp_path, Plan(tables=lambda _: "", redis_port=free_port(), secret=new_secret()))
    mesh.nodes[-1].cwd = compiled(RELEASES["0.10.0"])
    mesh.start_voting()
    return mesh


@contextmanager
def writing(mesh: Mesh, write: Callable[[Redis, int], object]) -> Iterator[None]:
    """Call `write` with a new number at each node, without a pause, during the block."""
    is_over, numbers = Event(), count(1)

    def repeat(redis: Redis) -> None:
        while not is_over.is_set():
            with suppress(TryAgainError):
                write(redis, next(numbers))

    with ThreadPoolExecutor(len(mesh.nodes)) as threads:
        writers = [threads.submit(repeat, mesh.redis(node)) for node in mesh.nodes]
        try:
            yield
        finally:
            is_over.set()
        for writer in writers:
            writer.result()


def test_mget_sees_whole_msets_of_all_nodes(mixed: Mesh) -> None:
    keys = [f"account:{number}" for number in range(8)]
    readers, seen = [mixed.redis(node) for node in mixed.nodes[:2]], set[str]()
    readers[0].mset(dict.fromkeys(keys, 0))
    with writing(mixed, lambda redis, number: redis.mset(dict.fromkeys(keys, number))):
        while len(seen) < 12:
            for reader in readers:
                values = set(reader.mget(keys))
                assert len(values) == 1
                seen |= values


def test_mget_and_del_get_their_turn_among_constant_writes(mixed: Mesh) -> None:
    keys, reader = [f"counter:{number}" for number in range(300)], mixed.redis(mixed.nodes[0])
    with writing(mixed, lambda redis, number: redis.incr(keys[number * 7 % len(keys)])):
        for _ in range(5):
            assert len(reader.mget(keys)) == len(keys)
            reader.mset(dict.fromkeys(keys[::100], 0))
            assert reader.delete(*keys) >= 3


def test_only_one_client_wins_a_del_and_the_previous_release_sees_the_result(mixed: Mesh) -> None:
    clients = [mixed.redis(node) for node in mixed.nodes[:2] * 2]
    old, barrier, keys = mixed.redis(mixed.nodes[-1]), Barrier(len(clients)), ["a", "b", "c"]

    def delete(redis: Redis) -> int:
        barrier.wait()
        return redis.delete(*keys)

    with ThreadPoolExecutor(len(clients)) as threads:
        for number in range(60):
            existing = keys[: 2 + number % 2]
            old.mset(dict.fromkeys(existing, number))
            assert sorted(threads.map(delete, clients)) == [0, 0, 0, len(existing)]
            assert old.exists(*keys) == 0


def test_a_pipelined_read_finds_what_was_written_before_an_earlier_one(mixed: Mesh) -> None:
    reader, seen = mixed.redis(mixed.nodes[0]), set[int]()
    keys = ["flag", "data", "more data"]
    reader.mset(dict.fromkeys(keys, 0))
    with writing(mixed, lambda redis, number: [redis.incr(key) for key in reversed(keys)]):
        while len(seen) < 60:
            with reader.pipeline(transaction=False) as pipeline:
                for key in keys:
                    pipeline.get(key)
                values = [*map(int, pipeline.execute())]
            assert values == sorted(values)
            seen.add(values[0])


def test_a_full_store_is_emptied_by_a_del_of_any_size(start_values: StartMesh) -> None:
    mesh = start_values(redis='max_total = "4MiB"')
    redis, other = (mesh.redis(node) for node in mesh.nodes[:2])
    large = {"large": "x" * 900_000, "largest": "x" * (2**20 - 16)}
    for key, value in large.items():
        redis.set(key, value)
    redis.sadd("set", *(f"{number:0200}" for number in range(1_000)))
    keys = [f"key:{number}" for number in range(BATCH_KEYS_MAX + 1)]
    redis.mset(dict.fromkeys(keys[::100], "value"))

    fillers = count()

    def fill() -> None:
        """Leave less room than the smallest write intent adds."""
        for size_bytes in [2**19] * 8 + [2**bits for bits in reversed(range(20))]:
            with suppress(OutOfMemoryError):
                redis.set(f"{next(fillers)}", "x" * size_bytes)
        with pytest.raises(OutOfMemoryError):
            redis.set("more", "x" * 16)

    fill()
    assert other.mget(keys).count("value") == len(keys[::100])
    assert redis.delete("key:0", "key:100") == 2
    fill()
    assert redis.delete(*large) == 2
    fill()
    assert redis.delete(*keys[:-1], "missing", "also missing") == len(keys[::100]) - 3
    fill()
    assert redis.delete("set", keys[-1], "missing") == 2
    assert other.exists(*keys[::100], *large, "set") == 0


def test_both_releases_edit_one_long_list_in_turns(mixed: Mesh) -> None:
    new, old = mixed.redis(mixed.nodes[0]), mixed.redis(mixed.nodes[-1])
    jobs = [f"job-{number:0100}" for number in range(2_000)]
    old.rpush("jobs", *jobs)
    for turn, index in enumerate([0, 300, -300, 1_000, -1, 150]):
        writer, reader = (old, new) if turn % 3 == 2 else (new, old)
        assert writer.lrem("jobs", 1 if index >= 0 else -1, jobs.pop(index)) == 1
        writer.linsert("jobs", "BEFORE", jobs[200], f"new-{turn}")
        jobs.insert(200, f"new-{turn}")
        assert reader.lrange("jobs", 0, -1) == jobs
