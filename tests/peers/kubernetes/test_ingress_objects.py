"""Nodes follow the Ingress objects, Services and Secrets of a real API server."""

import base64
import json
import ssl
from collections.abc import Callable, Iterator
from itertools import count

import bcrypt
import pytest

from tests.fakes.certificates import unverified
from tests.peers.harness.child import wait_until
from tests.peers.harness.commands import meshlb
from tests.peers.harness.ingress_nodes import LISTENERS, IngressNodes, pools
from tests.peers.harness.kubernetes import Cluster, Object
from tests.peers.harness.visitors import STICKINESS, Visitors, create_sticky_sites
from tests.peers.harness.workloads import (
    ANNOTATION_PREFIX,
    App,
    addresses_in_status,
    backend,
    host_of,
    ingress,
    ingress_class,
    namespace,
    path,
    rule,
    secret,
    service,
    site,
    tls_secret,
)

SNIPPET = {"configuration-snippet": 'more_set_headers "X-Snippet: applied";'}

StartNodes = Callable[..., IngressNodes]

_numbers = count(1)


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster) -> IngressNodes:
    shared_cluster.create(ingress_class())
    settings = 'ingress_class = "nginx"\nstatus_service = "meshlb/meshlb"'
    nodes = IngressNodes(shared_cluster, settings=settings)
    nodes.start()
    return nodes


@pytest.fixture
def app(cluster: Cluster) -> Iterator[App]:
    """An application in a namespace of the test's own; the role has to allow all that nodes do."""
    name = f"shop{next(_numbers)}"
    cluster.create(namespace(name))
    app = App(cluster, f"{name}/app", replicas=2)
    app.wait_settled()
    yield app
    forbidden = [each for each in cluster.audit() if each["responseStatus"]["code"] == 403]
    assert {(each["verb"], each["requestURI"]) for each in forbidden} == set()


@pytest.fixture
def start_node_with(app: App) -> Iterator[StartNodes]:
    """Start one more node, whose class is named like the test's namespace."""
    started: list[IngressNodes] = []

    def start(settings: str = "", **options: str) -> IngressNodes:
        settings = f'ingress_class = "{app.namespace}"\n{settings}'
        started.append(
            IngressNodes(app.cluster, app.namespace, settings=settings, size=1, **options)
        )
        started[-1].start()
        return started[-1]

    yield start
    for each in started:
        each.kill()


def publish(app: App, name: str, *annotations: dict[str, str], **options: object) -> str:
    """Create a `site` for the application, and return its host."""
    app.cluster.create(site(f"{app.namespace}/{name}", app.name, *annotations, **options))
    return host_of(f"{app.namespace}/{name}")


def test_a_host_is_served_from_its_creation_to_its_deletion(nodes: IngressNodes, app: App) -> None:
    cluster, name = app.cluster, f"{app.namespace}/web"
    assert nodes.statuses(host_of(name)) == {404}
    before = nodes.views()[0]["ingresses"]
    nodes.wait_for(200, publish(app, "web"))
    for view in nodes.views():
        assert (view["api"], view["reason"], view["ingresses"]) == (cluster.url, "", before + 1)

    moved = [rule("moved.test", path("/", backend("app", "http")))]
    cluster.patch("Ingress", name, {"spec": {"rules": moved}})
    nodes.wait_for(200, "moved.test")
    assert nodes.statuses(host_of(name)) == {404}

    cluster.delete("Ingress", name)
    nodes.wait_for(404, "moved.test")
    assert [pool for pool in pools(nodes.nodes[0]) if pool.startswith(f"{app.namespace}_")] == []


def test_an_ingress_may_come_before_its_service(nodes: IngressNodes, app: App) -> None:
    name = f"{app.namespace}/early"
    app.cluster.create(site(name, "late"))
    nodes.wait_for(503, host_of(name))
    App(app.cluster, f"{app.namespace}/late")
    nodes.wait_for(200, host_of(name))
    app.cluster.delete("Service", f"{app.namespace}/late")
    nodes.wait_for(503, host_of(name))


