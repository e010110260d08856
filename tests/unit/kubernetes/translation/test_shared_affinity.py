"""Affinity that objects get from others of their host."""

import pytest

from meshlb.kubernetes.kinds import Name
from tests.unit.kubernetes.translation.cluster import answers, ingress, told, translated

STICKY = {"affinity": "cookie"}


@pytest.mark.parametrize(
    ("namespace", "says", "answer"),
    [
        ("shop", {}, "app_MESHLB_follows"),
        ("other", {}, "app"),
        ("shop", {"service-upstream": "true"}, "app"),
        ("shop", {"upstream-hash-by": "$request_uri"}, "app"),
        ("shop", {"upstream-hash-by": "$arg_user"}, "app_user"),
        ("shop", {"backend-protocol": "FCGI"}, "503"),
    ],
)
def test_an_object_follows_the_cookie_unless_it_asks_otherwise(namespace, says, answer) -> None:
    other = Name(namespace, "upload"), ingress("app", "/b", says)[1]
    made = translated(other, ingress("app", "/", STICKY))
    assert answers(made, "/", "/b") == ["app_MESHLB", answer]


@pytest.mark.parametrize(
    ("name", "served", "noted"),
    [
        ("affinity-mode", "persistent", "balanced"),
        ("affinity-mode", "persistent", "sticky"),
        ("session-cookie-change-on-failure", "true", "false"),
        ("session-cookie-secure", "true", "yes"),
        ("session-cookie-max-age", "1", "0"),
        ("session-cookie-conditional-samesite-none", "false", "true"),
    ],
)
def test_affinity_that_works_differently_is_noted(name: str, served: str, noted: str) -> None:
    assert not told(translated(ingress("app", "/", {**STICKY, name: served})))
    assert name in told(translated(ingress("app", "/", {**STICKY, name: noted})))["app"]
