"""The routes that close the paths of rejected objects."""

import pytest

from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.host import PATHS_MAX
from meshlb.kubernetes.translation.locations import rewrite_options
from meshlb.kubernetes.translation.objects import RejectedError
from tests.unit.kubernetes.translation.cluster import (
    OFFICE,
    answers,
    ingress,
    numbered_paths,
    translated,
)


def test_an_object_with_too_many_guarded_paths_closes_its_own_namespace() -> None:
    made = translated(ingress("old", "/"), ingress("new", numbered_paths(PATHS_MAX), OFFICE))
    assert answers(made, "/new/1") == ["503"]


def test_networks_that_the_config_map_blocks_are_refused() -> None:
    config = ControllerConfig.from_data({"block-cidrs": "0.0.0.0/0"})
    assert answers(translated(ingress("app", "/"), config=config), "/") == ["403"]


def test_a_redirect_can_have_both_a_group_and_the_whole_path() -> None:
    annotations = {"rewrite-target": "https://b.test/$1/x$request_uri"}
    made = translated(ingress("app", "/old/([a-z]+)", annotations))
    assert answers(made, "/old/a/b?c") == ["https://b.test/a/x/old/a/b?c"]


def test_a_redirect_with_the_ninth_group_and_the_whole_path_gets_its_own_advice() -> None:
    match = {"path_regex": "^/" + "(.)" * 9}
    assert "{9}" in rewrite_options("https://b.test/$8/x$request_uri", match)["redirect"]
    with pytest.raises(RejectedError, match=r"expected only \$1 to \$8"):
        rewrite_options("https://b.test/$9/x$request_uri", match)


@pytest.mark.parametrize("status", ["403", '"403"', "'403'"])
def test_a_rejected_server_snippet_that_refuses_closes_its_host(status: str) -> None:
    snippet = {"server-snippet": f"if ($http_x_key != a) {{ return {status}; }}"}
    made = translated(ingress("guard", "/guard", snippet), ingress("app", "/"))
    assert answers(made, "/") == ["503"]


CLEARS_USER = "more_clear_input_headers X-User;"


@pytest.mark.parametrize(
    ("snippet", "answer"),
    [
        (CLEARS_USER, "503"),
        ('more_clear_input_headers "X-Auth-*";', "503"),
        ('server_tokens off; more_set_input_headers "X-User: guest";', "503"),
        ("more_clear_headers Server;", "app"),
        (f"# {CLEARS_USER}", "app"),
        ('proxy_set_header X-User "";', "503"),
    ],
)
@pytest.mark.parametrize("allows_snippets", [False, True])
def test_a_rejected_server_snippet_that_drops_a_clients_header_closes_its_host(
    snippet: str, answer: str, allows_snippets: bool
) -> None:
    guard = ingress("guard", "/guard", {"server-snippet": snippet, "enable-modsecurity": "true"})
    made = translated(guard, ingress("app", "/"), allows_snippets=allows_snippets)
    assert answers(made, "/") == [answer]


@pytest.mark.parametrize(
    ("snippet", "is_older", "answer"),
    [
        (CLEARS_USER, False, "app"),
        (f"{CLEARS_USER}\n", False, "app"),  # as YAML's `|` ends it
        ("server_tokens off;", True, "app"),
        ("server_tokens off;", False, "503"),
    ],
)
def test_a_host_stays_open_if_it_has_the_server_snippet_that_nginx_applies(
    snippet: str, is_older: bool, answer: str
) -> None:
    says = {"server-snippet": CLEARS_USER, "enable-modsecurity": "true"}
    objects = [ingress("guard", "/guard", says)]
    objects.insert(0 if is_older else 1, ingress("app", "/", {"server-snippet": snippet}))
    assert answers(translated(*objects, allows_snippets=True), "/") == [answer]
