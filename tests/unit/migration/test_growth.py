"""The work of an import grows with the size of the file, not with its square."""

from functools import partial

import pytest

from tests.steps import steps_of
from tests.unit.migration.importing import imported

HOST = "{ hdr(host) b@.example }"


@pytest.mark.parametrize(
    "rules",
    [
        f"use_backend b@ if {HOST}",
        f"http-request set-header X-Site s@ if {HOST}\n use_backend b@ if {HOST}",
        "http-request set-header X-Site s@ if { path_beg /s@/ }",
        f"http-request set-path /a%[path] if {HOST}",
    ],
)
def test_each_further_customer_of_a_frontend_costs_the_same(rules: str) -> None:
    def steps(customers: int) -> int:
        lines = (f" {rules}\n".replace("@", str(100 + n)) for n in range(customers))
        backends = (f"backend b{100 + n}\n server s 10.0.0.1:{n + 1}\n" for n in range(customers))
        start = "defaults\n mode http\nfrontend web\n bind :80\n default_backend b100\n"
        text = "".join([start, *lines, *backends])
        text += " timeout tunnel 1m\n"  # The other backends then use the frontend's timeout.
        imported(text)  # Fills the caches.
        return steps_of(partial(imported, text))

    few, more, most = map(steps, (10, 40, 70))
    assert (most - more) / (more - few) < 1.01


@pytest.mark.parametrize(
    ("start", "line", "end"),
    [
        ("", "listen l@\n bind 10.0.0.@:80\n server s 10.0.0.1:81\n", ""),
        (
            "listen web\n bind :80\n server s 10.0.0.1:81\n",
            " http-request allow if { src 10.0.@.0/24 }\n",
            " http-request deny\n",
        ),
    ],
    ids=["listeners", "allow rules"],
)
def test_each_further_listener_or_exception_costs_the_same(start, line, end) -> None:
    def steps(count: int) -> int:
        lines = "".join(line.replace("@", str(100 + 2 * n)) for n in range(count))
        imported(text := f"defaults\n mode http\n{start}{lines}{end}")
        return steps_of(partial(imported, text))

    few, more, most = map(steps, (10, 40, 70))
    assert (most - more) / (more - few) < 1.01


PASS = "proxy_pass http://10.0.0.1;"
NGINX_SHAPES = {
    "names": ("server {{ server_name {0}; location / {{ {1} }} }}", "a%d.test *.a%d.test "),
    "domains": ("{0}", f"server {{ server_name .a%d.test; location /%d/ {{ {PASS} }} }}"),
    "files": ("server {{ root /tmp; error_page 500 /a.html; {0} }}", "location /%d/%d/ { }"),
    "locations": ("server {{ {0} }}", f"location /a%d/ {{ rewrite ^ /b%d/ last; {PASS} }}"),
    "rewrites": ("server {{ location / {{ {0} {1} }} }}", "rewrite ^/a%d/$ /b%d/ last;"),
    "server": ("server {{ {0} location / {{ {1} }} }}", "rewrite ^/a%d/$ /b%d/ last;"),
    "map": (
        "map $request_uri $to {{ {0} }} server {{ if ($to) {{ return 301 $to; }} {1} }}",
        "/a%d /b%d;",
    ),
}
"""Files of nginx, each with the line that it has many of."""


@pytest.mark.parametrize("shape", NGINX_SHAPES)
def test_each_further_line_of_nginx_costs_the_same(shape: str) -> None:
    def steps(count: int) -> int:
        frame, line = NGINX_SHAPES[shape]
        text = frame.format("".join(line % (n, n) for n in range(100, 100 + count)), PASS)
        text += f"server {{ listen 81; location / {{ {PASS} }} }}"
        imported(text)  # Fills the caches.
        return steps_of(partial(imported, text))

    few, more, most = map(steps, (20, 40, 60))
    assert (most - more) / (more - few) < 1.02
