"""Ingress objects of other controllers and of clouds: converted exactly, or closed."""

import json
from pathlib import Path
from typing import Any

import pytest

from meshlb.foreign_syntax.source import UnreadableError
from meshlb.migration.convert import Conversion, convert_text
from tests.unit.migration.importing import http_answer, imported, listener_of, served
from tests.unit.migration.samples import NGINX_SERVER

ALB = "alb.ingress.kubernetes.io/"
NGINX = "nginx.ingress.kubernetes.io/"
PUBLIC = {f"{ALB}scheme": "internet-facing"}
Manifest = dict[str, Any]


def ingress(class_name: str, rules: str, annotations: dict[str, str] | None = None) -> Manifest:
    """An Ingress with `rules` such as `a.test/api=SERVICE:Prefix`; `!` marks an action."""
    entries = []
    for rule in rules.split():
        place, _, target = rule.partition("=")
        host, _, path = place.partition("/")
        service, _, kind = target.partition(":")
        port = {"name": "use-annotation"} if "!" in service else {"number": 80}
        backend = {"service": {"name": service.lstrip("!"), "port": port}}
        paths = [{"path": f"/{path}", "pathType": kind or None, "backend": backend}]
        entries.append({"host": host, "http": {"paths": paths}})
    metadata = {"name": class_name or "site", "annotations": annotations}
    spec = {"ingressClassName": class_name or None, "rules": entries}
    return {"kind": "Ingress", "metadata": metadata, "spec": spec}


def service(name: str, annotations: dict[str, str] | None = None, **spec: Any) -> Manifest:
    return {"kind": "Service", "metadata": {"name": name, "annotations": annotations}, "spec": spec}


def ingress_class(name: str, *, is_default: bool = False, **spec: Any) -> Manifest:
    annotations = {"ingressclass.kubernetes.io/is-default-class": str(is_default).lower()}
    metadata = {"name": name, "annotations": annotations}
    return {"kind": "IngressClass", "metadata": metadata, "spec": spec}


SERVICES = service("app"), service("admin")


def converted(*manifests: Manifest, **options: Any) -> Conversion:
    text = json.dumps(manifests, indent=1)
    return convert_text(text, "file", None, directory=Path(), secrets=Path(), **options)


def answers(found: Conversion, *paths: str, host: str = "a.test") -> list[str]:
    return [http_answer(served(found), host, path) for path in paths]


@pytest.mark.parametrize(
    ("class_name", "annotations", "is_public"),
    [
        ("nginx", {}, True),
        ("", {}, True),
        ("public", {"nginx.ingress.kubernetes.io/ssl-redirect": "false"}, True),
        ("nginx", {f"{ALB}group.name": "all", "example.com/team": "shop"}, True),
        ("gce", {}, True),
        ("alb", PUBLIC | {f"{ALB}target-type": "ip", "meta.helm.sh/release-name": "auth"}, True),
        ("", PUBLIC, True),
        ("alb", {}, False),
        ("alb", {f"{ALB}scheme": "internal"}, False),
        ("alb", PUBLIC | {f"{ALB}group.name": "all"}, False),
        ("alb", PUBLIC | {f"{ALB}listen-ports": '[{"HTTPS": 443}]'}, False),
        ("alb", PUBLIC | {f"{ALB}transforms.app": "[]"}, False),
        ("alb", PUBLIC | {f"{ALB}inbound-cidrs": "10.0.0.0/0"}, False),
        ("alb", PUBLIC | {"example.com/unheard-of": "1"}, False),
        ("alb", PUBLIC | {"nginx.ingress.kubernetes.io/rewrite-target": "/"}, False),
        ("gce", {"kubernetes.io/ingress.allow-http": "false"}, False),
        ("gce-internal", {}, False),
        ("gce", {"kubernetes.io/ingress.class": "gce-internal"}, False),
        ("gce", {"kubernetes.io/ingress.class": "gce"}, True),
        ("traefik", {}, False),
        ("openstack", {}, False),
        ("azure-application-gateway", {}, False),
        ("public", {}, False),
        ("nginx", {"nginx.org/mergeable-ingress-type": "minion"}, False),
        ("", {"kubernetes.io/ingress.subnetId": "subnet-1"}, False),
        ("", {"ingress.bluemix.net/ALB-ID": "private-cr1-alb1"}, False),
        ("", {"traefik.ingress.kubernetes.io/router.entrypoints": "office"}, False),
    ],
)
def test_another_controller_is_closed_unless_it_is_harmless_and_public(
    class_name: str, annotations: dict[str, str], *, is_public: bool
) -> None:
    manifests = ingress(class_name, "a.test/=app:Prefix", annotations), *SERVICES
    found = converted(*manifests)
    assert answers(found, "/a") == ["app" if is_public else "403"]
    assert ("CLOSED NOW" in "".join(found.notes.lines())) != is_public
    left_open = converted(*manifests, leave_open=True)
    assert answers(left_open, "/a") == ["app"]
    assert ("OPEN NOW" in "".join(left_open.notes.lines())) != is_public


