"""Job queues of Node.js, whose scripts change many keys at once, on the values of the nodes."""

import json
import subprocess

from tests.peers.conftest import StartMesh
from tests.peers.harness import socketio
from tests.peers.harness.ports import free_port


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
