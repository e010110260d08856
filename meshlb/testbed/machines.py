"""Three nodes with floating addresses, each on a machine of its own, one of which can be lost.

A machine is a network namespace, connected to a virtual switch. This process must have left the
network of its own machine before (`meshlb.net.addresses.namespaces.isolate`): so the addresses may
be those of a cluster in use, and neither its nodes nor any other machine can be reached from here.
This process is connected to the switch too, where it plays the clients and the backends.
"""

import base64
import contextlib
import os
import socket
from collections.abc import Collection, Sequence
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from pathlib import Path
from typing import Any, Final

import httpx
import trio

from meshlb.errors import MeshlbError
from meshlb.model import Address
from meshlb.net.addresses.namespaces import NetworkNamespace, ip
from meshlb.records import dataclass
from meshlb.testbed.child import Child

MACHINES: Final = 3
CLUSTER_PORT: Final = 7946

START_S: Final = 180.0
"""How long the nodes may take to start on a busy machine."""
MOVE_S: Final = 60.0
"""How long an address may be silent until it is considered lost."""
POLL_S: Final = 0.1
ANSWER_S: Final = 5.0
"""How long a client waits for a response."""

NARROWEST: Final = {4: 24, 6: 64}
"""The prefix length of the smallest network that the machines are put into, by IP version.

A floating address may be configured with a longer prefix, or none. The real machines' network is
then unknown here, so this size is assumed.
"""

Network = IPv4Interface | IPv6Interface
"""An address with its network."""

SAMPLE: Final = tuple(ip_interface(f"192.0.2.{number}/24") for number in (101, 102, 103))
"""Floating addresses for clusters without any, from a network reserved for documentation."""

CONFIG: Final = """\
[node]
name = "{name}"
data_dir = "{folder}/{name}.state"
shutdown_timeout = "1s"

[cluster]
name = "machines"
bind = "{bind}"
join = [{join}]
secrets = ["{secret}"]
addresses = [{addresses}]

[admin]
bind = "unix:{folder}/{name}.admin"
"""

LISTENER: Final = """
[[listener]]
name = "{name}"
bind = "{bind}"
{serves}
"""


class MachinesError(MeshlbError):
    """The machines cannot be created here, or their nodes do not start; the message says why."""


@dataclass(frozen=True, slots=True)
class DrillMachine:
    """A machine with its node."""

    node: Child
    admin: Path
    """The Unix socket of the node's admin API."""
    port: str
    """The port of the switch that it is connected to."""


