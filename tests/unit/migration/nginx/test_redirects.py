"""Redirects of nginx, as routes."""

import pytest

from tests.unit.migration.importing import ends, http_answer, imported, served


@pytest.mark.parametrize("names", ["", "server_name _;", "server_name a.test;"])
@pytest.mark.parametrize("target", ["/closed", "http://b.test/closed"])
def test_a_server_redirects_also_a_request_that_is_at_the_target(names: str, target: str) -> None:
    found = imported(
        f"server {{ listen 80; {names} return 302 {target};"
        " location / { proxy_pass http://10.0.0.1; } }"
    )
    assert "redirect_always = true" in found.text
    assert http_answer(served(found), "b.test", "/closed") == target


def test_a_redirect_keeps_the_headers_that_nginx_added() -> None:
    found = imported("server { add_header X-Site a; return 301 https://b.test$request_uri; }")
    assert "X-Site" in found.text


@pytest.mark.parametrize("port", [80, 8080])
def test_a_redirect_that_loses_an_unusual_port_gets_a_note(port: int) -> None:
    found = imported(f"server {{ listen {port}; return 301 https://$http_host/new; }}")
    assert ("has no port" in "".join(found.notes.lines())) == (port == 8080)


EXACT = {
    "return 302 $scheme://$http_host/new": "/new",
    "return 302 $scheme://$host:$server_port/new": "http://www.a.test:8080/new",
    "return 302 https://${Host}:$server_port$request_uri": "https://www.a.test:8080/a/b?x=1",
    "return 302 https://$server_name$request_uri": "https://a.test/a/b?x=1",
    "return 302 https://www.$server_name/": "https://www.a.test/",
    "return 302 https://b.test": "https://b.test/",
    "return 302 https://b.test$uri": "https://b.test/a/b",
    "return 302 https://b.test$document_uri/": "https://b.test/a/b/",
    "return 302 https://b.test$uri?$query_string": "https://b.test/a/b?x=1",
    "return 302 /new$request_uri": "/new/a/b?x=1",
    "return 302 /new?y=2&$args": "/new?y=2&x=1",
    "set $to b.test; return 302 https://$to$uri$is_args$args": "https://b.test/a/b?x=1",
    "rewrite ^/(.*)$ https://b.test/$1? permanent": "https://b.test/a/b",
    "rewrite ^/(.*)$ https://b.test/$1 permanent": "https://b.test/a/b?x=1",
    "rewrite ^(?<all>.*)$ https://b.test$all? permanent": "https://b.test/a/b",
    "rewrite ^(/.*)$ https://b.test$1 permanent": "https://b.test/a/b?x=1",
    "rewrite ^ https://b.test$uri? permanent": "https://b.test/a/b",
    "rewrite ^ https://b.test$request_uri? permanent": "https://b.test/a/b?x=1",
    "rewrite ^ https://b.test/$1 permanent": "https://b.test/?x=1",
    "rewrite ^/(.*) /new?from=$1 redirect": "/new?from=a/b&x=1",
}
"""Where each line sends a request for `http://www.a.test:8080/a/b?x=1`."""
SERVER = "server { listen 8080; server_name .a.test; %s; }"


@pytest.mark.parametrize("line", EXACT)
def test_a_redirect_has_the_host_port_path_and_query_that_it_had(line: str) -> None:
    assert ends(imported(SERVER % line), "/a/b?x=1", host="www.a.test:8080") == [EXACT[line]]


@pytest.mark.parametrize(
    "line",
    [
        "rewrite ^ https://b.test$request_uri permanent",
        "rewrite ^ /new$is_args$args permanent",
        "rewrite ^/(.*) https://b.test$1 permanent",
        "return 302 /new?y=2$is_args$args",
        "return 302 /new&$args",
        "return 302 '/{host}'",
        "return 302 https://$hostname/",
        "return 302 /login?from=$request_uri",
    ],
)
def test_a_redirect_that_a_route_would_write_differently_gets_a_note(line: str) -> None:
    assert imported(
        SERVER % f"location /a {{ {line}; }} location /b {{ return 200; }} gzip off"
    ).notes.has_losses


@pytest.mark.parametrize(
    ("locations", "answer"),
    [
        ("location = /app/ { %s }", "/app/?x=1"),
        ("location ^~ /app/ { %s }", "/app/?x=1"),
        ("location /a { location = /app/ { %s } return 403; }", "/app/?x=1"),
        ("location = /app/ { return 403; } location /app/ { %s }", "/app/?x=1"),
        ("location = /app/ { %s } location /app { return 403; }", "403"),
    ],
)
def test_a_path_without_the_slash_of_a_backends_location_is_redirected(locations, answer) -> None:
    found = imported(f"server {{ {locations % 'proxy_pass http://10.0.0.1;'} }}")
    assert http_answer(served(found), "a.test", "/app?x=1") == answer


@pytest.mark.parametrize("server", ["add_header X-A b always;", ""])
def test_a_redirect_has_only_the_headers_of_its_own_location(server: str) -> None:
    backend = "location / { add_header X-A b always; proxy_pass http://10.0.0.1; }"
    found = imported(f"server {{ {server} location /old {{ return 301 /new; }} {backend} }}")
    assert found.text.count("X-A") == 1
    assert bool(served(found).headers.add_response) == bool(server)


@pytest.mark.parametrize("line", ["return 302 https://b.test$uri", "rewrite ^/b /c redirect"])
def test_a_redirect_after_a_rewrite_gets_a_note(line: str) -> None:
    found = imported(SERVER % f"location / {{ rewrite ^/a/(.*) /$1; {line}; }} gzip off")
    assert "earlier `rewrite`" in "".join(found.notes.lines())
