"""How long others wait while thousands of clients do the same at once, beside HAProxy and nginx.

    --clients N --rounds N --proxies haproxy,meshlb --kinds leave,reset --tls

A client that is not one of the crowd asks for a page every few milliseconds; the figure is the
longest that it has waited. The crowd and the backends share a core with it, so a part of that is
theirs, and the same for each proxy. With `--tls` the crowd shakes hands.
"""

import multiprocessing
import os
import socket
import ssl
import struct
import time
from collections.abc import Callable
from multiprocessing import Value
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any

from tests.bench import curves
from tests.bench.frame import LOAD_CORE, chosen, counts, in_turn, print_table
from tests.bench.proxies import PROXIES, side_by_side
from tests.fakes.certificates import Authority, unverified

ASKS = b"GET / HTTP/1.1\r\nHost: app.test\r\n\r\n"
PAUSE_S = 0.002
SETTLE_S = 0.3
"""Before the crowd moves, and after it has."""

Port = int
Crowd = list[socket.socket]


def connect(port: Port, count: int) -> Crowd:
    """So many clients, each of which has had an answer."""
    crowd = []
    for _ in range(count):
        client = socket.create_connection(("127.0.0.1", port))
        client.sendall(ASKS)
        crowd.append(client)
    for client in crowd:
        assert client.recv(65536).startswith(b"HTTP/1.1 200")
    return crowd


def leave(port: Port, crowd: Crowd) -> None:
    for client in crowd:
        client.close()


def reset(port: Port, crowd: Crowd) -> None:
    for client in crowd:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()


def arrive(port: Port, crowd: Crowd) -> None:
    leave(port, connect(port, len(crowd)))


def shake_hands(port: Port, crowd: Crowd) -> None:
    context = unverified()
    newcomers = []
    for _ in crowd:
        sock = socket.create_connection(("127.0.0.1", port))
        newcomer = context.wrap_socket(sock, do_handshake_on_connect=False)
        newcomer.setblocking(False)
        newcomers.append(newcomer)
    while newcomers:
        newcomers = [each for each in newcomers if not is_through(each)]


def is_through(client: ssl.SSLSocket) -> bool:
    try:
        client.do_handshake()
    except ssl.SSLWantReadError, ssl.SSLWantWriteError:
        return False
    except ConnectionError:
        print("a handshake was broken off")
    client.close()
    return True


Move = Callable[[Port, Crowd], None]

KINDS: dict[str, Move] = {"leave": leave, "reset": reset, "arrive": arrive}


def bench(
    root: Path,
    clients: int = 2_000,
    rounds: int = 3,
    proxies: str = "",
    kinds: str = "",
    tls: bool = False,
) -> None:
    if tls:
        curves.announce()
    files = Authority(root).sign("bench", names=("app.test",)) if tls else None
    moves = {"shake hands": shake_hands} if tls else chosen(kinds, KINDS)
    started = side_by_side(root, chosen(proxies, PROXIES), files=files)
    os.sched_setaffinity(0, {LOAD_CORE})
    print_table(
        f"longest wait while {clients} clients do so at once, ms",
        counts(*moves),
        in_turn(
            rounds,
            started,
            lambda proxy: [measure(proxy.port, move, clients) for move in moves.values()],
        ),
    )


def measure(port: Port, move: Move, count: int) -> float:
    """The longest wait of a bystander, in ms."""
    is_tls = move is shake_hands
    began, is_over, longest = multiprocessing.Event(), multiprocessing.Event(), Value("d", 0.0)
    # First, so that it has none of the crowd's sockets.
    bystander = multiprocessing.Process(
        target=stand_by, args=(port, is_tls, began, is_over, longest)
    )
    bystander.start()
    crowd = [socket.socket() for _ in range(count)] if is_tls else connect(port, count)
    time.sleep(SETTLE_S)
    began.set()
    move(port, crowd)
    time.sleep(SETTLE_S)
    is_over.set()
    bystander.join()
    return float(longest.value) * 1e3


def stand_by(port: Port, is_tls: bool, began: Event, is_over: Event, longest: Any) -> None:
    client: socket.socket = socket.create_connection(("127.0.0.1", port))
    if is_tls:
        client = unverified().wrap_socket(client)
    while not is_over.is_set():
        asked_at = time.monotonic()
        client.sendall(ASKS)
        client.recv(65536)
        if began.is_set():
            longest.value = max(longest.value, time.monotonic() - asked_at)
        time.sleep(PAUSE_S)
