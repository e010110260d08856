"""A bad line between some machines and their switch, made of two tap devices.

It does what netem does, which many kernels of containers and small virtual machines lack.
"""

import fcntl
import heapq
import math
import os
import select
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

import pytest

from tests.peers.harness.place import Place
from tests.peers.site.machines import Cable, MachineNetwork

LOST = math.inf
TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x2, 0x1000
LOOK_S = 0.5


class Frame(NamedTuple):
    """An Ethernet frame; `is_inbound` if it goes to a machine."""

    data: bytes
    is_inbound: bool

    @property
    def protocol(self) -> int | None:
        """The protocol within IPv4; None for other frames, such as those of ARP."""
        return self.data[23] if self.data[12:14] == b"\x08\x00" else None

    @property
    def addresses(self) -> list[str]:
        return [socket.inet_ntoa(self.data[at : at + 4]) for at in (26, 30) if self.protocol]

    @property
    def connection(self) -> frozenset[bytes]:
        """Both ends of a TCP segment, each as its address and port."""
        return frozenset((self.data[26:30] + self.data[34:36], self.data[30:34] + self.data[36:38]))

    @property
    def is_syn(self) -> bool:
        return bool(self.data[47] & 0x02)

    def is_tcp_to(self, port: int) -> bool:
        return self.protocol == socket.IPPROTO_TCP and int.from_bytes(self.data[36:38]) == port


Rule = Callable[[Frame], Sequence[float]]
"""Returns the delay of each copy of a frame in seconds, or `LOST`."""


class BadLine:
    """Passes all frames of one cable through a rule, until the site ends.

    Attributes:
        harmed: how many IPv4 packets were delayed or lost.
    """

    def __init__(
        self, site: MachineNetwork, machines: Sequence[Place], cable: Cable, rule: Rule
    ) -> None:
        self.harmed = 0
        self._rule, self._is_over = rule, threading.Event()
        self._inner, self._outer = (_tap(site, f"{end}-{cable}") for end in ("in", "out"))
        relay = threading.Thread(target=self._relay, daemon=True)
        relay.start()
        site.stack.callback(relay.join)
        site.stack.callback(self._is_over.set)
        site.switch.ip(
            f"link add bad-{cable} arp off up type bridge",
            f"link set in-{cable} master bad-{cable} up",
            f"link set out-{cable} master {cable} up",
            *(f"link set {site.port(each, cable)} master bad-{cable}" for each in machines),
        )

    def _relay(self) -> None:
        queue: list[tuple[float, Frame]] = []
        poll = select.poll()
        for tap in (self._inner, self._outer):
            poll.register(tap, select.POLLIN)
        while not self._is_over.is_set():
            wait_s = max(0, queue[0][0] - time.monotonic()) if queue else LOOK_S
            for tap, _ in poll.poll(1e3 * wait_s):
                with suppress(BlockingIOError):
                    frame = Frame(os.read(tap, 65_536), is_inbound=tap == self._outer)
                    for delay_s in self._rule(frame):
                        self.harmed += bool(delay_s and frame.protocol)
                        if delay_s != LOST:
                            heapq.heappush(queue, (time.monotonic() + delay_s, frame))
            while queue and queue[0][0] <= time.monotonic():
                _, frame = heapq.heappop(queue)
                with suppress(OSError):  # The device is not up yet.
                    os.write(self._inner if frame.is_inbound else self._outer, frame.data)


def _tap(site: MachineNetwork, name: str) -> int:
    with site.switch.entered():
        try:
            tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        except OSError as error:
            pytest.skip(f"no tap device can be made here: {error.strerror}")
        site.stack.callback(os.close, tap)
        fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI))
    return tap
