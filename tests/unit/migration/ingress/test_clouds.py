"""What the load balancers of clouds make of an Ingress: their paths, and AWS' actions."""

import json
from typing import Any

import pytest

from meshlb.foreign_config.source import UnreadableError
from tests.unit.foreign_config.samples import INGRESS, PUBLIC_ALB, annotated
from tests.unit.migration.importing import http_answer, imported, listener_of, served


@pytest.mark.parametrize(
    ("action", "options"),
    [
        (
            '{"type":"fixed-response","fixedResponseConfig":{"statusCode":"503"}}',
            {"refuse": 503},
        ),
        (
            '{"Type":"redirect","RedirectConfig":{"Host":"new.example","StatusCode":"HTTP_301"}}',
            {"redirect": "https://new.example", "redirect_status": 301},
        ),
        (
            '{"type":"redirect","redirectConfig":{"path":"/eks/","protocol":"HTTPS"}}',
            {"redirect": "https://{host}/eks/{query}", "redirect_status": 302},
        ),
    ],
)
def test_an_action_of_a_load_balancer_is_no_service(action: str, options: dict[str, Any]) -> None:
    found = annotated("alb.ingress.kubernetes.io/actions.a", action, "a", "name: use-annotation")
    assert not found.notes
    assert listener_of(found)["routes"] == [{"host": "shop.example", **options}]


def test_a_redirection_to_https_takes_no_requests_away() -> None:
    action = '{"Type":"redirect","RedirectConfig":{"Protocol":"HTTPS","StatusCode":"HTTP_301"}}'
    text = INGRESS % ("alb.ingress.kubernetes.io/actions.a", action, "a", "name: use-annotation")
    text += "      - {path: /*, backend: {service: {name: shop, port: {number: 80}}}}\n"
    found = imported(text.replace("annotations:", f"annotations:\n    {PUBLIC_ALB}"))
    assert listener_of(found)["routes"] == [{"host": "shop.example", "pool": "shop"}]
    (note,) = found.notes.lines()
    assert "actions.a: cannot be converted" in note


TYPED = """
kind: Ingress
metadata: {name: shop, annotations: {%s}}
spec:
  rules:
  - http:
      paths:
      - {path: "%s", pathType: %s, backend: {service: {name: shop, port: {number: 80}}}}
"""
ALB = f"kubernetes.io/ingress.class: alb, {PUBLIC_ALB}"
GOOGLE = "networking.gke.io/managed-certificates: shop"
AZURE = "kubernetes.io/ingress.class: azure/application-gateway"


@pytest.mark.parametrize(
    ("annotation", "path", "kind", "place"),
    [
        (ALB, "/api", "ImplementationSpecific", {"path": "/api", "exact": True}),
        (GOOGLE, "/api", "ImplementationSpecific", {"path": "/api", "exact": True}),
        (ALB, "/", "ImplementationSpecific", {"path": "/", "exact": True}),
        (AZURE, "/", "ImplementationSpecific", {}),
        (ALB, "/*/admin", "ImplementationSpecific", {"path": "/*/admin"}),
        (AZURE, "/api/*", "ImplementationSpecific", {"path": "/api/*"}),
        (ALB, "/api", "Prefix", {"path": "/api"}),
        ("kubernetes.io/ingress.class: nginx", "/api", "ImplementationSpecific", {"path": "/api"}),
    ],
)
def test_clouds_take_a_path_without_a_type_for_that_very_path(annotation, path, kind, place):
    text = TYPED % (annotation, path, kind)
    (route,) = listener_of(imported(text)).get("routes", [{}])
    assert {name: route[name] for name in route if name in ("path", "exact")} == place


@pytest.mark.parametrize(
    ("redirect", "location", "has_note"),
    [
        ({"port": "8443", "path": "/v2/#{path}"}, "https://new.example:8443/v2/a/b?c=d", True),
        (
            {"port": "443", "path": "/#{path}", "query": "#{query}"},
            "https://new.example/a/b?c=d",
            False,
        ),
        ({"port": "#{port}", "query": ""}, "https://new.example/a/b", False),
        ({"path": "/eks/", "query": "k=v"}, "https://new.example/eks/?k=v", False),
        ({"query": "k=v&#{query}"}, "https://new.example/a/b?k=v&c=d", False),
        ({"query": "old=#{query}"}, "https://new.example/a/b?c=d", True),
    ],
)
def test_a_redirect_keeps_its_port_path_and_query(
    redirect: dict[str, str], location: str, has_note: bool
) -> None:
    action = json.dumps({"type": "redirect", "redirectConfig": {"host": "new.example", **redirect}})
    found = annotated("alb.ingress.kubernetes.io/actions.a", action, "a", "name: use-annotation")
    assert http_answer(served(found), "shop.example", "/a/b?c=d") == location
    assert bool(found.notes) == has_note


