"""`failover = false` at real nodes: what keeps a pin at a failed backend, and what moves it."""

import asyncio
import json
from collections.abc import Mapping
from itertools import count

import pytest

from tests.peers.conftest import StartBackends, StartMesh, StartNode
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import Node, replace_in_file

POOLS = {"blue": ("s1", "s2"), "green": ("s3",)}
REFUSED = "503"

Session = Mapping[str, str]
"""The header fields by which a client is recognised."""


class Site:
    """Two nodes with a split between two pools, whose rules have `failover = false`."""

    def __init__(
        self, start_mesh: StartMesh, start_backends: StartBackends, *, workers: int = 0, ttl="1h"
    ) -> None:
        self.backends = {backend.name: backend for backend in start_backends("nginx", 3)}
        self._options = f'ttl = "{ttl}", failover = false'
        self._numbers = count()
        self.mesh = start_mesh(size=2, workers=workers, tables=self._tables)
        self.nodes = self.mesh.nodes

    def _tables(self, node: Node) -> str:
        text = f"""
[[listener]]
name = "web"
bind = "127.0.0.1:{node.port}"
routes = [{{ split = {{ blue = 50, green = 50 }} }}]
"""
        for pool, names in POOLS.items():
            text += f"""
[pool.{pool}]
balance = "round-robin"
sticky = [
    {{ by = "header", name = "X-Key", {self._options} }},
    {{ by = "cookie", {self._options} }},
]
health = {{ interval = "300ms", timeout = "3s", rise = 1, fall = 2 }}
{"".join(self.backend_table(pool, name) for name in names)}"""
        return text

    def backend_table(self, pool: str, name: str) -> str:
        address = f"127.0.0.1:{self.backends[name].port}"
        return f'[[pool.{pool}.backend]]\nname = "{name}"\naddress = "{address}"\n'

    def session_at(self, backend: str, *, by_cookie: bool = False) -> Session:
        """Begin sessions until one is at `backend`. A cookie has no pin until it is sent."""
        for _ in range(100):
            session = {} if by_cookie else {"X-Key": f"key-{next(self._numbers)}"}
            response = asyncio.run(fetch(self.nodes[0].door, "/", session))
            assert response.status == 200, "a new session was refused"
            if response.backend == backend:
                return session or {"Cookie": response.field("set-cookie").partition(";")[0]}
        raise AssertionError(f"no session has begun at {backend}")

    def answers(self, session: Session) -> set[str]:
        """Ask each node, and return the backends that have answered, or else the statuses."""
        responses = [asyncio.run(fetch(door, "/", session)) for door in self.mesh.doors]
        return {each.backend if each.status == 200 else str(each.status) for each in responses}

    def wait_until_served(self, session: Session) -> str:
        """Return the backend that serves `session` once no node refuses it."""
        wait_until(lambda: REFUSED not in self.answers(session), "the session is served")
        backends = self.answers(session)
        # A client that has moved to another pool gets a new cookie, which these clients ignore.
        assert len(backends) == 1 or "Cookie" in session
        return min(backends)

    def stop(self, backend: str) -> None:
        def is_down_at(node: Node) -> bool:
            pools = node.ask("/v1/pools")[1]["pools"]
            states = {each["name"]: each["state"] for pool in pools for each in pool["backends"]}
            return states[backend] == "down"

        self.backends[backend].kill()
        wait_until(lambda: all(map(is_down_at, self.nodes)), f"{backend} is down")

    def run(self, *words: str) -> None:
        done = meshlb(self.nodes[0], *words)
        assert done.returncode == 0, done

    def lockouts(self) -> list[dict]:
        findings = json.loads(meshlb(self.nodes[0], "status", "--json").stdout)["findings"]
        return [finding for finding in findings if finding["kind"] == "locked_out"]


@pytest.fixture
def site(start_mesh: StartMesh, start_backends: StartBackends) -> Site:
    return Site(start_mesh, start_backends)


@pytest.mark.parametrize("workers", [0, 2])
def test_no_pool_stands_in_and_the_finding_names_the_command_that_frees_the_clients(
    start_mesh: StartMesh, start_backends: StartBackends, workers: int
) -> None:
    site = Site(start_mesh, start_backends, workers=workers)
    sessions = [site.session_at("s3"), site.session_at("s3", by_cookie=True)]
    site.stop("s3")
    for session in sessions:
        assert site.answers(session) == {REFUSED}
    assert site.answers({"X-Key": "new"}) in ({"s1"}, {"s2"})

    wait_until(lambda: site.answers(sessions[0]) and bool(site.lockouts()), "a finding appears")
    (finding,) = site.lockouts()
    assert finding["text"] == "Clients of backend s3 of pool green are locked out"
    site.run(*finding["detail"].split("`")[1].removeprefix("meshlb ").split())
    for session in sessions:
        assert site.wait_until_served(session) in POOLS["blue"]
    wait_until(lambda: not site.lockouts(), "the finding ends")


@pytest.mark.parametrize("workers", [0, 2])
def test_maintenance_of_a_whole_pool_moves_no_pin_until_a_backend_is_named(
    start_mesh: StartMesh, start_backends: StartBackends, workers: int
) -> None:
    site = Site(start_mesh, start_backends, workers=workers)
    first, second = site.session_at("s1"), site.session_at("s2")
    site.run("maintenance", "--all", "--pool", "blue")
    assert site.answers(first) == site.answers(second) == {REFUSED}

    # The backends return one by one, while one node is upgraded and the other restarts.
    site.run("ready", "s1")
    site.run("upgrade")
    assert site.nodes[1].terminate() == 0
    site.mesh.start_again(site.nodes[1:])
    assert site.wait_until_served(first) == "s1"
    assert site.answers(second) == {REFUSED}

    site.run("maintenance", "s2")
    assert site.wait_until_served(second) == "s1"


