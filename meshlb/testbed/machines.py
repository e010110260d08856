"""Simulates three machines, each with a node, to test the failover of floating IP addresses.

A machine is a network namespace, connected to a virtual switch (a bridge). This process is
connected to the switch too, and plays the clients and the backends.

This process must first have left the host's network, with
`meshlb.net.addresses.namespaces.isolate`. Then the addresses may be those of a cluster in
production, since neither its nodes nor any other real machine can be reached from here.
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

MACHINE_COUNT: Final = 3
CLUSTER_PORT: Final = 7946

START_TIMEOUT_S: Final = 180.0
"""How long the nodes may take to start on a busy machine."""
FAILOVER_TIMEOUT_S: Final = 60.0
"""How long an address may fail to respond until it is considered lost."""
POLL_S: Final = 0.1
RESPONSE_TIMEOUT_S: Final = 5.0
"""How long a client waits for a response."""

LONGEST_PREFIX: Final = {4: 24, 6: 64}
"""The prefix length of the smallest network that the machines are put into, by IP version.

A floating address may be configured with a longer prefix, or none. The real machines' network is
then unknown here, so this size is assumed.
"""

InterfaceAddress = IPv4Interface | IPv6Interface
"""An IP address with its prefix length, such as 192.0.2.101/24."""

SAMPLE_ADDRESSES: Final = tuple(ip_interface(f"192.0.2.{number}/24") for number in (101, 102, 103))
"""The floating addresses for a cluster that has none, from a range reserved for documentation."""

CONFIG_TEMPLATE: Final = """\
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

LISTENER_TEMPLATE: Final = """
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
    switch_port: str
    """The name of the switch's interface to which the machine is connected."""


class DrillMachines:
    """The three simulated machines, and the switch that connects them.

    Attributes:
        address: the address of this process on the switch, at which the nodes find their backends.
        addresses: the floating addresses, without their prefix lengths.
    """

    def __init__(self, folder: Path, addresses: Sequence[InterfaceAddress]) -> None:
        """Create and connect the machines, without starting their nodes.

        Args:
            folder: the folder for the nodes' files.
            addresses: the floating addresses.

        Raises:
            MachinesError: the machines cannot be created on this system.
        """
        self.addresses = [str(address.ip) for address in addresses]
        self._floating = addresses
        self._folder = folder
        self._namespaces: list[NetworkNamespace] = []

        # Each network gives one address to this process, and one to each machine.
        addresses_by_network = [
            allocate_addresses(network, addresses) for network in one_of_each_network(addresses)
        ]
        switch_addresses, *addresses_by_machine = zip(*addresses_by_network, strict=True)
        self.address = str(switch_addresses[0].ip)
        self._cluster_addresses = [
            Address(str(machine_addresses[0].ip), CLUSTER_PORT)
            for machine_addresses in addresses_by_machine
        ]
        """The address at which each node listens for the other members of the cluster."""
        try:
            ip(
                "link add switch type bridge",
                "link set lo up",
                *_address_commands("switch", switch_addresses),
            )
            self.machines = [
                self._create_machine(f"lb-{number}", machine_addresses)
                for number, machine_addresses in enumerate(addresses_by_machine, start=1)
            ]
        except OSError as error:
            raise MachinesError(f"cannot set up the simulated machines: {error}") from error

    def _create_machine(self, name: str, addresses: Sequence[InterfaceAddress]) -> DrillMachine:
        """Create a machine with these addresses, and connect it to the switch by a veth pair."""
        folder = self._folder
        namespace = NetworkNamespace()
        self._namespaces.append(namespace)
        ip(
            f"link add {name} type veth peer name eth0 netns {namespace.path}",
            f"link set {name} master switch up",
        )
        with namespace.entered():
            ip("link set lo up", *_address_commands("eth0", addresses))
        node = Child(
            name,
            ["meshlb", "run", str(folder / f"{name}.toml")],
            folder / f"{name}.log",
            network=namespace.descriptor,
        )
        return DrillMachine(node, folder / f"{name}.admin", name)

    def _configure(self, routing_toml: str, extra_toml: str) -> None:
        """Write the configuration file of each node; the arguments are those of `start`."""
        listeners = "".join(
            LISTENER_TEMPLATE.format(name=f"web-{version}", bind=bind, serves=routing_toml)
            for version, bind in ((4, "0.0.0.0:80"), (6, "[::]:80"))
            if any(address.version == version for address in self._floating)
        )
        shared_settings = {
            "folder": self._folder,
            "join": ", ".join(f'"{bind}"' for bind in self._cluster_addresses),
            "secret": base64.b64encode(os.urandom(32)).decode(),
            "addresses": ", ".join(f'"{address}"' for address in self._floating),
        }
        for machine, bind in zip(self.machines, self._cluster_addresses, strict=True):
            config = self._folder / f"{machine.node.name}.toml"
            config.touch(mode=0o600)
            text = CONFIG_TEMPLATE.format(name=machine.node.name, bind=bind, **shared_settings)
            config.write_text(text + listeners + extra_toml, encoding="utf-8")

    async def start(self, routing_toml: str, extra_toml: str = "") -> None:
        """Start the nodes, and wait until each floating address responds.

        Args:
            routing_toml: the line of TOML that tells the listeners where requests go, such as
                `pool = "app"`.
            extra_toml: further TOML tables for the nodes' configuration.

        Raises:
            MachinesError: the nodes do not start.
        """
        self._configure(routing_toml, extra_toml)
        for machine in self.machines:
            machine.node.start()
        with trio.move_on_after(START_TIMEOUT_S):
            while not await self._is_up():
                for machine in self.machines:
                    if not machine.node.is_running:
                        tail = machine.node.log_tail()
                        raise MachinesError(f"{machine.node.name} exited during start-up\n{tail}")
                await trio.sleep(POLL_S)
            return
        tail = self.machines[0].node.log_tail()
        raise MachinesError(f"the nodes did not come up within {START_TIMEOUT_S:g} s\n{tail}")

    async def _is_up(self) -> bool:
        """Return whether all nodes see each other, and each address has a holder and answers."""
        for machine in self.machines:
            status = await self._status(machine)
            if not status.get("ready") or status["members"]["alive"] < MACHINE_COUNT:
                return False
        all_have_holders = None not in (await self.holders(self.machines)).values()
        return all_have_holders and all(
            [await self.responds_at(address) for address in self.addresses]
        )

    async def holders(self, machines: Sequence[DrillMachine]) -> dict[str, str | None]:
        """Return the name of the node that holds each floating address, or None if unknown.

        The answer comes from the first of the given machines whose node reports its addresses.
        """
        for machine in machines:
            if address_states := (await self._status(machine)).get("addresses"):
                return {address: address_states[address]["holder"] for address in self.addresses}
        return dict.fromkeys(self.addresses)

    async def _status(self, machine: DrillMachine) -> dict[str, Any]:
        """Return the node's `/v1/status`, or an empty dict if it does not respond."""
        transport = httpx.AsyncHTTPTransport(uds=str(machine.admin), verify=False)
        async with httpx.AsyncClient(transport=transport, trust_env=False) as http:
            try:
                response = await http.get("http://localhost/v1/status", timeout=RESPONSE_TIMEOUT_S)
                return dict(response.json())
            except httpx.HTTPError, ValueError:
                return {}

    async def responds_at(self, address: str) -> bool:
        """Return whether a node responds to a client at this address."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with (
            trio.move_on_after(RESPONSE_TIMEOUT_S),
            contextlib.suppress(OSError),
            trio.socket.socket(family) as sock,
        ):
            await sock.connect((address, 80))
            await sock.send(b"GET / HTTP/1.1\r\nHost: meshlb\r\nConnection: close\r\n\r\n")
            return (await sock.recv(5)).startswith(b"HTTP/")
        return False

    async def measure_downtime_s(self, addresses: Collection[str]) -> dict[str, float | None]:
        """Measure how long it takes from now until each address responds.

        The result is None for an address that has not responded within `FAILOVER_TIMEOUT_S`.
        """
        started_at = trio.current_time()
        downtime_s: dict[str, float | None] = dict.fromkeys(addresses)

        async def ask(address: str, attempts_scope: trio.CancelScope) -> None:
            if await self.responds_at(address):
                downtime_s[address] = trio.current_time() - started_at
                attempts_scope.cancel()

        async def keep_asking(address: str) -> None:
            # Attempts overlap, each on a new connection: one to the lost machine hangs for long.
            async with trio.open_nursery() as attempts:
                while True:
                    attempts.start_soon(ask, address, attempts.cancel_scope)
                    await trio.sleep(POLL_S)

        with trio.move_on_after(FAILOVER_TIMEOUT_S):
            async with trio.open_nursery() as nursery:
                for address in addresses:
                    nursery.start_soon(keep_asking, address)
        return downtime_s

    def disconnect(self, machine: DrillMachine) -> None:
        """Take the machine's link down, so that its packets are lost; its node is not told."""
        ip(f"link set {machine.switch_port} down")

    def reconnect(self, machine: DrillMachine) -> None:
        """Take the machine's link up again."""
        ip(f"link set {machine.switch_port} up")

    def stop(self) -> None:
        """Kill the nodes; the kernel removes the rest with this process."""
        for machine in self.machines:
            machine.node.kill()
        for namespace in self._namespaces:
            namespace.close()


