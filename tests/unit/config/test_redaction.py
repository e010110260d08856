"""What logs and reports show of a configuration."""

import tomllib
from pathlib import Path

import pytest

from meshlb.config.redaction import LEFT_OUT, redact, redact_settings, redacted_parts
from meshlb.config.values.kinds import ValueKind

GIVEN = tomllib.loads("""
node = { name = "lb-1", own_file = "own.toml", shutdown_timeout = "5s" }
cluster = { name = "shop", secrets = ["hush-hush"], secrets_file = "/etc/a" }
password = "hush-hush"
port = 4711
[[listener]]
name = "web"
http2 = true
bind = "hush-hush"
parent = "http://me:hush-hush@proxy:3128"
headers.set_request = { "X-Api-Key" = "hush-hush" }
headers.remove_request = ["Cookie"]
headers.set_on_status = { "4xx" = { "X-Trace" = "hush-hush" } }
[[listener.routes]]
header = { "X-Origin-Verify" = "hush-hush" }
cookie = { preview = "hush-hush" }
query = { key = "hush-hush" }
unless = [{ header = { "X-Api-Key" = "hush-hush" } }]
answer = { text = "hush-hush" }
[pool.app]
health = { path = "/up?key=hush-hush", interval = "5s" }
backend = [{ name = "s1", address = "10.0.0.1:80", weight = 2, tokn = "hush-hush" }]
""")


def test_only_known_harmless_values_escape_redaction():
    assert redact_settings(GIVEN, Path()) == {
        "node": {"name": "lb-1", "own_file": "own.toml", "shutdown_timeout": "5s"},
        "cluster": {"name": "shop", "secrets": [LEFT_OUT], "secrets_file": "/etc/a"},
        "password": LEFT_OUT,
        "port": LEFT_OUT,
        "listener": [
            {
                "name": "web",
                "http2": True,
                "bind": LEFT_OUT,
                "parent": LEFT_OUT,
                "headers": {
                    "set_request": {"X-Api-Key": LEFT_OUT},
                    "remove_request": ["Cookie"],
                    "set_on_status": {"4xx": {"X-Trace": LEFT_OUT}},
                },
                "routes": [
                    {
                        "header": {"X-Origin-Verify": LEFT_OUT},
                        "cookie": {"preview": LEFT_OUT},
                        "query": {"key": LEFT_OUT},
                        "unless": [{"header": {"X-Api-Key": LEFT_OUT}}],
                        "answer": {"text": LEFT_OUT},
                    }
                ],
            }
        ],
        "pool": {
            "app": {
                "health": {"path": "/up?key=…", "interval": "5s"},
                "backend": [
                    {"name": "s1", "address": "10.0.0.1:80", "weight": 2, "tokn": LEFT_OUT}
                ],
            }
        },
    }
    assert redacted_parts(GIVEN, redact_settings(GIVEN, Path())) == {
        "hush-hush",
        "me:hush-hush@proxy:3128",
    }


@pytest.mark.parametrize(
    ("text", "seen"),
    [
        ("/healthz?hush", "/healthz?…"),
        ("https://me:hu'sh@login.test/?key=hu'sh&a=hush", "https://…@login.test/?key=…&a=…"),
        ("['/a?key=hush', '/b?key=hush']", "['/a?key=…', '/b?key=…']"),
        ("/start?rd={path}&key=hush&a=", "/start?rd={path}&key=…&a=…"),
        ("https://me:hu@sh@login.test/a#token=hush b", "https://…@login.test/a#token=… b"),
        ("Is that so? Yes: 10.0.0.1:80", "Is that so? Yes: 10.0.0.1:80"),
    ],
)
def test_credentials_and_query_values_are_redacted_from_urls(text, seen):
    assert redact(text) == seen


def test_a_kind_of_value_is_private_unless_it_says_otherwise():
    assert not ValueKind("a new kind of value", lambda raw, directory: raw).is_public
