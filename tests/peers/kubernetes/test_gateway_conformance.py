"""The core of the Gateway API's profiles HTTP and gRPC, at two nodes and a real API server.

There is one test for each of the 41 scenarios of version 1.6, and its docstring names the scenario.
This is not the official suite. The applications `red`, `green` and `blue` run in the namespace
`home`, and `far` and `private` in `away`.
"""

import json
from collections import Counter
from collections.abc import Iterator, Mapping

import pytest

from tests.peers.harness.gateway_definitions import define_gateway_api
from tests.peers.harness.gateways import (
    SETTINGS,
    entrances_of,
    eventually,
    exact,
    gateway,
    gateway_class,
    grant,
    listener,
    pairs,
    prefix,
    ref,
    route,
    tls_listener,
    to,
    wait_for_status,
    weighted,
)
from tests.peers.harness.ingress_nodes import IngressNodes
from tests.peers.harness.kubelet import POD_PORT
from tests.peers.harness.kubernetes import Cluster, Object
from tests.peers.harness.rpc_calls import Call, call
from tests.peers.harness.visitors import Entrance
from tests.peers.harness.workloads import App, metadata, namespace, secret, service, tls_secret

GATE, ROUTE = "home/gate", "home/route"
BOTH_KINDS = {"HTTPRoute", "GRPCRoute"}
SAMPLES = 1500
"""With that many requests, five points are four standard deviations of a share."""


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster) -> IngressNodes:
    cluster = shared_cluster
    define_gateway_api(cluster)
    cluster.create(namespace("home"), namespace("away"), gateway_class())
    for name in ("home/red", "home/green", "home/blue", "away/far", "away/private"):
        App(cluster, name)
    for name in ("home/certificate", "away/certificate"):
        cluster.create(tls_secret(name, cluster.authority, "*.shop.test"))
    nodes = IngressNodes(cluster, settings=SETTINGS, size=2)
    nodes.give_workers(nodes.nodes[1], 2)
    nodes.start()
    return nodes


class Scenario:
    """The objects of one test. A request is written as `[HOST]/PATH [FIELD=VALUE]...`."""

    def __init__(self, nodes: IngressNodes) -> None:
        self.nodes, self.cluster = nodes, nodes.cluster
        self.objects: list[tuple[str, str]] = []

    def create(self, *objects: Object) -> None:
        for each in objects:
            self.cluster.create(each)
            parts = each["metadata"].get("namespace", ""), each["metadata"]["name"]
            self.objects.append((each["kind"], "/".join(parts)))

    def delete(self, kind: str, name: str) -> None:
        self.objects.remove((kind, name))
        self.cluster.delete(kind, name)

    def change(self, changed: Object, name: str) -> None:
        self.cluster.patch(changed["kind"], name, {"spec": changed["spec"]})

    def serve(self, *rules: Object, kind: str = "HTTPRoute", resolved: object = True) -> None:
        """Create the usual Gateway, and a route that it accepts."""
        self.create(gateway(GATE), route(ROUTE, "gate", *rules, kind=kind))
        wait_for_status(self.cluster, kind, ROUTE, Accepted=True, ResolvedRefs=resolved)

    def expect_gateway(self, part: str = "", **wanted: object) -> None:
        wait_for_status(self.cluster, "Gateway", GATE, part, **wanted)

    def expect_route(self, name: str = ROUTE, **wanted: object) -> None:
        wait_for_status(self.cluster, "HTTPRoute", name, **wanted)

    @property
    def entrances(self) -> list[Entrance]:
        return entrances_of(self.nodes, GATE)

    def answer(self, entrance: Entrance, request: str, *, tls: bool = False) -> str | int:
        """Return the application that answers, or else the status; 0 without a response."""
        try:
            response = entrance.get(*parsed(request), tls=self.nodes.trust if tls else None)
        except OSError:
            return 0
        return json.loads(response.body)["app"] if response.status == 200 else response.status

    def expect(self, answers: Mapping[str, object], *, at: str = GATE, tls: bool = False) -> None:
        """Wait until each node gives these answers three times in a row."""

        def look() -> object:
            entrances = 3 * entrances_of(self.nodes, at)
            return {key: {self.answer(each, key, tls=tls) for each in entrances} for key in answers}

        eventually(look, {key: {value} for key, value in answers.items()}, "the answers")

    def expect_calls(self, answers: Mapping[str, str]) -> None:
        calls, wanted = 3 * list(map(parsed, answers)), 3 * list(answers.values())
        eventually(
            lambda: [call(each, calls) for each in self.entrances], 2 * [wanted], "the calls"
        )


