"""Regular expressions of nginx and HAProxy, as routes have them."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.migration.routing.criteria import Criterion, all_of, one_of
from meshlb.migration.routing.expressions import (
    WORDS_BYTES_MAX,
    _without_lookahead,
    host_regex_condition,
    path_regex_condition,
)
from tests.unit.migration.importing import (
    HAPROXY,
    ends,
    http_answer,
    imported,
    served,
    whole_listener,
)

NGINX = "http { upstream app { server 10.0.0.1; } server { listen 80; %s } }"
PASS = "proxy_pass http://app"

_LOOKAHEADS = (
    r"/\.(?!ab)",
    r"/\.(?!a|ab/|b\.).*",
    "^/(?!a$|(b))(.+)",
    r"^(?!.*\.a$)/b",
    "^/a(?!/)",
)


@given(
    st.sampled_from(_LOOKAHEADS),
    st.lists(st.sampled_from(["a", "b", ".a", ".ab", ".AB", ".b.", ".ba"]), min_size=1, max_size=3),
    st.booleans(),
)
def test_a_converted_lookahead_matches_the_same_paths(text, segments, ignores_case):
    path = "/" + "/".join(segments)
    at = one_of([Criterion("path", path, is_exact=True)])
    is_taken = bool(all_of([at, path_regex_condition(text, ignores_case=ignores_case)]))
    assert is_taken == bool(re.search(text, path, re.IGNORECASE if ignores_case else 0))


@pytest.mark.parametrize("text", ["^/((?!a).)*$", r"/(a)\1", "^/(?!a)b|c", "/a+(?!b)c", "("])
def test_an_expression_that_re2_lacks_is_not_approximated(text):
    assert path_regex_condition(text) is None


def test_an_expression_for_a_host_cannot_ask_for_a_port():
    assert host_regex_condition(r"^a\.test:8080$") is None
    assert host_regex_condition(r"^(?:www\.)?a\.test(:\d+)?$") is not None


@pytest.mark.parametrize(
    ("lines", "answers"),
    [
        (r"location ~ ^/v\d+/ { return 403; }", {"/v12/a": "403", "/V1/": "403", "/vx/": "app"}),
        (r"location ~* ^/(\d+)/(.*) { %s/$2/$1?$args; }", {"/1/a%20b?c": "app:/a%20b/1?c"}),
        (r"location ~ ^/u/(\d+)$ { return 301 /users/$1; }", {"/u/7": "/users/7"}),
        (r"rewrite ^/(\w+)/(\d+)$ /$2/$1 permanent;", {"/a/1?b": "/1/a?b", "/a/b": "app"}),
        (
            r"location ~ ^/a { rewrite (\d+)$ /i?n=$1 break; %s; }",
            {"/a/12?b": "app:/i?n=12&b", "/b/12": "app", "/a/b": "app"},
        ),
        (
            r"location ~ ^/a { location ~ \d$ { return 403; } %s; }",
            {"/a/1": "403", "/b/1": "app", "/a/b": "app"},
        ),
        (
            "location ~ /" + ".*" * 30 + "/x { return 403; } location = /" + "a" * 60 + " { %s; }",
            {"/a/x": "403"},
        ),
    ],
    ids=range(7),
)
def test_expressions_of_nginx_keep_their_meaning(lines, answers):
    found = imported(NGINX % f"{lines.replace('%s', PASS)} location / {{ {PASS}; }}")
    assert ends(found, *answers) == [*answers.values()]


def test_expressions_of_haproxy_keep_their_meaning():
    lines = (
        r"""http-request deny if { path_reg ^/v[0-9]+/ } { path_reg -i \.bak$ } !{ path_beg /v0 }"""
    )
    answers = ends(imported(HAPROXY % lines), "/v1/a.BAK", "/v1/a", "/a.bak", "/v0/a.bak")
    assert answers == ["403", "app", "app", "app"]
    moved = imported(HAPROXY % r"http-request replace-path ^/([0-9]+)/(.*) /\2/\1")
    answers = [http_answer(served(moved), "x", path) for path in ("/1/a?b", "/a/b")]
    assert answers == ["app:/a/1?b", "app"]


def test_expressions_for_hosts_and_fields_are_written_as_they_are():
    lines = r"http-request deny if { hdr_reg(host) ^a\d } { hdr_reg(user-agent) -i bot|crawl }"
    found = imported(HAPROXY % lines)
    assert whole_listener(found)["routes"] == [
        {"host_regex": r"^a\d", "header_regex": {"user-agent": "(?i)bot|crawl"}, "refuse": 403}
    ]
    assert r"'^a\d'" in found.text


def test_expressions_in_a_snippet_apply_only_to_the_host_and_path_of_their_ingress():
    text = r"""
kind: Ingress
metadata:
  name: app
  annotations:
    nginx.ingress.kubernetes.io/configuration-snippet: |
      if ($host ~ ^b) { return 410; }
      rewrite /(\d+)$ /item?id=$1 break;
spec:
  rules:
  - host: a.test
    http:
      paths:
      - {path: /app, pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
"""
    listener = served(imported(text))
    assert http_answer(listener, "a.test", "/app/7").endswith(":/item?id=7")
    assert http_answer(listener, "a.test", "/other/7") == "404"
    assert http_answer(listener, "b.test", "/app") == "404"


def test_a_lookahead_with_long_words_is_not_spelled_out() -> None:
    longest = "a" * WORDS_BYTES_MAX
    assert "?!" not in _without_lookahead(rf"/\.(?!{longest})")[0]
    assert "?!" in _without_lookahead(rf"/\.(?!{longest}a)")[0]
