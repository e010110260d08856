"""Machines with a cable each for clients, the cluster and backends, and their switch."""

import os
from contextlib import ExitStack, closing
from enum import IntEnum

import pytest

from tests.peers.harness.backends import require
from tests.peers.harness.network import Namespace
from tests.peers.harness.place import Place

SWITCH = 254
"""The host number of clients, the gateway and the name server."""


class Cable(IntEnum):
    CLIENTS = 1
    CLUSTER = 2
    BACKENDS = 3

    def __str__(self) -> str:
        return self.name.lower()

    def address(self, number: int) -> str:
        return f"10.78.{self.value}.{number}"


BACKEND_HOSTS = Cable.BACKENDS.address(200), Cable.BACKENDS.address(201)


class MachineNetwork:
    """A network that ends with `stack`. Clients and backends are at the `switch`.

    Attributes:
        no_cables: why everything runs on loopback instead; empty if it does not.
    """

    def __init__(self, stack: ExitStack) -> None:
        self.stack, self.machines, self.no_cables = stack, [], ""
        try:
            require("ip")
            self.switch = stack.enter_context(closing(Namespace()))
        except (OSError, pytest.skip.Exception) as error:
            self.switch, self.no_cables = Place(), f"network namespaces cannot be made: {error}"
            return
        commands = ["link set lo up"]
        for cable in Cable:
            commands += [
                f"link add {cable} up address 02:00:00:00:0{cable.value}:fe type bridge",
                f"address add {cable.address(SWITCH)}/24 dev {cable}",
            ]
        commands += [f"address add {host}/24 dev {Cable.BACKENDS}" for host in BACKEND_HOSTS]
        self.switch.ip(*commands)

    def local(self, address: str) -> str:
        """Return an address in 10.0.0.0/8, or without cables its counterpart on loopback."""
        return f"{127 if self.no_cables else 10}.{address.partition('.')[2]}"

    def address(self, machine: Place, cable: Cable) -> str:
        return self.local(cable.address(self.machines.index(machine) + 1))

    def port(self, machine: Place, cable: Cable) -> str:
        """Return the switch's end of a cable."""
        return f"{cable}{self.machines.index(machine) + 1}"

    def add_machine(self, *, is_witness: bool = False) -> Place:
        machine = Place() if self.no_cables else self.stack.enter_context(closing(Namespace()))
        self.machines.append(machine)
        machine.address = self.address(machine, Cable.CLUSTER)
        if self.no_cables:
            return machine
        outside, inside = [], ["link set lo up"]
        path = f"/proc/{os.getpid()}/fd/{machine.descriptor}"
        for cable in [Cable.CLUSTER] if is_witness else Cable:
            card, port = f"eth{cable.value}", self.port(machine, cable)
            outside += [
                f"link add {port} type veth peer name {card} netns {path}",
                f"link set {port} master {cable} up",
            ]
            inside += [
                f"address add {self.address(machine, cable)}/24 dev {card}",
                f"link set {card} up",
            ]
        if not is_witness:
            inside.append(f"route add default via {Cable.CLIENTS.address(SWITCH)}")
        self.switch.ip(*outside)
        machine.ip(*inside)
        return machine
