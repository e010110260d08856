"""One table for the Ingress objects and the routes of a host, as a listener searches it."""

from typing import Any

import pytest

from meshlb.kubernetes.gateway.summary import GatewaySummary
from tests.peers.harness.gateways import exact, gateway, prefix, ref, route
from tests.unit.kubernetes.cluster import named
from tests.unit.kubernetes.gateway.cluster import CLOSED, SHARED, TO_HTTPS, GatewayCluster, for_all
from tests.unit.kubernetes.translation.cluster import CHALLENGE, LOGIN, OFFICE, PATTERN, TLS


def pattern(text: str) -> dict[str, Any]:
    return {"path": {"type": "RegularExpression", "value": text}}


@pytest.mark.parametrize("says", [{}, PATTERN])
@pytest.mark.parametrize(
    ("match", "path", "answer"),
    [
        (prefix("/a/b"), "/a/b", "r"),
        (prefix("/a/b"), "/a/b/c", "app"),
        (prefix("/x"), "/x/y", "r"),
        (prefix("/a/"), "/a/x", "app"),
        (prefix("/a") | {"method": "GET"}, "/a", "app"),
        (prefix("/"), "/", "app"),
        (exact("/a"), "/a", "r"),
        (pattern("/a/v[0-9]"), "/a/v1", "r"),
        (pattern("/.*"), "/a", "app"),
    ],
)
def test_the_narrower_path_wins_and_an_ingress_wins_ties(cluster, says, match, path, answer):
    cluster.rule("r", match)
    cluster.ingress("i", "a.test/ a.test/a a.test/a/b/c", says)
    assert cluster.ask(path) == answer


def test_a_rewritten_prefix_is_still_a_tie(cluster: GatewayCluster) -> None:
    path = {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}
    cluster.ingress("i", "a.test/a")
    cluster.rule("r", prefix("/a"), filters=[{"type": "URLRewrite", "urlRewrite": {"path": path}}])
    assert {cluster.ask("/a"), cluster.ask("/a/x")} == {"app"}


@pytest.mark.parametrize(
    "says",
    [OFFICE, OFFICE | PATTERN, LOGIN, CLOSED, {"limit-rps": "1"}, {"force-ssl-redirect": "true"}],
)
def test_no_route_passes_a_guard(cluster: GatewayCluster, says) -> None:
    cluster.ingress("open", "a.test/=open")
    cluster.ingress("guard", "a.test/admin", says)
    before = cluster.ask("/admin/x")
    patterns = map(pattern, ("/ad.*", "/open/x|/admin/x", "/admin/.", "(?i)/ADMIN/x"))
    cluster.rule("r", exact("/admin/x"), prefix("/admin/x"), prefix("/b"), *patterns)
    assert (cluster.ask("/admin/x"), cluster.ask("/b")) == (before, "r")
    assert "shop/guard keeps /admin/x" in cluster.status_message("r")


@pytest.mark.parametrize("call", [{"service": "open", "method": ".."}, {"service": "..."}])
def test_dots_in_a_grpc_name_lead_to_no_other_path(cluster: GatewayCluster, call) -> None:
    cluster.ingress("bank/all" if "method" in call else "all", "a.test/=root")
    cluster.ingress("i", "a.test/open")
    cluster.rule("r", {"method": call}, kind="GRPCRoute")
    assert cluster.ask("/") == "root"


def test_paths_that_stay_do_not_hide_one_that_moves(cluster: GatewayCluster) -> None:
    cluster.ingress("i", "a.test/")
    cluster.ingress("guard", "a.test/admin", OFFICE)
    cluster.rule("r", *(prefix(f"/admin/{number}") for number in range(40)), prefix("/b"))
    assert "takes /b" in cluster.status_message("r")


