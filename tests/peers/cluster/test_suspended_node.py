"""A node that is suspended and then continues."""

import asyncio
import signal
import time
from collections.abc import Sequence

from tests.peers.conftest import StartMesh
from tests.peers.harness.child import wait_until
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import HEADER, Node
from tests.peers.harness.sessions import ask_anybody, ask_everybody, keys
from tests.peers.harness.views import assert_one_answer_each, total, wait_agreed, wait_views

PAUSE_S = 10.0


def test_a_node_that_stands_still_for_ten_seconds_is_dead_comes_back_and_contradicts_nobody(
    start_mesh: StartMesh,
) -> None:
    mesh = start_mesh(nginx=3, sticky=[HEADER])
    paused, *others = mesh.nodes
    doors = [node.door for node in others]
    asyncio.run(ask_anybody(mesh.ports, keys("old", 100)))
    wait_agreed(mesh.nodes)
    old = asyncio.run(ask_anybody(mesh.ports, keys("old", 100)))
    new = keys("new", 60)

    async def ask_during_the_pause() -> tuple[dict[str, str], dict[str, set[str]]]:
        """The keys are asked at the paused node first, which answers once it goes on."""
        stopped_at = time.monotonic()
        paused.signal(signal.SIGSTOP)
        waiting = [
            asyncio.create_task(fetch(paused.door, fields={"X-Session": key})) for key in new
        ]
        await asyncio.to_thread(wait_dead, paused, others)
        meanwhile = await ask_everybody(doors, new, per_node=1)
        assert await ask_anybody(doors, list(old)) == old
        await asyncio.sleep(max(0.0, stopped_at + PAUSE_S - time.monotonic()))
        assert not any(task.done() for task in waiting)
        paused.signal(signal.SIGCONT)
        late = [response.backend for response in await asyncio.gather(*waiting)]
        return dict(zip(new, late, strict=True)), meanwhile

    late, meanwhile = asyncio.run(ask_during_the_pause())
    began_at = time.monotonic()
    wait_views(mesh.nodes)
    wait_agreed(mesh.nodes)
    print(
        f"after a pause of {PAUSE_S:.0f} s: whole again {time.monotonic() - began_at:.1f} s later"
    )

    assert_one_answer_each(meanwhile, others)
    assert_one_answer_each({key: meanwhile[key] | {late[key]} for key in new}, mesh.nodes)
    after = asyncio.run(ask_everybody(mesh.ports, [*old, *new], per_node=1))
    assert {key: after[key] for key in old} == as_sets(old)
    assert all(len(after[key]) == 1 and after[key] <= meanwhile[key] for key in new)
    assert total(mesh.nodes, "conflict") == 0
    assert all(heal["pins_moved"] == 0 for node in others for heal in node.heals())


def wait_dead(gone: Node, others: Sequence[Node]) -> None:
    for node in others:
        wait_until(lambda node=node: node.members()[gone.name] == "dead", f"{gone.name} is dead")


def as_sets(answered: dict[str, str]) -> dict[str, set[str]]:
    return {key: {backend} for key, backend in answered.items()}
