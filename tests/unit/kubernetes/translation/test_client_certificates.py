"""What the annotations `auth-tls-*` become."""

from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.config.schema.client_checks import ClientChecksByHost
from tests.fakes.certificates import Authority
from tests.unit.kubernetes.cluster import NODE, Cluster

SECRET = {"auth-tls-secret": "shop/ca"}


@pytest.fixture
def cluster(tmp_path: Path) -> Cluster:
    made = Cluster(tmp_path)
    made.secret("ca", {"ca.crt": Authority(tmp_path).ca.read_bytes()})
    return made


@pytest.mark.parametrize(
    ("mode", "is_asked", "refusals"),
    [
        ("on", True, [400]),
        ("optional", True, []),
        ("off", False, []),
        ("optional_no_ca", False, [503]),
    ],
)
def test_a_mode_decides_who_is_asked_and_who_is_refused(
    cluster: Cluster, mode: str, is_asked: bool, refusals: list[int]
) -> None:
    cluster.ingress("a", "a.test/", SECRET | {"auth-tls-verify-client": mode})
    cluster.settings()
    site = cluster.routes.sites.hosts["a.test"]
    assert (site.client_check is not None) == is_asked
    assert [route.refuse for route in site.secure if route.refuse] == refusals


@pytest.mark.parametrize(
    ("text", "depth"), [("", 100), ("2", 2), ("0", 1), ("deep", 1), ("-1", 1), ("1000", 100)]
)
def test_the_depth_limits_the_chains_of_clients(cluster: Cluster, text: str, depth: int) -> None:
    cluster.ingress("a", "a.test/", SECRET | {"auth-tls-verify-depth": text})
    cluster.settings()
    assert cluster.routes.sites.hosts["a.test"].client_check.client_verify_depth == depth


@pytest.mark.parametrize(
    ("host", "listed", "refusals"),
    [
        ("x.a.test", "b.test", [503]),
        ("", "b.test", [503]),
        ("*.a.test", "x.a.test", [503]),
        ("x.a.test", "x.a.test", [400, None]),
    ],
)
def test_no_object_replaces_the_client_ca_of_a_listener(
    cluster: Cluster, host: str, listed: str, refusals: list[int | None]
) -> None:
    cluster.ingress("a", f"{host}/", SECRET)
    cluster.ingress("other", "other.test/")
    cluster.settings()
    ca = Authority(cluster.folder, "operator").ca
    own = f'client_ca = "{ca}", hosts = [{{ names = ["{listed}"], client_ca = "{ca}" }}]'
    text = NODE.format(more="").replace("tls = {}", f"tls = {{ {own} }}")
    settings = cluster.routes.add_to(parse(text, directory=cluster.folder))
    demands = ClientChecksByHost(settings.listeners[1].tls, settings.sites).find(b"x.a.test")
    assert (demands.client_ca, demands.client_verify) == (ca, "required")
    assert [route.refuse for route in settings.sites.hosts[host].secure] == refusals
    assert settings.sites.hosts["other.test"] is cluster.routes.sites.hosts["other.test"]


@pytest.mark.parametrize("secret", [SECRET, {}])
def test_a_demand_of_a_newer_object_is_noted_as_ignored(cluster: Cluster, secret) -> None:
    cluster.ingress("a", "a.test/", SECRET | {"force-ssl-redirect": "true"})
    cluster.ingress("b", "a.test/admin", secret | {"auth-tls-match-cn": "CN=ann"})
    cluster.settings()
    assert cluster.notes.keys() == {"shop/b"}
    assert "auth-tls-match-cn: ignored, because shop/a" in cluster.notes["shop/b"]


def test_an_error_page_at_the_same_host_is_noted(cluster: Cluster) -> None:
    cluster.ingress("a", "a.test/", SECRET | {"auth-tls-error-page": "/error"})
    assert cluster.table(1) == ["a.test 400", "a.test shop_app_80"]
    assert "auth-tls-error-page: /error: expected a URL" in cluster.notes["shop/a"]


@pytest.mark.parametrize(("passes", "sent"), [("true", "{cert_pem}"), ("false", None)])
def test_pods_get_the_certificate_only_on_request_and_never_from_a_client(
    cluster: Cluster, passes: str, sent: str | None
) -> None:
    cluster.ingress("a", "a.test/", SECRET | {"auth-tls-pass-certificate-to-upstream": passes})
    headers = cluster.settings().listeners[1].routes[-1].headers
    assert dict(headers.set_request).get("ssl-client-cert") == sent
    assert "ssl-client-cert" in headers.remove_request


def test_a_name_that_cannot_be_matched_lets_nobody_in(cluster: Cluster) -> None:
    cluster.ingress("a", "a.test/", SECRET | {"auth-tls-match-cn": "CN=(?!guest)"})
    assert not any(route.pool for route in cluster.settings().listeners[1].routes)
    assert "auth-tls-match-cn" in str(cluster.translator.findings.rejected)
