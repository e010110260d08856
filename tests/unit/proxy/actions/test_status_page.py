"""Which requests the dashboard takes, and what the admin API gets of them."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from meshlb.config.loader import parse
from meshlb.config.schema import AdminSettings, PoolSettings, RouteSettings
from meshlb.proxy.actions.status_page import StatusPage, with_status_pages
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.unit.proxy.routing.tables import ask

PAGE = 'path = "/s", status_page = true, auth = { pool = "app", path = "/check" }'
METRICS = 'path = "/s", status_page = "metrics", auth = { pool = "app", path = "/check" }'
OUTSIDERS = 'not_from = ["10.0.0.0/8"], refuse = 403'
TO_HTTPS = 'scheme = "http", redirect = "https://{host}"'


def result_of(routes: list[str], target: str, method: str = "GET", more: str = "") -> int | str:
    """Return the status of the node's answer, `app`, or the target that the admin API gets."""
    text = f"""
        pool.app.backend = [{{ name = "a", address = "127.0.0.1:1" }}]
        [[listener]]
        name = "web"
        bind = "127.0.0.1:80"
        pool = "app"
        routes = [{", ".join(f"{{ {route} }}" for route in routes)}]
        {more}
    """
    app, admin = (
        SimpleNamespace(name=name, cookie_name=None, settings=PoolSettings())
        for name in ("app", "admin")
    )
    others: dict[str, Any] = {"pools": {"app": app}, "make_internal_pool": lambda *_: admin}
    table = ListenerPools(parse(text, directory=Path("/")).listeners[0], **others).routes
    route = table.select_route(ask(target, method=method), client=b"192.0.2.1", secure=False)
    if isinstance(route.action, StatusPage):
        assert route.login is not None
        return route.filters.backend_target(target.encode()).decode()
    return route.action.status if route.pool is None else route.pool.name


@pytest.mark.parametrize("path", ["/s", "/s/", "/s/*", "/s*"])
def test_the_page_takes_only_the_requests_that_the_dashboard_needs(path):
    page = [PAGE.replace('"/s"', f'"{path}"')]
    assert result_of(page, "/s") == 307
    assert result_of(page, "/s/") == "/"
    assert result_of(page, "/s/v1/pins?key=a", "HEAD") == "/v1/pins?key=a"
    assert result_of(page, "/s/v1/pins", "DELETE") == "app"
    for target in ("/s/v1/keys", "/s/v1/pins/a", "/s/v1/keys//../status", "/s/v1/status;a", "/sx"):
        assert result_of(page, target) == "app", target


def test_a_metrics_route_is_rewritten_to_the_metrics_path():
    assert result_of([METRICS], "/s/x") == "/metrics"
    assert result_of([METRICS], "/s", "POST") == "app"


@pytest.mark.parametrize("page", [PAGE, METRICS])
@pytest.mark.parametrize("is_above", [True, False])
@pytest.mark.parametrize(
    "other",
    [
        f'path = "/s", {OUTSIDERS}',
        f'path = "/s", {TO_HTTPS}',
        f'path = "/s*", {OUTSIDERS}',
        f'path = "/s/v1", {TO_HTTPS}',
        'path = "/s/v1/pins", exact = true, refuse = 403',
        'path = "*/pins", refuse = 403',
        'path_regex = "pins$", answer = { status = 204 }',
        'path = "/s/v1/pin", refuse = 403',
        'host = "shop.example", answer = { status = 204 }',
        OUTSIDERS,
    ],
)
def test_a_page_has_the_rank_of_any_other_route(page, other, is_above):
    usual = 'path = "/s", answer = { status = 202 }, auth = { pool = "app", path = "/check" }'
    # In the order of the file, a route behind a wider one is an error.
    for more in ("", "first_route_wins = true") if is_above else ("",):
        for target in ("/s", "/s/", "/s/v1/pins"):
            expected, result = (
                result_of([other, route] if is_above else [route, other], target, more=more)
                for route in (usual, page)
            )
            is_page = result == 307 or str(result).startswith("/")
            assert (202 if is_page else result) == expected, (more, target)


def test_the_admin_api_gets_the_token_and_no_header_of_a_login_service(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret\n")
    auth = {"pool": "login", "path": "/check", "fields": ["Authorization"]}
    page = RouteSettings(status_page=True, auth=auth)
    (route,) = with_status_pages((page,), AdminSettings(token_file=str(tmp_path / "token")))
    assert ("Authorization", "Bearer secret") in route.headers.set_request
    assert (route.auth.pool, route.auth.fields) == ("login", ())


def test_a_missing_token_file_leaves_the_page_without_authorization(tmp_path: Path) -> None:
    page = RouteSettings(status_page=True)
    (route,) = with_status_pages((page,), AdminSettings(token_file=str(tmp_path / "none")))
    assert "Authorization" not in dict(route.headers.set_request)