def test_an_ingress_without_a_class_is_served_if_ours_is_the_default(
    nodes: IngressNodes, app: App
) -> None:
    def set_default(value: str | None) -> None:
        annotations = {"ingressclass.kubernetes.io/is-default-class": value}
        app.cluster.patch("IngressClass", "nginx", {"metadata": {"annotations": annotations}})

    classless = publish(app, "classless", ingressClassName=None)
    foreign = publish(app, "foreign", ingressClassName="other")
    old_style = site(f"{app.namespace}/old-style", "app", ingressClassName=None)
    old_style["metadata"]["annotations"]["kubernetes.io/ingress.class"] = "nginx"
    app.cluster.create(old_style)
    nodes.wait_for(200, host_of(f"{app.namespace}/old-style"))
    assert nodes.statuses(classless) == {404}
    set_default("true")
    nodes.wait_for(200, classless)
    assert nodes.statuses(foreign) == {404}
    set_default(None)
    nodes.wait_for(404, classless)


def test_annotations_mean_what_they_mean_to_the_import(nodes: IngressNodes, app: App) -> None:
    annotations = {"rewrite-target": "/$2", "allowlist-source-range": "127.0.0.1/32"}
    paths = rule("rewritten.test", path("/api(/|$)(.*)", backend("app"), "ImplementationSpecific"))
    app.cluster.create(ingress(f"{app.namespace}/web", annotations, rules=[paths]))
    nodes.wait_for(200, "rewritten.test", "/api/")
    for entrance in nodes.entrances:
        assert json.loads(entrance.get("rewritten.test", "/api/cart").body)["target"] == "/cart"
        assert entrance.get("rewritten.test", "/api/cart", source="127.0.0.2").status == 403


def test_an_annotation_without_a_counterpart_is_noted(nodes: IngressNodes, app: App) -> None:
    nodes.wait_for(200, publish(app, "web", {"custom-http-errors": "404"}))
    for view in nodes.views():
        assert "custom-http-errors" in " ".join(view["notes"][f"{app.namespace}/web"])


# TLS -----------------------------------------------------------------------------------------


def certificates(nodes: IngressNodes, host: str) -> set[bytes | None]:
    """Return the certificates that the nodes show for a host, valid or not."""
    careless = unverified()
    shown = set()
    for entrance in nodes.entrances:
        with entrance.connect(host, tls=careless) as connection:
            assert isinstance(connection, ssl.SSLSocket)
            shown.add(connection.getpeercert(binary_form=True))
    return shown


def certificate_in(tls: Object) -> bytes:
    return ssl.PEM_cert_to_DER_cert(base64.b64decode(tls["data"]["tls.crt"]).decode())


def test_a_certificate_comes_from_its_secret_and_is_renewed_with_it(
    nodes: IngressNodes, app: App
) -> None:
    cluster, name = app.cluster, f"{app.namespace}/web"
    host = publish(app, "web", tls=True)
    nodes.wait_for(200, publish(app, "later"))
    assert None not in certificates(nodes, host), "expected a self-signed one until it is issued"
    assert nodes.statuses(host, tls=True) == {0}

    cluster.create(tls_secret(name, cluster.authority))
    nodes.wait_for(200, host, tls=True)
    renewed = tls_secret(name, cluster.authority)
    cluster.patch("Secret", name, {"data": renewed["data"]})
    wait_until(lambda: certificates(nodes, host) == {certificate_in(renewed)}, "it is renewed")
    assert certificate_in(renewed) not in certificates(nodes, "unknown.test")


def test_a_host_with_tls_redirects_to_it_unless_that_is_switched_off(
    nodes: IngressNodes, app: App
) -> None:
    for name in ("strict", "lax"):
        app.cluster.create(tls_secret(f"{app.namespace}/{name}", app.cluster.authority))
    strict = publish(app, "strict", tls=True)
    lax = publish(app, "lax", {"ssl-redirect": "false"}, tls=True)
    for host in (strict, lax):
        nodes.wait_for(200, host, tls=True)
    assert nodes.statuses(lax) == {200}
    for entrance in nodes.entrances:
        response = entrance.get(strict, "/cart?item=1")
        location = f"https://{strict}/cart?item=1"
        assert (response.status, response.field("location")) == (308, location)


# Faulty objects ------------------------------------------------------------------------------


def warnings_about(app: App, name: str) -> list[Object]:
    query = f"involvedObject.kind=Ingress,involvedObject.name={name},type=Warning"
    return app.cluster.items("Event", app.namespace, fieldSelector=query)


