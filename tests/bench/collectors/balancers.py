"""Three machines with floating addresses: meshlb, or keepalived with HAProxy and nginx."""

import re
import signal
import subprocess
import time
import tomllib
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from tests.bench.address_tiers import ADDRESSES, KEEPALIVED_INSTANCE, PRIORITIES
from tests.bench.collectors.site import SERVICES, Lan, Machine
from tests.peers.harness.backends import tool
from tests.peers.harness.child import REPOSITORY, wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.mesh import Mesh, Plan, new_secret

PAGE = REPOSITORY / "docs" / "collectors.md"

HAPROXY = """
global
    nbthread 1
    maxconn 500
defaults
    option redispatch
    timeout connect 5s
    timeout client 1h
    timeout server 1h
    default-server check inter 1s on-marked-down shutdown-sessions
"""

NGINX = """
load_module /usr/lib/nginx/modules/ngx_stream_module.so;
daemon off;
user root;
pid nginx.pid;
error_log stderr;
worker_shutdown_timeout 10s;
events {{ worker_connections 900; }}
stream {{ {services} }}
"""
NGINX_SERVICE = """
upstream {name} {{ hash $remote_addr; {servers} }}
server {{ listen {port} udp rcvbuf=4m; proxy_pass {name}; {options} }}
"""
NGINX_OPTIONS = {
    "syslog-udp": "",
    "traps": "proxy_bind $remote_addr transparent;",
    "netflow": "proxy_bind $remote_addr transparent;",
    "radius": "proxy_responses 1; proxy_timeout 3s;",
}

KEEPALIVED = """
global_defs {
    script_user root
}
vrrp_script haproxy {
    script "/bin/grep -q 00000000:0202 /proc/net/tcp"
    interval 1
}
"""
"""The script looks for the listener at port 514."""


