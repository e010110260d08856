"""Floating addresses at real nodes, each on a machine of its own on one network."""

import re
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from tests.peers.addresses.floating_tier import ADDRESSES, LONG_S, FloatingTier, NodeHost
from tests.peers.harness.child import wait_until
from tests.peers.harness.network import Host, Network
from tests.peers.harness.upgrades import is_there, next_pid


class Shoppers:
    """Clients of one address that ask all the time: half of them keep their connection."""

    def __init__(self, host: Host, address: str, *, count: int = 6) -> None:
        self._host, self._address = host, address
        self.answered, self.lost = 0, []
        self._ends = threading.Event()
        self._threads = [
            threading.Thread(target=self._shop, args=(number % 2 == 0,)) for number in range(count)
        ]

    def __enter__(self) -> Shoppers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ends.set()
        for thread in self._threads:
            thread.join()

    def get_long(self) -> None:
        """Begin a download that takes a while."""
        self._threads.append(threading.Thread(target=self._download))
        self._threads[-1].start()

    def _download(self) -> None:
        with self._host.entered():
            client = HTTPConnection(self._address, 80, timeout=60.0)
            try:
                client.request("GET", "/shop/long")
                assert client.getresponse().read() == b"ok"
            except (OSError, HTTPException, AssertionError) as error:
                self.lost.append(f"a download: {error!r}")
            client.close()

    def _shop(self, keeps: bool) -> None:
        with self._host.entered():
            client = HTTPConnection(self._address, 80, timeout=60.0)
            while not self._ends.wait(0.01):
                try:
                    client.request("GET", "/shop", headers={} if keeps else {"Connection": "close"})
                    answer = client.getresponse()
                    assert (answer.status, answer.read()) == (200, b"ok")
                except (OSError, HTTPException, AssertionError) as error:
                    self.lost.append(repr(error))
                    client.close()
                else:
                    self.answered += 1
            client.close()


@pytest.fixture
def tier(tmp_path: Path) -> Iterator[FloatingTier]:
    with Network() as network, FloatingTier(network, tmp_path) as made:
        made.wait_all_answer("each address answers")
        yield made


def holder(tier: FloatingTier) -> NodeHost:
    """A node with an address."""
    name = tier.places()[ADDRESSES[0]]
    return next(machine for machine in tier.machines if machine.folder.name == name)


def test_the_addresses_of_a_killed_node_answer_at_the_others(tier: FloatingTier) -> None:
    assert sorted(tier.places().values()) == ["lb-1", "lb-2", "lb-3"], "evenly spread"
    lost = holder(tier)
    lost.node.kill()
    took_s = wait_until(
        lambda: tier.answers(ADDRESSES[0], within_s=0.1), "another node has the address"
    )
    print(f"a killed node's address answers after {took_s:.2f} s")
    assert lost.folder.name not in tier.places().values()
    assert tier.answers(ADDRESSES[0], port=81, within_s=60.0), "a listener at that address alone"
    assert not tier.doubles


@pytest.mark.parametrize("how", ["drain", "stop"])
def test_no_request_is_lost_when_a_node_hands_its_address_over(
    tier: FloatingTier, how: str
) -> None:
    moving = holder(tier)
    before = moving.folder.name
    held = HTTPConnection(ADDRESSES[0], 82, timeout=60.0)
    with closing(held), Shoppers(tier.client, ADDRESSES[0]) as shoppers:
        with tier.client.entered():
            held.request("GET", "/held")
        assert held.getresponse().read() == b"ok"
        wait_until(lambda: shoppers.answered > 50, "clients are served")
        shoppers.get_long()
        time.sleep(0.5)
        if how == "stop":
            moving.node.signal(signal.SIGTERM)
        else:
            assert moving.command("drain", "--node")
        wait_until(lambda: tier.places().get(ADDRESSES[0], before) != before, "the address moves")
        answered = shoppers.answered
        wait_until(lambda: shoppers.answered > answered + 50, "clients are served there")
        wait_until(tier.held_has_ended.is_set, "a lasting TCP connection ends at its backend")
        with pytest.raises(ConnectionResetError):
            held.sock.recv(1)
    assert shoppers.lost == []
    if how == "drain":
        assert moving.command("ready", "--node")
    assert not tier.doubles


def test_an_upgraded_node_keeps_its_address_and_answers_all_the_time(tier: FloatingTier) -> None:
    upgraded = holder(tier)
    upgraded.node.signal(signal.SIGUSR2)
    answers = []
    while next_pid(upgraded.node) is None:
        answers.append(tier.answers(ADDRESSES[0], within_s=60.0))
    assert set(answers) == {True}
    tier.wait_all_answer("each address answers")
    assert tier.places()[ADDRESSES[0]] == upgraded.folder.name
    assert not tier.doubles


def test_a_stop_calls_off_an_upgrade_that_waits_for_a_drain(tier: FloatingTier) -> None:
    moving = holder(tier)
    with closing(HTTPConnection(ADDRESSES[0], 80, timeout=60.0)) as export:
        with tier.client.entered():
            export.request("GET", "/shop/export")
        response = export.getresponse()
        drain = threading.Thread(target=moving.command, args=("drain", "--node"))
        drain.start()
        time.sleep(LONG_S)
        moving.node.signal(signal.SIGUSR2)
        waiting = re.compile(r'the new program is there", "pid": (\d+)')
        wait_until(lambda: waiting.search(moving.node.output()), "the new process waits")
        time.sleep(1.0)
        moving.node.signal(signal.SIGTERM)
        time.sleep(LONG_S)
        tier.export_ends.set()
        assert response.read() == b"ok"
    assert moving.node.wait() == 0
    drain.join()
    assert next_pid(moving.node) is None
    assert "the node was told to stop" in moving.node.output()
    (pid,) = waiting.findall(moving.node.output())
    wait_until(lambda: not is_there(int(pid)), "the new process ends")
    tier.wait_all_answer("each address answers")
    assert not tier.doubles