def test_an_object_is_told_until_its_service_exists(nodes: IngressNodes, app: App) -> None:
    name = f"{app.namespace}/early"
    app.cluster.create(site(name, "late"))
    wait_until(lambda: bool(warnings_about(app, "early")), "the Ingress has a warning")
    assert f"there is no Service {app.namespace}/late" in warnings_about(app, "early")[0]["message"]
    app.cluster.create(service(f"{app.namespace}/late", app.name))
    wait_until(lambda: all(name not in view["notes"] for view in nodes.views()), "the note is gone")


@pytest.mark.parametrize(
    ("annotations", "named", "rest_of_host"),
    [
        (SNIPPET, "snippet", 200),
        # With ingress-nginx this annotation guards the whole host, so all of it is closed.
        ({"auth-tls-secret": "default/clients"}, "auth-tls-secret", 503),
        ({"auth-type": "basic", "auth-secret": "absent"}, "absent", 200),
    ],
    ids=["snippet", "client certificates", "missing passwords"],
)
def test_a_faulty_ingress_closes_what_it_guards_and_is_reported(
    nodes: IngressNodes, app: App, annotations: dict[str, str], named: str, rest_of_host: int
) -> None:
    name, host = f"{app.namespace}/faulty", publish(app, "sound")
    admin = rule(host, path("/admin", backend("app")))
    app.cluster.create(ingress(name, annotations, rules=[admin]))
    nodes.wait_for(503, host, "/admin/users")
    nodes.wait_for(200, publish(app, "later"))
    assert nodes.statuses(host, "/shop") == {rest_of_host}

    for node, view in zip(nodes.nodes, nodes.views(), strict=True):
        assert named in view["rejected"][name]
        assert (f"{app.namespace}/sound" in view["rejected"]) == (rest_of_host == 503)
        logged = [line for line in node.output().splitlines() if "Ingress rejected" in line]
        assert len([line for line in logged if f'"{name}"' in line]) == 1, logged
    assert name in meshlb(nodes.nodes[0], "status").stdout
    wait_until(lambda: bool(warnings_about(app, "faulty")), "the Ingress has a warning")
    event = warnings_about(app, "faulty")[0]
    assert event["reason"] == "Rejected"
    assert named in event["message"]
    # `kubectl describe` finds events by this.
    assert event["involvedObject"]["uid"] == app.cluster.get("Ingress", name)["metadata"]["uid"]

    removed = {ANNOTATION_PREFIX + key: None for key in annotations}
    app.cluster.patch("Ingress", name, {"metadata": {"annotations": removed}})
    nodes.wait_for(200, host, "/admin/users")
    assert [view for view in nodes.views() if name in view["rejected"]] == []


def test_passwords_come_from_a_secret(nodes: IngressNodes, app: App) -> None:
    host = publish(app, "web", {"auth-type": "basic", "auth-secret": "users"})
    nodes.wait_for(503, host)
    line = b"ann:" + bcrypt.hashpw(b"right", bcrypt.gensalt(4))
    app.cluster.create(secret(f"{app.namespace}/users", {"auth": line}))
    nodes.wait_for(401, host)
    for entrance in nodes.entrances:
        for login, status in ((b"ann:right", 200), (b"ann:wrong", 401)):
            fields = {"Authorization": f"Basic {base64.b64encode(login).decode()}"}
            assert entrance.get(host, fields=fields).status == status
    app.cluster.delete("Secret", f"{app.namespace}/users")
    nodes.wait_for(503, host)


