"""`sessionPersistence` with a real API server: the test plan of GEP-1619, and what moves nobody."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import ResponseReceived

from tests.peers.harness import gateways
from tests.peers.harness.gateway_definitions import define_gateway_api
from tests.peers.harness.gateways import eventually, prefix, to, wait_for_status, weighted
from tests.peers.harness.ingress_nodes import IngressNodes
from tests.peers.harness.kubernetes import Cluster, Object
from tests.peers.harness.visitors import Entrance
from tests.peers.harness.workloads import (
    App,
    backend,
    ingress,
    ingress_class,
    metadata,
    namespace,
    path,
    rule,
    service,
)

KINDS = pytest.mark.parametrize("kind", ["HTTPRoute", "GRPCRoute"])
METHOD = "/shop.Cart/Add"
LISTENER = """
[[listener]]
name = "http"
bind = "{host}:{http_port}"
ingress = true
http2 = true
"""


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster) -> Iterator[IngressNodes]:
    cluster = shared_cluster
    define_gateway_api(cluster)
    for_all = gateways.listener(allowedRoutes={"namespaces": {"from": "All"}})
    cluster.create(ingress_class(), gateways.gateway_class(), namespace("shop"))
    cluster.create(gateways.gateway("meshlb/meshlb", for_all), service("shop/empty", "none"))
    apps = [App(cluster, f"shop/{name}", replicas=3) for name in ("old", "new")]
    nodes = IngressNodes(cluster, settings=gateways.SETTINGS, tables=LISTENER, size=2)
    nodes.give_workers(nodes.nodes[1], 2)
    nodes.start()
    for app in apps:
        app.wait_settled()
    yield nodes
    nodes.kill()


@dataclass
class Client:
    """Returns the cookies and the field X-Session that it gets, and uses the nodes in turn."""

    site: StickyRoute
    cookies: dict[str, str] = field(default_factory=dict)
    fields: dict[str, str] = field(default_factory=dict)
    received: Sequence[tuple[str, str]] = ()
    turn: int = 0

    def visit(self, target: str = METHOD) -> str:
        """Return the pod that answers, or else the status."""
        self.turn += 1
        entrance, fields = self.site.nodes.entrances[self.turn % 2], dict(self.fields)
        if self.cookies:
            fields["cookie"] = "; ".join(map("=".join, self.cookies.items()))
        if self.site.kind == "GRPCRoute":
            self.received = _call(entrance, self.site.host, target, fields)
        else:
            response = entrance.get(self.site.host, target, fields)
            self.received = ((":status", str(response.status)), *response.fields)
        self.cookies.update(each.split(";")[0].split("=") for each in self.set_cookies)
        self.fields.update(each for each in self.received if each[0] == "x-session")
        head = dict(self.received)
        return head.get("x-backend") or head.get("grpc-status") or head[":status"]

    def pods(self, count: int, target: str = METHOD) -> set[str]:
        return {self.visit(target) for _ in range(count)}

    @property
    def set_cookies(self) -> list[str]:
        return [value for name, value in self.received if name == "set-cookie"]


def _call(at: Entrance, host: str, target: str, fields: dict[str, str]) -> list[tuple[str, str]]:
    head = {":method": "POST", ":scheme": "http", ":authority": host, ":path": target}
    head |= {"content-type": "application/grpc", "te": "trailers", **fields}
    connection = H2Connection(H2Configuration())
    connection.initiate_connection()
    connection.send_headers(1, list(head.items()))
    connection.send_data(1, bytes(5), end_stream=True)
    with at.connect(host) as stream:
        stream.sendall(connection.data_to_send())
        while received := stream.recv(65536):
            for event in connection.receive_data(received):
                if isinstance(event, ResponseReceived):
                    return [(name.decode(), value.decode()) for name, value in event.headers]
    raise AssertionError("expected a response, but the connection was closed")


class StickyRoute:
    """A route with a host of its own."""

    def __init__(self, nodes: IngressNodes, name: str, kind: str = "HTTPRoute") -> None:
        self.nodes, self.kind, self.name = nodes, kind, f"shop/{name}"
        self.host, self._version = f"{name}.{kind.lower()}.test", 0

    def write(self, *rules: Object, annotation: str = "") -> None:
        """Create or change the route; responses say which of its versions has served them."""
        self._version += 1
        mark = {"set": gateways.pairs(version=str(self._version))}
        filters = [{"type": "ResponseHeaderModifier", "responseHeaderModifier": mark}]
        marked = ({**each, "filters": filters} for each in rules)
        whole = gateways.route(
            self.name, "meshlb/meshlb", *marked, kind=self.kind, hostnames=[self.host]
        )
        if annotation:
            whole["metadata"]["annotations"] = {"meshlb.io/session-persistence": annotation}
        if self._version == 1:
            self.nodes.cluster.create(whole)
        else:
            self.nodes.cluster.patch(self.kind, self.name, whole)

    def serve(self, *rules: Object, annotation: str = "") -> StickyRoute:
        self.write(*rules, annotation=annotation)
        self.wait()
        return self

    def wait(self) -> None:
        def versions() -> set[object]:
            heads = [dict(client.received) for client, _ in self.sessions(12)]
            return {each.get("version") for each in heads if each[":status"] not in ("500", "503")}

        eventually(versions, {str(self._version)}, f"all nodes serve {self.name}")

    def sessions(self, count: int) -> list[tuple[Client, str]]:
        """Return new clients, each with its pod."""
        return [(c, c.visit()) for c in (Client(self, turn=turn) for turn in range(count))]


def persistence(name: str = "", *, lifetime: str = "", **more: str) -> Object:
    """Return the field in both of its forms; official definitions drop the one that they lack."""
    asked: Object = {"type": "Cookie", **more}
    own = asked[asked["type"].lower()] = {}
    if name:
        asked["sessionName"] = own["name"] = name
    if lifetime:
        asked["cookieConfig"], own["lifetimeType"] = {"lifetimeType": lifetime}, lifetime
    return {"sessionPersistence": asked}


def moved(sessions: list[tuple[Client, str]]) -> list[tuple[str, set[str]]]:
    return [(pod, now) for client, pod in sessions if (now := client.pods(2)) != {pod}]


def shares(sessions: list[tuple[Client, str]]) -> dict[str, int]:
    return dict(Counter(pod.split("-")[0] for _, pod in sessions))


@KINDS
def test_a_cookie_keeps_the_pod_and_ends_with_the_browser(nodes: IngressNodes, kind: str) -> None:
    site = StickyRoute(nodes, "simple", kind).serve(to("old") | persistence())
    wait_for_status(nodes.cluster, kind, site.name, Accepted=True, ResolvedRefs=True)
    ((client, pod),) = site.sessions(1)
    assert "; Path=/;" in client.set_cookies[0]
    assert not [each for each in client.set_cookies if "Max-Age" in each or "Expires" in each]
    client.cookies = {"MESHLB": client.cookies["MESHLB"]}  # Simple clients return only the first.
    assert client.pods(50) == {pod}
    assert len({pod for _, pod in site.sessions(18)}) == 3


@KINDS
def test_a_header_keeps_the_pod(nodes: IngressNodes, kind: str) -> None:
    site = StickyRoute(nodes, "header", kind).serve(
        to("old") | persistence("X-Session", type="Header")
    )
    ((client, pod),) = site.sessions(1)
    assert (list(client.fields), client.cookies) == (["x-session"], {})
    assert client.pods(50) == {pod}
    assert ("cache-control", "private") not in client.received
    for new in (Client(site, turn=n) for n in range(8)):
        new.visit()
        assert new.fields
        assert ("cache-control", "private") in new.received
    own_value = {Client(site, fields={"x-session": "anna"}, turn=n).visit() for n in range(8)}
    assert len(own_value) == 1


@KINDS
@pytest.mark.parametrize("carrier", ["Cookie", "Header"])
def test_weights_only_decide_on_new_sessions(nodes: IngressNodes, kind: str, carrier: str) -> None:
    sticky = persistence("X-Session", type=carrier)
    site = StickyRoute(nodes, f"weights-{carrier.lower()}", kind).serve(to("old") | sticky)
    before = site.sessions(10)
    during = site.serve(weighted(old=700_000, new=300_000) | sticky).sessions(60)
    assert shares(during) == pytest.approx({"old": 42, "new": 18}, abs=5)
    assert moved(before + during[:10]) == []
    site.serve(weighted(new=1, old=0) | sticky)
    assert shares(site.sessions(10)) == {"new": 10}
    assert moved(before + during[:30]) == []


@KINDS
def test_two_rules_have_sessions_of_their_own(nodes: IngressNodes, kind: str) -> None:
    other = "/shop.Cart/Pay"
    match = {"method": {"service": "shop.Cart", "method": "Pay"}}
    site = StickyRoute(nodes, "rules", kind).serve(
        to("old") | persistence("a"),
        to("old", match if kind == "GRPCRoute" else prefix(other))
        | weighted(old=0, new=1)
        | persistence("b"),
        to("old", {"headers": gateways.pairs(rule="c")}) | persistence("c"),
    )
    client = Client(site)
    first, second = client.visit(), client.visit(other)
    assert (first[:3], second[:3]) == ("old", "new")
    client.fields = {"rule": "c"}
    assert len(client.pods(10)) == 1
    client.fields = {}
    assert client.cookies.keys() >= {"a", "b", "c"}
    assert (client.pods(10), client.pods(10, other)) == ({first}, {second})


def test_a_permanent_cookie_lasts_as_long_as_the_absolute_timeout(nodes: IngressNodes) -> None:
    site = StickyRoute(nodes, "permanent").serve(to("old") | persistence())
    earlier = site.sessions(9)
    site.serve(to("old") | persistence(lifetime="Permanent", absoluteTimeout="5m"))
    ((client, pod),) = site.sessions(1)
    assert "Max-Age=300" in client.set_cookies[0].split("; ")
    assert client.pods(50) == {pod}
    assert moved(earlier) == []


def test_a_session_ends_at_its_absolute_timeout_although_it_is_used(nodes: IngressNodes) -> None:
    sticky = persistence("short", absoluteTimeout="2s")
    site = StickyRoute(nodes, "timeout").serve(to("old") | sticky)
    ((client, _),) = site.sessions(1)
    site.serve(weighted(old=0, new=1) | sticky)
    eventually(lambda: client.visit()[:3], "new", "the session ends")
    eventually(lambda: len(client.pods(8)), 1, "the next session keeps its pod")


def test_invalid_and_empty_services_refuse_their_shares(nodes: IngressNodes) -> None:
    for name, sticky in (("shares", {}), ("sticky-shares", persistence())):
        site = StickyRoute(nodes, name).serve(weighted(missing=1, empty=1, old=2, new=0) | sticky)
        sessions = site.sessions(80)
        assert shares(sessions) == pytest.approx({"500": 20, "503": 20, "old": 40}, abs=6)
    wait_for_status(nodes.cluster, site.kind, site.name, ResolvedRefs="False/BackendNotFound")
    assert "shop_empty_80" in nodes.nodes[0].status()["unserved_pools"]
    site.write(weighted(old=0) | sticky)
    eventually(lambda: shares(site.sessions(12)), {"500": 12}, "no session begins")
    assert moved([each for each in sessions if each[1].startswith("old")]) == []


def test_a_policy_keeps_sessions_at_pods_that_are_ending(nodes: IngressNodes) -> None:
    app = App(nodes.cluster, "shop/rolled", replicas=2)
    spec = {"targetRefs": [{"group": "", "kind": "Service", "name": "rolled"}], **persistence("p")}
    kind = "XBackendTrafficPolicy"
    nodes.cluster.create({"kind": kind, "metadata": metadata("shop/policy"), "spec": spec})
    first = app.wait_settled()
    site = StickyRoute(nodes, "ending").serve(weighted(rolled=3, new=1))
    nodes.wait_for_pods("shop_rolled", up=first)
    sessions = site.sessions(24)
    app.roll()
    nodes.wait_for_pods("shop_rolled", up=app.wait_settled(), draining=first)
    assert moved(sessions) == []
    eventually(lambda: first & {pod for _, pod in site.sessions(12)}, set(), "no session begins")
    app.scale(0)
    app.wait_settled()
    app.end(set(app.pods()))
    nodes.wait_for_pods("shop_rolled", up=set())
    sessions = [(client, client.visit()) for client, _ in sessions]
    assert (shares(sessions), moved(sessions)) == ({"new": 24}, [])


@pytest.mark.parametrize(("port", "cookie"), [(80, ""), ("http", "route")])
def test_sessions_survive_the_move_from_an_ingress_and_back(
    nodes: IngressNodes, port: int | str, cookie: str
) -> None:
    site = StickyRoute(nodes, f"move-{port}")
    annotations = {"affinity": "cookie", **({"session-cookie-name": cookie} if cookie else {})}
    old = ingress(site.name, annotations, rules=[rule(site.host, path("/", backend("old", port)))])
    nodes.cluster.create(old)
    eventually(lambda: shares(site.sessions(12)), {"old": 12}, "the Ingress is served")
    sessions = site.sessions(20)
    site.write(to("old"), annotation='{"cookie": {"name": "route"}}' if cookie else "cookie")
    wait_for_status(nodes.cluster, site.kind, site.name, Accepted=True)
    assert moved(sessions) == []
    nodes.cluster.delete("Ingress", site.name)
    site.wait()
    sessions += site.sessions(20)
    assert moved(sessions) == []
    nodes.cluster.delete(site.kind, site.name)
    nodes.wait_for(404, site.host)
    nodes.cluster.create(old)
    eventually(lambda: shares(site.sessions(12)), {"old": 12}, "the Ingress is served")
    assert moved(sessions) == []


@pytest.mark.parametrize("annotation", ["", "cookie"])
def test_only_the_canary_of_flagger_sets_its_cookie(nodes: IngressNodes, annotation: str) -> None:
    cookie = {"add": [{"name": "Set-Cookie", "value": "canary=abc; Max-Age=60"}]}
    split = weighted(old=1, new=1)
    split["backendRefs"][1]["filters"] = [
        {"type": "ResponseHeaderModifier", "responseHeaderModifier": cookie}
    ]
    marked = {"type": "RegularExpression", "name": "Cookie", "value": ".*canary.*abc.*"}
    site = StickyRoute(nodes, f"flagger{annotation}")
    sessions = site.serve(to("new", {"headers": [marked]}), split, annotation=annotation).sessions(
        60
    )
    found = {(pod[:3], "canary" in client.cookies) for client, pod in sessions}
    assert found == {("old", False), ("new", True)}
    assert {c.visit()[:3] for c, _ in sessions if "canary" in c.cookies} == {"new"}
    assert not (annotation and moved(sessions))
