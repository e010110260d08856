"""What HAProxy answers by itself: its statistics page, and pages for errors."""

from pathlib import Path
from typing import Any

import pytest

from meshlb.migration.convert import Conversion, convert
from meshlb.migration.haproxy.routes import PRIVATE_NETWORKS
from tests.unit.migration.importing import HAPROXY, http_answer, imported, listener_of, served

SITE = """
defaults
    mode http
frontend web
    bind :80
    default_backend app
{said}
backend app
    server a 10.0.0.1:80
"""


def read(said: str, tmp_path) -> tuple[dict[str, Any], Conversion]:
    """The first route of the site, and all else."""
    found = imported(SITE.format(said=said), tmp_path, has_files=True)
    return listener_of(found).get("routes", [{}])[0], found


def test_a_stats_page_keeps_its_path_realm_and_login(tmp_path) -> None:
    said = """
    stats enable
    stats uri /haproxy?stats
    stats realm Our\\ Site
    stats auth ali:open"""
    route, found = read(said, tmp_path)
    assert route == {
        "path": "/haproxy",
        "status_page": True,
        "users_file": "users.users",
        "realm": "Our Site",
    }
    assert found.files["users.users"].startswith("ali:$2b$")
    assert not found.notes


def test_a_stats_page_without_a_password_is_limited_to_private_networks(tmp_path) -> None:
    route, found = read("    stats enable", tmp_path)
    assert route == {"path": "/haproxy", "status_page": True, "from": [*PRIVATE_NETWORKS]}
    (note,) = found.notes.lines()
    assert "has no password" in note


def test_stats_timeout_alone_creates_no_page(tmp_path) -> None:
    assert read("    stats timeout 5s", tmp_path)[0] == {}


def test_the_page_of_the_usual_backend_is_that_of_the_listener() -> None:
    text = (
        "defaults\n  mode http\nfrontend www\n  bind :80\n  default_backend app\n"
        "  use_backend other if { hdr(host) a.example }\nbackend other\n  server s 10.0.0.2:80\n"
        "backend app\n  stats uri /stats\n  server s1 10.0.0.1:80\n"
    )
    listener = listener_of(imported(text))
    other, route, rest = listener["routes"]
    assert rest == {"path_regex": "^/stats", "refuse": 404}
    assert (other["pool"], listener["pool"]) == ("other", "app")
    assert (route["path"], route["status_page"]) == ("/stats", True)


def test_a_deny_rule_comes_before_the_stats_page(tmp_path) -> None:
    said = "    http-request deny if !{ src 10.0.0.0/8 }\n    stats uri /stats\n    stats auth a:b"
    refused, page, _ = listener_of(read(said, tmp_path)[1])["routes"]
    assert (refused["not_from"], refused["refuse"]) == (["10.0.0.0/8"], 403)
    assert page["status_page"]


WITH_PAGES = """
defaults
    mode http
    errorfile 503 errors/503.http
    errorfile 408 /dev/null
frontend www
    bind :80
    default_backend app
backend app
    errorfile 504 errors/504.http
    server s1 10.0.0.1:80
"""
PAGE = "HTTP/1.0 503 Busy\r\nContent-Type: text/html\r\n\r\n<h1>busy"


def test_the_error_files_of_haproxy_are_pages_where_they_are_there(tmp_path) -> None:
    (tmp_path / "haproxy.cfg").write_text(WITH_PAGES)
    assert len(list(convert(tmp_path / "haproxy.cfg", directory=tmp_path).notes.lines())) == 1
    (tmp_path / "errors").mkdir()
    for status in (503, 504):
        (tmp_path / "errors" / f"{status}.http").write_text(PAGE)
    found = convert(tmp_path / "haproxy.cfg", directory=tmp_path)
    (note,) = found.notes.lines()
    assert ":5: errorfile: " in note
    assert "`errorfile` is a whole response" in found.defaults
    (_, (page,)), (status, _) = served(found, tmp_path).error_pages
    assert status == "504"
    assert (page.kind, page.text) == (b"text/html", b"<h1>busy")


def test_a_stats_page_in_the_query_of_the_root_does_not_take_the_whole_site(tmp_path) -> None:
    route, found = read("stats uri /?stats\nstats auth ali:open", tmp_path)
    assert (route["path"], listener_of(found)["pool"]) == ("/haproxy", "app")
    assert "is now at /haproxy" in "".join(found.notes.lines())


def test_a_stats_page_that_hides_a_path_of_the_application_is_noted(tmp_path) -> None:
    route, found = read("stats uri /admin?stats\nstats auth ali:open", tmp_path)
    assert route["path"] == "/admin"
    assert "hides the application's /admin" in "".join(found.notes.lines())


@pytest.mark.parametrize(
    "location",
    ["/new?from=%[path]&a=1", "/new?a=1&%[query]", "/to/%[src]", "/to%HP", "/to/%{+E}[path]/"],
)
def test_a_redirect_with_an_unknown_expression_is_noted(location: str, tmp_path) -> None:
    route, found = read(f"    http-request redirect location {location}", tmp_path)
    assert "redirect" not in route
    assert [*found.notes.urgent()]


@pytest.mark.parametrize(
    ("line", "target"),
    [
        ("http-request redirect location /a%%C3%%A4", "/a%C3%A4"),
        ("redirect location /a%C3%A4", "/a%C3%A4"),
        ("http-request redirect location https://b.example/%[path]", "https://b.example"),
    ],
)
def test_a_redirect_has_the_target_of_its_expression(line: str, target: str, tmp_path) -> None:
    assert read(f"    {line}", tmp_path)[0]["redirect"] == target


@pytest.mark.parametrize("name", ["moved.map", "admin.map"])
def test_a_map_of_redirects_closes_only_its_own_paths(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text("".join(f"/old{n} /new{n}\n" for n in range(60)))
    lookup = f"path,map({tmp_path / name})"
    rule = f"http-request redirect location %[{lookup}] if {{ {lookup} -m found }}"
    listener = served(imported(HAPROXY % rule))
    assert [http_answer(listener, "x", path) for path in ("/old59", "/new1")] == ["403", "app"]
