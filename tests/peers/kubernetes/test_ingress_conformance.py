"""The scenarios of kubernetes-sigs/ingress-controller-conformance, asked of each of three nodes.

A class stands for one of its five features. Each has a namespace of its own and deletes its Ingress
at the end, because a default backend would answer the requests that others expect 404 for.
"""

import itertools
import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.peers.harness.child import wait_until
from tests.peers.harness.http import Response
from tests.peers.harness.ingress_nodes import IngressNodes
from tests.peers.harness.kubernetes import Cluster, Object
from tests.peers.harness.visitors import Entrance
from tests.peers.harness.workloads import (
    App,
    addresses_in_status,
    backend,
    ingress,
    namespace,
    path,
    rule,
    site,
    tls_secret,
)

pytestmark = pytest.mark.usefixtures("cluster")

ADDRESS = "192.0.2.7"
PORT = 8080

_namespaces = itertools.count(1)


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster) -> IngressNodes:
    settings = f'ingress_class = "nginx"\nstatus_addresses = ["{ADDRESS}"]'
    nodes = IngressNodes(shared_cluster, settings=settings)
    nodes.start()
    return nodes


@contextmanager
def exposed(
    nodes: IngressNodes, name: str, apps: list[str], *, probe: tuple[str, str], **spec: object
) -> Iterator[list[App]]:
    """Create an Ingress and its applications in a new namespace; its status gets an address.

    `probe` is the host and the target of a request that the Ingress serves.
    """
    # A process may return to the tests of a class, and this cluster never deletes a namespace.
    cluster, name = nodes.cluster, f"{name}-{next(_namespaces)}"
    cluster.create(namespace(name))
    started = [App(cluster, f"{name}/{app}", port=PORT) for app in apps]
    if "tls" in spec:
        cluster.create(tls_secret(f"{name}/certificate", cluster.authority, "foo.bar.com"))
    cluster.create(ingress(f"{name}/{name}", **spec))
    try:
        wait_for_address(cluster, f"{name}/{name}")
        for app in started:
            nodes.wait_for_pods(f"{name}_{app.name}_", up=app.wait_settled())
        nodes.wait_for(200, *probe)
        yield started
    finally:
        cluster.delete("Ingress", f"{name}/{name}")
    nodes.wait_for(404, *probe)


def wait_for_address(cluster: Cluster, name: str) -> None:
    wait_until(lambda: addresses_in_status(cluster, name) == [ADDRESS], f"{name} has the address")


def received(response: Response) -> Any:
    """Return the request as the pod saw it."""
    assert response.status == 200, response
    return json.loads(response.body)


def served_by(response: Response) -> str | int:
    """Return the application that answered, or else the status."""
    return str(received(response)["app"]) if response.status == 200 else response.status


def to(app: str) -> Object:
    return backend(app, PORT)


class TestDefaultBackend:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def _ingress(cls, nodes: IngressNodes) -> Iterator[None]:
        with exposed(nodes, "fallback", ["echo"], probe=("any", "/"), defaultBackend=to("echo")):
            yield

    @pytest.mark.parametrize(
        ("method", "host", "target"),
        [
            ("GET", "my-host", "/"),
            ("GET", "my-host", "/sub-path"),
            ("POST", "some-host", "/"),
            ("PUT", ADDRESS, "/resource"),
            ("DELETE", "some-host", "/resource"),
            ("PATCH", "my-host", "/resource"),
        ],
    )
    def test_it_gets_every_request_as_it_was_sent(
        self, nodes: IngressNodes, method: str, host: str, target: str
    ) -> None:
        for entrance in nodes.entrances:
            response = entrance.get(host, target, {"User-Agent": "conformance/1"}, method=method)
            request = received(response)
            assert request["app"] == "echo"
            line = request["method"], request["target"], request["version"]
            assert line == (method, target, "HTTP/1.1")
            assert request["fields"]["user-agent"] == "conformance/1"
            # The pod sends no Server field, like the one of the suite.
            wanted = ("Content-Length", "Content-Type", "Date", "Server")
            assert [name for name in wanted if not response.field(name)] == [], "are missing"