def parsed(request: str) -> Call:
    where, *fields = request.split()
    host, slash, path = where.partition("/")
    return host or "any.test", slash + path, dict(each.split("=") for each in fields)


@pytest.fixture
def scenario(nodes: IngressNodes, cluster: Cluster) -> Iterator[Scenario]:
    scenario = Scenario(nodes)
    yield scenario
    for kind, name in scenario.objects:
        cluster.delete(kind, name)


def near_misses(source_kind: str, target_kind: str, name: str) -> list[Object]:
    """Return grants that would open `away/NAME` to `home`, but for one detail each."""
    source, target = {"kind": source_kind, "namespace": "home"}, {"kind": target_kind, "name": name}
    return [
        grant("home/misplaced", source, target),
        *(grant(f"away/from-{key}", source | {key: "other"}, target) for key in (*source, "group")),
        *(grant(f"away/to-{key}", source, target | {key: "other"}) for key in (*target, "group")),
    ]


def from_namespace(name: str) -> Object:
    selector = {"matchLabels": {"kubernetes.io/metadata.name": name}}
    return {"namespaces": {"from": "Selector", "selector": selector}}


def at_listeners(name: str, app: str, *sections: str, kind: str = "HTTPRoute") -> Object:
    parents = [ref("gate", sectionName=each) for each in sections]
    return route(name, "gate", to(app), kind=kind, parentRefs=parents)


def with_fields(**fields: str) -> Object:
    return {"headers": pairs(**fields)}


class TestGateways:
    def test_the_status_of_a_class_follows_its_generation(self, scenario: Scenario) -> None:
        """GatewayClassObservedGenerationBump."""
        scenario.create(gateway_class("second"))
        wait_for_status(scenario.cluster, "GatewayClass", "second", Accepted=True)
        scenario.cluster.patch("GatewayClass", "second", {"spec": {"description": "changed"}})
        wait_for_status(scenario.cluster, "GatewayClass", "second", Accepted=True)

    def test_the_status_of_a_gateway_follows_its_generation(self, scenario: Scenario) -> None:
        """GatewayObservedGenerationBump."""
        scenario.create(gateway(GATE))
        scenario.expect({"/": 404})
        scenario.expect_gateway(Accepted=True, Programmed=True)
        scenario.change(gateway(GATE, listener(), listener("more", hostname="more.test")), GATE)
        for part in ("", "http", "more"):
            scenario.expect_gateway(part, Accepted=True, Programmed=True)

    def test_an_unknown_protocol_costs_only_its_listener(self, scenario: Scenario) -> None:
        """GatewayListenerUnsupportedProtocol."""
        odd = listener("odd", protocol="GOPHER", port=70)
        refused = {"Accepted": "False/UnsupportedProtocol", "supportedKinds": set()}
        scenario.create(gateway(GATE, odd))
        scenario.expect_gateway(Accepted="False/ListenersNotValid")
        scenario.expect_gateway("odd", attachedRoutes=0, **refused)
        scenario.change(gateway(GATE, odd, listener()), GATE)
        scenario.expect_gateway(Accepted="True/ListenersNotValid")
        scenario.expect_gateway("odd", attachedRoutes=0, **refused)
        scenario.expect_gateway("http", Accepted="True/Accepted", supportedKinds=BOTH_KINDS)

    def test_unknown_parameters_are_refused(self, scenario: Scenario) -> None:
        """GatewayInvalidParametersRef."""
        parameters = {"parametersRef": ref("tuning", group="other.test", kind="Tuning")}
        scenario.create(gateway(GATE, infrastructure=parameters))
        scenario.expect_gateway(Accepted="False/InvalidParameters")

    def test_unknown_kinds_of_routes_are_left_out(self, scenario: Scenario) -> None:
        """GatewayInvalidRouteKind."""
        scenario.create(gateway(GATE))
        for known in (set(), {"HTTPRoute"}):
            allowed = {"kinds": [{"kind": each} for each in ("MailRoute", *known)]}
            scenario.change(gateway(GATE, listener(allowedRoutes=allowed)), GATE)
            scenario.expect_gateway(
                "http", ResolvedRefs="False/InvalidRouteKinds", supportedKinds=known
            )

    def test_listeners_come_and_go(self, scenario: Scenario) -> None:
        """GatewayModifyListeners."""
        secure = tls_listener(ref("certificate"), hostname="pay.shop.test")
        scenario.create(gateway(GATE, secure), route(ROUTE, "gate", to("red")))
        scenario.expect({"pay.shop.test/": "red"}, tls=True)
        scenario.change(gateway(GATE, secure, listener()), GATE)
        for part in ("http", "https"):
            scenario.expect_gateway(part, Accepted=True, ResolvedRefs=True, attachedRoutes=1)
        scenario.expect({"/": "red"})
        before = scenario.entrances
        scenario.change(gateway(GATE, listener()), GATE)
        scenario.expect_gateway("http", Accepted=True, attachedRoutes=1)
        assert len(scenario.cluster.get("Gateway", GATE)["status"]["listeners"]) == 1
        eventually(
            lambda: {scenario.answer(each, "pay.shop.test/", tls=True) for each in before},
            {0},
            "the port is closed",
        )
        scenario.expect({"/": "red"})

    def test_listeners_count_the_routes_that_they_accept(self, scenario: Scenario) -> None:
        """GatewayWithAttachedRoutes."""
        plain = listener(hostname="shop.test", allowedRoutes=from_namespace("home"))
        scenario.create(
            gateway(GATE, plain, tls_listener(ref("missing"), hostname="shop.test")),
            at_listeners("home/first", "red", "http"),
            at_listeners("home/broken", "missing", "https"),
            route("home/elsewhere", "gate", to("red"), hostnames=["other.test"]),
        )
        scenario.expect_route("home/elsewhere", Accepted="False/NoMatchingListenerHostname")
        scenario.expect_route("home/broken", ResolvedRefs=False)
        scenario.expect_gateway("http", Accepted=True, ResolvedRefs=True, attachedRoutes=1)
        scenario.expect_gateway("https", Programmed=False, ResolvedRefs=False, attachedRoutes=1)
        scenario.create(at_listeners("home/second", "red", "http"))
        scenario.expect_gateway("http", attachedRoutes=2)