@pytest.mark.parametrize("name", ["r", "other/r"])
@pytest.mark.parametrize("alias", ["", "a.test", "*.test"])
def test_no_route_passes_the_guard_of_a_wildcard_or_alias(
    cluster: GatewayCluster, name, alias
) -> None:
    place, says = ("b.example/", {"server-alias": alias}) if alias else ("*.test/", {})
    cluster.ingress("i", place, says | OFFICE)
    cluster.rule(name)
    assert cluster.ask("/") == 403
    cluster.ingress("i", place, says)
    assert cluster.ask("/") == "r"
    cluster.ingress("i", place, says | OFFICE)
    assert cluster.ask("/") == (403 if name == "r" else "r")
    cluster.put(gateway(SHARED, for_all(hostname="a.test")))
    assert cluster.ask("/") == (403 if (name, alias) == ("r", "a.test") else "r")


def test_no_route_passes_a_rule_that_is_not_served(cluster: GatewayCluster) -> None:
    cluster.ingress("i", "a.test/")
    cluster.rule("closed", pattern("/.*/secret"), filters=[{"type": "ExternalAuth"}])
    cluster.rule("r", prefix("/a"))
    assert cluster.ask("/a/secret") == "app"


def test_another_namespace_takes_only_challenges(cluster: GatewayCluster) -> None:
    cluster.ingress("i", "a.test/")
    cluster.rule("other/r", exact("/login"), prefix("/.well-known"), exact(CHALLENGE))
    paths = "/login", "/.well-known/x", f"{CHALLENGE}/x", CHALLENGE
    assert [cluster.ask(each) for each in paths] == ["app", "app", "app", "r"]
    cluster.solver("ingress", "solver")
    assert cluster.ask(CHALLENGE) == "solver"


def test_both_objects_report_a_path_that_moves(cluster: GatewayCluster) -> None:
    cluster.ingress("i", "a.test/")
    cluster.rule("r", prefix("/api"))
    assert "takes /api from the Ingress shop/i" in cluster.status_message("r")
    found = cluster.translator.findings
    assert found.notes[named("i")] == ["path /api: the HTTPRoute shop/r takes it"]
    assert "takes /api" in str(GatewaySummary.of(found.gateway).notes)


@pytest.mark.parametrize(("says", "answer"), [({}, "any"), (LOGIN, 403)])
def test_an_ingress_without_a_host_gets_nothing_for_the_host_of_a_route(cluster, says, answer):
    cluster.add_https()
    cluster.ingress("other/i", "/", says)
    cluster.put(route("meshlb/r", SHARED, TO_HTTPS, parentRefs=[ref(SHARED, sectionName="http")]))
    for name, place in (("r", "a.test/r"), ("any", "/")):
        cluster.route(name, place, parentRefs=[ref(SHARED, sectionName="https")])
    assert (cluster.ask("/"), cluster.ask("/", tls=True)) == (302, answer)
    assert cluster.ask("/", host="unknown.test") == "app"
    assert "without a host" in str(cluster.translator.findings.notes[named("other/i")])


def test_the_status_names_each_part_of_https_that_depends_on_an_ingress(
    cluster: GatewayCluster,
) -> None:
    def missing() -> list[bool]:
        return [
            e in cluster.status_message("r")
            for e in ("for HTTPS", "certificate", "redirect to HTTPS")
        ]

    cluster.ingress("i", "a.test/", tls=TLS)
    cluster.rule("r")
    assert missing() == [True, True, True]
    cluster.add_https("b.test")
    assert missing() == [False, True, True]
    cluster.add_https("*.test")
    assert missing() == [False, False, True]
    cluster.route("r", "a.test/", parentRefs=[ref(SHARED, sectionName="https")])
    assert missing() == [False, False, False]


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("match", [{}, {"method": {"type": "RegularExpression", "service": ".+"}}])
def test_pages_and_calls_share_a_host(cluster: GatewayCluster, order: int, match) -> None:
    for name, own, kind in [("ui", prefix("/"), "HTTPRoute"), ("api", match, "GRPCRoute")][::order]:
        cluster.rule(name, own, kind=kind)
    types = "json", "grpc-web+proto", "grpc", "grpc+proto"
    found = [cluster.ask("/a/b", f"Content-Type: application/{each}") for each in types]
    assert found == ["ui", "ui", "api", "api"]
