"""What the objects of one host, and their namespaces, can do to each other."""

import base64
from pathlib import Path

import pytest

from meshlb.kubernetes.hosts import ANNOTATIONS_MAX, parts_of
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.host import (
    ALIASED_PATHS_MAX,
    EXPRESSIONS_MAX,
    NETWORK_USES_MAX,
    PATHS_MAX,
)
from meshlb.kubernetes.translation.objects import SHOWN_CHARACTERS_MAX
from meshlb.kubernetes.translation.policy import NETWORKS_MAX
from tests.fakes.certificates import Authority
from tests.unit.kubernetes.translation.cluster import (
    OFFICE,
    PATTERN,
    Named,
    answers,
    backend,
    ingress,
    told,
    translated,
)


def test_only_an_object_without_rules_gets_unknown_hosts() -> None:
    with_rules, without = (ingress("a", paths, defaultBackend=backend("b")) for paths in ("/a", ""))
    assert [[*dict(parts_of(*each, Named()))] for each in (with_rules, without)] == [
        ["a.test"],
        [""],
    ]


def networks(count: int) -> dict[str, str]:
    return {"denylist-source-range": ",".join(f"10.0.{n >> 8}.{n & 255}" for n in range(count))}


def paths(count: int) -> str:
    return " ".join(f"/new/{number}" for number in range(count))


NEWER = {
    "client certificates": lambda: ingress("other/new", "/new", {"auth-tls-secret": "ca"}),
    "server snippet": lambda: ingress("other/new", "/new", {"server-snippet": "deny all;"}),
    "look-ahead": lambda: ingress("other/new", "/(?!new)", {**PATTERN, **OFFICE}),
    "repetition": lambda: ingress("other/new", "/x{9999}", PATTERN),
    "star": lambda: ingress("other/new", "/*"),
    "paths": lambda: ingress("other/new", paths(PATHS_MAX + 1), OFFICE),
    "expressions": lambda: ingress("other/new", paths(EXPRESSIONS_MAX + 1), PATTERN),
    "long path": lambda: ingress("other/new", "/" + "x" * 5_000),
    "networks": lambda: ingress("other/new", "/new", networks(NETWORKS_MAX + 1)),
    "uses": lambda: ingress("other/new", paths(100), networks(NETWORK_USES_MAX // 100 + 1)),
    "aliases": lambda: ingress("other/new", "/new", {"server-alias": paths(ALIASED_PATHS_MAX)}),
    "annotations": lambda: ingress(
        "other/new", "/new", {f"a{n}": "off" for n in range(ANNOTATIONS_MAX + 1)}
    ),
}


@pytest.mark.parametrize("kind", NEWER)
def test_a_newer_object_of_another_namespace_is_told_and_closes_nothing_else(kind: str) -> None:
    made = translated(ingress("old", "/ /a(b"), NEWER[kind]())
    assert answers(made, "/", "/page", "/a(b") == ["old"] * 3
    assert told(made).keys() == {"new"}


def test_a_finding_quotes_only_the_beginning_of_a_long_value() -> None:
    made = translated(ingress("app", "/", {"load-balance": "x" * 100_000}))
    assert len(told(made)["app"]) < 2 * SHOWN_CHARACTERS_MAX


@pytest.mark.parametrize(("valid_for", "is_redirected"), [("*.test", True), ("b.test", False)])
def test_a_host_that_tls_does_not_name_has_https_if_a_certificate_is_valid_for_it(
    tmp_path: Path, valid_for: str, *, is_redirected: bool
) -> None:
    named, content = Named(), Authority(tmp_path).sign(valid_for).cert.read_bytes()
    named.secrets[Name("shop", "cert")] = {"tls.crt": base64.b64encode(content).decode()}
    tls = [{"hosts": ["b.test"], "secretName": "cert"}]
    made = translated(ingress("app", "/", tls=tls), named=named)
    assert answers(made, "/") == ["https://a.test/" if is_redirected else "app"]
    assert ("not redirected" in told(made).get("app", "")) != is_redirected
