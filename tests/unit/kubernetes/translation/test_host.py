"""What the objects of one host, and their namespaces, can do to each other."""

import base64
import re
from pathlib import Path

import pytest

from meshlb.kubernetes.hosts import (
    ANNOTATION_CHARACTERS_MAX,
    ANNOTATIONS_MAX,
    CERTIFICATES_MAX,
    split_by_host,
)
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.host import (
    ALIASED_PATHS_MAX,
    LIST_ENTRIES_MAX,
    PATHS_MAX,
    REGEX_PATHS_MAX,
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
    numbered_paths,
    told,
    translated,
)


def test_only_an_object_without_rules_gets_unknown_hosts() -> None:
    with_rules, without = (ingress("a", paths, defaultBackend=backend("b")) for paths in ("/a", ""))
    assert [[*dict(split_by_host(*each, Named()))] for each in (with_rules, without)] == [
        ["a.test"],
        [""],
    ]


def networks(count: int) -> dict[str, str]:
    return {"denylist-source-range": ",".join(f"10.0.{n >> 8}.{n & 255}" for n in range(count))}


NEWER = {
    "client certificates": lambda: ingress("other/new", "/new", {"auth-tls-secret": "ca"}),
    "server snippet": lambda: ingress("other/new", "/new", {"server-snippet": "deny all;"}),
    "look-ahead": lambda: ingress("other/new", "/(?!new)", {**PATTERN, **OFFICE}),
    "repetition": lambda: ingress("other/new", "/x{9999}", PATTERN),
    "star": lambda: ingress("other/new", "/*"),
    "paths": lambda: ingress("other/new", numbered_paths(PATHS_MAX + 1), OFFICE),
    "expressions": lambda: ingress("other/new", numbered_paths(REGEX_PATHS_MAX + 1), PATTERN),
    "long path": lambda: ingress("other/new", "/" + "x" * 5_000),
    "networks": lambda: ingress("other/new", "/new", networks(NETWORKS_MAX + 1)),
    "uses": lambda: ingress(
        "other/new", numbered_paths(100), networks(LIST_ENTRIES_MAX // 100 + 1)
    ),
    "aliases": lambda: ingress(
        "other/new", "/new", {"server-alias": numbered_paths(ALIASED_PATHS_MAX)}
    ),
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


@pytest.mark.parametrize(
    ("count", "characters"), [(ANNOTATIONS_MAX + 1, 1), (1, ANNOTATION_CHARACTERS_MAX + 1)]
)
def test_an_object_with_too_many_or_too_long_annotations_is_rejected(count, characters) -> None:
    made = translated(ingress("app", "/", {f"a{n}": "a" * characters for n in range(count)}))
    assert re.match(r"rejected: .*expected at most .* annotations", told(made)["app"])


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "a.localhost", "[::1]", "0.0.0.0"])
def test_an_object_cannot_name_the_loopback_of_the_node(host: str) -> None:
    made = translated(ingress("app", "/", {"auth-url": f"http://{host}:81/"}))
    assert "leads to the node's loopback" in told(made)["app"]
    assert answers(made, "/") == ["503"]


def test_an_object_cannot_name_a_port_that_the_nodes_use_themselves() -> None:
    made = translated(ingress("app", "/", {"auth-url": "http://lb-2.test:81/"}), own_ports={81})
    assert "not one that the nodes use" in told(made)["app"]
    assert answers(made, "/") == ["503"]


def test_an_external_service_must_have_the_port_that_an_object_names() -> None:
    wanted = {"service": {"name": "far", "port": {"name": "web"}}}
    made = translated(
        ingress("app", "/a", defaultBackend=wanted),
        named=Named(far={"external": "b.test", "ports": []}),
    )
    assert "has no port of this name" in told(made)["app"]


@pytest.mark.parametrize(
    ("before", "answer"), [(CERTIFICATES_MAX - 1, "https://a.test/"), (CERTIFICATES_MAX, "app")]
)
def test_only_the_first_certificates_of_an_object_are_searched_for_a_host(
    tmp_path, before, answer
) -> None:
    named, content = Named(), Authority(tmp_path).sign("a.test").cert.read_bytes()
    named.secrets[Name("shop", f"c{before}")] = {"tls.crt": base64.b64encode(content).decode()}
    tls = [{"hosts": ["b.test"], "secretName": f"c{number}"} for number in range(before + 1)]
    assert answers(translated(ingress("app", "/", tls=tls), named=named), "/") == [answer]


def test_aliases_that_would_multiply_too_many_paths_are_ignored() -> None:
    names = " ".join(f"h{number}.test" for number in range(ALIASED_PATHS_MAX // 2))
    made = translated(ingress("app", "/a /b", {"server-alias": names}))
    assert "server-alias: expected at most" in told(made)["app"]
    assert answers(made, "/a") == ["app"]


def test_a_host_with_many_aliases_takes_fewer_paths() -> None:
    names = " ".join(f"h{number}.test" for number in range(ALIASED_PATHS_MAX // 50 - 1))
    newer = ingress("new", " ".join(f"/{number}" for number in range(50)))
    made = translated(ingress("app", "/a", {"server-alias": names}), newer)
    assert "expected at most 50 of one namespace" in told(made)["new"]


def test_nothing_is_served_while_the_config_map_has_a_fault() -> None:
    made = translated(ingress("app", "/"), config=ControllerConfig(fault="cannot be read"))
    assert answers(made, "/") == ["503"]


@pytest.mark.parametrize(
    ("name", "addresses"),
    [("192.0.2.1", ["192.0.2.1:80"]), ("fd00::1", ["[fd00::1]:80"]), ("0.0.0.0", []), ("::1", [])],
)
def test_an_external_name_may_be_the_address_of_another_machine(name, addresses) -> None:
    made = translated(ingress("app", "/"), named=Named(app={"external": name, "ports": []}))
    assert [str(pool.backends[0].address) for pool in made.pools.values()] == addresses


@pytest.mark.parametrize(
    ("says", "seconds"),
    [({}, None), ({"proxy-read-timeout": "86400"}, 86_400), ({"proxy-send-timeout": "90"}, 90)],
)
def test_objects_that_share_a_pool_get_the_longest_pause(says, seconds) -> None:
    (name, kept), hasty = ingress("app", "/b", says), {"proxy-read-timeout": "5"}
    made = translated(ingress("app", "/a", hasty), (name._replace(name="b"), kept))
    assert [pool.stream_timeout_s for pool in made.pools.values()] == [seconds]