def test_nonsense_that_the_api_server_accepts_disturbs_no_other_ingress(
    nodes: IngressNodes, app: App
) -> None:
    cluster, space = app.cluster, app.namespace
    cluster.create(tls_secret(f"{space}/sound", cluster.authority))
    sound = publish(app, "sound", tls=True)
    nodes.wait_for(200, sound, tls=True)
    pair = {"tls.crt": b"no certificate", "tls.key": b"\xff\x00"}
    mismatched = tls_secret(f"{space}/mismatched", cluster.authority)
    mismatched["data"]["tls.key"] = tls_secret(f"{space}/x", cluster.authority)["data"]["tls.key"]
    bucket = {"resource": {"apiGroup": "example.com", "kind": "Bucket", "name": "files"}}
    unclosed = path("/(unclosed", backend("app"), "ImplementationSpecific")
    cluster.create(
        secret(f"{space}/garbled", pair, "kubernetes.io/tls"),
        site(f"{space}/garbled", "app", tls=True),
        mismatched,
        site(f"{space}/mismatched", "app", tls=True),
        secret(f"{space}/users", {"auth": b"\xff no line of htpasswd"}),
        site(f"{space}/users", "app", {"auth-type": "basic", "auth-secret": "users"}),
        ingress(f"{space}/regex", {"use-regex": "true"}, rules=[rule("regex.test", unclosed)]),
        ingress(f"{space}/bucket", rules=[rule("bucket.test", path("/", bucket))]),
        ingress(f"{space}/port", rules=[rule("port.test", path("/", backend("app", "none")))]),
        ingress(f"{space}/pathless", rules=[{"host": "pathless.test"}]),
        site(f"{space}/networks", "app", {"allowlist-source-range": "the office"}),
        site(f"{space}/numbers", "app", {"proxy-read-timeout": "-1", "proxy-body-size": "big"}),
        site(f"{space}/cookie", "app", {"affinity": "cookie", "session-cookie-name": 'a "b";\n}'}),
        site(f"{space}/{'long' * 15}", "app", {"upstream-hash-by": f"$http_{'x' * 300}"}),
        ingress(f"{space}/twin", rules=[rule(sound, path("/", backend("absent")))]),
    )
    nodes.wait_for(200, publish(app, "later"))
    assert nodes.statuses(sound, tls=True) == {200}
    for guarded in ("users", "networks"):
        assert 200 not in nodes.statuses(host_of(f"{space}/{guarded}")), f"{guarded} is open"


# Names ---------------------------------------------------------------------------------------


def test_pools_keep_their_names_and_sessions_when_other_objects_come_and_go(
    nodes: IngressNodes, app: App
) -> None:
    for host in [*create_sticky_sites(app), publish(app, "plain")]:
        nodes.wait_for(200, host)
    prefix = f"{app.namespace}_app_80"
    nodes.wait_for_pods(prefix, up=app.staying())
    names = {name for name in pools(nodes.nodes[0]) if name.startswith(prefix)}
    endings = {name.removeprefix(prefix).lower() for name in names}
    # The object without annotations follows the `upstream-hash-by` of an older one.
    assert endings == {"_route", "_source-ip", "_x-user", "_jsessionid"}
    visitors = Visitors(app, nodes.entrances, 6)
    assert visitors.pods() == app.staying()

    # These sort first, and want the same Service with another cookie, or a Service of its name.
    app.cluster.create(namespace(f"a-{app.namespace}"))
    namesake = App(app.cluster, f"a-{app.namespace}/app")
    other_cookie = STICKINESS["cookie"] | {"session-cookie-name": "a"}
    for host in (publish(app, "a", other_cookie), publish(namesake, "a", STICKINESS["cookie"])):
        nodes.wait_for(200, host)
    app.cluster.delete("Ingress", f"{app.namespace}/plain")
    nodes.wait_for(404, host_of(f"{app.namespace}/plain"))
    for node in nodes.nodes:
        assert names - {prefix} <= pools(node).keys()
    visitors.come_back_everywhere(nodes.entrances)
    assert visitors.lost == {}


# Status --------------------------------------------------------------------------------------


def test_one_node_copies_the_addresses_of_the_service_and_another_takes_over(
    nodes: IngressNodes, app: App
) -> None:
    cluster, name = app.cluster, f"{app.namespace}/web"

    def announce(key: str, address: str) -> None:
        status = {"status": {"loadBalancer": {"ingress": [{key: address}]}}}
        cluster.patch("Service", "meshlb/meshlb", status, part="/status")
        wait_until(lambda: addresses_in_status(cluster, name) == [address], f"it has {address}")

    def writers() -> list[str]:
        return [
            each["user"]["extra"]["authentication.kubernetes.io/credential-id"][0]
            for each in cluster.audit()
            if each["verb"] == "patch" and f"/{app.namespace}/" in each["requestURI"]
        ]

    publish(app, "foreign", ingressClassName="other")
    nodes.wait_for(200, publish(app, "web"))
    announce("ip", "192.0.2.7")
    announce("hostname", "lb.example")
    wait_until(lambda: len(writers()) >= 2, "the API server has recorded both writes")
    writer, *others = set(writers())
    assert others == [], "expected that one node writes"
    assert addresses_in_status(cluster, f"{app.namespace}/foreign") == []

    (killed,) = [node for node in nodes.nodes if nodes.credential(node) == writer]
    killed.kill()
    try:
        announce("ip", "192.0.2.8")
    finally:
        nodes.start_again([killed])


