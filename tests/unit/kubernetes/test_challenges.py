"""Both solvers of cert-manager, at each kind of host."""

from pathlib import Path

import pytest

from tests.peers.harness.gateways import gateway, listener
from tests.unit.kubernetes.gateway.cluster import SHARED, TO_HTTPS, GatewayCluster
from tests.unit.kubernetes.gateway.conftest import cluster as cluster
from tests.unit.kubernetes.translation.cluster import CHALLENGE, OFFICE, TLS


def _excluded(cluster: GatewayCluster) -> None:
    cluster.put(gateway(SHARED, listener()))
    cluster.ingress("i", "a.test/")


SITES = {
    "ingress": lambda c: c.ingress("i", "a.test/", tls=TLS),
    "guard": lambda c: c.ingress("i", "a.test/", OFFICE),
    "passthrough": lambda c: c.ingress("i", "a.test/", {"ssl-passthrough": "true"}),
    "wildcard ingress": lambda c: c.ingress("i", "*.test/"),
    "alias": lambda c: c.ingress("i", "b.example/", {"server-alias": "a.test"}),
    "excluded ingress": _excluded,
    "route": lambda c: c.rule("r"),
    "redirect": lambda c: c.rule("r", **TO_HTTPS),
    "grpc": lambda c: c.rule("r", kind="GRPCRoute"),
    "wildcard route": lambda c: c.route("r", "*.test/"),
}


@pytest.mark.parametrize("shares_hosts", [True, False])
@pytest.mark.parametrize("kind", ["ingress", "route"])
@pytest.mark.parametrize("site", SITES)
def test_a_solver_gets_its_challenge_and_changes_nothing_else(tmp_path, site, kind, shares_hosts):
    cluster = GatewayCluster(tmp_path, shares_hosts=shares_hosts)
    SITES[site](cluster)
    before = cluster.ask("/"), cluster.ask("/", tls=True)
    assert before[0] != 404
    cluster.solver(kind, "meshlb/solver")
    for _ in ("the solver is newer", "the site is newer"):
        assert cluster.ask(CHALLENGE) == "solver"
        assert (cluster.ask("/"), cluster.ask("/", tls=True)) == before
        SITES[site](cluster)


@pytest.mark.parametrize("site", ["route", "wildcard ingress"])
@pytest.mark.parametrize("endings", [["x" * 2_000], range(1_001)])
def test_a_rejected_solver_does_not_close_its_host(
    cluster: GatewayCluster, site: str, endings
) -> None:
    SITES[site](cluster)
    before = cluster.ask("/")
    cluster.ingress("other/solver", " ".join(f"a.test{CHALLENGE}{each}" for each in endings))
    assert cluster.ask("/") == before
    assert cluster.translator.findings.rejected


def test_the_allowlist_of_a_solver_does_not_end_passthrough(cluster: GatewayCluster) -> None:
    cluster.ingress("i", "a.test/", {"ssl-passthrough": "true"})
    cluster.solver("ingress", "solver")
    assert (cluster.ask(CHALLENGE), cluster.ask("/", tls=True)) == ("solver", 421)


@pytest.mark.parametrize("kind", ["ingress", "route"])
def test_without_shared_hosts_a_stranger_gets_no_challenge(tmp_path: Path, kind: str) -> None:
    cluster = GatewayCluster(tmp_path, shares_hosts=False)
    cluster.rule("r")
    cluster.solver(kind, "other/solver")
    assert cluster.ask(CHALLENGE) == "r"
