"""A sample of `make sick`, which waits for the cure instead of measuring how soon it comes."""

import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from redis import Redis, RedisError

from tests.peers.harness.child import wait_until
from tests.peers.sick.site import FLOATING
from tests.peers.sick.table import ROWS
from tests.peers.sick.trial import Trial, by_client
from tests.peers.site.machines import Cable

SUCCESSES = 3
"""How often each client must be served after the last failure of any."""


def assert_only_its_own_redis_clients_reconnect(trial: Trial) -> None:
    site = trial.site
    with site.switch.entered():
        floating = trial.clients.connect_redis(FLOATING)
        own = trial.clients.connect_redis(site.address(site.sick.place, Cable.CLIENTS))
        stays = floating.client_id()
        leaves = own.client_id()
        wait_until(lambda: not is_same(own, leaves), "a client of its own address is disconnected")
        has_lapsed = "released a floating address" in site.sick.output()  # On a starved machine.
        assert has_lapsed or is_same(floating, stays)


def is_same(client: Redis, connection: int) -> bool:
    try:
        return client.client_id() == connection
    except RedisError:
        return False


@pytest.mark.parametrize(("shape", "fault"), [("three", "backends-deaf"), ("pair", "disk-full")])
def test_clients_are_served_despite_a_sick_machine_and_a_finding_names_it(
    tmp_path: Path, shape: str, fault: str
) -> None:
    (row,) = (each for each in ROWS if each.name == fault)
    with ExitStack() as stack:
        trial = Trial(shape, row, tmp_path, stack, timeout_s=10, calm_s=0)
        site, clients = trial.site, trial.clients
        clients.pause_s = 0.5
        if row.address == "stayed":
            assert_only_its_own_redis_clients_reconnect(trial)
        wait_until(
            lambda: site.sick.name in site.healthy[0].status()["duties_given_up"], "it is sick"
        )
        holders = [node.name for node in (site.healthy if row.address == "moved" else [site.sick])]
        wait_until(
            lambda: site.holder(site.healthy[0]) in holders, f"the address has {row.address}"
        )
        moved_at = time.monotonic()

        def all_are_served() -> bool:
            attempts = [*clients.attempts]
            since = max([moved_at, *(it.began_at + it.took_s for it in attempts if it.error)])
            served = by_client(attempts, since=since).values()
            return sum(len(each) >= SUCCESSES for each in served) == len(clients)

        wait_until(all_are_served, "all clients are served again")
        wait_until(lambda: bool(trial.finding()), f"a finding names {site.sick.name}")
        assert trial.proof()
        assert not trial.damage()
        duties = site.healthy[0].status()["duties_given_up"][site.sick.name]
        assert ("address" in duties) == (row.address == "moved")
