"""Many devices send log lines by UDP to three collectors, which never answer.

    --devices N --rates 2000 20000 --rows plain,transparent --rounds N --seconds N --steps N

It measures the CPU time of a datagram at each of `--rates`, and bisects in `--steps` steps for the
highest rate at which none is lost; `--steps 0` leaves that out. If that rate is near the one that
the devices can send at most, they were the limit.

Devices, proxy and collectors have their own network namespaces. Each device keeps its port, and is
sticky by its address. They share two listeners, as 20,000 descriptors allow one only 5,000 flows.
The collectors' kernel counts and discards the datagrams, so that the devices have a whole core.
It needs root, and Debian's `libnginx-mod-stream`.
"""

import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from meshlb.net.sockets.udp import dropped_by_kernel
from tests.bench import https_load
from tests.bench.frame import LOAD_CORE, PROXY_CORE, Column, chosen, in_turn, print_table
from tests.bench.load import pinned
from tests.bench.usage import family, running_s
from tests.bench.visits import NGINX_STREAM
from tests.peers.harness.backends import tool
from tests.peers.harness.child import wait_until
from tests.peers.harness.network import Namespace, skip_without_namespaces

NEEDS_INSTALLED_RIVALS = True
"""nginx has to match the installed stream module."""

PORTS = (514, 515)
PROXY = "10.78.1.1"
COLLECTORS = ("10.78.2.2", "10.78.2.3", "10.78.2.4")
COLLECTOR_PORT = 514
PROBE_PORT = 600
"""Probes have their own port, so that they do not count as arrived datagrams."""

DEVICES = "10.80.0.0/16"
FIRST_DEVICE = "10.80.0.1"
NEW_DEVICES_PER_S = 2_500
UNREACHABLE_RATE = 1e9
QUIET_S = 0.5
"""Datagrams are lost if none has arrived for this long."""

Command = Callable[[Path, bool], list[str]]
"""Writes a proxy's file into a folder, transparent or not, and returns its command line."""


def nginx(folder: Path, is_transparent: bool) -> list[str]:
    servers = " ".join(f"server {host}:{COLLECTOR_PORT};" for host in COLLECTORS)
    listens = " ".join(f"listen {port} udp rcvbuf=4m;" for port in PORTS)
    bind = "proxy_bind $remote_addr:$remote_port transparent;" if is_transparent else ""
    (folder / "nginx.conf").write_text(f"""
load_module {NGINX_STREAM};
daemon off; master_process off; pid {folder}/nginx.pid;
events {{ worker_connections 65000; multi_accept on; }}
stream {{
    upstream logs {{ hash $remote_addr consistent; {servers} }}
    server {{ {listens} proxy_timeout 1h; proxy_pass logs; {bind} }}
}}
""")
    return [tool("nginx"), "-e", "stderr", "-c", str(folder / "nginx.conf")]


def meshlb(folder: Path, is_transparent: bool) -> list[str]:
    text = f"""
node = {{ name = "lb", data_dir = "data" }}
admin.bind = "unix:{folder}/admin"
[pool.logs]
transparent = {str(is_transparent).lower()}
balance = "round-robin"
sticky = [{{ by = "source-ip" }}]
health = {{ protocol = "udp", port = {PROBE_PORT} }}
"""
    for number, host in enumerate(COLLECTORS):
        text += f'[[pool.logs.backend]]\nname = "c{number}"\naddress = "{host}:{COLLECTOR_PORT}"\n'
    for port in PORTS:
        text += f"""
[[listener]]
name = "udp{port}"
bind = "0.0.0.0:{port}"
protocol = "udp"
pool = "logs"
from = ["{DEVICES}"]
timeouts.idle = "1h"
"""
    (folder / "node.toml").write_text(text)
    return [str(Path(sys.executable).with_name("meshlb")), "run", str(folder / "node.toml")]


class Run(NamedTuple):
    """The result of sending for a while."""

    rate: float
    lost: int
    cpu_us: float
    """The proxy's CPU time for each datagram that has arrived."""


@dataclass(slots=True)
class Site:
    """One proxy with its devices and collectors."""

    program: Path
    devices: int
    namespace: Namespace
    """The namespace of the devices."""
    collector: socket.socket
    pid: int
    datagrams_read: int = 0
    latest_source: str = ""

    def _arrived(self) -> int:
        with suppress(BlockingIOError):
            while True:
                _, (self.latest_source, _) = self.collector.recvfrom(1, socket.MSG_DONTWAIT)
                self.datagrams_read += 1
        return self.datagrams_read + dropped_by_kernel(self.collector)

    def _used_s(self) -> float:
        return sum(map(running_s, family(self.pid)))

    def send(self, rate: float, count: int) -> Run:
        """Send `count` datagrams, and wait for them."""
        before = self._arrived()
        before_s = self._used_s()
        words = self.program, PROXY, PORTS[0], len(PORTS), FIRST_DEVICE, self.devices, rate, count
        with self.namespace.entered():
            reached = float(subprocess.check_output(pinned(LOAD_CORE, [*map(str, words)])))
        used_s = self._used_s() - before_s
        in_time = self._arrived() - before
        earlier = -1
        while earlier < (arrived := self._arrived() - before) < count:
            earlier = arrived
            time.sleep(QUIET_S)
        return Run(reached, count - arrived, 1e6 * used_s / max(1, in_time))


