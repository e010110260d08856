"""Bad links between all proxies and the clients and backends of numbered streams.

Users of Redis values suffer too. Sticky users lose no packet: delays would excuse their moves.
"""

import socket
import time
from collections import Counter
from pathlib import Path
from random import Random
from threading import Event

from tests.peers.site.line import LOST, BadLine, Frame
from tests.peers.site.machines import BACKEND_HOSTS, SWITCH, Cable, MachineNetwork
from tests.peers.soak.judge import Judge

FORGETS_AFTER_S = 150.0
"""The firewall's time-out. Real ones begin at four minutes; a node probes after two."""

BUFFERS = "4096 65536 131072"
"""The sizes of TCP's buffers: small, so that light traffic causes back-pressure."""

SMALL_MTU, USUAL_MTU = 576, 1500
OUTAGE_S, SPELL_S = (1.0, 5.0), (5.0, 15.0)
OUTAGES = ("total loss", "inbound loss", "outbound loss")
SPELLS = ("no fault", "jitter", "reordering", "duplicates", "random loss", "small MTU", "dropouts")

DROPOUT = ["outbound loss"] * 2 + ["total loss"] * 3 + ["outbound loss"] * 3 + ["no fault"] * 15
"""A tenth of a second each. One message loses its acknowledgement and the next is lost, so TCP
sends both again in one segment, of which the receiver has to skip a part."""


class Firewall:
    """Silently drops the packets of a TCP connection that has been idle for too long."""

    def __init__(self) -> None:
        self._seen_at: dict[frozenset[bytes], float] = {}

    def passes(self, frame: Frame, now: float) -> bool:
        connection = frame.connection
        if not frame.is_syn and now > self._seen_at.get(connection, now) + FORGETS_AFTER_S:
            return False
        self._seen_at[connection] = now
        return True


class BadLink:
    """One cable of all machines, which have the same fault at the same time.

    Attributes:
        packets: how many have met each fault.
    """

    def __init__(self, site: MachineNetwork, cable: Cable, seed: int) -> None:
        self.cable, self.packets = cable, Counter[str]()
        self._site, self._fault, self._firewall = site, "no fault", Firewall()
        self._schedule, self._chance = Random(f"{seed} {cable}"), Random(seed)
        self._hosts = {Cable.CLIENTS.address(SWITCH), *BACKEND_HOSTS}
        BadLine(site, site.machines, cable, self._delays_s)

    def work(self, judge: Judge, is_over: Event) -> None:
        """Go through all faults in rounds; an outage follows some of them."""
        while not is_over.is_set():
            outages = self._schedule.sample([*OUTAGES, "", "", "", ""], len(SPELLS))
            for pair in zip(self._schedule.sample(SPELLS, len(SPELLS)), outages, strict=True):
                for fault in filter(None, pair):
                    for_s = self._schedule.uniform(*OUTAGE_S if fault in OUTAGES else SPELL_S)
                    if not is_over.is_set():
                        judge.events.append((judge.now(), f"{self.cable}: {fault}, {for_s:.0f} s"))
                        self._change_to(fault)
                        is_over.wait(for_s)
        self._change_to("no fault")

    def _change_to(self, fault: str) -> None:
        before, self._fault = self._fault, fault
        if "small MTU" in (before, fault):  # As if path MTU discovery had found it.
            mtu = SMALL_MTU if fault == "small MTU" else USUAL_MTU
            route = f"route replace {self.cable.address(0)}/24 mtu {mtu} dev"
            self._site.switch.ip(f"{route} {self.cable}")
            for machine in self._site.machines:
                machine.ip(f"{route} eth{self.cable.value}")

    def _delays_s(self, frame: Frame) -> list[float]:
        if frame.protocol != socket.IPPROTO_TCP or self._hosts.isdisjoint(frame.addresses):
            return [0]
        fault = self._fault if self._firewall.passes(frame, time.monotonic()) else "firewall"
        self.packets[fault] += 1
        if fault == "dropouts":
            fault = DROPOUT[int(10 * time.monotonic()) % len(DROPOUT)]
        draw = self._chance.random()
        match fault:
            case "total loss" | "firewall":
                return [LOST]
            case "inbound loss" | "outbound loss" if frame.is_inbound == (fault == "inbound loss"):
                return [LOST]
            case "random loss" if draw < 0.05:
                return [LOST]
            case "jitter":
                return [0.04 + 0.08 * draw]
            case "reordering" if draw < 0.25:
                return [0.06]
            case "duplicates" if draw < 0.3:
                return [0, draw]
        return [0]


def shrink_buffers(site: MachineNetwork) -> None:
    for place in (site.switch, *site.machines):
        with place.entered():
            for name in ("tcp_rmem", "tcp_wmem"):
                Path("/proc/sys/net/ipv4", name).write_text(BUFFERS)
