"""What the modes of `auth-tls-verify-client` become."""

from pathlib import Path

import pytest

from tests.fakes.certificates import Authority
from tests.unit.kubernetes.test_ingresses import Cluster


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
    tmp_path: Path, mode: str, is_asked: bool, refusals: list[int]
) -> None:
    cluster = Cluster(tmp_path)
    cluster.secret("ca", {"ca.crt": Authority(tmp_path).ca.read_bytes()})
    says = {"auth-tls-verify-client": mode, "auth-tls-verify-depth": "2"}
    cluster.ingress("a", "a.test/", {"auth-tls-secret": "shop/ca", **says})
    cluster.settings()
    site = cluster.routes.sites.hosts["a.test"]
    assert (site.client_check is not None) == is_asked
    assert [route.refuse for route in site.secure if route.refuse] == refusals
    assert cluster.rejected or "auth-tls-verify-depth" in cluster.notes["shop/a"]
