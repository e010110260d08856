"""How long a request waits while slow clients upload and download through buffers, next to nginx.

    --clients N --seconds N --rounds N --proxies nginx,meshlb

The application is Django in two workers of gunicorn. There are `--clients` uploads of 500 kB, half
of them chunked, and as many downloads of 8 MiB. Each takes `--seconds`, and they begin one after
the other within that time. Meanwhile another client asks for a small page again and again. HAProxy
cannot buffer such bodies.
"""

import asyncio
import multiprocessing
import os
import random
import re
import socket
import statistics
import time
from functools import partial
from multiprocessing.connection import Connection as Pipe
from pathlib import Path

from tests.bench.frame import LOAD_CORE, Column, chosen, counts, in_turn, print_table
from tests.bench.proxies import PROXIES, Master, side_by_side
from tests.bench.usage import Scheduling
from tests.peers.backends.documents import DOCUMENT, receipt
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import PYTHON
from tests.peers.harness.ports import free_port

PIECES = 20
"""A slow client pauses after each of so many parts of its body."""

UPLOAD_PIECE = random.Random(2).randbytes(25_000)
RECEIVE_BUFFER_BYTES = 65_536
"""Keeps the kernel of a slow client from taking the download for it."""

PAUSE_S = 0.02
"""The time between two requests of the other client."""

BUFFERING = {
    name: start
    if name == "nginx"  # It buffers by default.
    else partial(start, pool="buffer_requests = true\nbuffer_responses = true")
    for name, start in PROXIES.items()
    if name != "haproxy"
}

COLUMNS = [
    *counts("bodies not whole"),
    Column("p50 ms"),
    Column("p99 ms"),
    Column("longest ms"),
    Column("CPU s", digits=2),
]


def bench(
    root: Path, clients: int = 200, seconds: float = 7, rounds: int = 3, proxies: str = ""
) -> None:
    application = gunicorn(root)
    application.pin(LOAD_CORE)
    backends.start([application])
    started = side_by_side(root, chosen(proxies, BUFFERING), [application])
    os.sched_setaffinity(0, {LOAD_CORE})
    print_table(
        f"another request, among {clients} slow uploads and {clients} slow downloads",
        COLUMNS,
        in_turn(rounds, started, lambda proxy: measure(proxy, clients, seconds)),
    )


def gunicorn(root: Path) -> Backend:
    """Return the application with two workers, which is yet to be started."""
    folder, port = root / "gunicorn", free_port()
    folder.mkdir()
    argv = [PYTHON, "-m", "gunicorn", "--workers=2", f"--bind=127.0.0.1:{port}"]
    argv += ["--no-control-socket", "tests.peers.backends.documents:application()"]
    return Master("gunicorn", argv, folder, port)


def measure(proxy: Backend, clients: int, seconds: float) -> list[float]:
    """Return the figures of `COLUMNS` for one crowd."""
    ours, theirs = multiprocessing.Pipe()
    bystander = multiprocessing.Process(target=stand_by, args=(proxy.port, theirs), daemon=True)
    bystander.start()
    before = Scheduling.of(proxy)
    are_whole = asyncio.run(crowd(proxy.port, clients, seconds))
    cpu_s = (Scheduling.of(proxy) - before).running_s
    theirs.close()
    ours.send("stop")
    waits_ms = sorted(ours.recv())
    bystander.join()
    p99_ms = waits_ms[len(waits_ms) * 99 // 100]
    return [are_whole.count(False), statistics.median(waits_ms), p99_ms, waits_ms[-1], cpu_s]


def stand_by(port: int, pipe: Pipe) -> None:
    """Ask for the small page until `pipe` says to stop, and send it the time of each request."""
    waits_ms = []
    while not waits_ms or not pipe.poll(PAUSE_S):
        asked_at = time.monotonic()
        with socket.create_connection(("127.0.0.1", port)) as client:
            client.sendall(b"GET / HTTP/1.1\r\nHost: app.test\r\nConnection: close\r\n\r\n")
            response = client.makefile("rb").read()
        waits_ms.append(1e3 * (time.monotonic() - asked_at))
        assert response.endswith(b"hello"), response
    pipe.send(waits_ms)


async def crowd(port: int, clients: int, seconds: float) -> list[bool]:
    """Return for each upload and each download whether its body has arrived whole."""
    pause_s, transfers = seconds / PIECES, []
    for number in range(clients):
        transfers.append(asyncio.create_task(upload(port, pause_s, is_chunked=bool(number % 2))))
        transfers.append(asyncio.create_task(download(port, pause_s)))
        await asyncio.sleep(seconds / clients)
    return await asyncio.gather(*transfers)


async def upload(port: int, pause_s: float, *, is_chunked: bool) -> bool:
    piece, end = UPLOAD_PIECE, b""
    framing = b"Content-Length: %d" % (len(piece) * PIECES)
    if is_chunked:
        framing, end = b"Transfer-Encoding: chunked", b"0\r\n\r\n"
        piece = b"%x\r\n%b\r\n" % (len(piece), piece)
    reader, writer = await connect(port)
    writer.write(b"POST /upload HTTP/1.1\r\nHost: app.test\r\n%b\r\n\r\n" % framing)
    for _ in range(PIECES):
        await asyncio.sleep(pause_s)
        writer.write(piece)
    writer.write(end)
    answer = await reader.readexactly(await read_length(reader))
    writer.close()
    return answer == receipt(UPLOAD_PIECE * PIECES)


async def download(port: int, pause_s: float) -> bool:
    reader, writer = await connect(port)
    writer.write(b"GET /download HTTP/1.1\r\nHost: app.test\r\n\r\n")
    size_bytes = await read_length(reader)
    is_whole, piece_bytes = size_bytes == len(DOCUMENT), len(DOCUMENT) // PIECES + 1
    for start in range(0, size_bytes, piece_bytes):
        piece = await reader.readexactly(min(piece_bytes, size_bytes - start))
        is_whole &= DOCUMENT.startswith(piece, start)
        await asyncio.sleep(pause_s)
    writer.close()
    return is_whole


async def connect(port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
    sock.setblocking(False)
    await asyncio.get_running_loop().sock_connect(sock, ("127.0.0.1", port))
    return await asyncio.open_connection(sock=sock)


async def read_length(reader: asyncio.StreamReader) -> int:
    """Read the head of a response, and return the length of its body."""
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)\r\ncontent-length: (\d+)", head)
    assert length, head
    return int(length[1])