class TestCertificates:
    def test_a_reference_to_no_certificate_is_reported(self, scenario: Scenario) -> None:
        """GatewayInvalidTLSConfiguration."""
        text = dict.fromkeys(("tls.crt", "tls.key"), b"not PEM")
        wrong = {
            "missing": ref("missing"),
            "text": ref("text"),
            "group": ref("certificate", group="other.test"),
            "kind": ref("certificate", kind="Vault"),
        }
        listeners = [
            tls_listener(each, name, hostname=f"{name}.test") for name, each in wrong.items()
        ]
        scenario.create(secret("home/text", text, "kubernetes.io/tls"), gateway(GATE, *listeners))
        for name in wrong:
            scenario.expect_gateway(
                name, ResolvedRefs="False/InvalidCertificateRef", supportedKinds=BOTH_KINDS
            )

    @pytest.mark.parametrize(
        "grants", [[], near_misses("Gateway", "Secret", "certificate")], ids=["none", "others"]
    )
    def test_another_namespace_keeps_its_secret(self, scenario: Scenario, grants: list) -> None:
        """GatewaySecretMissingReferenceGrant, GatewaySecretInvalidReferenceGrant."""
        scenario.create(*grants, gateway(GATE, tls_listener(ref("away/certificate"))))
        scenario.expect_gateway("https", ResolvedRefs="False/RefNotPermitted", Programmed=False)

    @pytest.mark.parametrize("named", [{}, {"name": "certificate"}], ids=["all", "one"])
    def test_a_grant_opens_the_secret(self, scenario: Scenario, named: Object) -> None:
        """GatewaySecretReferenceGrantAllInNamespace, GatewaySecretReferenceGrantSpecific."""
        scenario.create(
            gateway(GATE, tls_listener(ref("away/certificate"))),
            grant(
                "away/open", {"kind": "Gateway", "namespace": "home"}, {"kind": "Secret", **named}
            ),
        )
        scenario.expect({"www.shop.test/": 404}, tls=True)
        scenario.expect_gateway("https", ResolvedRefs=True, Programmed="True/Programmed")

    def test_routes_are_served_with_tls(self, scenario: Scenario) -> None:
        """HTTPRouteHTTPSListener."""
        named = tls_listener(ref("certificate"), "pay", hostname="pay.shop.test")
        scenario.create(
            gateway(GATE, tls_listener(ref("certificate")), named),
            route(ROUTE, "gate", to("red"), hostnames=["www.shop.test"]),
            at_listeners("home/pay", "green", "pay"),
        )
        scenario.expect(
            {"www.shop.test/": "red", "pay.shop.test/": "green", "old.shop.test/": 404}, tls=True
        )


