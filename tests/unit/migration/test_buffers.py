"""An import buffers what the old proxy has buffered."""

from pathlib import Path

import pytest

from meshlb.config.loader import parse
from tests.unit.migration.importing import imported


def buffered(text: str, path: str = "") -> tuple[bool, bool]:
    """Whether the requests and the responses of the route for `path` are buffered."""
    settings = parse(imported(text).text, directory=Path())
    (listener,) = settings.listeners
    route = next((each for each in listener.routes if path and path in (each.path or "")), None)
    pool = settings.pools[route.pool if route else listener.pool or listener.routes[-1].pool]
    requests, responses = (route.buffer_requests, route.buffer_responses) if route else (None, None)
    return (
        pool.buffer_requests if requests is None else requests,
        pool.buffer_responses if responses is None else responses,
    )


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("", (True, True)),
        ("proxy_buffering off;", (True, False)),
        ("proxy_request_buffering off;", (False, True)),
        ("proxy_max_temp_file_size 0;", (True, False)),
    ],
)
def test_a_location_of_nginx_buffers_unless_it_says_otherwise(line, expected):
    passed = "proxy_pass http://10.0.0.1;"
    text = f"server {{ listen 80; location / {{ {passed} }} location /live {{ {line} {passed} }} }}"
    assert (buffered(text), buffered(text, "/live")) == ((True, True), expected)


@pytest.mark.parametrize(
    ("common", "front", "back", "expected"),
    [
        ("", "", "", False),
        ("option", "", "", True),
        ("", "option", "", True),
        ("", "", "option", True),
        ("option", "no option", "no option", False),
    ],
)
def test_haproxy_buffers_requests_if_one_of_its_sections_says_so(common, front, back, expected):
    common, front, back = (each and f"{each} http-buffer-request" for each in (common, front, back))
    text = (
        f"defaults\n mode http\n {common}\nfrontend web\n bind :80\n {front}\n"
        f" default_backend app\nbackend app\n {back}\n server s1 10.0.0.1:80\n"
    )
    assert buffered(text) == (expected, False)


def test_an_imported_ingress_buffers_requests_as_ingress_nginx_does():
    text = (
        "apiVersion: networking.k8s.io/v1\nkind: Ingress\nmetadata: {name: shop}\n"
        "spec: {defaultBackend: {service: {name: app, port: {number: 80}}}}\n"
    )
    assert buffered(text) == (True, False)
