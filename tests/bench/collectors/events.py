"""What happens to nodes and collectors. Each event follows the `yield` of its name."""

from collections.abc import Iterator, Sequence
from time import sleep

from tests.bench.collectors.balancers import Balancers
from tests.bench.collectors.devices import Device
from tests.bench.collectors.receivers import Receiver

UNCOUNTED = ""
"""The name of a time whose losses belong to no event."""


def at_devices(devices: Sequence[Device]) -> Iterator[str]:
    yield "nothing"
    sleep(4)
    yield "a burst of 500 lines from each device"
    for device in [*devices] * 500:
        device.log()
    sleep(3)


def at_nodes(balancers: Balancers, receivers: Sequence[Receiver]) -> Iterator[str]:
    node, _, last = balancers.machines

    def settle() -> None:
        balancers.wait_for_addresses()
        sleep(5)

    yield "a reload"
    balancers.apply(receivers)
    sleep(3)
    yield "a node is drained"
    balancers.drain(node)
    sleep(5)
    yield "its address moves back"
    balancers.ready(node)
    settle()
    yield "a node reboots"
    node.programs[next(iter(node.programs))].terminate()  # This program holds the address.
    node.stop()
    node.boot()
    settle()
    yield "a node's proxy is killed"
    balancers.kill_proxies(node)
    sleep(8)
    yield UNCOUNTED
    node.start()
    settle()
    yield "a node loses power"
    node.lose_power()
    sleep(10)
    yield UNCOUNTED
    node.boot()
    settle()
    yield "a node is upgraded"
    balancers.upgrade(last)
    sleep(3)


def at_collectors(balancers: Balancers, receivers: Sequence[Receiver]) -> Iterator[str]:
    first, second, third, _ = receivers
    yield "a collector has no power for 60 s"
    first.lose_power()
    sleep(60)
    yield "its power returns"
    first.boot()
    sleep(15)
    yield "a collector is stopped for 15 s"
    third.stop()
    sleep(15)
    yield "it is started again"
    third.start()
    sleep(11)
    yield "a collector restarts"
    second.restart()
    sleep(11)
    yield "a collector is drained and stopped"
    balancers.take_out(second, receivers[:3])
    second.stop()
    sleep(6)
    yield "it is put back"
    second.start()
    sleep(3)
    balancers.put_back(second, receivers[:3])
    sleep(7)
    yield "a collector is added"
    balancers.apply(receivers)
    sleep(8)