@pytest.mark.parametrize(
    "others",
    [
        [],
        [service("app", {f"{ALB}auth-type": "oidc"})],
        [service("app", {"example.com/unheard-of": "1"})],
        [*SERVICES, ingress_class("alb", controller="ingress.k8s.aws/alb", parameters={"a": "b"})],
        [*SERVICES, ingress_class("alb", controller="ingress.k8s.alibabacloud/alb")],
    ],
)
def test_a_public_load_balancer_is_closed_for_its_service_or_class(others: list[Manifest]) -> None:
    found = converted(ingress("alb", "a.test/*=app", PUBLIC), *others)
    assert answers(found, "/a") == ["403"]


@pytest.mark.parametrize(
    ("controller", "answer"), [("k8s.io/ingress-nginx", "app"), ("traefik.io/ingress", "403")]
)
def test_an_ingress_without_a_class_has_the_default_class(controller: str, answer: str) -> None:
    default = ingress_class("edge", is_default=True, controller=controller)
    assert answers(converted(ingress("", "a.test/=app"), default), "/") == [answer]


@pytest.mark.parametrize(
    ("chosen", "expected"),
    [
        ("", "403 403 403 403"),
        ("nginx", "app 403 403 403"),
        ("nginx-internal", "403 app 403 403"),
        ("traefik", "403 403 app 403"),
    ],
)
def test_of_several_classes_only_the_named_one_is_open(chosen: str, expected: str) -> None:
    names = "nginx", "nginx-internal", "traefik", ""
    found = converted(*(ingress(n, f"a.test/{n}=app:Exact") for n in names), ingress_class=chosen)
    assert answers(found, *(f"/{name}" for name in names)) == expected.split()


@pytest.mark.parametrize(
    "says",
    [
        {"server-snippet": "gzip on;"},
        {"server-snippet": "return 301 https://office.test/;"},
        {"app-root": "/office"},
        {"use-regex": "true"},
        {"canary": "true", "canary-weight": "100"},
        {"ssl-passthrough": "true"},
    ],
)
def test_another_class_changes_nothing_at_a_host_of_the_named_one(says: dict[str, str]) -> None:
    annotations = {NGINX + key: value for key, value in says.items()}
    older = ingress("office", "a.test/=admin:Prefix a.test/open=admin:Exact", annotations)
    guard = {f"{NGINX}server-snippet": "location /hidden { return 410; }"}
    named = ingress("nginx", "a.test/=app:Prefix a.test/open=shop:Exact", guard)
    found = converted(older, named, ingress_class="nginx")
    assert answers(found, "/", "/hidden", "/open", "/open/a") == ["app", "410", "shop", "app"]
    assert "ROUTE LOST: host a.test" in "".join(found.notes.lines())


def test_the_config_map_of_another_class_lets_no_underscores_in() -> None:
    data = {"enable-underscores-in-headers": "true"}
    config_map = {"kind": "ConfigMap", "metadata": {"name": "nginx-office"}, "data": data}
    objects = ingress("nginx", "a.test/=app"), ingress("nginx-office", "b.test/=app")
    found = converted(*objects, config_map, ingress_class="nginx")
    assert listener_of(found)["drop_underscore_headers"]
    assert "enable-underscores-in-headers" in "".join(found.notes.lines())


@pytest.mark.parametrize("rule", ["a.test/v1/adm", "a.test/v[0-9]/admin", "*.test/v1", "/v1/admin"])
def test_a_closed_object_of_another_controller_closes_its_hosts(rule: str) -> None:
    login = {"traefik.ingress.kubernetes.io/router.middlewares": "login"}
    objects = (
        ingress("traefik", "a.test/=app b.example/=app"),
        ingress("traefik", f"{rule}=app", login),
    )
    found = converted(*objects, ingress_class="traefik")
    assert answers(found, "/v1/admin") == ["403"]
    assert answers(found, "/", host="b.example") == ["app" if "test" in rule else "403"]


@pytest.mark.parametrize(
    ("other", "chosen", "answer"),
    [
        ("nginx", "", "app"),
        ("gce", "", "app"),
        ("nginx-internal", "", "403"),
        ("traefik", "", "403"),
        ("traefik", "traefik", "app"),
    ],
)
def test_an_ingress_without_a_class_is_closed_with_the_only_class(
    other: str, chosen: str, answer: str
) -> None:
    objects = ingress("", "a.test/=app"), ingress(other, "b.test/=app")
    assert answers(converted(*objects, *SERVICES, ingress_class=chosen), "/") == [answer]


@pytest.mark.parametrize(
    "marks",
    [
        {"finalizers": ["networking.gke.io/ingress-finalizer-V2"]},
        {"annotations": {"ingress.kubernetes.io/url-map": "k8s2-um-1"}},
    ],
)
def test_an_ingress_without_a_class_is_googles_if_it_has_its_marks(marks: Manifest) -> None:
    exported = ingress("", "a.test/api=app")
    exported["metadata"] |= marks
    assert answers(converted(exported, *SERVICES), "/api", "/api/v1") == ["app", "404"]
    assert answers(converted(exported), "/api") == ["403"]


