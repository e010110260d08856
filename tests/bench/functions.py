"""What the node that asks runs for a new header key, and for the first SET of a key.

    --requests N --files

One client sends requests one after the other to the first of three nodes. `functions` is the number
of different functions of meshlb that an average request runs: one that is called for every third
request, as those of a primary are, counts as a third. Only what the reactor calls is counted, and
no timers or probes of members, so a busy machine adds little. See also `bytecode`.
"""

import socket
from collections import Counter
from functools import partial
from pathlib import Path

from tests.bench.bytecode import counted_during, shorter
from tests.bench.counted_node import CALLS, Counts
from tests.bench.frame import origins
from tests.peers.harness.mesh import HEADER, Mesh, Plan, new_secret
from tests.peers.harness.ports import free_port

WARM_UP = 100

PERIODIC = ("Dispatcher._receive", "Agreement.handle_timer", "RepairSchedule.handle_timer")
"""Work of the reactor that depends on the time, and not on the number of requests."""

SET = b"*3\r\n$3\r\nSET\r\n$8\r\n%08d\r\n$1\r\nx\r\n"
GET = b"GET / HTTP/1.1\r\nHost: app.test\r\nX-Session: %08d\r\n\r\n"


def bench(root: Path, requests: int = 200, files: bool = False) -> None:
    counted, port = root / "counted", free_port()
    backends = origins(root, core=None)
    plan = Plan(secret=new_secret(), backends=backends, sticky=[HEADER], redis_port=port, workers=0)
    mesh = Mesh(root, plan)
    node = mesh.nodes[0]
    node.run_as("tests.bench.counted_node")
    node.set_environment(
        COUNTED=str(counted), COUNTED_BELOW="Reactor._serve", COUNTED_WITHOUT=" ".join(PERIODIC)
    )
    mesh.start()
    mesh.wait_for_votes()
    for title, address, request, expected in (
        ("first SET", (node.redis_host, port), SET, b"+OK\r\n"),
        ("new header key", node.door, GET, b"HTTP/1.1 200 "),
    ):
        with socket.create_connection(address) as client:
            ask_for = partial(ask, client, request, expected)
            ask_for(range(requests, requests + WARM_UP))
            counts = counted_during(node, counted, partial(ask_for, range(requests)))
        print_functions(title, counts, requests, with_files=files)


def ask(client: socket.socket, request: bytes, expected: bytes, keys: range) -> None:
    """Send `request` for each of `keys`, each after the answer to the one before."""
    for key in keys:
        client.sendall(request % key)
        answer = client.recv(65_536)
        assert answer.startswith(expected), f"expected {expected!r}, got {answer!r}"


def print_functions(title: str, counts: Counts, requests: int, *, with_files: bool) -> None:
    functions: Counter[str] = Counter()
    calls = instructions = 0
    for (file, _, _, line), count in counts.items():
        if line != CALLS:
            instructions += count
        elif shorter(file).startswith("meshlb/"):
            calls += count
            functions[shorter(file)] += min(count, requests)
    print(
        f"{title}: {functions.total() / requests:.0f} functions of meshlb in"
        f" {calls / requests:.0f} calls, and {instructions / requests:,.0f} instructions in all"
    )
    for file, count in functions.most_common() if with_files else ():
        if count >= requests:
            print(f"{count / requests:6.0f}  {file}")