def test_a_drain_frees_the_clients_only_with_move(site: Site) -> None:
    pinned, unpinned = site.session_at("s1"), site.session_at("s1", by_cookie=True)
    site.stop("s1")
    site.run("drain", "s1")
    assert site.answers(pinned) == {REFUSED}
    site.run("drain", "s1", "--timeout", "0s", "--move", "1s")
    assert site.answers(pinned) == site.answers(unpinned) == {"s2"}


def test_a_move_frees_the_clients_of_a_backend_in_maintenance_of_its_pool(site: Site) -> None:
    pinned, unpinned = site.session_at("s1"), site.session_at("s1", by_cookie=True)
    site.run("maintenance", "--all", "--pool", "blue")
    site.run("ready", "s2")
    site.run("drain", "s1", "--timeout", "5s")
    assert site.answers(pinned) == site.answers(unpinned) == {REFUSED}
    site.run("drain", "s1", "--timeout", "0s", "--move", "1s")
    assert site.answers(pinned) == site.answers(unpinned) == {"s2"}


def test_a_split_frees_the_clients_only_with_move(site: Site) -> None:
    session = site.session_at("s3")
    site.stop("s3")
    site.run("split", "blue=100", "green=0")
    assert site.answers(session) == {REFUSED}
    site.run("split", "blue=100", "green=0", "--move")
    assert site.wait_until_served(session) in POOLS["blue"]


def test_the_rollback_of_a_canary_frees_its_clients(site: Site) -> None:
    session = site.session_at("s3")
    site.stop("s3")
    assert site.answers(session) == {REFUSED}
    done = meshlb(site.nodes[0], "rollout", "--canary", "green", "--timeout", "1s")
    assert "it was rolled back" in done.stdout + done.stderr, done
    assert site.wait_until_served(session) in POOLS["blue"]


def test_a_rollout_keeps_the_sessions_until_a_release_fails(site: Site) -> None:
    sessions = {
        name: [site.session_at(name), site.session_at(name, by_cookie=True)]
        for name in POOLS["blue"]
    }
    rollout = ("rollout", "--pool", "blue", "--min-requests", "0", "--observe", "1s")
    rollout += ("--drain", "0s", "--move", "1s", "--deploy")
    done = meshlb(site.nodes[0], *rollout, "true")
    assert done.returncode == 0, done
    assert "only a failed release or a rollback moves them" in done.stdout + done.stderr
    for name, its_sessions in sessions.items():
        assert [site.answers(session) for session in its_sessions] == [{name}, {name}]

    assert meshlb(site.nodes[0], *rollout, "false").returncode != 0
    assert [site.wait_until_served(session) for session in sessions["s1"]] == ["s2", "s2"]


def test_a_rollout_counts_on_the_traffic_of_the_users_that_wait(start_node: StartNode) -> None:
    node = start_node(nginx=3, sticky=['{ by = "header", name = "X-Key", failover = false }'])
    # These users are just too few if they count only as new sessions.
    for number in range(12):
        asyncio.run(fetch(node.door, "/", {"X-Key": f"key-{number}"}))
    rollout = ("rollout", "--deploy", "true", "--dry-run", "--min-requests", "1", "--observe", "1s")
    done = meshlb(node, *rollout)
    assert (done.returncode, "may not get" in done.stdout + done.stderr) == (0, False), done


def test_unpin_frees_one_client_and_the_removal_of_its_backend_all_others(site: Site) -> None:
    freed, other = site.session_at("s1"), site.session_at("s1")
    browser = site.session_at("s1", by_cookie=True)
    site.stop("s1")
    site.run("unpin", freed["X-Key"], "--pool", "blue")
    site.run("unpin", browser["Cookie"].partition("=")[2], "--pool", "blue")
    assert site.wait_until_served(freed) != "s1"
    assert site.wait_until_served(browser) != "s1"
    assert site.answers(other) == {REFUSED}

    for node in site.nodes:
        replace_in_file(node, (site.backend_table("blue", "s1"), ""))
        assert meshlb(node, "reload").returncode == 0
    assert site.wait_until_served(other) == "s2"


def test_unpin_frees_a_client_whose_pin_is_in_its_grace_period(
    start_mesh: StartMesh, start_backends: StartBackends
) -> None:
    site = Site(start_mesh, start_backends, ttl="40s")
    session = site.session_at("s1")
    site.stop("s1")
    wait_until(
        lambda: not site.nodes[0].ask("/v1/pins?pool=blue&backend=s1")[1]["pins"],
        "the ttl is over",
        timeout_s=90.0,
    )
    assert site.answers(session) == {REFUSED}
    site.run("unpin", session["X-Key"], "--pool", "blue")
    assert site.wait_until_served(session) != "s1"


@pytest.mark.parametrize("workers", [0, 2])
def test_the_ttl_ends_a_pin_although_its_client_keeps_trying(
    start_mesh: StartMesh, start_backends: StartBackends, workers: int
) -> None:
    site = Site(start_mesh, start_backends, workers=workers, ttl="6s")
    sessions = [site.session_at("s1"), site.session_at("s1", by_cookie=True)]
    site.stop("s1")
    # Each poll tries both sessions at both nodes, much more often than a pin's grace period lasts.
    wait_until(
        lambda: REFUSED not in set().union(*map(site.answers, sessions)), "both pins have ended"
    )
    assert all(site.answers(session) <= {"s2", "s3"} for session in sessions)
