"""Thousands of jobs that fall due together, at three nodes."""

from concurrent.futures import ThreadPoolExecutor

from redis import Redis

from tests.fakes.job_queues import MOVE_DUE_JOBS, TAKE_DUE_JOBS, jobs
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until

BACKLOG = 6_000
NOW = 10


def schedule(client: Redis, due: list[str]) -> None:
    for start in range(0, len(due), 2_000):
        client.zadd("later", dict.fromkeys(due[start : start + 2_000], NOW))


def test_a_backlog_is_moved_once_while_all_nodes_poll_and_more_jobs_arrive(
    start_values: StartMesh,
) -> None:
    mesh = start_values()
    producer, due = mesh.redis(mesh.nodes[0], answer_s_max=120), jobs(BACKLOG)
    schedule(producer, due)

    added = 0
    with ThreadPoolExecutor() as threads:
        workers = [mesh.redis(node, answer_s_max=120) for node in mesh.nodes]
        polls = [
            threads.submit(worker.eval, MOVE_DUE_JOBS, 3, "later", "queue", "notify", NOW, -1)
            for worker in workers
        ]
        while not all(poll.done() for poll in polls):
            added += producer.zadd("later", {f"tomorrow {added}": NOW + 1})

    assert sorted(len(poll.result()) for poll in polls) == [0, 0, BACKLOG]
    assert workers[1].lrange("queue", 0, -1) == due
    assert workers[2].llen("notify") == BACKLOG
    assert workers[2].zcard("later") == added


def test_a_backlog_is_taken_from_one_key_while_more_jobs_arrive(start_values: StartMesh) -> None:
    mesh = start_values()
    producer, due = mesh.redis(mesh.nodes[0], answer_s_max=120), jobs(BACKLOG)
    schedule(producer, due)
    worker = mesh.redis(mesh.nodes[1], answer_s_max=60)

    further_jobs = iter(jobs(20_000))
    added = 0
    with ThreadPoolExecutor() as threads:
        poll = threads.submit(worker.eval, TAKE_DUE_JOBS, 1, "later", NOW)
        while not poll.done():
            added += producer.zadd("later", {next(further_jobs): NOW + 1})

    assert poll.result() == due
    assert worker.zcard("later") == added


def test_a_backlog_frees_its_room_although_the_client_has_left(start_values: StartMesh) -> None:
    mesh = start_values()
    client, due = mesh.redis(mesh.nodes[0]), jobs(BACKLOG)
    schedule(client, due)
    assert client.eval(TAKE_DUE_JOBS, 1, "later", NOW) == due
    client.close()
    wait_until(lambda: mesh.nodes[1].metric("meshlb_values_bytes") < 10_000, "the parts are gone")
