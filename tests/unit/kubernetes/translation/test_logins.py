"""Which paths ask for which login."""

from pathlib import Path

import pytest

from meshlb.config.loader import read_users
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.logins import RESPONSE_HEADERS_MAX, URL_CHARACTERS_MAX
from tests.unit.kubernetes.cluster import USER, Cluster, named
from tests.unit.kubernetes.translation.cluster import (
    CHALLENGE,
    LOGIN,
    answers,
    ingress,
    told,
    translated,
)


def test_only_the_challenge_of_a_certificate_needs_no_login() -> None:
    made = translated(ingress("app", f"/ {CHALLENGE}:Exact", LOGIN))
    assert {route.path: route.auth is None for route in made.secure} == {
        CHALLENGE: True,
        None: False,
    }


def test_the_global_login_applies_unless_an_object_has_its_own_or_opts_out() -> None:
    config = ControllerConfig.from_data({"global-auth-url": "http://sso.test/all", "colour": "red"})
    opted_out = ingress("c", "/c", {"enable-global-auth": "false"})
    made = translated(ingress("a", "/a"), ingress("b", "/b", LOGIN), opted_out, config=config)
    logins = {route.path: route.auth and route.auth.path for route in made.secure}
    assert logins == {"/a": "/all", "/b": "/verify", "/c": None}
    assert config.notes == ("colour: has no effect on meshlb",)


@pytest.mark.parametrize(
    ("url", "path"),
    [
        ("http://login.test/check$request_uri", "/check{target}"),
        ("http://login.test$request_uri", "{target}"),
        ("http://login.test?m=$request_method&h=${host}", "/?m={method}&h={host}"),
        ("http://login.test/?rd=$scheme://$best_http_host$escaped_request_uri", "/?rd={url}"),
    ],
)
def test_the_url_of_a_login_service_may_have_the_usual_variables(url: str, path: str) -> None:
    made = translated(ingress("app", "/", {"auth-url": url}))
    assert (made.secure[0].auth.path, made.notes) == (path, {})


def test_a_login_service_is_asked_with_the_method_of_its_object_or_of_the_config_map() -> None:
    config = ControllerConfig.from_data(
        {"global-auth-url": "http://sso.test", "global-auth-method": "PUT"}
    )
    own = ingress("b", "/b", {**LOGIN, "auth-method": "POST"})
    made = translated(ingress("a", "/a"), own, ingress("c", "/c", LOGIN), config=config)
    methods = {route.path: route.auth.method for route in made.secure}
    assert methods == {"/a": "PUT", "/b": "POST", "/c": "GET"}


def test_each_key_of_a_secret_may_be_a_user(tmp_path: Path) -> None:
    cluster, hashed = Cluster(tmp_path), USER.partition(b":")[2]
    says = {"auth-type": "basic", "auth-secret": "users", "auth-secret-type": "auth-map"}
    cluster.ingress("app", "a.test/", says)
    cluster.secret("users", {"ann": hashed + b"\n", "bob": hashed})
    (route,) = cluster.settings().listeners[0].routes
    assert read_users(route.users_file) == {"ann": hashed, "bob": hashed}
    cluster.secret("users", {"ann": hashed, "bob": b"no hash"})
    assert cluster.objects.secrets[named("users")]["users"]["bob"] == ""
    assert cluster.table() == ["a.test 503"]
    assert "`bob` has something else" in cluster.rejected["shop/app"]


@pytest.mark.parametrize(
    ("says", "reason"),
    [
        ({"auth-url": "http://" + "a" * URL_CHARACTERS_MAX}, "expected a URL"),
        ({"auth-url": "http://login.test:99999/"}, "expected a host"),
        (
            LOGIN
            | {
                "auth-response-headers": ",".join(f"X-{n}" for n in range(RESPONSE_HEADERS_MAX + 1))
            },
            f"at most {RESPONSE_HEADERS_MAX} names",
        ),
        (
            {"auth-type": "basic", "auth-secret": "users", "auth-secret-type": "ldap"},
            "expected auth-file or auth-map",
        ),
    ],
)
def test_a_login_that_cannot_be_translated_closes_its_paths(says, reason) -> None:
    made = translated(ingress("app", "/", says))
    assert reason in told(made)["app"]
    assert answers(made, "/") == ["503"]


def test_a_sign_in_page_that_is_too_long_is_left_out() -> None:
    page = "https://sso.test/?rd=" + "$best_http_host" * (URL_CHARACTERS_MAX // 15)
    made = translated(ingress("app", "/", LOGIN | {"auth-signin": page}))
    assert "clients get the 401" in told(made)["app"]
