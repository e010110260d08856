"""What the controller's ConfigMap does to all objects."""

from typing import Any

import pytest

from meshlb.kubernetes.translation.config_map import APPLIED, ControllerConfig
from tests.unit.kubernetes.translation.cluster import answers, first_column, ingress, translated


def test_the_manual_lists_the_keys_of_the_config_map_that_are_applied() -> None:
    assert first_column("The controller's ConfigMap") == APPLIED


@pytest.mark.parametrize(
    ("keys", "says", "answer"),
    [
        ({"whitelist-source-range": "10.0.0.0/8"}, {}, "403"),
        ({"whitelist-source-range": "10.0.0.0/8"}, {"allowlist-source-range": "192.0.2.1"}, "app"),
        ({"whitelist-source-range": "the office"}, {}, "503"),
        ({"block-cidrs": "192.0.2.0/24"}, {"allowlist-source-range": "192.0.2.1"}, "403"),
        ({"force-ssl-redirect": "true"}, {}, "https://a.test/"),
        ({"force-ssl-redirect": "true"}, {"force-ssl-redirect": "false"}, "app"),
        ({"enable-modsecurity": "true"}, {}, "503"),
        ({"enable-modsecurity": "false", "server-snippet": "gzip on;"}, {}, "app"),
        ({"location-snippet": "deny all;"}, {}, "503"),
        ({"global-auth-url": "http://login.test/$uri"}, {}, "503"),
        ({}, {"enable-global-auth": "true"}, "app"),
        (None, {}, "503"),
    ],
)
def test_the_config_map_gives_defaults_and_guards(keys: Any, says: Any, answer: str) -> None:
    made = translated(ingress("app", "/", says), config=ControllerConfig.of(keys))
    assert answers(made, "/") == [answer]
