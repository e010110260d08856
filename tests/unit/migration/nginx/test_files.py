"""Files that nginx serves itself, and its pages for errors."""

import tomllib
from pathlib import Path
from typing import Any

import pytest

from meshlb.foreign_syntax.source import SourceKind, UnreadableError
from meshlb.migration.convert import convert, convert_text
from tests.unit.migration.importing import imported, listener_of
from tests.unit.transcript import rows

SERVER = """
server {
    listen 80;
    root ROOT;
    proxy_set_header Host $host;
    location /app/ { proxy_pass http://10.0.0.1; }
    %s
}
"""


@pytest.fixture
def root(tmp_path: Path) -> Path:
    (tmp_path / "static").mkdir()
    (tmp_path / "50x.html").write_text("busy")
    (tmp_path / "index.html").write_text("home")
    (tmp_path / "static" / "app.html").write_text("app")
    return tmp_path


def routes(line: str, root: Path) -> tuple[dict[str, Any], int]:
    """The routes by their paths, beside that for `/app/`, and the number of notes."""
    text = (SERVER % line).replace("ROOT", str(root))
    found = imported(text, root)
    listener = listener_of(found)
    by_path = {
        each.pop("path", each.get("path_regex", "/")).rstrip("*"): each
        for each in listener.get("routes", ())
    }
    by_path.pop("/app/", None)
    common = {key: listener[key] for key in ("headers",) if key in listener}
    by_path = {path: {**common, **options} for path, options in by_path.items()}
    return {"pages": listener.get("error_pages"), **by_path}, len(found.notes)


SERVED = r"""
location / { try_files $uri $uri/ =404; }
    path = "/", files = "ROOT"
location /static/ { }
    path = "/static/", files = "ROOT"
location / { try_files $uri $uri/ /index.html?$args; }
    path = "/", files = "ROOT", fallback = "index.html"
location / { try_files $uri $uri/ /index.html =404; }
    path = "/", files = "ROOT", fallback = "index.html"
location / { try_files $uri /index.html$is_args$args; }
    path = "/", files = "ROOT", fallback = "index.html"
location / { try_files $uri $uri.html $uri/ =404; }
    path = "/", files = "ROOT", ending = ".html"
location = /start { index x; try_files /index.html =404; }
    path = "/start", files = "ROOT", exact = true, rewrite = "/index.html"
location /s { alias ROOT/static/; }
    path = "/s", files = "ROOT/static", strip_prefix = "/s"
location ~ ^/s/(.*)$ { alias ROOT/static/$1; }
    path = "^/s/(.*)$", path_regex = "^/s/(.*)$", files = "ROOT/static", rewrite = "/{1}"
location /s/ { alias ROOT/static/; try_files $uri /s/app.html; }
    path = "/s/", files = "ROOT/static", strip_prefix = "/s", fallback = "app.html"
location /static/ { autoindex on; }
    path = "/static/", files = "ROOT", listing = true
location = /healthz { return 200; }
    path = "/healthz", exact = true, answer = { text = "" }
location /v { default_type application/json; return 200 '{"v": 1}'; }
    path = "/v", answer = { text = '{"v": 1}', type = "application/json" }
location /hook { add_header X-A b always; return 204; }
    path = "/hook", answer = { status = 204 }, headers = { add_response = { X-A = "b" } }
location /s/ { alias ROOT/static/; }
    path = "/s/", files = "ROOT/static", strip_prefix = "/s"
location = /a.txt { alias ROOT/a.txt; }
    path = "/a.txt", files = "ROOT", exact = true
location /s/ { try_files $uri $uri/ @app; } location @app { proxy_pass http://127.0.0.1:3000; }
    path = "/s/", files = "ROOT", pool = "127-0-0-1-3000", max_body = "1MiB"
location /static/ { add_header X-A b always; }
    path = "/static/", files = "ROOT", headers = { add_response = { X-A = "b" } }
"""


@pytest.mark.parametrize(("line", "route"), rows(SERVED))
def test_files_are_served_as_before(root: Path, line: str, route: str) -> None:
    found, notes = routes(line, root)
    expected = tomllib.loads(f"route = {{ {route.replace('ROOT', str(root))} }}")["route"]
    path = expected.pop("path")
    assert (found[path], notes) == (expected, 0)


def test_a_home_page_that_the_application_has_is_not_taken_from_the_folder(root) -> None:
    line = "location / { try_files $uri @app; } location @app { proxy_pass http://127.0.0.1:3000; }"
    found, notes = routes(line, root)
    assert ("files" in found.get("/", {}), notes) == (False, 1)
    (root / "index.html").unlink()
    found, notes = routes(line, root)
    assert (found["/"]["files"], notes) == (str(root), 0)


