"""Machines that hold as many addresses: by meshlb, and by keepalived beside HAProxy.

Owns how each product is set up and which of its processes can be killed or stopped, and the switch
between the machines. A machine is a network namespace. Must not know what is measured.

keepalived has what its manual and Debian's samples show: an instance of VRRP for each address, each
machine first in one of them, `advert_int 1`, and a script that connects to HAProxy every second.
Its `track_process` would see a killed HAProxy at once instead, but hears of no process in a network
namespace. Priorities are such that whoever comes back takes its address back, as is the default.
"""

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from tests.peers.harness.backends import tool
from tests.peers.harness.child import Child
from tests.peers.harness.mesh import Mesh, Plan, new_secret
from tests.peers.harness.network import Host, Network

ADDRESSES: Final = ("10.77.0.101", "10.77.0.102", "10.77.0.103")

LOCATION: Final = "https://{name}.example"
"""Where each machine sends its clients: so an answer says whose it is."""

MESHLB_LISTENER = """
[[listener]]
name = "web"
bind = "0.0.0.0:80"
routes = [{{ path = "/", redirect = "{location}" }}]
"""

HAPROXY_CONFIG = """
defaults
    mode http
    timeout connect 5s
    timeout client 5s
    timeout server 5s
frontend web
    bind 0.0.0.0:80
    http-request redirect prefix {location}
"""

KEEPALIVED_CONFIG = """
global_defs {{
    router_id {name}
    script_user root
    enable_script_security
}}
vrrp_script haproxy {{
    script "/bin/bash -c '</dev/tcp/127.0.0.1/80'"
    interval 1
}}
"""

KEEPALIVED_INSTANCE = """
vrrp_instance address{number} {{
    state {state}
    interface eth0
    virtual_router_id {number}
    priority {priority}
    advert_int 1
    virtual_ipaddress {{
        {address}/24
    }}
    track_script {{
        haproxy
    }}
}}
"""

PRIORITIES: Final = (150, 100, 50)

LOSE: Final = "4,48 0 0 11,21 0 1 {number},6 0 0 2,6 0 0 4294967295"
"""A program of tc-bpf(8): drop what comes from the hardware address that ends with that byte, and
ask the next filter about all else."""


class Switch(Network):
    """A network whose cuts hold for all packets: broadcasts, ARP and multicast as well."""

    def __init__(self) -> None:
        super().__init__()
        self._filtering: set[str] = set()

    def cut_one_way(self, senders: Iterable[Host], receivers: Iterable[Host]) -> None:
        """Lose what `senders` send to `receivers`, at the ports of these."""
        numbers = [int(sender.hardware_address.rpartition(":")[2], 16) for sender in senders]
        for port in [receiver.port for receiver in receivers]:
            if port not in self._filtering:
                self._at_switch(f"qdisc add dev {port} clsact")
                self._filtering.add(port)
            self._at_switch(
                *(
                    f"filter add dev {port} egress pref {number} bpf direct-action"
                    f" bytecode '{LOSE.format(number=number)}'"
                    for number in numbers
                )
            )

    def heal(self) -> None:
        """Deliver everything again."""
        self._at_switch(*(f"qdisc delete dev {port} clsact" for port in self._filtering))
        self._filtering.clear()

    def _at_switch(self, *commands: str) -> None:
        with self._switch.entered():
            subprocess.run(
                [tool("tc"), "-batch", "-"], input="\n".join(commands), text=True, check=True
            )


class Machine:
    """A host with the programs that it runs, by their names."""

    def __init__(self, host: Host, **programs: Child) -> None:
        self.host, self.programs = host, programs

    def start(self) -> None:
        """Start what does not run."""
        for program in self.programs.values():
            if not program.is_running:
                program.start()

    def kill(self) -> None:
        for program in self.programs.values():
            program.kill()

    def signal(self, number: signal.Signals) -> None:
        for program in self.programs.values():
            for pid in (program.pid, *children(program)) if program.is_running else ():
                os.kill(pid, number)


class Keepalived(Child):
    """A process that has VRRP done by its child, which leaves in order when the first is killed."""

    def start(self) -> None:
        """Start it, also where files name the killed ones: it would take them to be running."""
        for path in self.log.parent.glob("*.pid"):
            path.unlink()
        super().start()

    def kill(self) -> None:
        """Kill both, the child first, before anybody can start it again."""
        if self.is_running:
            self.signal(signal.SIGSTOP)
            for pid in children(self):
                os.kill(pid, signal.SIGKILL)
        super().kill()

    def kill_first(self) -> None:
        """Kill the first alone."""
        super().kill()


def children(program: Child) -> list[int]:
    """The children of a process."""
    with contextlib.suppress(OSError):
        path = Path(f"/proc/{program.pid}/task/{program.pid}/children")
        return [int(pid) for pid in path.read_text().split()]
    return []


def meshlb(
    network: Network, folder: Path, addresses: Sequence[str], *, has_witness: bool = False
) -> tuple[list[Machine], Callable[[], None]]:
    """Nodes of meshlb, and perhaps a witness, and what waits until all take part."""
    hosts = [network.host() for _ in range(len(addresses) + has_witness)]
    plan = Plan(
        secret=new_secret(),
        mode="strict" if has_witness else "available",
        witness=f"lb-{len(hosts)}" if has_witness else "",
        addresses=[f"{address}/24" for address in addresses],
        tables=lambda node: MESHLB_LISTENER.format(location=LOCATION.format(name=node.name)),
    )
    mesh = Mesh(folder, plan, places=hosts)
    machines = [Machine(host, meshlb=node) for host, node in zip(hosts, mesh.nodes, strict=True)]
    return machines, mesh.wait_ready


def keepalived(
    network: Network, folder: Path, addresses: Sequence[str]
) -> tuple[list[Machine], Callable[[], None]]:
    """HAProxy and keepalived; there is nothing to wait for."""
    machines = []
    for place in range(len(addresses)):
        host, name = network.host(), f"lb-{place + 1}"
        own = folder / name
        own.mkdir()
        log = own / "log"
        haproxy, vrrp = own / "haproxy.cfg", own / "keepalived.conf"
        haproxy.write_text(HAPROXY_CONFIG.format(location=LOCATION.format(name=name)))
        vrrp.write_text(
            KEEPALIVED_CONFIG.format(name=name)
            + "".join(
                KEEPALIVED_INSTANCE.format(
                    number=number + 1,
                    address=address,
                    state="BACKUP" if place != number else "MASTER",
                    priority=PRIORITIES[(place - number) % len(addresses)],
                )
                for number, address in enumerate(addresses)
            )
        )
        vrrp.chmod(0o600)
        argv = [tool("keepalived"), "--dont-fork", "--log-console", "--vrrp", "-f", str(vrrp)]
        argv += ["-p", str(own / "first.pid"), "-r", str(own / "vrrp.pid")]
        machines.append(
            Machine(
                host,
                haproxy=Child(name, [tool("haproxy"), "-db", "-f", str(haproxy)], log, place=host),
                keepalived=Keepalived(name, argv, log, place=host),
            )
        )
    return machines, lambda: None


PRODUCTS: Final = {
    "meshlb": meshlb,
    "keepalived": keepalived,
    "witness": partial(meshlb, has_witness=True),
}