class TestAttaching:
    def test_a_route_of_the_same_namespace_is_served(self, scenario: Scenario) -> None:
        """HTTPRouteSimpleSameNamespace."""
        scenario.serve(to("red"))
        scenario.expect({"/": "red"})

    def test_the_status_of_a_route_follows_its_generation(self, scenario: Scenario) -> None:
        """HTTPRouteObservedGenerationBump."""
        scenario.serve(to("red"))
        scenario.change(route(ROUTE, "gate", to("green")), ROUTE)
        scenario.expect_route(Accepted=True, ResolvedRefs=True)
        scenario.expect({"/": "green"})

    def test_a_selector_admits_another_namespace(self, scenario: Scenario) -> None:
        """HTTPRouteCrossNamespace."""
        scenario.create(gateway(GATE, listener(allowedRoutes=from_namespace("away"))))
        scenario.create(route("away/route", GATE, to("far")))
        scenario.expect_route("away/route", Accepted=True, ResolvedRefs=True)
        scenario.expect({"/": "far"})

    def test_other_namespaces_are_kept_out_by_default(self, scenario: Scenario) -> None:
        """HTTPRouteInvalidCrossNamespaceParentRef."""
        scenario.create(gateway(GATE), route("away/route", GATE, to("far")))
        scenario.expect_route(
            "away/route", Accepted="False/NotAllowedByListeners", ResolvedRefs=True
        )
        scenario.expect_gateway("http", attachedRoutes=0)
        scenario.expect({"/": 404})

    def test_a_route_for_an_unknown_listener_is_refused(self, scenario: Scenario) -> None:
        """HTTPRouteInvalidParentRefNotMatchingSectionName."""
        parents = [ref("gate", sectionName="unknown", port=80)]
        scenario.create(gateway(GATE), route(ROUTE, "gate", to("red"), parentRefs=parents))
        scenario.expect_route(Accepted="False/NoMatchingParent")
        scenario.expect_gateway("http", attachedRoutes=0)
        scenario.expect({"/": 404})

    def test_gateways_share_only_the_routes_that_name_both(self, scenario: Scenario) -> None:
        """HTTPRouteMultipleGateways."""
        scenario.serve(to("green"))
        both = [ref("gate"), ref("side")]
        scenario.create(
            gateway("home/side"),
            route("home/side", "side", to("blue")),
            route("home/both", "gate", to("red", prefix("/help")), parentRefs=both),
        )
        scenario.expect_route("home/both", Accepted=True)
        scenario.expect({"/help": "red", "/": "green"})
        scenario.expect({"/help": "red", "/": "blue"}, at="home/side")

    def test_a_route_gets_the_names_that_it_shares_with_a_listener(
        self, scenario: Scenario
    ) -> None:
        """HTTPRouteHostnameIntersection."""
        listeners = {"one": "www.shop.test", "teams": "*.teams.test", "users": "*.users.test"}
        routes = {
            "same": ["www.shop.test", "other.test", "*.other.test"],
            "wider": ["*.shop.test", "other.test"],
            "narrower": ["a.teams.test", "b.a.teams.test", "teams.test"],
            "pattern": ["*.users.test"],
            "none": ["users.test", "other.test"],
        }
        served = {
            "same": ["www.shop.test", "www.shop.test:81"],
            "wider": ["www.shop.test", "www.shop.test:81"],
            "narrower": ["a.teams.test", "b.a.teams.test"],
            "pattern": ["a.users.test", "b.a.users.test"],
            "none": [],
        }
        others = {"other.test", "a.other.test", "a.shop.test", "teams.test", "users.test"}
        scenario.create(
            gateway(GATE, *(listener(key, hostname=each) for key, each in listeners.items()))
        )
        for name, hosts in routes.items():
            scenario.create(
                route(f"home/{name}", "gate", to("red", prefix(f"/{name}")), hostnames=hosts)
            )
        scenario.expect_route("home/none", Accepted="False/NoMatchingListenerHostname")
        for name, count in {"one": 2, "teams": 1, "users": 1}.items():
            scenario.expect_gateway(name, attachedRoutes=count)
        asked = others.union(*served.values())
        scenario.expect(
            {
                f"{host}/{name}": "red" if host in served[name] else 404
                for name in routes
                for host in asked
            }
        )
        scenario.change(gateway(GATE), GATE)
        scenario.expect(
            {"users.test/none": "red", "other.test/none": "red", "a.other.test/none": 404}
        )