class DrillMachines:
    """All three machines, and the switch.

    Attributes:
        address: the address of this process at the switch, where nodes find their backends.
    """

    def __init__(self, folder: Path, addresses: Sequence[Network]) -> None:
        """Connect the machines; `folder` is for their files, `addresses` are the floating ones.

        Raises:
            MachinesError: this is not possible here.
        """
        self.addresses = [str(address.ip) for address in addresses]
        self._floating = addresses
        self._folder = folder
        self._namespaces: list[NetworkNamespace] = []
        places = [own_addresses(each, addresses) for each in one_of_each_network(addresses)]
        ours, *theirs = zip(*places, strict=True)
        self.address = str(ours[0].ip)
        self._binds = [Address(str(own[0].ip), CLUSTER_PORT) for own in theirs]
        try:
            ip("link add switch type bridge", "link set lo up", *_address_commands("switch", ours))
            self.machines = [
                self._plug_in(f"lb-{number}", own) for number, own in enumerate(theirs, start=1)
            ]
        except OSError as error:
            raise MachinesError(f"cannot set up the simulated machines: {error}") from error

    def _plug_in(self, name: str, own: Sequence[Network]) -> DrillMachine:
        folder = self._folder
        namespace = NetworkNamespace()
        self._namespaces.append(namespace)
        ip(
            f"link add {name} type veth peer name eth0 netns {namespace.path}",
            f"link set {name} master switch up",
        )
        with namespace.entered():
            ip("link set lo up", *_address_commands("eth0", own))
        node = Child(
            name,
            ["meshlb", "run", str(folder / f"{name}.toml")],
            folder / f"{name}.log",
            network=namespace.descriptor,
        )
        return DrillMachine(node, folder / f"{name}.admin", name)

    def _configure(self, serves: str, tables: str) -> None:
        listeners = "".join(
            LISTENER.format(name=f"web-{version}", bind=bind, serves=serves)
            for version, bind in ((4, "0.0.0.0:80"), (6, "[::]:80"))
            if any(address.version == version for address in self._floating)
        )
        facts = {
            "folder": self._folder,
            "join": ", ".join(f'"{bind}"' for bind in self._binds),
            "secret": base64.b64encode(os.urandom(32)).decode(),
            "addresses": ", ".join(f'"{address}"' for address in self._floating),
        }
        for machine, bind in zip(self.machines, self._binds, strict=True):
            config = self._folder / f"{machine.node.name}.toml"
            config.touch(mode=0o600)
            text = CONFIG.format(name=machine.node.name, bind=bind, **facts)
            config.write_text(text + listeners + tables, encoding="utf-8")

    async def start(self, serves: str, tables: str = "") -> None:
        """Start the nodes, and wait until each address answers.

        Args:
            serves: the line of the listeners that says where requests go, such as `pool = "app"`.
            tables: further tables of the nodes' configuration.

        Raises:
            MachinesError: the nodes do not start.
        """
        self._configure(serves, tables)
        for machine in self.machines:
            machine.node.start()
        with trio.move_on_after(START_S):
            while not await self._is_up():
                for machine in self.machines:
                    if not machine.node.is_running:
                        tail = machine.node.log_tail()
                        raise MachinesError(f"{machine.node.name} exited during start-up\n{tail}")
                await trio.sleep(POLL_S)
            return
        tail = self.machines[0].node.log_tail()
        raise MachinesError(f"the nodes did not come up within {START_S:g} s\n{tail}")

    async def _is_up(self) -> bool:
        """Return whether all nodes see each other, and each address has a holder and answers."""
        for machine in self.machines:
            status = await self._status(machine)
            if not status.get("ready") or status["members"]["alive"] < MACHINES:
                return False
        has_all = None not in (await self.holders(self.machines)).values()
        return has_all and all([await self.answers(address) for address in self.addresses])

    async def holders(self, asked: Sequence[DrillMachine]) -> dict[str, str | None]:
        """Return the holder of each address, as the first of these machines to respond reports."""
        for machine in asked:
            if known := (await self._status(machine)).get("addresses"):
                return {address: known[address]["holder"] for address in self.addresses}
        return dict.fromkeys(self.addresses)

    async def _status(self, machine: DrillMachine) -> dict[str, Any]:
        transport = httpx.AsyncHTTPTransport(uds=str(machine.admin), verify=False)
        async with httpx.AsyncClient(transport=transport, trust_env=False) as http:
            try:
                return dict((await http.get("http://localhost/v1/status", timeout=ANSWER_S)).json())
            except (httpx.HTTPError, ValueError):
                return {}

    async def answers(self, address: str) -> bool:
        """Return whether a node responds to a client at this address."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with (
            trio.move_on_after(ANSWER_S),
            contextlib.suppress(OSError),
            trio.socket.socket(family) as sock,
        ):
            await sock.connect((address, 80))
            await sock.send(b"GET / HTTP/1.1\r\nHost: meshlb\r\nConnection: close\r\n\r\n")
            return (await sock.recv(5)).startswith(b"HTTP/")
        return False

    async def silent_s(self, addresses: Collection[str]) -> dict[str, float | None]:
        """Return for how long each address is silent from now on; None: longer than `MOVE_S`."""
        began_at = trio.current_time()
        silent: dict[str, float | None] = dict.fromkeys(addresses)

        async def ask(address: str, asking: trio.CancelScope) -> None:
            if await self.answers(address):
                silent[address] = trio.current_time() - began_at
                asking.cancel()

        async def keep_asking(address: str) -> None:
            # Use a new connection for each attempt, as one to the lost machine hangs for long.
            async with trio.open_nursery() as clients:
                while True:
                    clients.start_soon(ask, address, clients.cancel_scope)
                    await trio.sleep(POLL_S)

        with trio.move_on_after(MOVE_S):
            async with trio.open_nursery() as nursery:
                for address in addresses:
                    nursery.start_soon(keep_asking, address)
        return silent

    def lose(self, machine: DrillMachine) -> None:
        """Take the machine's link down, and lose all packets in transit; its node is not told."""
        ip(f"link set {machine.port} down")

    def bring_back(self, machine: DrillMachine) -> None:
        """Take the machine's link up again."""
        ip(f"link set {machine.port} up")

    def stop(self) -> None:
        """Kill the nodes; the kernel removes the rest with this process."""
        for machine in self.machines:
            machine.node.kill()
        for namespace in self._namespaces:
            namespace.close()


def one_of_each_network(floating: Collection[Network]) -> list[Network]:
    """Return the networks to put the machines into, each with one of the `floating` addresses."""
    wide = [
        ip_interface(f"{each.ip}/{min(each.network.prefixlen, NARROWEST[each.version])}")
        for each in floating
    ]
    return [*{address.network: address for address in wide}.values()]


def own_addresses(floating: Network, taken: Collection[Network]) -> list[Network]:
    """Return an address for each machine and one for the clients, from the end of a network.

    Raises:
        MachinesError: the network is too small.
    """
    network = floating.network
    others = {address.ip for address in taken}
    found: list[Network] = []
    number = int(network[-1]) - 1
    while len(found) <= MACHINES:
        if number <= int(network[0]):
            raise MachinesError(f"{network} has no room for {MACHINES + 1} more addresses")
        candidate = type(floating.ip)(number)
        if candidate not in others:
            found.append(ip_interface(f"{candidate}/{network.prefixlen}"))
        number -= 1
    return found


def _address_commands(interface: str, addresses: Sequence[Network]) -> list[str]:
    """Return the commands that give an interface its addresses, and bring it up."""
    return [
        *(
            f"address add {address} dev {interface}" + (" nodad" if address.version == 6 else "")
            for address in addresses
        ),
        f"link set {interface} up",
    ]