def _connect(devices: Namespace, proxy: Namespace, collectors: Namespace) -> None:
    for number, other in enumerate((devices, collectors), 1):
        there = f"/proc/{os.getpid()}/fd/{other.descriptor}"
        proxy.ip(
            f"link add eth{number} up type veth peer name eth0 netns {there}",
            f"address add 10.78.{number}.1/24 dev eth{number}",
        )
        other.ip(
            "link set eth0 up",
            f"address add 10.78.{number}.2/24 dev eth0",
            f"route add default via 10.78.{number}.1",
        )
    proxy.ip("link set lo up", f"route add {DEVICES} via 10.78.1.2")
    devices.ip("link set lo up", f"route add local {DEVICES} dev lo")
    collectors.ip(*(f"address add {host}/24 dev eth0" for host in COLLECTORS[1:]))


@contextmanager
def running(root: Path, command: Command, devices: int, *, is_transparent: bool) -> Iterator[Site]:
    """Start a proxy, and give it a flow of each device."""
    folder = root / f"{command.__name__}-{is_transparent}"
    folder.mkdir()
    with ExitStack() as stack:
        with skip_without_namespaces():
            senders, proxy, collectors = (
                stack.enter_context(closing(Namespace())) for _ in range(3)
            )
        _connect(senders, proxy, collectors)
        with collectors.entered():
            stack.enter_context(socket.socket(type=socket.SOCK_DGRAM)).bind(("", PROBE_PORT))
            collector = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            collector.bind(("", COLLECTOR_PORT))
        argv = pinned(PROXY_CORE, command(folder, is_transparent))
        with proxy.entered(), (folder / "log").open("w") as log:
            process = stack.enter_context(subprocess.Popen(argv, stdout=log, stderr=log))
        stack.callback(process.kill)
        site = Site(root / "datagram_devices", devices, senders, collector, process.pid)
        wait_until(lambda: process.poll() is not None or site.send(100, 1).lost <= 0, "it forwards")
        if process.poll() is not None:
            raise SystemExit(f"the proxy has ended: {(folder / 'log').read_text()}")
        wait_until(lambda: not site.send(NEW_DEVICES_PER_S, devices).lost, "all devices have flows")
        site.send(NEW_DEVICES_PER_S, devices)  # This warms up, while the new pins are saved.
        if site.latest_source.startswith("10.80.") != is_transparent:
            raise SystemExit(f"the collectors see the wrong source, {site.latest_source}")
        yield site


def cpu_at(rates: tuple[int, ...], seconds: float, site: Site) -> list[float]:
    """Return the CPU time of a datagram at each rate, and how many were lost in all."""
    runs = [site.send(rate, int(rate * seconds)) for rate in rates]
    return [*(run.cpu_us for run in runs), sum(run.lost for run in runs)]


def highest_rate(steps: int, seconds: float, site: Site) -> list[float]:
    """Return the highest rate without loss, and the rate that the devices can send."""
    most = site.send(UNREACHABLE_RATE, 20 * site.devices).rate
    best = 0.0
    rate = most / 2
    for step in range(steps):
        run = site.send(rate, int(rate * seconds))
        if run.lost:  # One disturbance must not cap the whole search.
            run = site.send(rate, int(rate * seconds))
        change = most / 2 ** (step + 2)
        if run.lost:
            rate -= change
        else:
            best = max(best, run.rate)
            rate += change
    return [best, most]


def bench(
    root: Path,
    devices: int = 10_000,
    rates: tuple[int, ...] = (2_000, 10_000, 50_000),
    rows: str = "plain,transparent",
    proxies: str = "nginx,meshlb",
    rounds: int = 3,
    seconds: float = 5.0,
    steps: int = 6,
) -> None:
    if int(Path("/proc/sys/net/core/rmem_max").read_text()) < 4 << 20:
        raise SystemExit("nginx needs the same buffer; run `sysctl net.core.rmem_max=4194304`")
    https_load.build(root, ("datagram_devices",))
    commands = chosen(proxies, {"nginx": nginx, "meshlb": meshlb})
    for row, is_transparent in chosen(rows, {"plain": False, "transparent": True}).items():
        with ExitStack() as stack:
            start = partial(running, root, devices=devices, is_transparent=is_transparent)
            sites = {name: stack.enter_context(start(each)) for name, each in commands.items()}
            columns = [*(Column(f"at {rate:,}/s") for rate in rates), Column("lost", digits=0)]
            results = in_turn(rounds, sites, partial(cpu_at, rates, seconds), warm_up=False)
            print_table(f"{devices:,} devices, {row}: CPU µs of a datagram", columns, results)
            if steps:
                titles = "without loss", "devices can send"
                columns = [Column(title, digits=0, less_is_better=False) for title in titles]
                search = partial(highest_rate, steps, seconds)
                results = in_turn(rounds, sites, search, warm_up=False)
                print_table(f"{devices:,} devices, {row}: datagrams a second", columns, results)