class TestMatching:
    def test_an_exact_path_matches_only_itself(self, scenario: Scenario) -> None:
        """HTTPRouteExactPathMatching."""
        scenario.serve(to("red", exact("/cart")), to("green", exact("/pay")))
        others = dict.fromkeys(("/", "/cart/7", "/pay/", "/PAY"), 404)
        scenario.expect({"/cart": "red", "/pay": "green", **others})

    def test_any_match_of_a_rule_will_do(self, scenario: Scenario) -> None:
        """HTTPRouteMatching."""
        scenario.serve(to("red", prefix("/")), to("green", prefix("/new"), with_fields(beta="yes")))
        scenario.expect(
            dict.fromkeys(("/", "/news", "/old/new", "/ beta=no"), "red")
            | dict.fromkeys(("/new", "/new/", "/new/7", "/ Beta=yes"), "green")
        )

    def test_the_rules_of_routes_are_merged_for_each_host(self, scenario: Scenario) -> None:
        """HTTPRouteMatchingAcrossRoutes."""
        newer = to("green", prefix("/new"), with_fields(beta="yes"))
        scenario.create(
            gateway(GATE),
            route("home/all", "gate", to("red"), hostnames=["a.test", "b.test"]),
            route("home/new", "gate", newer, hostnames=["a.test"]),
        )
        scenario.expect(
            dict.fromkeys(("a.test/", "b.test/new", "b.test/ beta=yes"), "red")
            | dict.fromkeys(("a.test/new", "a.test/new/7", "a.test/ beta=yes"), "green")
        )

    def test_exact_paths_come_first_and_then_longer_prefixes(self, scenario: Scenario) -> None:
        """HTTPRoutePathMatchOrder."""
        scenario.serve(
            to("red", prefix("/a/"), exact("/a/b/c")),
            to("green", prefix("/a/b/")),
            to("blue", prefix("/a/b/c"), exact("/a")),
        )
        scenario.expect(
            {"/a": "blue", "/a/x": "red", "/a/b/x": "green", "/a/b/c": "red", "/a/b/c/x": "blue"}
        )

    def test_a_call_is_routed_by_its_method(self, scenario: Scenario) -> None:
        """GRPCExactMethodMatching."""
        add, remove = (
            {"method": {"service": "shop.Cart", "method": each}} for each in ("Add", "Remove")
        )
        scenario.serve(to("red", add), to("green", remove), kind="GRPCRoute")
        scenario.expect_calls(
            {
                "/shop.Cart/Add": "red",
                "/shop.Cart/Remove": "green",
                "/shop.Cart/AddAll": "UNIMPLEMENTED",
            }
        )