@pytest.mark.parametrize(
    ("redirect", "origin", "has_note"),
    [
        ({"port": "80"}, "http://b", False),
        ({"port": "80", "protocol": "#{protocol}"}, "http://b", False),
        ({"port": "443"}, "https://b", False),
        ({"port": "8080"}, "https://b:8080", True),
        ({"port": "8080", "protocol": "#{protocol}"}, "https://b:8080", True),
        ({"port": "8080", "protocol": "HTTP"}, "http://b:8080", False),
        ({"port": "80", "protocol": "HTTPS"}, "https://b:80", False),
    ],
)
def test_the_port_of_a_redirect_decides_an_inherited_protocol(
    redirect: dict[str, str], origin: str, has_note: bool
) -> None:
    action = json.dumps({"type": "redirect", "redirectConfig": {"host": "b", **redirect}})
    found = annotated("alb.ingress.kubernetes.io/actions.a", action, "a", "name: use-annotation")
    assert http_answer(served(found), "shop.example", "/a") == f"{origin}/a"
    assert bool(found.notes) == has_note


def test_a_redirect_that_only_names_port_80_does_not_become_a_loop() -> None:
    action = json.dumps({"type": "redirect", "redirectConfig": {"port": "80"}})
    with pytest.raises(UnreadableError, match=r"actions\.a: cannot be converted"):
        annotated("alb.ingress.kubernetes.io/actions.a", action, "a", "name: use-annotation")


def test_a_pattern_that_is_listed_first_wins_over_a_longer_one() -> None:
    text = TYPED % (ALB, "/*/admin/*", "ImplementationSpecific")
    text += "      - {path: /customers/*, backend: {service: {name: web, port: {number: 80}}}}\n"
    listener = served(imported(text))
    answers = [http_answer(listener, "x", path) for path in ("/customers/admin/a", "/customers/a")]
    assert answers == ["shop", "web"]


def test_a_default_action_that_cannot_be_converted_gets_a_note() -> None:
    default = "  defaultBackend: {service: {name: blue, port: {name: use-annotation}}}\n"
    (note,) = imported(TYPED % (ALB, "/api", "Prefix") + default).notes.lines()
    assert "actions.blue: cannot be converted" in note


def alb_ingress(title: str, rules: str, **annotations: str) -> dict[str, Any]:
    """An Ingress with a rule for each word such as `a.test/admin=deny`; `deny` answers 403."""
    annotations = {f"group.{key}": value for key, value in annotations.items()}
    annotations["scheme"] = "internet-facing"
    annotations["actions.deny"] = (
        '{"type":"fixed-response","fixedResponseConfig":{"statusCode":"403"}}'
    )
    listed = []
    for word in rules.split():
        host, _, rest = word.partition("/")
        path, _, service = rest.partition("=")
        port = {"name": "use-annotation"} if service == "deny" else {"number": 80}
        backend = {"service": {"name": service, "port": port}}
        paths = [{"path": f"/{path}", "pathType": "Prefix", "backend": backend}]
        listed.append({"host": host, "http": {"paths": paths}})
    prefixed = {f"alb.ingress.kubernetes.io/{key}": value for key, value in annotations.items()}
    metadata = {"name": title, "annotations": prefixed}
    return {"kind": "Ingress", "metadata": metadata, "spec": {"rules": listed}}


def admin_answers(*objects: dict[str, Any]) -> tuple[list[str], bool]:
    """The answers for two paths of a.test, and whether the import has closed anything."""
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}, indent=1)
    found = imported(text)
    answers = [http_answer(served(found), "a.test", path) for path in ("/admin/x", "/")]
    return answers, "CLOSED NOW" in " ".join(found.notes.lines())


@pytest.mark.parametrize(
    ("rules", "answer", "is_closed"),
    [
        ("/admin=deny a.test/=app", "403", True),
        ("*.test/admin=deny a.test/=app", "403", True),
        ("a.test/admin=deny a.test/admin/x=app a.test/=app", "403", True),
        ("a.test/admin=deny a.test/=app", "403", False),
        ("a.test/admin/x=app a.test/admin=deny a.test/=app", "app", False),
        ("b.test/admin=deny a.test/=app", "app", False),
        ("a.test/=app /=deny", "app", False),
    ],
)
def test_a_fixed_response_keeps_its_precedence_over_later_rules(
    rules: str, answer: str, is_closed: bool
) -> None:
    assert admin_answers(alb_ingress("shop", rules)) == ([answer, "app"], is_closed)


@pytest.mark.parametrize(
    ("group", "order", "answer"), [("all", "-1", "403"), ("all", "1", "app"), ("own", "-1", "app")]
)
def test_a_fixed_response_keeps_its_precedence_within_its_group(
    group: str, order: str, answer: str
) -> None:
    shop = alb_ingress("shop", "a.test/=app", name="all")
    guard = alb_ingress("guard", "/admin=deny", name=group, order=order)
    assert admin_answers(shop, guard)[0] == [answer, "app"]


