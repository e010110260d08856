"""What the controller's ConfigMap does to all objects."""

from typing import Any

import pytest

from meshlb.kubernetes.translation.config_map import ControllerConfig
from tests.unit.kubernetes.translation.cluster import answers, ingress, translated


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
    made = translated(ingress("app", "/", says), config=ControllerConfig.from_data(keys))
    assert answers(made, "/") == [answer]


@pytest.mark.parametrize(
    ("keys", "says", "expected"),
    [
        ({}, {}, (None, None)),
        ({}, {"proxy-request-buffering": "on", "proxy-buffering": "on"}, (True, True)),
        ({"proxy-request-buffering": "on"}, {}, (True, None)),
        ({"proxy-buffering": "on"}, {"proxy-buffering": "off"}, (None, False)),
        (
            {"proxy-buffering": "on"},
            {"configuration-snippet": "proxy_buffering off;"},
            (None, False),
        ),
        ({}, {"configuration-snippet": "add_header A b;"}, (None, None)),
    ],
)
def test_only_an_annotation_or_the_config_map_turns_buffers_on(
    keys: dict[str, str], says: dict[str, str], expected: tuple[bool | None, bool | None]
) -> None:
    config = ControllerConfig.from_data(keys)
    made = translated(ingress("app", "/", says), config=config, allows_snippets=True)
    (route,) = (each for each in made.plain if each.pool)
    assert (route.buffer_requests, route.buffer_responses) == expected


def test_a_blocked_user_agent_that_is_named_like_a_method_is_an_access_rule() -> None:
    assert ControllerConfig.from_data({"block-user-agents": "GET"}).fault