@pytest.mark.parametrize("kind", sorted(BOTH_KINDS))
class TestBothKinds:
    def expect(self, scenario: Scenario, kind: str, answers: Mapping[str, str | None]) -> None:
        if kind == "GRPCRoute":
            scenario.expect_calls({key: app or "UNIMPLEMENTED" for key, app in answers.items()})
        else:
            scenario.expect({key: app or 404 for key, app in answers.items()})

    def test_most_fields_win_and_then_the_first_rule(self, scenario: Scenario, kind: str) -> None:
        """HTTPRouteHeaderMatching, GRPCRouteHeaderMatching."""
        scenario.serve(
            to("red", with_fields(plan="free")),
            to("green", with_fields(plan="free", zone="west")),
            to("blue", with_fields(zone="north"), with_fields(Zone="south")),
            kind=kind,
        )
        answers = {
            "plan=free": "red",
            "plan=free zone=west": "green",
            "plan=free zone=north": "red",
            "zone=north": "blue",
            "zone=south": "blue",
            "zone=west": None,
            "plan=FREE": None,
            "other=free": None,
        }
        self.expect(scenario, kind, {f"/shop.Cart/Add {key}": app for key, app in answers.items()})

    def test_the_most_specific_listener_gets_a_host(self, scenario: Scenario, kind: str) -> None:
        """HTTPRouteListenerHostnameMatching, GRPCRouteListenerHostnameMatching."""
        hosts = {
            "top": "shop.test",
            "pay": "pay.shop.test",
            "rest": "*.shop.test",
            "blogs": "*.blog.test",
        }
        scenario.create(
            gateway(GATE, *(listener(name, hostname=host) for name, host in hosts.items())),
            at_listeners("home/blue", "blue", "rest", "blogs", kind=kind),
            at_listeners("home/green", "green", "pay", kind=kind),
            at_listeners("home/red", "red", "top", kind=kind),
        )
        answers = {
            "shop.test": "red",
            "pay.shop.test": "green",
            "blog.test": None,
            "other.test": None,
        }
        answers |= dict.fromkeys(("a.shop.test", "b.a.shop.test", "b.a.blog.test"), "blue")
        self.expect(scenario, kind, {f"{host}/shop.Cart/Add": app for host, app in answers.items()})

    def test_services_get_the_shares_of_their_weights(self, scenario: Scenario, kind: str) -> None:
        """HTTPRouteWeight, GRPCRouteWeight."""
        probes = [to(app, with_fields(app=app)) for app in ("red", "green")]
        scenario.serve(weighted(red=3, green=1, blue=0), *probes, kind=kind)
        self.expect(scenario, kind, {f"/shop.Cart/Add app={app}": app for app in ("red", "green")})
        entrance = scenario.entrances[0]
        if kind == "GRPCRoute":
            counts = Counter(call(entrance, SAMPLES * [parsed("/shop.Cart/Add")]))
        else:
            counts = Counter(scenario.answer(entrance, "/") for _ in range(SAMPLES))
        shares = {app: count / SAMPLES for app, count in counts.items()}
        assert shares == pytest.approx({"red": 0.75, "green": 0.25}, abs=0.05)


class TestFilters:
    def test_fields_of_a_request_are_set_added_and_removed(self, scenario: Scenario) -> None:
        """HTTPRouteRequestHeaderModifier."""
        changes = {"set": pairs(Plan="paid"), "add": pairs(Tags="new"), "remove": ["Debug"]}
        scenario.serve(
            to("red", filters=[{"type": "RequestHeaderModifier", "requestHeaderModifier": changes}])
        )
        scenario.expect({"/": "red"})
        cases = {
            "/": ["paid", "new", None, None],
            "/ plan=free TAGS=old debug=1 other=kept": ["paid", "old, new", None, "kept"],
        }
        for entrance in 3 * scenario.entrances:
            for request, wanted in cases.items():
                fields = json.loads(entrance.get(*parsed(request)).body)["fields"]
                assert [fields.get(name) for name in ("plan", "tags", "debug", "other")] == wanted

    def test_each_backend_gets_its_own_fields(self, scenario: Scenario) -> None:
        """HTTPRouteBackendRequestHeaderModifier, HTTPRouteRequestHeaderModifierBackendWeights."""

        def setting(**fields: str) -> list[Object]:
            changes = {"set": pairs(**fields)}
            return [{"type": "RequestHeaderModifier", "requestHeaderModifier": changes}]

        rules = weighted(red=1, green=1), to("blue", prefix("/blue"))
        for rule in rules:
            rule["filters"] = setting(Backend="none", Plan="paid")
            for each in rule["backendRefs"]:
                each["filters"] = setting(backend=each["name"])
        scenario.serve(*rules, *(to(app, prefix(f"/{app}")) for app in ("red", "green")))
        scenario.expect({f"/{app}": app for app in ("red", "green", "blue")})
        for entrance in scenario.entrances:
            seen = [json.loads(entrance.get("a.test", p).body) for p in ["/blue", *["/"] * 40]]
            found = {(e["app"], e["fields"]["backend"], e["fields"]["plan"]) for e in seen}
            assert found == {(app, app, "paid") for app in ("red", "green", "blue")}

    def test_a_redirect_changes_only_the_host(self, scenario: Scenario) -> None:
        """HTTPRouteRedirectHostAndStatus."""

        def redirect(path: str, **more: object) -> Object:
            asked = {"type": "RequestRedirect", "requestRedirect": {"hostname": "new.test", **more}}
            return {"matches": [prefix(path)], "filters": [asked]}

        scenario.serve(redirect("/now"), redirect("/always", statusCode=301))
        scenario.expect({"/now": 302, "/always": 301})
        for entrance in scenario.entrances:
            for target in ("/now/7?a=b", "/always"):
                assert (
                    entrance.get("old.test", target).field("location") == f"http://new.test{target}"
                )