def with_annotation(ingress: dict[str, Any], name: str, value: str) -> dict[str, Any]:
    ingress["metadata"]["annotations"][f"alb.ingress.kubernetes.io/{name}"] = value
    return ingress


@pytest.mark.parametrize(("order", "answer"), [("-1", "403"), ("1", "app")])
def test_a_login_keeps_its_precedence_over_later_rules(order: str, answer: str) -> None:
    guard = alb_ingress("guard", "/admin=app", name="all", order=order)
    shop = alb_ingress("shop", "a.test/=app", name="all")
    assert admin_answers(shop, with_annotation(guard, "auth-type", "oidc"))[0] == [answer, "app"]


@pytest.mark.parametrize(
    ("action", "login", "answer"),
    [
        ({"type": "forward", "targetGroupARN": "arn"}, "oidc", "403"),
        ({"type": "forward", "targetGroupARN": "arn"}, "none", "app"),
        ({"type": "redirect", "redirectConfig": {"protocol": "HTTPS"}}, "oidc", "app"),
        ({"type": "redirect", "redirectConfig": {"path": "/#{port}/login"}}, "none", "403"),
    ],
)
def test_an_action_that_is_left_out_is_not_bypassed(action, login: str, answer: str) -> None:
    guard = with_annotation(
        alb_ingress("guard", "a.test/admin=deny", name="all"), "auth-type", login
    )
    with_annotation(guard, "actions.deny", json.dumps(action))
    shop = alb_ingress("shop", "a.test/=app", name="all")
    assert admin_answers(shop, guard) == ([answer, "app"], answer == "403")


@pytest.mark.parametrize(
    ("rule", "condition", "answers"),
    [
        ("a.test/old", {"pathPatternConfig": {"values": ["/adm?n/*"]}}, ["403", "app"]),
        ("a.test/old", {"PathPatternConfig": {"Values": ["*x"]}}, ["403", "app"]),
        ("a.test/old", {"pathPatternConfig": {"regexValues": ["^/a"]}}, ["403", "403"]),
        ("b.test/admin", {"hostHeaderConfig": {"values": ["A.test"]}}, ["403", "app"]),
        ("b.test/admin", {"hostHeaderConfig": {"values": ["a.*"]}}, ["403", "app"]),
        ("b.test/admin", {"hostHeaderConfig": {"values": ["*.b.test"]}}, ["app", "app"]),
        ("b.test/admin", {"sourceIpConfig": {"values": ["10.0.0.0/8"]}}, ["app", "app"]),
    ],
)
def test_a_fixed_response_covers_what_its_conditions_add(rule: str, condition, answers) -> None:
    guard = alb_ingress("guard", f"{rule}=deny", name="all")
    with_annotation(guard, "conditions.deny", json.dumps([condition]))
    shop = alb_ingress("shop", "a.test/=app", name="all")
    assert admin_answers(shop, guard) == (answers, "403" in answers)


@pytest.mark.parametrize(("host", "answer"), [("b.test", "403"), ("a.test", "app")])
def test_a_redirect_keeps_its_precedence_unless_it_only_leads_to_https(host, answer) -> None:
    action = json.dumps({"type": "redirect", "redirectConfig": {"host": host, "port": "443"}})
    shop = with_annotation(alb_ingress("shop", "/admin=deny a.test/=app"), "actions.deny", action)
    assert admin_answers(shop)[0] == [answer, "app"]


@pytest.mark.parametrize(
    ("rules", "answer"), [("/admin=deny a.test/api=api", "403"), ("a.test/=app /admin=deny", "app")]
)
def test_a_fixed_response_keeps_its_precedence_over_the_default_backend(rules, answer) -> None:
    shop = alb_ingress("shop", rules)
    shop["spec"]["defaultBackend"] = {"service": {"name": "app", "port": {"number": 80}}}
    assert admin_answers(shop)[0] == [answer, "app"]


@pytest.mark.parametrize(("service", "is_noted"), [("deny", True), ("app", False)])
def test_the_order_of_an_internal_alb_is_noted_too(service: str, is_noted: bool) -> None:
    shop = alb_ingress("shop", f"/admin={service} a.test/=app")
    found = imported(json.dumps(with_annotation(shop, "scheme", "internal"), indent=1))
    assert ("the ALB tried" in " ".join(found.notes.lines())) == is_noted


@pytest.mark.parametrize(
    ("name", "value"),
    [("use-regex", "true"), ("rewrite-target", "/x"), ("ssl-passthrough", "true")],
)
def test_annotations_that_ingress_nginx_left_on_an_alb_do_not_apply(name: str, value: str) -> None:
    shop = alb_ingress("shop", "/admin/x=deny a.test/admin=app a.test/=app")
    shop["spec"]["ingressClassName"] = "alb"
    shop["metadata"]["annotations"][f"nginx.ingress.kubernetes.io/{name}"] = value
    assert admin_answers(shop)[0] == ["403", "app"]
    assert f"{name}: the load balancer of AWS" in " ".join(imported(json.dumps(shop)).notes.lines())


