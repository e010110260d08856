"""What Redis clients store at one node, while nodes die, are cut off and come back."""

import shutil
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Thread

import pytest
from redis import Redis, RedisError
from redis.exceptions import BusyLoadingError, OutOfMemoryError

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.disk import HangingDisk, SmallDisk
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.ports import free_port
from tests.peers.harness.writers import Writers


@pytest.fixture
def mesh(start_values: StartMesh) -> Mesh:
    """Three nodes, all of which have a vote."""
    return start_values()


def writers_at(mesh: Mesh) -> Writers:
    """Each goes to the next node when its own does not answer."""
    return Writers(lambda attempt: mesh.redis(mesh.nodes[attempt % len(mesh.nodes)]))


def test_what_is_written_at_one_node_is_read_at_every_other(mesh: Mesh) -> None:
    clients = [mesh.redis(node) for node in mesh.nodes]
    for number in range(60):
        writer, *readers = clients[number % 3 :] + clients[: number % 3]
        writer.set("basket", number, ex=60)
        assert [reader.get("basket") for reader in readers] == [str(number)] * 2
        assert writer.incr("visits") == number + 1
    assert clients[0].delete("basket") == 1
    assert clients[1].get("basket") is None


def test_no_confirmed_write_is_lost_with_a_node_that_is_killed(mesh: Mesh) -> None:
    writers = writers_at(mesh)
    with writers.at_work():
        for node in mesh.nodes:
            writers.wait_for_more()
            node.kill()
            writers.wait_for_more()
            mesh.start_again([node])
            mesh.wait_for_votes()
    for node in mesh.nodes:
        assert writers.lost(mesh.redis(node)) == []


def test_no_confirmed_write_is_lost_when_all_machines_lose_power(tmp_path: Path) -> None:
    plan = Plan(tables=lambda _: "", redis_port=free_port(), secret=new_secret())
    mesh = Mesh(tmp_path, plan)
    disks = [SmallDisk(node.folder / "state", size="64m", kind="ext4") for node in mesh.nodes]
    for node, disk in zip(mesh.nodes, disks, strict=True):
        disk.use(node)
    mesh.start_voting()
    writers = writers_at(mesh)
    for _ in range(2):
        with writers.at_work():
            writers.wait_for_more(300)
            for node in mesh.nodes:
                node.kill()
            for disk in disks:
                disk.lose_power()
        mesh.start_voting()
        assert len(writers.confirmed) > 100
        assert writers.lost(mesh.redis(mesh.nodes[1])) == []


def test_a_node_whose_disk_hangs_serves_its_clients_by_those_of_the_others(tmp_path: Path) -> None:
    plan = Plan(tables=lambda _: "", redis_port=free_port(), secret=new_secret())
    mesh = Mesh(tmp_path, plan)
    disk = HangingDisk(tmp_path)
    disk.use(mesh.nodes[0])
    mesh.start_voting()
    clients = [mesh.redis(node) for node in mesh.nodes]
    clients[0].set("there", "1")
    with disk:
        for number in range(8):
            for redis in clients:
                assert redis.set(f"session:{number}", number)
                assert redis.incr("visits")
            assert [redis.get(f"session:{number}") for redis in clients] == [str(number)] * 3
            assert clients[number % 3].delete(f"session:{number}") == 1
        mesh.wait_ready()
        assert mesh.nodes[0].status()["values"]["written"]
    mesh.nodes[1].kill()
    assert clients[0].get("visits") == "24"


def test_a_write_that_its_client_has_given_up_does_not_undo_a_newer_one(mesh: Mesh) -> None:
    paused, other = mesh.nodes[0], mesh.redis(mesh.nodes[1])
    asked: list[Callable[[Redis], object]] = [
        lambda redis: redis.set("basket", "old"),
        lambda redis: redis.eval("return redis.call('SET', KEYS[1], 'old')", 1, "basket"),
        lambda redis: redis.mset({"basket": "old", "till": "old"}),
        lambda redis: (
            redis.pipeline(transaction=False)
            .set("till", "old")
            .set("basket", "old")
            .set("bag", "old")
            .execute()
        ),
    ]
    for ask in asked:
        hasty = mesh.redis(paused, answer_s_max=1.0)
        assert hasty.ping()
        paused.signal(signal.SIGSTOP)
        with pytest.raises(RedisError):
            ask(hasty)
        hasty.close()
        other.set("basket", "new")
        paused.signal(signal.SIGCONT)
        late = mesh.redis(paused)  # What it had been sent before comes first.
        for _ in range(20):
            assert late.incr("visits")
        assert [late.get("basket"), other.get("basket")] == ["new", "new"]


def test_who_sees_a_write_of_a_pipeline_finds_those_before_it(mesh: Mesh) -> None:
    writer, *readers = (mesh.redis(node) for node in mesh.nodes)
    keys = [f"part:{number}" for number in range(20)]
    rounds = 40

    def write() -> None:
        for number in range(1, rounds + 1):
            pipeline = writer.pipeline(transaction=False)
            for key in keys:
                pipeline.set(key, number)
            assert pipeline.execute() == [True] * len(keys)

    with ThreadPoolExecutor() as pool:
        written = pool.submit(write)
        seen = [0]
        while seen[-1] < rounds and (not written.done() or written.exception() is None):
            for reader in readers:
                seen = [int(reader.get(key) or 0) for key in reversed(keys)]
                assert seen == sorted(seen)
        written.result()