@pytest.mark.parametrize(
    ("expires", "field"),
    [("1h30m", "max-age=5400"), ("max", "max-age=315360000"), ("-1", "no-cache"), ("off", None)],
)
def test_expires_becomes_cache_control(root, expires, field) -> None:
    found, notes = routes(f"expires {expires}; location /static/ {{ }}", root)
    (set_on_status,) = found["/static/"].get("headers", {None: None}).values()
    fields = [None] if set_on_status is None else [*set_on_status.values()]
    assert (fields, notes) == ([field and {"Cache-Control": field}], 0)


def test_a_lifetime_that_depends_on_the_answer_is_noted(root) -> None:
    assert routes("expires $lifetime; location /static/ { }", root)[1] == 1


@pytest.mark.parametrize(
    "line",
    [
        "location / { } location ~ /private(?=[0-9]) { internal; }",
        "location / { location ~ /private(?=[0-9]) { internal; } }",
    ],
)
def test_files_that_a_route_cannot_guard_are_left_to_a_web_server(root, line) -> None:
    found, notes = routes(line, root)
    assert not any("files" in (options or ()) for options in found.values())
    assert notes


@pytest.mark.parametrize(
    ("line", "path", "guard"),
    [
        ("location ~ \\.php$ { fastcgi_pass unix:/run/php.sock; }", r"\.php$", {"refuse": 404}),
        ("location /static/ { auth_basic a; auth_basic_user_file ROOT/users; }", "/static/", None),
        (
            "location /static/ { allow 10.0.0.0/8; deny all; }",
            "/static/",
            {"refuse": 403, "not_from": ["10.0.0.0/8"]},
        ),
    ],
)
def test_files_are_guarded_as_before(root, line, path, guard) -> None:
    (root / "users").write_text("ann:$apr1$9Cv/OMGj$ZomWQzuQL.3TRCS81A1g/0\n")
    text = (SERVER % f"location / {{ }} {line}").replace("ROOT", str(root))
    found = imported(text, root)
    listener = listener_of(found)
    first = next(r for r in listener["routes"] if path in r.get("path", r.get("path_regex", "")))
    others = {key: value for key, value in first.items() if not key.startswith("path")}
    assert others == guard if guard else others["users_file"] == str(root / "users")


@pytest.mark.parametrize(
    "inside",
    [
        "alias /nowhere/;",
        "index home.html;",
        "try_files $uri /static/index.php;",
    ],
)
def test_an_untranslatable_file_location_gets_404_instead_of_the_outer_files(root, inside) -> None:
    found, notes = routes(f"location /static/ {{ {inside} }}", root)
    assert found["/"] == {"files": str(root)}
    assert (found["/static/"], notes) == ({"refuse": 404}, 1)


@pytest.mark.parametrize("more", ["", "error_page 502 /50x.html;"])
def test_an_alias_outside_of_a_location_serves_no_files(root, more) -> None:
    passed = "location /app { proxy_pass http://127.0.0.1:9001; }"
    text = f"server {{ listen 80; alias {root}/; {more} {passed} }}"
    converted = convert_text(text, "file", SourceKind.NGINX, directory=Path(), secrets=Path())
    assert "files" not in converted.text
    assert any("move it into a location" in line for line in converted.notes.lines())


def test_the_file_system_root_is_never_served() -> None:
    for root in ("", "root /;", "root html;", "root $dir;"):
        text = f"server {{ listen 80; {root} location / {{ }} location /a {{ alias /; }}\n}}"
        with pytest.raises(UnreadableError):
            convert_text(text, "file", SourceKind.NGINX, directory=Path(), secrets=Path())


def test_a_page_for_errors_is_that_of_the_listener(root) -> None:
    page = str(root / "50x.html")
    found, notes = routes("error_page 502 503 /50x.html; location = /50x.html { internal; }", root)
    assert (found["pages"], notes) == ({"502": page, "503": page}, 0)
    for line in (
        "error_page 502 /none.html;",
        "error_page 502 =200 /50x.html;",
        "error_page 502 https://a.example/;",
        "error_page 502 /app/50x.html;",
    ):
        found, notes = routes(line, root)
        assert (found["pages"], notes) == (None, 1)


def test_a_template_has_the_variables_of_the_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("APP_HOST", "10.0.0.7")
    (tmp_path / "default.conf.template").write_text(
        "server { listen 80;\n# $APP_GONE\n"
        "location / { proxy_pass http://$APP_HOST:8080; proxy_set_header A $host; }\n"
        "location /a { proxy_pass http://${APP_GONE}; } }"
    )
    found = convert(tmp_path / "default.conf.template", directory=tmp_path)
    assert "10.0.0.7:8080" in found.text
    assert ":4: ${APP_GONE}: not set in the environment of this command: $APP_GONE" in "".join(
        found.notes.lines()
    )