def test_a_node_writes_no_status_unless_that_is_switched_on(
    start_node_with: StartNodes, app: App
) -> None:
    name = f"{app.namespace}/web"
    host = publish(app, "web", ingressClassName=app.namespace)
    status = {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}
    app.cluster.patch("Ingress", name, status, part="/status")
    alone = start_node_with()
    alone.wait_for(200, host)
    alone.wait_for(200, publish(app, "later", ingressClassName=app.namespace))
    assert alone.nodes[0].terminate() == 0
    assert addresses_in_status(app.cluster, name) == ["192.0.2.1"]
    assert addresses_in_status(app.cluster, f"{app.namespace}/later") == []


# Other settings ------------------------------------------------------------------------------


def test_a_node_may_be_limited_to_namespaces_and_allow_snippets(
    start_node_with: StartNodes, app: App
) -> None:
    app.cluster.create(site("default/outside", "app", ingressClassName=app.namespace))
    host = publish(app, "web", SNIPPET, ingressClassName=app.namespace)
    alone = start_node_with(
        f'namespaces = ["{app.namespace}"]\nallow_snippets = true\n'
        'status_addresses = ["192.0.2.7", "lb.example"]'
    )
    assert alone.entrances[0].get(host).field("x-snippet") == "applied"
    assert alone.statuses(host_of("default/outside")) == {404}
    wait_until(
        lambda: (
            addresses_in_status(app.cluster, f"{app.namespace}/web") == ["192.0.2.7", "lb.example"]
        ),
        "the Ingress has both addresses",
    )
    assert addresses_in_status(app.cluster, "default/outside") == []


def test_a_listener_s_own_routes_come_first_and_its_pool_last(
    start_node_with: StartNodes, app: App
) -> None:
    own = App(app.cluster, f"{app.namespace}/own")
    own.wait_settled()
    lines = 'pool = "own"\nfirst_route_wins = true\nroutes = [{{ path = "/own", pool = "own" }}]'
    tables = LISTENERS.replace("ingress = true", f"ingress = true\n{lines}", 1)
    tables += f'[pool.own]\ndiscover = "k8s:{app.namespace}/own:http"'
    host = publish(app, "web", ingressClassName=app.namespace)
    alone = start_node_with(tables=tables)
    alone.wait_for(200, "unknown.test")
    alone.wait_for(200, host)
    (entrance,) = alone.entrances
    assert entrance.get(host).backend in app.staying()
    assert entrance.get(host, "/own").backend in own.staying()
    assert entrance.get("unknown.test").backend in own.staying()


def test_a_node_reads_more_objects_than_fit_into_one_page_of_a_list(
    start_node_with: StartNodes, app: App
) -> None:
    """A page has 500, in the order of their names; the node's own lie around its end."""
    for number in range(490):
        publish(app, f"other{number}", ingressClassName="other")
    hosts = [publish(app, f"web{number}", ingressClassName=app.namespace) for number in range(20)]
    alone = start_node_with()
    assert alone.views()[0]["ingresses"] == len(hosts)
    assert [host for host in hosts if alone.statuses(host) != {200}] == []
    alone.wait_for(200, publish(app, "later", ingressClassName=app.namespace))


def test_a_deleted_class_stays_the_default_until_another_is(nodes: IngressNodes, app: App) -> None:
    cluster, marks = app.cluster, {"ingressclass.kubernetes.io/is-default-class": "true"}
    own = cluster.get("IngressClass", "nginx") | {"metadata": {"name": "nginx"}}
    classless = publish(app, "classless", ingressClassName=None)
    cluster.patch("IngressClass", "nginx", {"metadata": {"annotations": marks}})
    nodes.wait_for(200, classless)
    cluster.delete("IngressClass", "nginx")
    try:
        cluster.create(own | {"metadata": {"name": "internal", "annotations": marks}})
        nodes.wait_for(404, classless)
        cluster.delete("IngressClass", "internal")
        nodes.wait_for(200, classless)
    finally:
        cluster.create(own)
    nodes.wait_for(404, classless)
