"""What an idle WebSocket keeps in memory, beside HAProxy and nginx.

    --tunnels N --proxies haproxy,meshlb

Resident bytes of all of a proxy for each of N tunnels that are open and idle: `silent` ones, which
have said nothing since they were opened; and those that `have talked`, a few messages each way.
Each burst meets a proxy that was just started;
`second burst` is what one more of the kind takes after the first has gone: a proxy may have
memory left over from it. Sessions are sticky, by a pin each in meshlb, but for the rows
`not sticky`.
"""

import os
import socket
import time
from functools import partial
from pathlib import Path

from tests.bench.echo import FROM_CLIENT
from tests.bench.frame import chosen, counts, ending, print_table
from tests.bench.proxies import PROXIES, Start, meshlb, side_by_side
from tests.bench.tunnel_load import Work, receive_message, start_echo, stay_silent, under_load
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import wait_until

MESSAGES = 10

SETTLE_S = 1.0

SPARE_DESCRIPTORS = 16
"""Health checks and kept connections to backends come and go."""

IDLE_PROXIES = PROXIES | {"meshlb (not sticky)": partial(meshlb, sticky="")}

COLUMNS = counts("silent", "have talked", "have talked, second burst")


def bench(root: Path, tunnels: int = 8_000, proxies: str = "") -> None:
    backends = start_echo(root)

    def bursts(name: str, make: Start, *works: Work) -> list[float]:
        """Bytes a tunnel during each burst, one after the other at one proxy."""
        folder = root / works[0].__name__
        (proxy,) = side_by_side(folder, {name: make}, backends).values()
        with ending([proxy]):
            burst(proxy, stay_silent, 1)
            return [burst(proxy, work, tunnels) / tunnels for work in works]

    results = {
        name: bursts(name, make, stay_silent) + bursts(name, make, talk, talk)
        for name, make in chosen(proxies, IDLE_PROXIES).items()
    }
    print_table(f"resident bytes for each of {tunnels:,} idle tunnels", COLUMNS, results)


def burst(proxy: Backend, work: Work, count: int) -> int:
    """By how many bytes the proxy grows while `count` tunnels are open that have done `work`."""
    before, resident_before = descriptors(proxy), proxy.resident_bytes
    with under_load([proxy.port], work, connections=count, seconds=0) as go:
        go()
        time.sleep(SETTLE_S)
        growth = proxy.resident_bytes - resident_before
    wait_until(lambda: descriptors(proxy) < before + SPARE_DESCRIPTORS, "the tunnels end")
    time.sleep(SETTLE_S)
    return growth


def descriptors(proxy: Backend) -> int:
    return len(os.listdir(f"/proc/{proxy.pid}/fd"))


def talk(clients: list[socket.socket], seconds: float) -> int:
    """A few messages each way by each tunnel, which is silent then."""
    for client in clients:
        for _ in range(MESSAGES):
            client.sendall(FROM_CLIENT)
            receive_message(client)
    return MESSAGES * len(clients)
