"""How much memory does a witness take, next to the two nodes for which it votes?

    --sessions N

The table has the resident memory of each member when the cluster is empty, and after a client has
stored that many Redis sessions of 300 bytes.
"""

from pathlib import Path

from tests.bench.frame import ending
from tests.bench.usage import resident_bytes
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.ports import free_port

HAS_RIVALS = False


def bench(root: Path, sessions: int = 10_000) -> None:
    plan = Plan(secret=new_secret(), witness="lb-3", redis_port=free_port(), tables=lambda _: "")
    mesh = Mesh(root, plan)

    def show(stored: int) -> None:
        sizes = "".join(f"{resident_bytes(node.pid) / 1e6:>14.0f}" for node in mesh.nodes)
        print(f"{stored:>10,}{sizes}", flush=True)

    print(f"{'sessions':>10}{'lb-1 (MB)':>14}{'lb-2 (MB)':>14}{'witness (MB)':>14}")
    with ending(mesh.nodes):
        mesh.start_voting()
        show(0)
        store = mesh.redis(mesh.nodes[0])
        for number in range(sessions):
            store.set(f"session:{number}", bytes(300), ex=3_600)
        show(sessions)