def one_of_each_network(floating: Collection[InterfaceAddress]) -> list[InterfaceAddress]:
    """Return one floating address per distinct network, with the prefix length to simulate."""
    widened = [
        ip_interface(
            f"{address.ip}/{min(address.network.prefixlen, LONGEST_PREFIX[address.version])}"
        )
        for address in floating
    ]
    return [*{address.network: address for address in widened}.values()]


def allocate_addresses(
    floating: InterfaceAddress, taken: Collection[InterfaceAddress]
) -> list[InterfaceAddress]:
    """Return unused addresses from the top of a network: one for this process, one per machine.

    Args:
        floating: any address in the network.
        taken: the addresses that must not be chosen.

    Raises:
        MachinesError: the network is too small.
    """
    network = floating.network
    taken_ips = {address.ip for address in taken}
    found: list[InterfaceAddress] = []
    number = int(network[-1]) - 1  # In IPv4, the last address is the broadcast address.
    while len(found) <= MACHINE_COUNT:
        if number <= int(network[0]):
            raise MachinesError(f"{network} has no room for {MACHINE_COUNT + 1} more addresses")
        candidate = type(floating.ip)(number)
        if candidate not in taken_ips:
            found.append(ip_interface(f"{candidate}/{network.prefixlen}"))
        number -= 1
    return found


def _address_commands(interface: str, addresses: Sequence[InterfaceAddress]) -> list[str]:
    """Return the commands that give an interface its addresses, and bring it up."""
    # `nodad` skips IPv6 duplicate address detection, so that the address is usable at once.
    return [
        *(
            f"address add {address} dev {interface}" + (" nodad" if address.version == 6 else "")
            for address in addresses
        ),
        f"link set {interface} up",
    ]