def test_a_node_that_is_back_lists_no_keys_before_it_has_them_all(mesh: Mesh) -> None:
    redis, late = mesh.redis(mesh.nodes[0]), mesh.nodes[2]
    redis.mset({f"session:{number}": f"{number}" * 50 for number in range(500)})
    for keys in (501, 502):
        mesh.wait_for_votes()
        late.kill()
        redis.set(f"new:{keys}", "ann")
        if keys > 501:
            shutil.rmtree(late.folder / "state")
        mesh.start_again([late])
        listed: list[object] = []

        def lists(listed: list[object] = listed) -> bool:
            try:
                listed.append(mesh.redis(late).dbsize())
            except BusyLoadingError:
                return False
            return True

        wait_until(lists, "it lists keys")
        assert listed == [keys]


def test_a_minority_of_a_strict_cluster_refuses_writes_and_says_why(
    start_values: StartMesh,
) -> None:
    mesh = start_values(mode="strict")
    redis = mesh.redis(mesh.nodes[0])
    redis.set("basket", "tea")
    for node in mesh.nodes[1:]:
        node.kill()
    with pytest.raises(RedisError, match="NOREPLICAS"):
        redis.set("basket", "bread")
    mesh.start_again(mesh.nodes[1:])
    mesh.wait_for_votes()
    assert redis.set("basket", "honey")
    assert mesh.redis(mesh.nodes[1]).get("basket") == "honey"


def test_who_is_there_goes_on_once_an_operator_has_given_up_the_lost_majority(
    start_values: StartMesh,
) -> None:
    mesh = start_values(mode="strict")
    left, *lost = mesh.nodes
    mesh.redis(left).set("basket", "tea")
    for node in lost:
        node.kill()
    wait_until(lambda: list(left.members().values()).count("dead") == 2, "two are given up")
    refused = meshlb(left, "forget")
    assert (refused.returncode, refused.stdout) == (1, "")
    assert "Nothing was forgotten; use --yes" in refused.stderr
    assert meshlb(left, "forget", "--yes").returncode == 0
    wait_until(lambda: left.status()["quorate"], "it is the majority")
    assert mesh.redis(left).set("basket", "bread")
    mesh.start_again(lost)
    mesh.wait_for_votes()
    assert mesh.redis(lost[0]).get("basket") == "bread"
    assert "an operator has forgotten this node" in lost[0].output()


def test_a_full_store_refuses_what_needs_more_room_and_keeps_the_rest(
    start_values: StartMesh,
) -> None:
    mesh = start_values(redis='max_total = "1MiB"\nmax_value = "64KiB"')
    here, elsewhere = mesh.redis(mesh.nodes[0]), mesh.redis(mesh.nodes[1])
    keys = [f"session:{number}" for number in range(17)]
    for key in keys:
        here.set(key, "x" * 60_000)
    with pytest.raises(OutOfMemoryError, match="command not allowed when used memory"):
        here.set("session:new", "x" * 60_000)
    assert [len(elsewhere.get(key) or "") for key in keys] == [60_000] * 17
    here.set(keys[0], "small")
    here.set("session:new", "x" * 50_000)
    assert len(elsewhere.get("session:new") or "") == 50_000


def test_workers_at_all_nodes_share_the_jobs_of_one_queue(mesh: Mesh) -> None:
    clients = [mesh.redis(node) for node in mesh.nodes]
    done: list[str] = []

    def work(client: Redis) -> None:
        while (job := client.blpop(["jobs"], timeout=60)[1]) != "end":
            done.append(job)

    workers = [Thread(target=work, args=(client,)) for client in clients]
    for worker in workers:
        worker.start()
    boss = mesh.redis(mesh.nodes[0])
    for number in range(100):
        boss.rpush("jobs", number)
    boss.rpush("jobs", *["end"] * len(workers))
    for worker in workers:
        worker.join()
    assert sorted(done, key=int) == [str(number) for number in range(100)]


def test_who_waits_gets_an_item_that_lives_for_a_moment_only(mesh: Mesh) -> None:
    here, there = mesh.redis(mesh.nodes[0]), mesh.redis(mesh.nodes[1])
    waits: dict[str, Callable[[Redis], object]] = {
        "BLPOP": lambda redis: redis.blpop(["signal"]),
        "BLMOVE": lambda redis: redis.blmove("signal", "heard", 0),
        "BLMPOP": lambda redis: redis.blmpop(0, 2, "none", "signal", direction="LEFT"),
        "BZPOPMIN": lambda redis: redis.bzpopmin(["signal"]),
        "XREAD": lambda redis: redis.xread({"signal": "0"}, block=0),
    }
    with ThreadPoolExecutor() as pool:
        for name, wait in waits.items():
            waiting = pool.submit(wait, mesh.redis(mesh.nodes[0]))
            wait_until(lambda: here.info("clients")["blocked_clients"] == 1, f"{name} waits")
            release = there.pipeline()
            if name == "BZPOPMIN":
                release.zadd("signal", {"1": 1})
            elif name == "XREAD":
                release.xadd("signal", {"1": "1"})
            else:
                release.rpush("signal", "1")
            release.pexpire("signal", 1).execute()
            assert waiting.result(), name
            wait_until(lambda: not there.exists("signal"), "it has expired")