def test_a_named_class_is_still_closed_for_its_annotations() -> None:
    guarded = ingress("traefik", "a.test/=app", {"traefik.io/unheard-of": "1"})
    assert answers(converted(guarded, ingress_class="traefik"), "/") == ["403"]


def test_a_class_that_no_ingress_has_is_an_error() -> None:
    with pytest.raises(UnreadableError, match="the class edge, and found the classes nginx"):
        converted(ingress("nginx", "a.test/=app"), ingress_class="edge")
    with pytest.raises(UnreadableError, match="only for Ingress objects"):
        convert_text(
            NGINX_SERVER % "", "file", None, directory=Path(), secrets=Path(), ingress_class="edge"
        )


@pytest.mark.parametrize(
    ("class_name", "rules", "expected"),
    [
        ("alb", "a.test/api=app", "404 app 404"),
        ("gce", "a.test/=app", "app 404 404"),
        ("traefik", "a.test/api=app", "404 app app"),
        ("alb", "a.test/api/*=app", "404 404 app"),
        ("alb", "a.test/api=app:Prefix", "404 app app"),
        ("alb", "a.test/api/*=admin a.test/*=app", "app app admin"),
        ("gce", "a.test/*=app a.test/api/*=admin", "app app admin"),
        ("alb", "a.test/api/*=!deny a.test/*=app", "app app 503"),
        ("alb", "a.test/*=app a.test/api/*=admin", "403 403 403"),
        ("alb", "/api=app:Prefix a.test/api/v1=admin:Exact", "404 404 403"),
        ("alb", "/api/*=!deny a.test/*=app", "403 403 403"),
        ("alb", "a.test/*/v1=admin a.test/*=app", "403 403 403"),
        ("alb", "a.test/.*=admin a.test/=app", "403 403 403"),
    ],
)
def test_a_path_keeps_its_requests_or_its_object_is_closed(
    class_name: str, rules: str, expected: str
) -> None:
    found = converted(ingress(class_name, rules), *SERVICES, ingress_class=class_name)
    assert answers(found, "/", "/api", "/api/v1") == expected.split()


@pytest.mark.parametrize(
    ("name", "value", "is_public"),
    [
        ("azure-load-balancer-internal", "true", False),
        ("aws-load-balancer-scheme", "internal", False),
        ("aws-load-balancer-internal", "0.0.0.0/0", False),
        ("aws-load-balancer-type", "external", False),
        ("aws-load-balancer-security-groups", "sg-1", False),
        ("load-balancer-source-ranges", "10.0.0.0/8", False),
        ("aws-load-balancer-type", "nlb", True),
        ("aws-load-balancer-manage-backend-security-group-rules", "true", True),
    ],
)
def test_an_annotation_that_restricts_the_old_controllers_service_closes_the_listeners(
    name: str, value: str, *, is_public: bool
) -> None:
    old = service("ingress-nginx", {f"service.beta.kubernetes.io/{name}": value})
    found = converted(ingress("nginx", "a.test/=app"), old)
    assert answers(found, "/") == ["app" if is_public else "403"]


@pytest.mark.parametrize(
    ("spec", "answer"),
    [
        ({"loadBalancerClass": "service.k8s.aws/nlb"}, "403"),
        ({"loadBalancerSourceRanges": ["10.0.0.0/8"]}, "403"),
        ({"loadBalancerSourceRanges": ["0.0.0.0/0"]}, "app"),
    ],
)
def test_a_restricted_service_of_the_old_controller_closes_the_listeners(
    spec: Manifest, answer: str
) -> None:
    found = converted(ingress("nginx", "a.test/=app"), service("ingress-nginx", **spec))
    assert answers(found, "/") == [answer]


@pytest.mark.parametrize(
    ("class_name", "value", "drops"),
    [("nginx", "", True), ("nginx", "false", True), ("nginx", "true", False), ("gce", "", False)],
)
def test_headers_with_underscores_are_dropped_as_by_the_old_controller(
    class_name: str, value: str, *, drops: bool
) -> None:
    data = {"enable-underscores-in-headers": value} if value else {}
    config_map = {"kind": "ConfigMap", "metadata": {"name": "ingress-nginx"}, "data": data}
    found = converted(ingress(class_name, "a.test/=app:Prefix"), config_map, *SERVICES)
    assert not found.notes
    assert listener_of(found).get("drop_underscore_headers", False) == drops


def test_the_items_of_an_ingress_list_need_no_kind() -> None:
    shop = ingress("nginx", "a.test/=app")
    del shop["kind"]
    found = imported(json.dumps({"kind": "IngressList", "items": [shop]}))
    assert answers(found, "/") == ["app"]
