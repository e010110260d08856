"""A real mosquitto restarts with its sessions on disk, behind a rule with `failover = false`."""

import subprocess
from functools import partial
from pathlib import Path

import pytest

from tests.peers.conftest import StartMesh
from tests.peers.harness.backends import require, start, tool
from tests.peers.harness.child import Child, wait_until
from tests.peers.harness.mesh import Node
from tests.peers.harness.mosquitto import mosquitto

RULE = '{ by = "mqtt", ttl = "1d", failover = false }'
DEVICES = range(1, 10)
NEW_DEVICES = range(101, 107)
UNTIL_SUBSCRIBED = ("-E",)
UNTIL_A_MESSAGE = ("-C", "1")


def connect(node: Node, device: int, *options: str) -> Child:
    """Start a device with a persistent session; it reconnects every second while it is refused."""
    words = f"-h 127.0.0.1 -p {node.port} -c -i meter-{device} -q 1 -t commands"
    argv = [tool("mosquitto_sub"), *words.split(), *options]
    child = Child(f"meter-{device}", argv, node.folder / f"meter-{device}.log")
    child.start()
    return child


@pytest.mark.parametrize(("workers", "kills_node"), [(0, False), (2, False), (0, True)])
def test_the_devices_of_a_broker_that_restarts_get_the_messages_that_it_has_queued(
    start_mesh: StartMesh, tmp_path: Path, workers: int, kills_node: bool
) -> None:
    require("mosquitto", "mosquitto_sub", "mosquitto_pub")
    brokers = [mosquitto(name, tmp_path, is_persistent=True) for name in ("s1", "s2", "s3")]
    start(brokers)
    mesh = start_mesh(backends=brokers, protocol="tcp", sticky=[RULE], workers=workers)
    first, second, third = mesh.nodes
    for device in DEVICES:
        assert connect(first, device, *UNTIL_SUBSCRIBED).wait() == 0
    for broker in brokers:
        words = f"-h 127.0.0.1 -p {broker.port} -q 1 -t commands -m {broker.name}"
        subprocess.run([tool("mosquitto_pub"), *words.split()], check=True)
    # Each worker has a round robin of its own, so the shares may differ.
    broker_names = [
        broker.name
        for device in DEVICES
        for broker in brokers
        if f" as meter-{device} " in broker.output()
    ]
    assert {*broker_names} == {"s1", "s2", "s3"}

    brokers[0].terminate()
    if kills_node:
        first.kill()
    for device in NEW_DEVICES:  # The first of them may arrive before s1 counts as down.
        assert connect(third, device, *UNTIL_SUBSCRIBED).wait() == 0
    devices = [connect(second, device, *UNTIL_A_MESSAGE) for device in DEVICES]
    wait_until(lambda: second.backend_states()["s1"] == "down", "s1 is down")
    lockouts = partial(second.metric, "meshlb_outcomes_total", reason="locked_out", backend="s1")
    wait_until(lambda: lockouts() >= len(DEVICES), "the devices of s1 have tried several times")

    start(brokers[:1])
    assert [device.wait() for device in devices] == [0] * len(devices)
    assert [device.output().split()[-1] for device in devices] == broker_names