@pytest.mark.parametrize("service", ["app", "cors-proxy", "auth-session"])
def test_conditions_close_a_service_whatever_its_name(service: str) -> None:
    condition = '[{"field":"source-ip","sourceIpConfig":{"values":["10.0.0.0/8"]}}]'
    shop = alb_ingress("shop", f"a.test/={service}")
    with_annotation(shop, f"conditions.{service}", condition)
    assert admin_answers(shop) == (["403", "403"], True)


def test_a_fixed_response_for_a_wildcard_covers_several_labels() -> None:
    listener = served(imported(json.dumps(alb_ingress("shop", "*.test/admin=deny /=app"))))
    hosts = "a.b.test", "a.example"
    assert [http_answer(listener, host, "/admin") for host in hosts] == ["403", "app"]


@pytest.mark.parametrize(
    ("rules", "note"),
    [
        ("/admin=gate a.test/=app", "path /admin: the ALB tried this rule before"),
        ("a.test/api=api /=app", "path /: the ALB also applied it to a.test"),
        ("a.test/=app a.test/admin=deny", "path /: the ALB tried this rule before"),
        ("/admin=app a.test/=app", ""),
        ("a.test/api=api a.test/=app /=other", ""),
        ("a.test/api=api /=deny", ""),
    ],
)
def test_a_rule_that_loses_requests_of_another_host_gets_a_note(rules: str, note: str) -> None:
    notes = " ".join(imported(json.dumps(alb_ingress("shop", rules), indent=1)).notes.lines())
    assert f"ROUTE LOST: {note}" in notes if note else not notes


@pytest.mark.parametrize("host", ["a.test", "*.test", ""])
@pytest.mark.parametrize(("service", "answer"), [("deny", "403"), ("old", "app")])
def test_a_question_mark_in_a_path_is_not_silently_literal(
    host: str, service: str, answer: str
) -> None:
    shop = alb_ingress("shop", f"{host}/v?/admin={service} a.test/=app")
    del shop["spec"]["rules"][0]["http"]["paths"][0]["pathType"]
    found = imported(json.dumps(shop, indent=1))
    answers = [http_answer(served(found), "a.test", path) for path in ("/v1/admin", "/v1")]
    assert answers == [answer, "app"]
    assert "ROUTE LOST: path /v?/admin: is a pattern" in " ".join(found.notes.lines())


@pytest.mark.parametrize("wider_host", ["", "*.test"])
@pytest.mark.parametrize(
    ("rule", "name", "value"),
    [
        ("a.test/admin=deny", "actions.deny", {"type": "redirect"}),
        ("b.example/admin=deny", "conditions.deny", [{"hostHeaderConfig": {"values": ["a.test"]}}]),
    ],
)
def test_a_host_without_routes_does_not_bypass_its_rule(wider_host, rule, name, value) -> None:
    guard = with_annotation(alb_ingress("guard", rule, name="all"), name, json.dumps(value))
    shop = alb_ingress("shop", f"{wider_host}/=app", name="all")
    assert admin_answers(shop, guard) == (["403", "app"], True)
    listener = served(imported(json.dumps({"kind": "List", "items": [shop, guard]})))
    assert http_answer(listener, "c.test", "/admin") == "app"


def test_a_host_with_routes_is_not_closed_for_a_wider_host() -> None:
    shop = alb_ingress("shop", "a.test/admin=deny a.test/=app /=other")
    assert admin_answers(shop) == (["403", "app"], False)


@pytest.mark.parametrize(("login", "answer"), [("oidc", "403"), ("none", "app")])
@pytest.mark.parametrize("rule", ["a.test/admin/x=deny", "a.test/adm?n/x=admin"])
def test_the_login_of_a_service_is_not_bypassed_by_a_path_without_a_route(rule, login, answer):
    action = {"type": "forward", "forwardConfig": {"targetGroups": [{"serviceName": "admin"}]}}
    guard = alb_ingress("guard", rule, name="all")
    with_annotation(guard, "actions.deny", json.dumps(action))
    del guard["spec"]["rules"][0]["http"]["paths"][0]["pathType"]
    service = {"kind": "Service", "metadata": {"name": "admin", "annotations": {}}}
    with_annotation(service, "auth-type", login)
    shop = alb_ingress("shop", "a.test/=app", name="all")
    assert admin_answers(shop, guard, service)[0] == [answer, "app"]


def test_a_pattern_does_not_close_the_requests_of_an_earlier_rule() -> None:
    shop = alb_ingress("shop", "a.test/admin=app a.test/?*=deny")
    del shop["spec"]["rules"][1]["http"]["paths"][0]["pathType"]
    assert admin_answers(shop) == (["app", "404"], False)


ALB_PREFIX = "alb.ingress.kubernetes.io/"
GROUP = f"{ALB_PREFIX}group.name: all"
OWN_CLASS = """---
kind: IngressClass
metadata: {name: own}
spec: {controller: ingress.k8s.aws/alb, parameters: {name: own}}
---
{kind: IngressClassParams, metadata: {name: own}, spec: {%s}}
"""
GROUP_MEMBER = "---\n{kind: Ingress, metadata: {name: other, annotations: {%s}}}"