def recipes() -> dict[str, str]:
    """Return the manual's recipes by the name of their pool."""
    blocks = re.findall(r"```toml\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    return {name: block for block in blocks for name in tomllib.loads(block)["pool"]}


def has_floating_address(machine: Machine) -> bool:
    with machine.host.entered():
        shown = subprocess.check_output([tool("ip"), "address"], text=True)
    return any(f" {address}/" in shown for address in ADDRESSES)


class Balancers(ABC):
    """The three machines, and what their operator can do."""

    def __init__(self, root: Path, lan: Lan, services: Sequence[str]) -> None:
        self.machines = [Machine(f"lb-{number}", root, lan) for number in (1, 2, 3)]
        self.services = services

    def wait_for_addresses(self) -> None:
        wait_until(lambda: all(map(has_floating_address, self.machines)), "each has an address")

    def kill_proxies(self, machine: Machine) -> None:
        for name, program in machine.programs.items():
            if name != "keepalived":
                program.kill()

    def apply(self, receivers: Sequence[Machine]) -> None:
        self.configure(receivers)
        for machine in self.machines:
            self.reload(machine)

    @abstractmethod
    def configure(self, receivers: Sequence[Machine]) -> None: ...
    @abstractmethod
    def reload(self, machine: Machine) -> None: ...
    @abstractmethod
    def upgrade(self, machine: Machine) -> None: ...
    @abstractmethod
    def drain(self, machine: Machine) -> None: ...
    @abstractmethod
    def ready(self, machine: Machine) -> None: ...
    @abstractmethod
    def take_out(self, receiver: Machine, receivers: Sequence[Machine]) -> None: ...
    @abstractmethod
    def put_back(self, receiver: Machine, receivers: Sequence[Machine]) -> None: ...


class Meshlb(Balancers):
    def __init__(
        self, root: Path, lan: Lan, services: Sequence[str], *, is_syslog_transparent: bool
    ) -> None:
        super().__init__(root, lan, services)
        self._recipes = recipes()
        if is_syslog_transparent:
            self._recipes["syslog-udp"] += "transparent = true\n"
        plan = Plan(secret=new_secret(), addresses=[f"{address}/24" for address in ADDRESSES])
        self._mesh = Mesh(root, plan, places=[machine.host for machine in self.machines])
        for machine, node in zip(self.machines, self._mesh.nodes, strict=True):
            machine.programs["meshlb"] = node
            node.start_by("setsid")

    def configure(self, receivers: Sequence[Machine]) -> None:
        tables = ""
        for name in self.services:
            backends = ", ".join(
                f'{{ name = "{each.name}", address = "{each.host.address}:{SERVICES[name].port}" }}'
                for each in receivers
            )
            tables += re.sub(r"backend = \[[^]]*]", f"backend = [{backends}]", self._recipes[name])
        for node in self._mesh.nodes:
            node.write_config(replace(self._mesh.plan, tables=lambda _: tables), self._mesh.nodes)

    def wait_for_addresses(self) -> None:
        self._mesh.wait_ready()  # This says why a node has ended.
        super().wait_for_addresses()

    def _command(self, machine: Machine, *words: str) -> None:
        done = meshlb(self._mesh.nodes[self.machines.index(machine)], *words)
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"

    def reload(self, machine: Machine) -> None:
        self._command(machine, "reload")

    def upgrade(self, machine: Machine) -> None:
        self._command(machine, "upgrade")

    def drain(self, machine: Machine) -> None:
        self._command(machine, "drain", "--node")

    def ready(self, machine: Machine) -> None:
        self._command(machine, "ready", "--node")

    def take_out(self, receiver: Machine, receivers: Sequence[Machine]) -> None:
        backends = [f"{pool}/{receiver.name}" for pool in self.services]
        self._command(self.machines[0], "drain", *backends, "--timeout", "1s", "--move", "1s")

    def put_back(self, receiver: Machine, receivers: Sequence[Machine]) -> None:
        backends = [f"{pool}/{receiver.name}" for pool in self.services]
        self._command(self.machines[0], "ready", *backends)


class Peers(Balancers):
    def __init__(self, root: Path, lan: Lan, services: Sequence[str]) -> None:
        super().__init__(root, lan, services)
        for place, machine in enumerate(self.machines):
            text = KEEPALIVED
            for number, address in enumerate(ADDRESSES):
                priority = PRIORITIES[(place - number) % len(ADDRESSES)]
                text += KEEPALIVED_INSTANCE.format(
                    number=number + 1, state="BACKUP", priority=priority, address=address
                )
            folder = machine.folder
            pids = "-p", folder / "first.pid", "-r", folder / "vrrp.pid"
            machine.install("keepalived", "-nlP", "-f", machine.write("vrrp.conf", text), *pids)
            machine.install("haproxy", "-W", "-f", folder / "haproxy.cfg")
            machine.install("nginx", "-e", "stderr", "-p", folder, "-c", "nginx.conf")

    def configure(self, receivers: Sequence[Machine]) -> None:
        haproxy = HAPROXY
        nginx = ""
        for name in self.services:
            protocol, port, _ = SERVICES[name]
            if protocol == "udp":
                servers = "".join(f"server {each.host.address}:{port};" for each in receivers)
                nginx += NGINX_SERVICE.format(
                    name=name, port=port, servers=servers, options=NGINX_OPTIONS[name]
                )
                continue
            h2 = "proto h2" if name == "otlp-grpc" else ""
            haproxy += f"listen {name}\n bind :{port} {h2}\n mode {protocol}\n"
            if name == "remote-write":
                haproxy += " option httpchk /-/ready\n"
            if not name.startswith("otlp"):
                haproxy += " balance source\n"
            for each in receivers:
                haproxy += f" server {each.name} {each.host.address}:{port} {h2}\n"
        for machine in self.machines:
            machine.write("haproxy.cfg", haproxy)
            machine.write("nginx.conf", NGINX.format(services=nginx))

    def reload(self, machine: Machine) -> None:
        machine.programs["haproxy"].signal(signal.SIGUSR2)
        machine.programs["nginx"].signal(signal.SIGHUP)

    def upgrade(self, machine: Machine) -> None:
        self.reload(machine)

    def drain(self, machine: Machine) -> None:
        machine.programs["keepalived"].terminate()

    def ready(self, machine: Machine) -> None:
        machine.start()

    def take_out(self, receiver: Machine, receivers: Sequence[Machine]) -> None:
        self.apply([each for each in receivers if each is not receiver])
        time.sleep(3)

    def put_back(self, receiver: Machine, receivers: Sequence[Machine]) -> None:
        self.apply(receivers)