class TestHostRules:
    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def _ingress(cls, nodes: IngressNodes) -> Iterator[None]:
        rules = [
            rule("*.foo.com", path("/", to("wildcard"))),
            rule("foo.bar.com", path("/", backend("named", "http"))),
        ]
        tls = [{"hosts": ["foo.bar.com"], "secretName": "certificate"}]
        apps = ["wildcard", "named"]
        with exposed(nodes, "hosts", apps, probe=("bar.foo.com", "/"), rules=rules, tls=tls):
            nodes.wait_for(200, "foo.bar.com", tls=True)
            yield

    def test_a_host_with_tls_has_its_certificate(self, nodes: IngressNodes) -> None:
        for entrance in nodes.entrances:
            request = received(entrance.get("foo.bar.com", tls=nodes.trust))
            assert (request["app"], request["fields"]["host"]) == ("named", "foo.bar.com")

    @pytest.mark.parametrize(
        ("host", "wanted"),
        [
            ("foo.bar.com", "named"),
            ("subdomain.bar.com", 404),
            ("bar.foo.com", "wildcard"),
            ("baz.bar.foo.com", 404),
            ("foo.com", 404),
        ],
    )
    def test_a_host_matches_exactly_and_a_wildcard_stands_for_one_label(
        self, nodes: IngressNodes, host: str, wanted: str | int
    ) -> None:
        for entrance in nodes.entrances:
            response = self.follow(nodes, entrance, host)
            assert served_by(response) == wanted
            if wanted != 404:
                assert received(response)["fields"]["host"] == host

    @staticmethod
    def follow(nodes: IngressNodes, entrance: Entrance, host: str) -> Response:
        """Send a request, and follow a redirect to TLS as the suite's client does."""
        response = entrance.get(host)
        if location := response.field("location"):
            url = urlsplit(location)
            assert (url.scheme, url.hostname) == ("https", host)
            return entrance.get(host, url.path, tls=nodes.trust)
        return response


class TestPathRules:
    PATHS = (
        ("exact", "Exact", "/foo", "foo-exact"),
        ("prefix", "Prefix", "/foo", "foo-prefix"),
        ("prefix", "Prefix", "/aaa/bbb", "aaa-bbb-prefix"),
        ("prefix", "Prefix", "/aaa", "aaa-prefix"),
        ("mixed", "Prefix", "/foo", "foo-prefix"),
        ("mixed", "Exact", "/foo", "foo-exact"),
        ("slash", "Prefix", "/aaa/bbb/", "aaa-bbb-slash-prefix"),
        ("slash", "Exact", "/foo/", "foo-slash-exact"),
    )

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def _ingress(cls, nodes: IngressNodes) -> Iterator[None]:
        paths: dict[str, list[Object]] = {}
        for host, kind, text, app in cls.PATHS:
            paths.setdefault(host, []).append(path(text, to(app), kind))
        rules = [rule(host, *each) for host, each in paths.items()]
        apps = sorted({app for *_, app in cls.PATHS})
        with exposed(nodes, "paths", apps, probe=("exact", "/foo"), rules=rules):
            yield

    @pytest.mark.parametrize(
        ("host", "target", "wanted"),
        [
            ("exact", "/foo", "foo-exact"),
            ("exact", "/foo/", 404),
            ("exact", "/FOO", 404),
            ("exact", "/bar", 404),
            ("prefix", "/foo", "foo-prefix"),
            ("prefix", "/foo/", "foo-prefix"),  # The suite has this one twice.
            ("prefix", "/FOO", 404),
            ("prefix", "/aaa/bbb", "aaa-bbb-prefix"),
            ("prefix", "/aaa/bbb/ccc", "aaa-bbb-prefix"),
            ("prefix", "/aaa/ccc", "aaa-prefix"),
            ("prefix", "/aaaccc", 404),
            ("mixed", "/foo", "foo-exact"),
            ("slash", "/aaa/bbb", "aaa-bbb-slash-prefix"),
            ("slash", "/aaa/bbb/", "aaa-bbb-slash-prefix"),
            ("slash", "/foo", 404),
        ],
    )
    def test_an_exact_path_wins_and_then_the_longest_prefix_of_whole_segments(
        self, nodes: IngressNodes, host: str, target: str, wanted: str | int
    ) -> None:
        assert [served_by(each.get(host, target)) for each in nodes.entrances] == [wanted] * 3


class TestIngressClass:
    def test_an_ingress_of_an_unknown_class_gets_no_address(self, nodes: IngressNodes) -> None:
        cluster = nodes.cluster
        cluster.create(namespace("classes"))
        App(cluster, "classes/app").wait_settled()
        cluster.create(site("classes/foreign", "app", ingressClassName="unknown"))
        cluster.create(site("classes/later", "app"))
        wait_for_address(cluster, "classes/later")
        nodes.wait_for(200, "later.classes.test")
        assert addresses_in_status(cluster, "classes/foreign") == []
        assert nodes.statuses("foreign.classes.test") == {404}


class TestLoadBalancing:
    def test_a_hundred_requests_reach_all_of_ten_pods(self, nodes: IngressNodes) -> None:
        with exposed(nodes, "balance", ["echo"], probe=("any", "/"), defaultBackend=to("echo")) as (
            app,
        ):
            app.scale(10)
            pods = app.wait_settled()
            nodes.wait_for_pods(f"{app.namespace}_echo_", up=pods)
            for entrance in nodes.entrances:
                assert {entrance.get("any").backend for _ in range(100)} == pods
