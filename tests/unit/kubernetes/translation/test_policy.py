"""Guards and limits of an object's paths."""

import pytest

from meshlb.config.schema.route import REQUESTS_MAX
from tests.unit.kubernetes.translation.cluster import LOGIN, OFFICE, answers, ingress, translated


def test_listed_clients_have_no_rate_limit() -> None:
    made = translated(ingress("app", "/", {"limit-rps": "5", "limit-whitelist": "10.0.0.0/8"}))
    assert [(bool(each.from_), bool(each.limit)) for each in made.plain] == [(1, 0), (0, 1)]


def test_a_huge_rate_limit_becomes_the_largest_that_a_route_takes() -> None:
    (route,) = translated(ingress("app", "/", {"limit-rps": str(REQUESTS_MAX + 1)})).plain
    assert (route.limit.requests, route.limit.burst) == (REQUESTS_MAX, REQUESTS_MAX)


def test_denied_networks_are_refused() -> None:
    for networks, answer in (("0.0.0.0/0", "403"), ("240.0.0.0/8", "app")):
        made = translated(ingress("app", "/", {"denylist-source-range": networks}))
        assert answers(made, "/") == [answer]


@pytest.mark.parametrize("host", ["$http_x_site", "{client}"])
def test_a_host_for_the_pods_cannot_have_variables(host: str) -> None:
    assert answers(translated(ingress("app", "/", {"upstream-vhost": host})), "/") == ["503"]


def test_with_satisfy_any_only_listed_clients_need_no_login() -> None:
    made = translated(ingress("app", "/", {**OFFICE, **LOGIN, "satisfy": "any"}))
    assert [(bool(each.from_), bool(each.auth)) for each in made.plain] == [(1, 0), (0, 1)]


def test_a_client_that_skips_the_login_cannot_send_the_headers_of_the_login_service() -> None:
    annotations = {"satisfy": "any", "auth-response-headers": "X-User", "upstream-vhost": "b.test"}
    listed, others = translated(ingress("app", "/", {**OFFICE, **LOGIN, **annotations})).plain
    assert listed.headers.remove_request == others.auth.fields == ("X-User",)
    assert listed.headers.set_request == others.headers.set_request == (("Host", "b.test"),)


def test_with_satisfy_any_the_clients_that_are_exempt_from_the_limit_have_none() -> None:
    annotations = {"satisfy": "any", "limit-rps": "5", "limit-allowlist": "10.1.0.0/16"}
    made = translated(ingress("app", "/", {**OFFICE, **LOGIN, **annotations}))
    assert [(each.from_, each.not_from, bool(each.limit)) for each in made.plain[:2]] == [
        (("10.0.0.0/8",), ("10.1.0.0/16",), True),
        (("10.0.0.0/8",), (), False),
    ]


@pytest.mark.parametrize(
    ("annotations", "answer"),
    [
        ({"allowlist-source-range": ""}, "503"),
        ({"allowlist-source-range": " ", "whitelist-source-range": ""}, "503"),
        ({"allowlist-source-range": "", "whitelist-source-range": "192.0.2.0/24"}, "app"),
        ({"whitelist-source-range": ""}, "app"),
    ],
)
def test_an_empty_allow_list_admits_nobody_unless_it_has_its_old_name(annotations, answer) -> None:
    assert answers(translated(ingress("app", "/", annotations)), "/") == [answer]