@pytest.mark.parametrize(
    ("annotations", "others", "answer"),
    [
        ("kubernetes.io/ingress.class: alb", "", "403"),
        ("kubernetes.io/ingress.class: alb, nginx.org/mergeable-ingress-type: a", "", "403"),
        (ALB, "", "shop"),
        (f"kubernetes.io/ingress.class: nginx, {GROUP}", "", "shop"),
        (GROUP, GROUP_MEMBER % f"{GROUP}, {PUBLIC_ALB}", "shop"),
        (GROUP, GROUP_MEMBER % f"{GROUP}, alb.ingress.kubernetes.io/scheme: internal", "403"),
        (f"kubernetes.io/ingress.class: traefik, {GROUP}", "", "shop"),
        (GROUP, GROUP_MEMBER % PUBLIC_ALB, "403"),
        ("kubernetes.io/ingress.class: own", OWN_CLASS % "", "403"),
        ("kubernetes.io/ingress.class: own", OWN_CLASS % "scheme: internet-facing", "shop"),
        (f"kubernetes.io/ingress.class: own, {PUBLIC_ALB}", OWN_CLASS % "scheme: internal", "403"),
        (
            f"kubernetes.io/ingress.class: own, {PUBLIC_ALB}",
            OWN_CLASS % "inboundCIDRs: [10.0.0.0/8]",
            "403",
        ),
        *(
            (f"{GROUP}, {PUBLIC_ALB}", GROUP_MEMBER % f"{group}, {ALB_PREFIX}{setting}", answer)
            for group, setting, answer in (
                (GROUP, "inbound-cidrs: 10.0.0.0/8", "403"),
                (GROUP, "security-groups: sg-1", "403"),
                (GROUP, "wafv2-acl-arn: arn", "403"),
                (GROUP, "inbound-cidrs: 0.0.0.0/0", "shop"),
                (GROUP, "auth-type: oidc", "shop"),
                (f"{GROUP}2", "inbound-cidrs: 10.0.0.0/8", "shop"),
            )
        ),
        *(
            (f"kubernetes.io/ingress.class: own, {PUBLIC_ALB}", OWN_CLASS % parameters, answer)
            for parameters, answer in (
                ("wafv2AclArn: arn", "403"),
                ("prefixListsIDs: [pl-1]", "403"),
                ("wafv2AclArn: '', sslPolicy: strict", "shop"),
            )
        ),
        (
            "kubernetes.io/ingress.class: own",
            OWN_CLASS % "scheme: internet-facing, group: {name: all}"
            + GROUP_MEMBER % f"{GROUP}, {ALB_PREFIX}security-groups: sg-1",
            "403",
        ),
        ("kubernetes.io/ingress.class: openstack", "", "403"),
        (f"{PUBLIC_ALB}, alb.ingress.kubernetes.io/address-type: intranet", "", "403"),
        ("kubernetes.io/ingress.subnetId: subnet-1", "", "403"),
        ("""kubernetes.io/elb.autocreate: '{"type": "inner"}'""", "", "403"),
        ("""kubernetes.io/elb.autocreate: '{"type": "public"}'""", "", "shop"),
        ("ingress.bluemix.net/ALB-ID: private-cr1-alb1", "", "403"),
        ("networking.gke.io/load-balancer-type: Internal", "", "403"),
    ],
)
def test_an_internal_load_balancer_is_closed(annotations: str, others: str, answer: str) -> None:
    found = imported(TYPED % (annotations, "/api", "Prefix") + others)
    assert http_answer(served(found), "x", "/api") == answer


@pytest.mark.parametrize(
    "key", ["kubernetes.io/elb.id", "appgw.ingress.kubernetes.io/new", "alb.networking.azure.io/a"]
)
def test_an_unknown_annotation_of_a_cloud_gets_a_note_whatever_its_value(key: str) -> None:
    (note,) = annotated(key, "0").notes.lines()
    assert key in note


@pytest.mark.parametrize(
    ("annotation", "spec"),
    [
        ("service.beta.kubernetes.io/azure-load-balancer-internal: 'true'", ""),
        ("service.beta.kubernetes.io/aws-load-balancer-scheme: internal", ""),
        ("service.beta.kubernetes.io/aws-load-balancer-internal: 0.0.0.0/0", ""),
        ("service.beta.kubernetes.io/aws-load-balancer-type: external", ""),
        ("service.beta.kubernetes.io/aws-load-balancer-type: nlb-ip", ""),
        ("service.beta.kubernetes.io/aws-load-balancer-security-groups: sg-1", ""),
        ("service.beta.kubernetes.io/aws-load-balancer-security-group-prefix-lists: pl-1", ""),
        ("service.beta.kubernetes.io/load-balancer-source-ranges: 10.0.0.0/8", ""),
        ("", "loadBalancerClass: service.k8s.aws/nlb"),
        ("", "loadBalancerSourceRanges: [10.0.0.0/8]"),
    ],
)
def test_a_restricted_service_of_the_old_controller_gets_a_note(annotation: str, spec: str) -> None:
    service = "---\n{kind: Service, metadata: {name: ingress-nginx, annotations: {%s}}, spec: {%s}}"
    (note,) = imported(TYPED % ("", "/", "Prefix") + service % (annotation, spec)).notes.lines()
    assert "OPEN NOW" in note


