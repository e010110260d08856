"""Which paths ask for which login."""

from meshlb.kubernetes.translation.config_map import ControllerConfig
from tests.unit.kubernetes.translation.cluster import CHALLENGE, LOGIN, ingress, translated


def test_only_the_challenge_of_a_certificate_needs_no_login() -> None:
    made = translated(ingress("app", f"/ {CHALLENGE}:Exact", LOGIN))
    assert {route.path: route.auth is None for route in made.secure} == {
        CHALLENGE: True,
        None: False,
    }


def test_the_global_login_applies_unless_an_object_has_its_own_or_opts_out() -> None:
    config = ControllerConfig.of({"global-auth-url": "http://sso.test/all", "colour": "red"})
    opted_out = ingress("c", "/c", {"enable-global-auth": "false"})
    made = translated(ingress("a", "/a"), ingress("b", "/b", LOGIN), opted_out, config=config)
    logins = {route.path: route.auth and route.auth.path for route in made.secure}
    assert logins == {"/a": "/all", "/b": "/verify", "/c": None}
    assert config.notes == ("colour: has no effect on meshlb",)
