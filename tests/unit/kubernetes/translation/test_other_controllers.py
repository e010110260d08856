"""What annotations of other controllers than ingress-nginx refused, and what else is lost."""

import pytest

from meshlb.kubernetes.translation.other_controllers import exposure_advice
from tests.unit.migration.importing import imported
from tests.unit.migration.samples import INGRESS, annotated

CLOSED = """
alb.ingress.kubernetes.io/auth-type cognito
alb.ingress.kubernetes.io/conditions.shop [{"field":"source-ip"}]
alb.ingress.kubernetes.io/inbound-cidrs 10.0.0.0/8
alb.ingress.kubernetes.io/mutual-authentication [{"port":443}]
alb.ingress.kubernetes.io/scheme internal
alb.ingress.kubernetes.io/security-groups sg-1
alb.ingress.kubernetes.io/wafv2-acl-arn arn:aws:wafv2
appgw.ingress.kubernetes.io/use-private-ip true
appgw.ingress.kubernetes.io/waf-policy-for-path /subscriptions/1
appprotect.f5.com/app-protect-enable True
haproxy-ingress.github.io/allowlist-source-range 10.0.0.0/8
haproxy-ingress.github.io/auth-secret users
haproxy-ingress.github.io/auth-tls-secret authority
haproxy-ingress.github.io/oauth oauth2_proxy
haproxy-ingress.github.io/waf modsecurity
haproxy.org/allow-list 10.0.0.0/8
haproxy.org/auth-type basic-auth
haproxy.org/backend-config-snippet http-request deny
haproxy.org/client-ca authority
haproxy.org/whitelist 10.0.0.0/8
haproxy.router.openshift.io/ip_whitelist 10.0.0.0/8
ingress.kubernetes.io/oauth oauth2_proxy
ingress.pomerium.io/allow_any_authenticated_user true
ingress.pomerium.io/allowed_domains ["shop.example"]
ingress.pomerium.io/allowed_groups ["staff"]
ingress.pomerium.io/allowed_idp_claims {"groups":["staff"]}
ingress.pomerium.io/allowed_users ["ann"]
k8s.apisix.apache.org/auth-type basicAuth
k8s.apisix.apache.org/plugin-config-name login
konghq.com/plugins key-auth
kubernetes.io/ingress.allow-http false
networking.gke.io/v1beta1.FrontendConfig policy
nginx.com/jwt-key key
nginx.org/basic-auth-secret users
nginx.org/policies inside
nginx.org/server-snippets deny all;
traefik.ingress.kubernetes.io/router.middlewares login@kubernetescrd
traefik.ingress.kubernetes.io/router.tls.options mtls@file
traefik.ingress.kubernetes.io/whitelist-source-range 10.0.0.0/8
zalando.org/skipper-filter oauthTokeninfoAnyScope("uid")
"""

NOTED = """
alb.ingress.kubernetes.io/healthcheck-path /healthz
alb.ingress.kubernetes.io/manage-backend-security-group-rules true
alb.ingress.kubernetes.io/target-group-attributes stickiness.enabled=true
appgw.ingress.kubernetes.io/cookie-based-affinity true
haproxy.org/path-rewrite /
haproxy.org/timeout-server 50s
konghq.com/strip-path true
nginx.org/sticky-cookie-services serviceName=shop srv_id
projectcontour.io/response-timeout 10s
traefik.ingress.kubernetes.io/router.entrypoints web
traefik.ingress.kubernetes.io/service.serversscheme h2c
"""

SILENT = """
alb.ingress.kubernetes.io/auth-type none
alb.ingress.kubernetes.io/inbound-cidrs 0.0.0.0/0
argocd.argoproj.io/sync-wave 1
app.kubernetes.io/author ann
external-dns.alpha.kubernetes.io/hostname shop.example
ingress.pomerium.io/allow_any_authenticated_user false
ingress.pomerium.io/allow_public_unauthenticated_access true
ingress.pomerium.io/allow_websockets true
kubectl.kubernetes.io/last-applied-configuration {"auth":1}
kubernetes.io/ingress.class nginx
meta.helm.sh/release-name auth
nginx.ingress.kubernetes.io/auth-url https://login.example
nginx.ingress.kubernetes.io/whitelist-source-range 0.0.0.0/0
nginx.ingress.kubernetes.io/whitelist-source-range 10.0.0.0/8
ingress.kubernetes.io/whitelist-source-range 10.0.0.0/8
prometheus.io/scheme http
prometheus.io/scheme HTTPS
werf.io/resource-policy keep
"""


NGINX_CLASS = """---
{kind: IngressClass, metadata: {name: nginx}, spec: {controller: k8s.io/ingress-nginx}}
"""


@pytest.mark.parametrize("kind", ["closed", "noted", "silent"])
def test_each_annotation_is_closed_noted_or_silent_as_listed(kind: str) -> None:
    for line in {"closed": CLOSED, "noted": NOTED, "silent": SILENT}[kind].strip().splitlines():
        text = INGRESS % (*line.split(" ", 1), "shop", "number: 80")
        # With this class, only the words in the name of an annotation close an object.
        notes = list(
            imported(
                text.replace("spec:", "spec:\n  ingressClassName: nginx") + NGINX_CLASS
            ).notes.lines()
        )
        found = "silent" if not notes else "closed" if " CLOSED NOW: " in notes[0] else "noted"
        assert (line, found) == (line, kind), notes


def test_load_balancer_annotations_of_a_service_are_noted_too() -> None:
    service = """---
kind: Service
metadata:
  name: shop
  annotations: {alb.ingress.kubernetes.io/auth-type: oidc}
spec: {ports: [{port: 80}]}
"""
    text = INGRESS % ("a/b", "", "shop", "number: 80") + service
    found = imported(text)
    assert any("CLOSED NOW: alb" in line for line in found.notes.lines())


@pytest.mark.parametrize("name", ["nginx-internal", "gce-internal", "private"])
def test_a_class_for_clients_inside_is_named(name: str) -> None:
    note, *_ = annotated("kubernetes.io/ingress.class", name).notes.lines()
    assert f"CLOSED NOW: the class {name}: " in note


def test_a_denylist_of_all_addresses_is_closed_and_such_an_allowlist_is_not() -> None:
    assert exposure_advice("denylist", "0.0.0.0/0")
    assert not exposure_advice("allow-list", "0.0.0.0/0")


def test_an_exemption_from_a_rate_limit_is_not_an_access_rule() -> None:
    assert not exposure_advice("global-rate-limit-ignored-cidrs", "10.0.0.0/8")
