"""The sticky sessions of Ingress objects, as a browser sees them."""

import json
from http.cookies import Morsel, SimpleCookie

import pytest
import yaml

from tests.peers.harness.child import wait_until
from tests.peers.harness.http import Response
from tests.peers.harness.ingress_nodes import IngressNodes
from tests.peers.harness.kubernetes import Cluster, Object
from tests.peers.harness.recipes import code, put
from tests.peers.harness.visitors import Entrance
from tests.peers.harness.workloads import (
    App,
    backend,
    ingress,
    ingress_class,
    namespace,
    path,
    rule,
    site,
    tls_secret,
)

STICKY = {"affinity": "cookie", "session-cookie-name": "route"}
BY_USER = {"upstream-hash-by": "$http_x_user"}
USERS = 8

SECOND_PATHS = {
    "bare": (STICKY, {"proxy-body-size": "9m"}, 80),
    "named": (STICKY, STICKY, "http"),
    "bare-named": (STICKY, {}, "http"),
    "other-cookie": (STICKY, {"affinity": "cookie"}, 80),
    "hash-bare": (BY_USER, {}, 80),
    "hash-named": (BY_USER, BY_USER, "http"),
}
"""For each site, the annotations at `/`, and those of another object at `/b` with its port."""

ATTRIBUTES = {
    "default": ({}, {"path": "/", "domain": "", "secure": "", "max-age": "", "httponly": True}),
    "secure": ({"session-cookie-secure": "true"}, {"secure": True}),
    "insecure": ({"session-cookie-secure": "false"}, {"secure": ""}),
    "domain": ({"session-cookie-domain": "shop.test"}, {"domain": "shop.test"}),
    "strict": ({"session-cookie-samesite": "Strict"}, {"samesite": "Strict"}),
    "expires": ({"session-cookie-expires": "400"}, {"max-age": "500"}),
    "age": ({"session-cookie-expires": "40", "session-cookie-max-age": "80"}, {"max-age": "100"}),
    "regex": ({"use-regex": "true"}, {"path": "/"}),
    "path": ({"use-regex": "true", "session-cookie-path": "/a"}, {"path": "/a"}),
}
"""For each site, the annotations and the attributes that they give."""


def at(host: str, name: str, where: str, says: dict[str, str], to: Object) -> Object:
    return ingress(f"shop/{host}-{name}", says, rules=[rule(f"{host}.shop.test", path(where, to))])


def named(cookie: str) -> dict[str, str]:
    return {**STICKY, "session-cookie-name": cookie}


@pytest.fixture(scope="module")
def apps(shared_cluster: Cluster) -> dict[str, App]:
    create = shared_cluster.create
    create(ingress_class(), namespace("shop"), tls_secret("shop/two", shared_cluster.authority))
    apps = {name: App(shared_cluster, f"shop/{name}", replicas=3) for name in ("app", "next")}
    for name, (first, second, port) in SECOND_PATHS.items():
        create(
            site(f"shop/{name}", "app", first), at(name, "b", "/b", second, backend("app", port))
        )
    for name, (says, _) in ATTRIBUTES.items():
        create(at(name, "a", "/a", named(f"lb-{name}") | says, backend("app")))
    canary = {"canary": "true", "canary-weight": "50"}
    create(
        site("shop/two", "app", {**STICKY, "session-cookie-secure": "false"}, tls=True),
        at("two", "b", "/b", STICKY, backend("next")),
        yaml.safe_load(put(code("A sticky Ingress", "yaml"), {"shop.example": "shop.test"})),
        site("shop/java", "app", named("JSESSIONID")),
        site("shop/split", "app", STICKY),
        at("split", "b", "/b", {}, backend("app", "http")),
        at("split", "canary", "/", canary, backend("next")),
        site("shop/scaled", "next", {**STICKY, "server-alias": "alias.shop.test"}),
        site("shop/edited", "app", named("before")),
        ingress("shop/any", STICKY, rules=[rule("", path("/", backend("app")))]),
    )
    for app in apps.values():
        app.wait_settled()
    return apps


def started(nodes: IngressNodes, apps: dict[str, App]) -> IngressNodes:
    nodes.start()
    for name, app in apps.items():
        nodes.wait_for_pods(f"shop_{name}", up=app.staying())
    return nodes


@pytest.fixture(scope="module")
def nodes(shared_cluster: Cluster, apps: dict[str, App]) -> IngressNodes:
    return started(IngressNodes(shared_cluster, size=1), apps)


def cookies_in(response: Response) -> dict[str, Morsel[str]]:
    lines = (value for name, value in response.fields if name == "set-cookie")
    return {name: each for line in lines for name, each in SimpleCookie(line).items()}


class Browser:
    """A user of one site, who keeps one cookie for each name."""

    def __init__(self, nodes: IngressNodes, name: str, number: int = 0) -> None:
        self.entrance, self.host = nodes.entrances[0], f"{name}.shop.test"
        self.tls = nodes.trust if name == "two" else None
        self.user, self.jar = f"{name}{number}", dict[str, str]()

    def together(self, *targets: str, via: Entrance | None = None) -> list[Response]:
        """Send all requests before any cookie is stored."""
        fields = {"X-User": self.user}
        if self.jar:
            fields["Cookie"] = "; ".join(map("=".join, self.jar.items()))
        entrance = via or self.entrance
        responses = [entrance.get(self.host, each, fields, tls=self.tls) for each in targets]
        for response in responses:
            self.jar |= {name: each.value for name, each in cookies_in(response).items()}
        return responses

    def get(self, target: str = "/") -> Response:
        return self.together(target)[0]

    def pods(self, *targets: str, via: Entrance | None = None) -> list[str]:
        return [self.together(each, via=via)[0].backend for each in targets]