def grant_for_far() -> Object:
    return grant(
        "away/open", {"kind": "HTTPRoute", "namespace": "home"}, {"kind": "Service", "name": "far"}
    )


class TestBackends:
    @pytest.mark.parametrize(
        ("reason", "backend"),
        [
            ("BackendNotFound", ref("missing", port=80)),
            ("InvalidKind", ref("red", port=80, group="other.test", kind="Bucket")),
            ("RefNotPermitted", ref("away/far", port=80)),
        ],
    )
    def test_an_invalid_reference_answers_500(
        self, scenario: Scenario, reason: str, backend: Object
    ) -> None:
        """HTTPRouteInvalid{NonExistentBackendRef,BackendRefUnknownKind,CrossNamespaceBackendRef}."""
        scenario.serve({"backendRefs": [backend]}, resolved=f"False/{reason}")
        scenario.expect({"/": 500})

    def test_a_rule_without_backends_answers_500(self, scenario: Scenario) -> None:
        """HTTPRouteNoBackendRefs."""
        scenario.serve(
            {"matches": [exact("/a")]}, to("red", exact("/b"), backendRefs=[]), to("red")
        )
        scenario.expect({"/a": 500, "/b": 500, "/c": "red"})

    def test_grants_for_something_else_open_nothing(self, scenario: Scenario) -> None:
        """HTTPRouteInvalidReferenceGrant."""
        scenario.create(*near_misses("HTTPRoute", "Service", "far"))
        scenario.serve(to("away/far"), resolved="False/RefNotPermitted")
        scenario.expect({"/": 500})

    def test_a_service_is_open_as_long_as_its_grant_exists(self, scenario: Scenario) -> None:
        """HTTPRouteReferenceGrant."""
        scenario.create(grant_for_far())
        scenario.serve(to("away/far"))
        scenario.expect({"/": "far"})
        scenario.delete("ReferenceGrant", "away/open")
        scenario.expect({"/": 500})

    def test_a_forbidden_service_costs_only_its_rule(self, scenario: Scenario) -> None:
        """HTTPRoutePartiallyInvalidViaInvalidReferenceGrant."""
        scenario.create(grant_for_far())
        scenario.serve(
            to("away/private", prefix("/admin")), to("away/far"), resolved="False/RefNotPermitted"
        )
        scenario.expect({"/admin": 500, "/": "far"})

    def test_services_need_neither_an_address_nor_a_selector(self, scenario: Scenario) -> None:
        """HTTPRouteServiceTypes."""
        headless, by_hand = {"clusterIP": "None"}, {"selector": None}
        kinds = {"headless": headless, "by-hand": by_hand, "both": headless | by_hand}
        for name, changes in kinds.items():
            usual = service(f"home/{name}", "red")
            scenario.create(usual | {"spec": usual["spec"] | changes})
        scenario.serve(*(to(name, exact(f"/{name}")) for name in kinds))
        scenario.expect({"/headless": "red", "/by-hand": 503, "/both": 503})
        [pod] = scenario.cluster.items("Pod", "home", labelSelector="app=red")
        families = {"IPv4": [{"addresses": [pod["status"]["podIP"]]}], "IPv6": []}
        for name in ("by-hand", "both"):
            labels = {"kubernetes.io/service-name": name}
            for family, endpoints in families.items():
                scenario.create(
                    {
                        "kind": "EndpointSlice",
                        "metadata": metadata(f"home/{name}-{family.lower()}", labels=labels),
                        "addressType": family,
                        "ports": [{"name": "http", "port": POD_PORT}],
                        "endpoints": endpoints,
                    }
                )
        scenario.expect({f"/{name}": "red" for name in kinds})