@pytest.mark.parametrize(
    "settings",
    [
        {"type": "nlb"},
        {"type": "external", "scheme": "internet-facing"},
        {"type": "external", "internal": "false"},
        {"manage-backend-security-group-rules": "true"},
    ],
)
def test_a_public_service_of_the_old_controller_gets_no_note(settings: dict[str, str]) -> None:
    prefix = "service.beta.kubernetes.io/aws-load-balancer-"
    annotations = {prefix + name: value for name, value in settings.items()}
    service = {"kind": "Service", "metadata": {"name": "ingress-nginx", "annotations": annotations}}
    assert not imported(TYPED % ("", "/", "Prefix") + f"---\n{json.dumps(service)}").notes


DEFAULT_CLASS = """---
kind: IngressClass
metadata: {name: %s, annotations: {ingressclass.kubernetes.io/is-default-class: "true"}}
spec: {controller: %s, parameters: {name: own}}
---
{kind: IngressClassParams, metadata: {name: own}, spec: {scheme: %s}}
"""
DEFAULT_ALB = DEFAULT_CLASS % ("own", "eks.amazonaws.com/alb", "%s")


@pytest.mark.parametrize(
    ("annotations", "default_class", "answer"),
    [
        ("", DEFAULT_ALB % "internal", "403"),
        (PUBLIC_ALB, DEFAULT_ALB % "internal", "403"),
        ("", DEFAULT_ALB % "internet-facing", "shop"),
        ("kubernetes.io/ingress.class: nginx", DEFAULT_ALB % "internal", "shop"),
        (
            "nginx.ingress.kubernetes.io/whitelist-source-range: 10.0.0.0/8",
            DEFAULT_ALB % "internet-facing",
            "403",
        ),
        ("", DEFAULT_CLASS % ("nginx-internal", "k8s.io/ingress-nginx", ""), "403"),
        ("", DEFAULT_CLASS % ("nginx", "k8s.io/ingress-nginx", ""), "shop"),
    ],
)
def test_an_ingress_without_a_class_has_the_default_class(annotations, default_class, answer):
    found = imported(TYPED % (annotations, "/api", "Prefix") + default_class)
    assert http_answer(served(found), "x", "/api") == answer


@pytest.mark.parametrize("login", ["oidc", "none"])
def test_an_alb_with_a_lost_login_asks_for_a_review_of_its_open_routes(login: str) -> None:
    guard = with_annotation(alb_ingress("guard", "b.test/=app", name="all"), "auth-type", login)
    objects = [guard, alb_ingress("shop", "a.test/=app", name="all")]
    found = imported(json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}, indent=1))
    assert ("check that no other route" in " ".join(found.notes.lines())) == (login == "oidc")


@pytest.mark.parametrize("service", ["deny", "other"])
def test_an_alb_prefers_a_prefix_to_the_same_pattern_listed_before_it(service: str) -> None:
    shop = alb_ingress("shop", f"a.test/*=app a.test/={service}")
    rules = shop["spec"]["rules"]
    del rules[0]["http"]["paths"][0]["pathType"]
    rules[0]["http"]["paths"] += rules.pop()["http"]["paths"]
    assert admin_answers(shop)[0] == ["403" if service == "deny" else service] * 2


@pytest.mark.parametrize(
    ("rules", "note"),
    [
        ("a.test/admin=deny a.test/=app", ""),
        ("a.test/=app a.test/admin=deny", "ROUTE LOST: path /: the ALB tried this rule before"),
    ],
)
def test_a_redirect_that_captures_the_path_is_ordered_like_others(rules: str, note: str) -> None:
    redirect = {"type": "redirect", "redirectConfig": {"host": "b.test", "path": "/v2/#{path}"}}
    shop = with_annotation(alb_ingress("shop", rules), "actions.deny", json.dumps(redirect))
    notes = " ".join(imported(json.dumps(shop, indent=1)).notes.lines())
    assert note in notes if note else not notes


@pytest.mark.parametrize(
    ("service", "is_regex", "answers"),
    [
        ("deny", "false", ["403", "app"]),
        ("dots", "false", ["dots", "app"]),
        ("dots", "true", ["dots", "dots"]),
    ],
)
def test_a_pattern_for_dot_files_does_not_take_all_paths(service, is_regex, answers) -> None:
    shop = alb_ingress("shop", f"a.test/.*={service} a.test/=app")
    del shop["spec"]["rules"][0]["http"]["paths"][0]["pathType"]
    with_annotation(shop, "use-regex-path-match", is_regex)
    listener = served(imported(json.dumps(shop, indent=1)))
    assert [http_answer(listener, "a.test", path) for path in ("/.env", "/cart")] == answers