def users_of(nodes: IngressNodes, name: str) -> dict[Browser, str]:
    """Begin sessions, and return the pod of each."""
    users = [Browser(nodes, name, number) for number in range(USERS)]
    return {user: user.get().backend for user in users}


def test_the_ingress_of_the_common_jobs_keeps_each_browser_at_its_pod(nodes: IngressNodes) -> None:
    users = users_of(nodes, "www")
    assert len(set(users.values())) > 1
    for user, pod in users.items():
        assert user.pods("/", "/a", "/b") == [pod] * 3
    assert int(cookies_in(Browser(nodes, "www").get())["sticky"]["max-age"]) >= 172_800


@pytest.mark.parametrize("name", ATTRIBUTES)
def test_every_cookie_has_the_attributes_that_annotations_ask_for(nodes, name: str) -> None:
    cookies, wanted = cookies_in(Browser(nodes, name).get("/a")), ATTRIBUTES[name][1]
    assert f"lb-{name}" in cookies
    for cookie in cookies.values():
        assert {key: cookie[key] for key in wanted} == wanted


def test_a_cookie_that_is_set_over_tls_is_always_secure(nodes: IngressNodes) -> None:
    assert {each["secure"] for each in cookies_in(Browser(nodes, "two").get()).values()} == {True}


@pytest.mark.parametrize("name", [*SECOND_PATHS, "split", "alias", "unknown"])
def test_a_user_has_one_pod_at_all_paths_of_a_service(nodes: IngressNodes, name: str) -> None:
    users = users_of(nodes, name)
    for user, pod in reversed(users.items()):
        assert set(user.pods("/b", "/b", "/", "/b", "/")) == {pod}
    if name == "split":
        assert {pod.partition("-")[0] for pod in users.values()} == {"app", "next"}


def test_an_object_without_affinity_begins_no_session(nodes: IngressNodes) -> None:
    user = Browser(nodes, "bare")
    assert len(set(user.pods(*["/b"] * USERS))) > 1
    assert user.jar == {}


def test_a_foreign_cookie_at_such_an_object_needs_no_python(nodes: IngressNodes) -> None:
    def in_python() -> float:
        return nodes.nodes[0].metric("meshlb_python_requests_total", reason="new_pin")

    user, before = Browser(nodes, "bare"), in_python()
    user.jar = {"route": "foreign"}
    assert len(set(user.pods(*["/b"] * USERS))) > 1
    assert user.jar == {"route": "foreign"}
    assert in_python() < before + USERS


def test_a_page_that_calls_two_services_at_once_keeps_both_pods(nodes: IngressNodes) -> None:
    for user in (Browser(nodes, "two") for _ in range(3)):
        first = [each.backend for each in user.together("/", "/b")]
        assert user.pods("/", "/b", "/", "/b") == first * 2


def test_the_application_may_use_the_name_of_the_cookie(nodes: IngressNodes) -> None:
    for earlier in ([], ["/"]) * 3:
        user = Browser(nodes, "java")
        (pod,) = set(user.pods(*earlier, "/login"))
        session = user.jar["JSESSIONID"]
        assert len(session) == 32, "expected the cookie of the pod"
        for response in user.together("/", "/", "/"):
            assert (response.backend, cookies_in(response)) == (pod, {})
            assert json.loads(response.body)["fields"]["cookie"] == f"JSESSIONID={session}"


def test_a_cookie_of_ingress_nginx_begins_one_session(nodes: IngressNodes) -> None:
    user = Browser(nodes, "bare")
    user.jar["route"] = "1700000000.1.2.3|0123abcd"
    assert len(set(user.pods(*"////"))) == 1


def test_edits_of_an_object_apply_and_another_spelling_moves_nobody(nodes: IngressNodes) -> None:
    def edit(cookie: str, expected: str) -> None:
        new = at("edited", "", "/", named(cookie), backend("app", "http"))
        new["metadata"]["name"] = "edited"
        nodes.cluster.patch("Ingress", "shop/edited", new)
        wait_until(lambda: expected in cookies_in(Browser(nodes, "edited").get()), expected)

    users = users_of(nodes, "edited")
    edit("before", "before+shop_app_http_before+http")
    assert {user: user.get().backend for user in reversed(users)} == users
    edit("after", "after")


def test_only_the_end_of_its_pod_moves_a_session(nodes: IngressNodes, apps) -> None:
    app, users = apps["next"], users_of(nodes, "scaled")
    app.scale(5)
    app.end({gone := next(iter(users.values()))})
    nodes.wait_for_pods("shop_next", up=app.wait_settled())
    for user, pod in users.items():
        before = user.jar["route"]
        (now,) = set(user.pods(*"///"))
        assert (now != pod, user.jar["route"] != before) == (pod == gone,) * 2
