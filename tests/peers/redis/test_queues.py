"""Real job queues, which change many keys at once, on the values of the nodes."""

import json
import subprocess
import sys

import redis
import rq

from tests.peers.conftest import StartMesh
from tests.peers.harness import socketio
from tests.peers.harness.child import REPOSITORY
from tests.peers.harness.ports import free_port
from tests.peers.redis.rq_jobs import report


def test_bullmq_does_each_job_once_whichever_node_its_workers_ask(start_mesh: StartMesh) -> None:
    socketio.install()
    port = free_port()
    start_mesh(plain=1, redis_port=port).wait_for_votes()
    options = json.dumps({"port": port, "addresses": ["127.0.0.1", "127.0.0.2"]})
    program = subprocess.run(
        ["node", str(socketio.FOLDER / "queues.mjs"), options], capture_output=True, text=True
    )
    assert program.returncode == 0, program.stderr
    said = json.loads(program.stdout)

    numbers = range(12)
    once = ["flaky 1", "late 1", "parent 1", "twice 1", *(f"child {n}" for n in range(3))]
    once += [f"{name} {n}" for name in ("plain", "bulk") for n in numbers]
    assert said["once"] == sorted(once)
    assert said["results"] == [2 * n for n in numbers]
    assert said["failure"] == "in vain"
    assert said["ofChildren"] == [0, 2, 4]
    assert said["parentIsLast"]
    assert said["limitedFor"] >= 300  # Two at a time.
    assert said["delayed"] >= 1
    assert said["progress"] >= len(once)
    assert said["counts"] | {"completed": 0} == {
        "completed": 0,
        "failed": 1,
        "active": 0,
        "waiting": 0,
        "delayed": 0,
    }
    assert said["left"] == {"completed": 0, "failed": 0}


def test_rq_returns_large_results_at_every_node(start_values: StartMesh) -> None:
    mesh = start_values()
    port = mesh.plan.redis_port or 0
    clients = [redis.Redis(node.redis_host, port) for node in mesh.nodes]
    queue = rq.Queue(connection=clients[0])
    sizes = {queue.enqueue(report, size).id: size for size in (1_000, 20_000, 200_000)}
    url = f"redis://{mesh.nodes[1].redis_host}:{port}"
    worker = subprocess.run(
        [sys.executable, "-m", "rq.cli", "worker", "--burst", "--url", url],
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
    )
    assert worker.returncode == 0, worker.stderr

    for client in clients:
        for name, size in sizes.items():
            job = rq.job.Job.fetch(name, connection=client)
            assert job.get_status() == "finished"
            result = job.return_value()
            assert result is not None, f"expected a result of {size:,} bytes, got none"
            assert result == report(size)