def notes_of(*objects: dict[str, Any]) -> str:
    text = json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}, indent=1)
    return "\n".join(imported(text).notes.lines())


def test_a_pattern_of_an_alb_respects_letter_case() -> None:
    shop = alb_ingress("shop", "a.test/*.js=app a.test/=deny")
    del shop["spec"]["rules"][0]["http"]["paths"][0]["pathType"]
    listener = served(imported(json.dumps(shop, indent=1)))
    assert [http_answer(listener, "a.test", path) for path in ("/A.js", "/a.JS")] == ["app", "403"]


@pytest.mark.parametrize(
    ("name", "value", "tls", "is_noted"),
    [
        ("listen-ports", '[{"HTTPS": 443}]', [], True),
        ("listen-ports", '[{"HTTPS": 443}]', [{"secretName": "shop"}], False),
        ("listen-ports", '[{"HTTP": 80}, {"HTTPS": 443}]', [], False),
        ("listen-ports", "[443]", [], False),
        ("certificate-arn", "arn", [], True),
        ("ssl-redirect", "443", [], True),
    ],
)
def test_plain_http_for_a_site_that_had_only_https_gets_a_note(name, value, tls, is_noted) -> None:
    shop = with_annotation(alb_ingress("shop", "a.test/=app"), name, value)
    shop["spec"]["tls"] = tls
    assert ("OPEN NOW: plain HTTP" in notes_of(shop)) == is_noted
    assert admin_answers(shop)[0][1] == ("https://a.test/" if tls else "app")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("conditions", {"field": "host-header", "hostHeaderConfig": {"values": ["www.a.test"]}}),
        ("transforms", {"type": "url-rewrite"}),
    ],
)
def test_a_further_host_or_a_transform_closes_nothing(name: str, value: object) -> None:
    shop = alb_ingress("shop", "a.test/=auth")
    with_annotation(shop, f"{name}.auth", json.dumps([value]))
    assert admin_answers(shop) == (["auth", "auth"], False)
    assert f"ROUTE LOST: {ALB_PREFIX}{name}.auth" in notes_of(shop)


def test_a_redirect_to_https_at_the_host_of_its_rule_does_not_loop() -> None:
    action = {"type": "redirect", "redirectConfig": {"host": "a.test", "protocol": "HTTPS"}}
    shop = alb_ingress("shop", "a.test/=deny a.test/=app")
    with_annotation(shop, "actions.deny", json.dumps(action))
    assert admin_answers(shop) == (["app", "app"], False)


def test_a_default_backend_that_an_older_ingress_hides_gets_a_note() -> None:
    shop = alb_ingress("shop", "a.test/shop=shop", name="all")
    shop["spec"]["defaultBackend"] = {"service": {"name": "app", "port": {"number": 80}}}
    older = alb_ingress("older", "a.test/api=api", name="all")
    assert "ROUTE LOST: defaultBackend: the ALB also applied it to a.test" in notes_of(older, shop)


def test_the_class_annotation_of_an_alb_brings_no_parameters() -> None:
    public_class = (OWN_CLASS % "scheme: internet-facing").replace("own", "alb")
    found = imported(TYPED % ("kubernetes.io/ingress.class: alb", "/", "Prefix") + public_class)
    assert http_answer(served(found), "x", "/") == "403"


def test_the_alb_of_alibaba_is_closed_whatever_the_scheme() -> None:
    own_class = (OWN_CLASS % "").replace("own", "alb").replace("k8s.aws", "k8s.alibabacloud")
    found = imported(TYPED % (ALB, "/", "Prefix") + own_class)
    assert http_answer(served(found), "x", "/") == "403"
    assert "AlbConfig" in " ".join(found.notes.lines())


def test_the_items_of_an_ingress_list_need_no_kind() -> None:
    shop = alb_ingress("shop", "a.test/=app")
    del shop["kind"]
    found = imported(json.dumps({"kind": "IngressList", "items": [shop]}))
    assert http_answer(served(found), "a.test", "/") == "app"


def test_a_host_with_a_login_and_no_paths_does_not_silently_hide_a_wider_rule() -> None:
    guard = with_annotation(alb_ingress("guard", "", name="all"), "auth-type", "oidc")
    guard["spec"]["rules"] = [{"host": "a.test"}]
    shop = alb_ingress("shop", "/=app", name="all")
    assert "ROUTE LOST: path /: the ALB also applied it to a.test" in notes_of(guard, shop)


