"""Which BackendTLSPolicy applies to a port, and what an invalid one does."""

from pathlib import Path

import pytest

from meshlb.kubernetes.gateway.backend_tls import BackendTls, backend_tls
from meshlb.kubernetes.gateway.objects import Lookup
from meshlb.kubernetes.gateway.policies import target_services
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.secret_files import BACKEND_CA_BYTES_MAX, SecretFiles
from tests.fakes.certificates import Authority
from tests.unit.kubernetes.gateway.cluster import GatewayCluster, ca_refs, policy


def translate(folder: Path, port: int = 443, **policies: dict) -> BackendTls:
    ca = Authority(folder).ca.read_text()
    texts = {"good": ca, "junk": "ü", "empty": "", "large": ca + "\n" * BACKEND_CA_BYTES_MAX}
    objects = {
        ("Service", "shop"): {"app": {"ports": [["web", 443], ["admin", 444]]}},
        ("ConfigMap", "shop"): {name: {"ca.crt": text} for name, text in texts.items()},
        ("BackendTLSPolicy", "shop/app"): policies,
        ("BackendTLSPolicy", "other/app"): {"foreign": policy("0")},
    }
    return backend_tls(Name("shop", "app"), port, Lookup(objects), SecretFiles(folder / "files"))


def refusals(found: BackendTls) -> dict[str, str]:
    return {each.id.name.name: each.refusal.reason for each in found.policies if each.refusal}


def test_a_policy_for_another_port_or_namespace_has_no_effect(tmp_path: Path) -> None:
    assert translate(tmp_path, a=policy("1", "admin")) == BackendTls()


@pytest.mark.parametrize(("port", "name"), [(443, "of-3.test"), (444, "of-1.test")])
def test_the_policy_for_the_port_applies_or_else_the_oldest(tmp_path: Path, port, name) -> None:
    found = translate(
        tmp_path, port, a=policy("2"), b=policy("1"), c=policy("3", "web"), d=policy("0", "typo")
    )
    assert found.options["server_name"] == name
    assert refusals(found) == {"a": "Conflicted", "d": "TargetNotFound"}


@pytest.mark.parametrize(
    ("validation", "unresolved"),
    [
        *(
            (ca_refs(each), "InvalidCACertificateRef")
            for each in ("none", "junk", "empty", "large")
        ),
        (ca_refs("good", kind="Secret"), "InvalidKind"),
        (ca_refs(), None),
        ({**ca_refs(), "wellKnownCACertificates": "Mozilla"}, None),
        ({"wellKnownCACertificates": "System"}, None),
        ({"hostname": ""}, None),
        ({"subjectAltNames": [{"type": "Email"}]}, None),
        ({"pinnedKey": "of a later version"}, None),
    ],
)
def test_an_invalid_policy_closes_the_port(tmp_path: Path, validation, unresolved) -> None:
    found = translate(tmp_path, a=policy("1", "web", **validation), b=policy("2"))
    assert (found.options, "BackendTLSPolicy shop/a is invalid" in found.fault) == (None, True)
    assert refusals(found) == {"a": "NoValidCACertificate" if unresolved else "Invalid"}
    assert getattr(found.policies[0].reference_fault, "reason", None) == unresolved
    assert str(tmp_path) not in found.fault


def test_the_remaining_config_map_is_used_if_one_is_missing(tmp_path: Path) -> None:
    found = translate(tmp_path, a=policy("1", **ca_refs("none", "good")))
    assert "BEGIN CERTIFICATE" in Path(found.options["ca"]).read_text()
    assert "shop/none" in found.policies[0].reference_fault.message


def add_route_with_policy(cluster: GatewayCluster, namespace: str) -> None:
    names = [{"type": "URI", "uri": f"spiffe://{namespace}"}]
    asked = policy("1", **ca_refs(), wellKnownCACertificates="System", subjectAltNames=names)
    cluster.put({"kind": "BackendTLSPolicy", "metadata": Name(namespace, "app")._asdict(), **asked})
    cluster.route(f"{namespace}/app", f"{namespace}.test/")


def test_an_older_ingress_does_not_replace_the_policy_of_a_route(tmp_path: Path) -> None:
    cluster = GatewayCluster(tmp_path)
    says = {"backend-protocol": "HTTPS", "proxy-ssl-verify": "on", "proxy-ssl-name": "old.test"}
    cluster.ingress("shop/app", "old.test/", says)
    add_route_with_policy(cluster, "shop")
    for host, server_name in (("old.test", "old.test"), ("shop.test", "of-1.test")):
        pool = cluster.answer(host)
        assert cluster.translator.routes.pools[pool].tls.server_name == server_name


def test_namespaces_keep_their_own_policies_for_one_external_name(tmp_path: Path) -> None:
    cluster = GatewayCluster(tmp_path)
    for namespace in "ab":
        add_route_with_policy(cluster, namespace)
        name, services = Name(namespace, "app"), cluster.objects.services
        services[name] = {**services[name], "external": "api.example"}
    for namespace in "ab":
        pool = cluster.answer(f"{namespace}.test")
        assert cluster.translator.routes.pools[pool].tls.alt_names == (f"spiffe://{namespace}",)


def test_a_policy_follows_its_target_and_leaves_other_routes_alone(tmp_path: Path) -> None:
    cluster = GatewayCluster(tmp_path)
    add_route_with_policy(cluster, "shop")
    cluster.route("shop/next", "next.test/")
    cluster.route("shop/other", "other.test/")
    assert cluster.answer("shop.test").startswith("shop_app_80_verified")
    before, invalid = dict(cluster.translator.gateway.routes), policy("2")
    invalid["spec"]["targetRefs"][0]["name"] = "next"
    cluster.put({"kind": "BackendTLSPolicy", "metadata": Name("shop", "app")._asdict(), **invalid})
    assert (cluster.answer("shop.test"), cluster.answer("next.test")) == ("shop_app_80", 500)
    routes = cluster.translator.gateway.routes
    assert [each.name.name for each in routes if routes[each] is before[each]] == ["other"]
    cluster.delete("BackendTLSPolicy", "shop/app")
    assert cluster.answer("next.test") == "shop_next_80"


@pytest.mark.parametrize("spec", ["text", {}, {"targetRefs": 1}, {"targetRefs": [None]}])
def test_a_policy_of_another_form_has_no_targets(spec: object) -> None:
    assert target_services(Name("shop", "odd"), {"spec": spec}) == set()
