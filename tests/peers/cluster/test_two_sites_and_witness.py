"""Two sites of two nodes each and a witness elsewhere: either site may be lost."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from redis import Redis

from tests.peers.harness.child import wait_until
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port
from tests.peers.harness.sessions import ask_anybody
from tests.peers.harness.sites import EAST, ELSEWHERE, FLOATING, WEST, Sites, TwoSites

DELAY_S = 0.015
LOSS = 0.01


@pytest.fixture
def sites() -> Iterator[Sites]:
    with Sites(3, delay_s=DELAY_S, loss=LOSS) as sites:
        yield sites


def test_a_site_is_lost_and_comes_back(sites: Sites, tmp_path: Path) -> None:
    company = TwoSites.begin(sites, tmp_path, mode="strict", redis_port=free_port())
    nodes = company.mesh.nodes

    def visit(place: int, keys: list[str]) -> dict[str, str]:
        """The backend that each of these sessions has at a node."""
        with company.hosts[place].entered():
            return asyncio.run(ask_anybody([nodes[place].door], keys))

    @contextmanager
    def redis(place: int) -> Iterator[Redis]:
        with company.hosts[place].entered():
            yield company.mesh.redis(nodes[place])

    eastern, western = ([f"{zone}-{number}" for number in range(40)] for zone in ("east", "west"))
    before = visit(0, eastern) | visit(2, western)
    assert before == {key: f"near-{key[:4]}" for key in (*eastern, *western)}
    with redis(2) as client:
        client.set("written", "in the west")

    sites.cut(sites.hosts_at(WEST), sites.hosts_at(EAST, ELSEWHERE))
    assert visit(0, eastern) == {key: before[key] for key in eastern}
    for node in nodes[:2]:
        wait_until(lambda node=node: node.backend_states()["near-west"] == "down", "it is down")
        wait_until(lambda node=node: node.status()["members"]["dead"] == 2, "the west is given up")
    with redis(1) as client:
        assert client.get("written") == "in the west"
        client.set("written", "in the east")
    moved = visit(1, western)
    assert set(moved.values()) == {"near-east"}

    healed_at = time.monotonic()
    sites.heal()

    def knows_all(node: Node) -> bool:
        """Whether it has compared its pins with those of every other node since then."""
        since_s, known = time.monotonic() - healed_at, node.status()["sync"].values()
        ages_s = [each["age_s"] for each in known if each["differing_keys"] == 0]
        return len(ages_s) >= 3 and max(ages_s) < since_s

    for node in nodes[:4]:
        wait_until(lambda node=node: node.status()["members"]["alive"] == 5, "all are back")
        wait_until(lambda node=node: node.status()["quorate"], "with the majority")
        wait_until(lambda node=node: {*node.backend_states().values()} == {"up"}, "all are up")
        wait_until(lambda node=node: knows_all(node), "it has the pins of all")
    with redis(3) as client:
        assert client.get("written") == "in the east"
    assert visit(3, [*eastern, *western]) == {**before, **moved}


def test_a_site_that_is_cut_off_keeps_its_address_while_it_has_a_backend(
    sites: Sites, tmp_path: Path
) -> None:
    company = TwoSites.begin(sites, tmp_path, floating=True)
    east = company.mesh.nodes[:2]

    def wait_for(site: int, result: str) -> None:
        wait_until(lambda: company.visit(site) == result, f"{FLOATING[site]} is {result}")

    def holds(node: Node) -> bool:
        return node.status()["addresses"][FLOATING[EAST]]["holder"] == node.name

    wait_for(EAST, "served")
    wait_for(WEST, "served")
    sites.cut(*map(sites.hosts_at, (EAST, WEST, ELSEWHERE)))
    wait_until(lambda: not any(node.status()["quorate"] for node in east), "it is a minority")
    wait_for(WEST, "served")
    company.backends[WEST].kill()

    spare, holder = sorted(east, key=holds)
    holder.kill()
    wait_until(lambda: holds(spare), "the other node of the site takes over")
    wait_for(EAST, "served")
    holder.start_and_wait()
    spare.kill()
    wait_until(lambda: holds(holder), "it still knows its site")
    wait_for(EAST, "served")
    wait_for(WEST, "dead")