def test_a_default_backend_keeps_its_note_next_to_that_of_another_alb() -> None:
    older = alb_ingress("older", "")
    shop = alb_ingress("shop", "", name="all")
    for ingress in (older, shop):
        ingress["spec"]["defaultBackend"] = {"service": {"name": "app", "port": {"number": 80}}}
    api = alb_ingress("api", "a.test/api=api", name="all")
    assert "the ALB also applied it to a.test" in notes_of(older, shop, api)


@pytest.mark.parametrize(
    ("class_name", "annotation", "finalizer", "answer"),
    [
        ("eks-alb", "a/b", "", "403"),
        ("apps", "a/b", "ingress.k8s.aws/resources", "403"),
        ("apps", "nginx.ingress.kubernetes.io/satisfy", "group.ingress.k8s.aws/all", "403"),
        ("apps", f"{ALB_PREFIX}actions.nginx-deny", "", "403"),
        ("eks-alb", f"{ALB_PREFIX}scheme", "ingress.k8s.aws/resources", "shop"),
        ("albums", "a/b", "", "shop"),
        ("behind-alb", "nginx.ingress.kubernetes.io/satisfy", "", "shop"),
        ("traefik-alb", "a/b", "", "shop"),
        ("nginx", "a/b", "ingress.k8s.aws/resources", "shop"),
        ("edge-alb", "a/b", "", "shop"),
    ],
)
def test_an_alb_is_recognised_without_its_class_object(
    class_name: str, annotation: str, finalizer: str, answer: str
) -> None:
    annotations = f"kubernetes.io/ingress.class: {class_name}, {annotation}: internet-facing"
    text = TYPED % (annotations, "/api", "Prefix")
    text = text.replace("annotations:", f"finalizers: [{finalizer}], annotations:")
    text += DEFAULT_CLASS % ("edge-alb", "k8s.io/ingress-nginx", "")
    assert http_answer(served(imported(text)), "x", "/api") == answer


@pytest.mark.parametrize(
    ("annotation", "has_note"),
    [(GOOGLE, True), (AZURE, True), (ALB, True), ("kubernetes.io/ingress.class: nginx", False)],
)
def test_the_redirect_and_hsts_that_a_cloud_lacked_get_a_note(annotation, has_note) -> None:
    text = TYPED % (annotation, "/", "Prefix")
    assert "HSTS" not in " ".join(imported(text).notes.lines())
    assert ("HSTS" in " ".join(imported(text + "  tls: [{}]").notes.lines())) == has_note


@pytest.mark.parametrize(
    ("ports", "redirect", "has_note"),
    [
        ([{"HTTP": 80}], {}, True),
        ([{"HTTP": 80}], {"host": "#{host}", "protocol": "#{protocol}", "port": "#{port}"}, True),
        ([{"HTTP": 80}], {"protocol": "HTTP"}, False),
        ([{"HTTP": 80}, {"HTTPS": 443}], {}, False),
    ],
)
def test_a_redirect_within_a_site_without_https_gets_a_note(ports, redirect, has_note) -> None:
    action = json.dumps({"type": "redirect", "redirectConfig": {"path": "/app", **redirect}})
    text = INGRESS % (f"{ALB_PREFIX}actions.a", action, "a", "name: use-annotation")
    settings = f"{PUBLIC_ALB}\n    {ALB_PREFIX}listen-ports: '{json.dumps(ports)}'"
    found = imported(text.replace("annotations:", f"annotations:\n    {settings}"))
    assert http_answer(served(found), "shop.example", "/").endswith("://shop.example/app")
    assert ("keeps the request's protocol" in " ".join(found.notes.lines())) == has_note


@pytest.mark.parametrize(
    ("class_name", "annotation", "class_spec", "noted"),
    [
        ("tailscale", "team.example/owner", None, ["the class tailscale"]),
        ("", "ingress.example.io/staff_only", None, ["ingress.example.io/staff_only"]),
        ("web", "a/b", {"controller": "example.io/gate"}, ["the class web"]),
        ("web", "a/b", {"controller": "k8s.io/ingress-nginx"}, []),
        ("public", "nginx.ingress.kubernetes.io/ssl-redirect", None, []),
        ("nginx", "team.example/owner", None, []),
        ("", "team.example/owner", None, []),
        (
            "web",
            "a/b",
            {"controller": "k8s.io/ingress-nginx", "parameters": {"name": "staff"}},
            ["the parameters staff"],
        ),
    ],
)
def test_a_controller_whose_settings_are_not_read_gets_a_note(
    class_name: str, annotation: str, class_spec: dict[str, Any] | None, noted: list[str]
) -> None:
    backend = {"service": {"name": "shop", "port": {"number": 80}}}
    spec = {"defaultBackend": backend} | ({"ingressClassName": class_name} if class_name else {})
    metadata = {"name": "shop", "annotations": {annotation: "true"}}
    items = [{"kind": "Ingress", "metadata": metadata, "spec": spec}]
    if class_spec:
        items.append({"kind": "IngressClass", "metadata": {"name": class_name}, "spec": class_spec})
    found = imported(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}, indent=1))
    assert [note.split(": ")[1] for note in found.notes.lines()] == noted
