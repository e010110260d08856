"""HTTP/2 as `h2spec` tries it: a node answers every case as the specification allows.

nginx is asked the same in front of the same backend, for where it holds a case, meshlb has to.
"""

import asyncio
from collections import Counter
from pathlib import Path

from tests.peers.conftest import StartNode
from tests.peers.harness import backends
from tests.peers.harness.backends import python_backend, require
from tests.peers.harness.http import Door
from tests.peers.harness.http2 import Peer
from tests.peers.harness.http2_cases import CASES
from tests.peers.harness.ports import free_port

NGINX = """
    server {{
        listen 127.0.0.1:{port} http2;
        location / {{
            proxy_pass http://127.0.0.1:{backend};
            proxy_http_version 1.1;
            proxy_request_buffering off;
        }}
    }}
"""

UNHELD = {
    "8.2.1 a blank at the end of a value": "HTTP/1.1 and gRPC let whoever reads a value strip it"
}
"""Cases that meshlb does not hold, and why."""

H2SPEC = {
    "generic": "1:1 2:5 3.1:3 3.2:3 3.3:5 3.4:1 3.5:1 3.7:1 3.8:1 3.9:2 3.10:2 4:4 5:15",
    "http2": "3.5:2 4.1:3 4.2:3 4.3:3 5.1:13 5.1.1:2 5.1.2:1 5.3.1:2 5.4.1:2 5.5:2 6.1:3 6.2:4 "
    "6.3:2 6.4:3 6.5:3 6.5.2:5 6.5.3:2 6.7:4 6.8:1 6.9:3 6.9.1:3 6.9.2:3 6.10:6 7:2 8.1:1 8.1.2:1 "
    "8.1.2.1:4 8.1.2.2:2 8.1.2.3:7 8.1.2.6:2 8.2:1",
    "hpack": "2.3.3:2 4.2:1 5.2:3 6.1:1 6.3:1",
}
"""How many cases each of its sections has."""


def test_no_case_of_h2spec_is_left_out() -> None:
    there = [
        f"{part}/{section.partition(':')[0]}/{number}"
        for part, sections in H2SPEC.items()
        for section in sections.split()
        for number in range(1, int(section.partition(":")[2]) + 1)
    ]
    assert Counter(there) == Counter(" ".join(case.h2spec for case in CASES.values()).split())


def test_a_node_holds_what_nginx_holds(start_node: StartNode, tmp_path: Path) -> None:
    backend = python_backend("plain", "s1", tmp_path)
    backends.start([backend])
    node = start_node(backends=[backend], listener="http2 = true")
    ours = asyncio.run(faults(node.door))
    assert ours.keys() == UNHELD.keys(), ours

    require("nginx")
    port = free_port()
    server = NGINX.format(port=port, backend=backend.port)
    nginx = backends.nginx_with(server, "nginx", tmp_path, port)
    backends.start([nginx])
    theirs = asyncio.run(faults(port))
    print(f"\n{len(CASES)} cases; not held by meshlb: {ours}; by nginx: {theirs}")
    assert ours.keys() <= theirs.keys()


async def faults(door: Door) -> dict[str, str]:
    """What that server answers where the specification allows no such answer."""
    door = door if isinstance(door, tuple) else ("127.0.0.1", door)
    answers = await asyncio.gather(*(Peer.ask(door, case.script) for case in CASES.values()))
    outcomes = {}
    for (name, case), heard in zip(CASES.items(), answers, strict=True):
        assert not case.greets or heard[0] == "SETTINGS", f"{name}: {heard}"
        outcome = case.outcome(heard)
        if outcome not in case.allows:
            outcomes[name] = outcome
    return outcomes
