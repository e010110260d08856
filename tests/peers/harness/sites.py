"""Several places with a network each, and what is between them: packets take their time there.

Owns the wires, which this process carries frame by frame, so that it takes no module of the kernel:
they delay, lose and count. Must not know who talks.
"""

import contextlib
import fcntl
import heapq
import itertools
import os
import random
import socket
import struct
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

from tests.descriptors import readable
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend
from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Mesh, Plan, new_secret, replace_in_file
from tests.peers.harness.network import Host, Network

_TUNSETIFF: Final = 0x400454CA
_IFF_TAP_NO_PI: Final = 0x1002
_FRAME_BYTES_MAX: Final = 65_536
_HOST_OF: Final = 5
"""The byte of a frame that has the number of the host that it is for, or 255 for all."""


class Sites(Network):
    """`sent` counts the bytes that have left each site for each other one."""

    def __init__(self, count: int, *, delay_s: float, loss: float) -> None:
        """So many sites; `delay_s` is for one way, `loss` the part of the packets that get lost."""
        super().__init__()
        self._delay_s, self._loss = delay_s, loss
        self._site_of: dict[int, int] = {}
        self._taps: list[int] = []
        self.sent = Counter[tuple[int, int]]()
        with self._switch.entered():
            for site in range(count):
                self._taps.append(self._tap(site))
        for site in range(count):
            self._switch.ip(
                f"link add site{site} type bridge",
                f"link set site{site} up",
                f"link set wire{site} master site{site} up",
            )
        self._is_over = threading.Event()
        self._carrier = threading.Thread(target=self._carry, daemon=True)
        self._carrier.start()

    def _tap(self, site: int) -> int:
        try:
            tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
            fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH", b"wire%d" % site, _IFF_TAP_NO_PI))
        except OSError as error:
            pytest.skip(f"there are no tap devices here: {error.strerror}")
        return tap

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._carrier.join()
        for tap in self._taps:
            os.close(tap)
        super().__exit__()

    def host_at(self, site: int) -> Host:
        """Plug in one more host there."""
        new = self.host(f"site{site}")
        self._site_of[new.number] = site
        return new

    def hosts_at(self, *sites: int) -> list[Host]:
        """Those that are plugged in there."""
        return [host for host in self.hosts if self._site_of[host.number] in sites]

    def _carry(self) -> None:
        rng, order = random.Random(1), itertools.count()
        under_way: list[tuple[float, int, int, bytes]] = []
        while not self._is_over.is_set():
            now = time.monotonic()
            while under_way and under_way[0][0] <= now:
                _, _, site, frame = heapq.heappop(under_way)
                with contextlib.suppress(OSError):  # Its queue is full, as happens on the way.
                    os.write(self._taps[site], frame)
            wait_s = min(0.1, under_way[0][0] - now) if under_way else 0.1
            for tap in readable(self._taps, wait_s):
                site = self._taps.index(tap)
                with contextlib.suppress(BlockingIOError):
                    while frame := os.read(tap, _FRAME_BYTES_MAX):
                        known = self._site_of.get(frame[_HOST_OF])
                        for to in range(len(self._taps)) if known is None else (known,):
                            if to == site:
                                continue
                            self.sent[site, to] += len(frame)
                            if rng.random() >= self._loss:
                                due = time.monotonic() + self._delay_s
                                heapq.heappush(under_way, (due, next(order), to, frame))


EAST, WEST, ELSEWHERE = range(3)
ZONES = ("east", "east", "west", "west")
FLOATING = ("10.78.0.100", "10.78.1.100")
"""An address for each site, in a network that only the hosts there have."""


class TwoSites(NamedTuple):
    """Two nodes and a backend at each of two sites, and a witness elsewhere."""

    mesh: Mesh
    hosts: list[Host]
    """Where the nodes are; clients stand beside them."""
    backends: list[Backend]

    @classmethod
    def begin(
        cls, sites: Sites, folder: Path, *, floating: bool = False, **options: Any
    ) -> TwoSites:
        """Start everything, and wait until all have a vote; `options` are those of the plan."""
        servers = [
            backends.nginx(f"near-{zone}", folder, sites.host_at(site))
            for site, zone in enumerate(("east", "west"))
        ]
        hosts = [sites.host_at(site) for site in (EAST, EAST, WEST, WEST, ELSEWHERE)]
        own = {f"lb-{number}": f'zone = "{zone}"' for number, zone in enumerate(ZONES, 1)}
        own |= {f"near-{zone}": f'zone = "{zone}"\n' for zone in ("east", "west")}
        common = {"secret": new_secret(), "profile": "wan", "witness": "lb-5", "own": own}
        common["addresses"] = [f"{address}/24" for address in FLOATING if floating]
        mesh = Mesh(folder, Plan(backends=servers, **common, **options), places=hosts)
        if floating:
            for site in (EAST, WEST):
                for host in sites.hosts_at(site):
                    host.ip(f"address add 10.78.{site}.{host.number}/24 dev eth0")
            for node in mesh.nodes[: len(ZONES)]:
                replace_in_file(node, (f'"{node.place.address}:{node.port}"', '"0.0.0.0:80"'))
        backends.start(servers)
        mesh.start()
        wait_until(lambda: len(mesh.nodes[0].status()["voters"]) == len(hosts), "all vote")
        return cls(mesh, hosts, servers)

    def visit(self, site: int) -> str:
        """Send a new visitor to a site's floating address; return "served", "failed" or "dead"."""
        result, door = "dead", (FLOATING[site], 80)
        with (
            contextlib.suppress(OSError),
            self.backends[site].place.entered(),
            socket.create_connection(door, timeout=2.0) as client,
        ):
            result = "failed"
            client.sendall(b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: close\r\n\r\n")
            if client.recv(4_096).startswith(b"HTTP/1.1 200"):
                result = "served"
        return result
