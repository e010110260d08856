"""Conditions of `if`, also by `map` and `geo`, and who is taken by the routes that they become."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from meshlb.config.loader import parse
from meshlb.config.schema import PoolSettings
from meshlb.core.protocols.http.request import RequestParser
from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.nginx.conditions import (
    CASES_MAX,
    Variables,
    host_patterns,
    listener_constants,
)
from meshlb.migration.nginx.syntax import Files
from meshlb.migration.notes import Notes
from meshlb.migration.routing.criteria import ALWAYS, NEVER
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.unit.migration.importing import http_answer, imported, served

MADE = """
map $http_user_agent $is_bot { default 0; ~*(bot|crawl) 1; "Good Bot" 0; }
map $is_bot $answer { 1 no; default yes; }
geo $office { default 0; 10.0.0.0/8 1; 10.9.0.0/16 0; }
"""


@pytest.mark.parametrize(
    ("condition", "by_http", "by_https"),
    [
        ("$scheme = http", True, False),
        ("$scheme != 'https'", True, False),
        ('$https = ""', True, False),
        ("$https != on", True, False),
        ("$https", False, True),
        ("$server_port = 80", True, False),
        ('$server_port ~ "(80|8080)"', True, False),
        ("$ssl_protocol = ''", True, False),
    ],
)
def test_scheme_and_port_conditions_are_decided_per_listener(
    condition: str, by_http: bool, by_https: bool
) -> None:
    text = f"if ({condition}) {{ return 301 https://$host; }}"
    (directive,) = Files(Notes(), Path()).read(text, SourceLine("x", 1))
    for port, is_true in ((80, by_http), (443, by_https)):
        found = Variables({}, listener_constants(port, has_tls=port == 443)).condition_of(directive)
        assert found.approximate == found.strict == (ALWAYS if is_true else NEVER)


@pytest.mark.parametrize(
    ("condition", "refused"),
    [
        ("$http_user_agent ~* (bot|curl)", "abc"),
        ("$http_user_agent !~ Mozilla", "abcg"),
        ('$http_user_agent = ""', "g"),
        ("$http_user_agent ~ ^$", "g"),
        ("$http_x_beta", "d"),
        ("$cookie_beta = yes", "e"),
        ("$arg_lang != de", "abcdefg"),
        ("$request_uri ~ ^/private", "g"),
        ("$remote_addr = 10.1.1.1", "d"),
        ("$is_bot", "ab"),
        ("$answer = no", "ab"),
        ("$office", "d"),
        ("$office = 0", "abcefg"),
    ],
)
def test_an_if_with_return_403_refuses_the_matching_requests(condition: str, refused: str) -> None:
    site = f"server {{ if ({condition}) {{ return 403; }} location / {{ proxy_pass http://a; }} }}"
    found = imported(MADE + site)
    assert len(found.notes) == condition.startswith(("$arg_", "$cookie_"))
    (listener,) = parse(found.text, directory=Path()).listeners
    pools: Any = {"a-80": SimpleNamespace(name="a-80", cookie_name=None, settings=PoolSettings())}
    routes = ListenerPools(listener, pools).routes
    asked = {
        "a": ("/", "User-Agent: SomeBot/2", b"192.0.2.1"),
        "b": ("/", "User-Agent: crawler, a bot", b"192.0.2.1"),
        "c": ("/", "User-Agent: curl/8", b"192.0.2.1"),
        "d": ("/", "User-Agent: Mozilla\r\nX-Beta: 1", b"10.1.1.1"),
        "e": ("/", "User-Agent: Mozilla\r\nCookie: beta=yes", b"10.9.0.1"),
        "f": ("/?lang=de", "User-Agent: Mozilla", b"192.0.2.1"),
        "g": ("/private/a", "Accept: */*", b"192.0.2.1"),
    }
    taken = ""
    for name, (path, fields, client) in asked.items():
        head = f"GET {path} HTTP/1.1\r\nHost: x\r\n{fields}\r\n\r\n"
        request = RequestParser().parse(head.encode())
        assert request is not None
        taken += (
            name if routes.select_route(request, client=client, secure=False).action.refuses else ""
        )
    assert taken == refused


@pytest.mark.parametrize(
    "condition", ["-f $request_filename", "$http_a != $http_b", "$unknown", "$args ~ a"]
)
def test_an_unsupported_condition_is_noted(condition: str) -> None:
    site = f"server {{ if ({condition}) {{ return 403; }} location / {{ proxy_pass http://a; }} }}"
    found = imported(site)
    assert len(found.notes) == 1


@pytest.mark.parametrize(
    ("name", "hosts"),
    [
        ("a.example", ["a.example"]),
        ("*.a.example", ["**.a.example"]),
        (".a.example", ["a.example", "**.a.example"]),
        ("wiki.*", ["wiki.*"]),
        (r"~^(?<tenant>\D+)\.a\.example$", [r"~^(?<tenant>\D+)\.a\.example$"]),
        (r"~^(?!www)", []),
        ("_", []),
    ],
)
def test_a_server_has_the_hosts_of_its_names(name: str, hosts: list[str]) -> None:
    assert host_patterns(name) == hosts


@pytest.mark.parametrize("source", ["$uri", "$request_uri"])
def test_a_long_map_of_redirects_closes_only_its_own_paths(source: str) -> None:
    lines = "".join(f"/old{number} /new{number};" for number in range(CASES_MAX + 1))
    text = f"map {source} $new {{ {lines} ~^/blog/(.*) /news/$1; }}"
    text += "server { if ($new) { return 301 $new; } location / { proxy_pass http://a; } }"
    listener = served(imported(text))
    answers = [http_answer(listener, "x", path) for path in ("/old7", "/blog/a", "/other")]
    assert answers == ["404", "404", "a-80"]


def test_a_condition_with_more_exceptions_than_anybody_reads_closes_its_place() -> None:
    keys = "".join(f"key{number} 0;" for number in range(CASES_MAX + 1))
    text = f"map $http_x_key $is_bad {{ default 1; {keys} }} server {{ if ($is_bad) "
    found = imported(text + "{ return 403; } location / { proxy_pass http://a; } }")
    assert "CLOSED NOW" in "".join(found.notes.lines())
