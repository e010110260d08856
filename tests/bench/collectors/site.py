"""The services of docs/collectors.md, and machines that can lose power."""

import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.bench.address_tiers import children
from tests.peers.harness.backends import tool
from tests.peers.harness.child import Child
from tests.peers.harness.network import Host, Namespace, Network

RADIUS_SECRET = "sesame"


class Service(NamedTuple):
    """The listener of a recipe, and how many messages each of its devices sends a second."""

    protocol: str
    port: int
    per_s: int


SERVICES = {
    "syslog-udp": Service("udp", 514, 10),
    "syslog-tcp": Service("tcp", 514, 10),
    "relp": Service("tcp", 2514, 10),
    "traps": Service("udp", 162, 10),
    "netflow": Service("udp", 2055, 10),
    "radius": Service("udp", 1813, 1),
    "remote-write": Service("http", 9090, 2),
    "otlp-grpc": Service("http", 4317, 1),
    "otlp-http": Service("http", 4318, 1),
}
"""The services by the name of their pool."""


class Message(NamedTuple):
    service: str
    device: int
    number: int

    def __str__(self) -> str:
        return f"={self.service}={self.device}={self.number}="


class Lan(Network):
    """A network whose hosts use ARP, so that one without power becomes unreachable."""

    def host(self, switch: str = "switch") -> Host:
        self.hosts.append(new := Host(next(self._numbers)))
        self._connect(new, switch)
        return new

    def boot(self, host: Host) -> None:
        """Give `host` a new kernel, which remembers no connection or floating address."""
        self._switch.ip(f"link delete {host.port}")
        host.close()
        Namespace.__init__(host)
        self._connect(host, "switch")


class Program(Child):
    """A program whose children are killed with it."""

    def kill(self) -> None:
        if self.is_running:
            self.signal(signal.SIGSTOP)
            for pid in children(self):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        super().kill()


class Machine:
    """A host with a folder and programs."""

    def __init__(self, name: str, root: Path, lan: Lan) -> None:
        self.name = name
        self.lan = lan
        self.host = lan.host()
        self.folder = root / name
        self.folder.mkdir()
        self.programs: dict[str, Child] = {}

    def write(self, name: str, text: str) -> Path:
        """Write a file into the machine's folder."""
        (self.folder / name).write_text(text)
        return self.folder / name

    def install(self, program: str | Path, *arguments: object, **variables: str) -> None:
        """Add a program to those that `start` runs; its own session gives it a share of CPU."""
        name = Path(program).name
        argv = ["setsid", tool(str(program)), *map(str, arguments)]
        log = self.folder / f"{name}.log"
        self.programs[name] = Program(name, argv, log, variables, place=self.host)
        self.programs[name].cwd = self.folder

    def start(self) -> None:
        for program in self.programs.values():
            if not program.is_running:
                program.start()

    def stop(self) -> None:
        running = [program for program in self.programs.values() if program.is_running]
        for program in running:
            program.signal(signal.SIGTERM)
        for program in running:
            program.wait()

    def lose_power(self) -> None:
        self.lan.unplug(self.host)
        for program in self.programs.values():
            program.kill()

    def boot(self) -> None:
        for path in self.folder.glob("*.pid"):
            path.unlink()
        self.lan.boot(self.host)
        self.start()
