"""Which requests for the dashboard go on, and what the admin API gets of them."""

from pathlib import Path

import pytest

from meshlb.config.schema import AdminSettings, RouteSettings
from meshlb.proxy.actions.status_page import with_status_pages


def test_the_page_has_a_route_for_each_of_its_requests_and_all_are_guarded(tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret\n")
    admin = AdminSettings(token_file=str(tmp_path / "token"))
    plain = RouteSettings(path="/a", refuse=403)
    page = RouteSettings.model_construct(path="/s/", status_page=True, users_file=tmp_path / "u")
    first, slashed, *others = with_status_pages((plain, page), admin)
    assert first is plain
    assert (slashed.path, slashed.redirect, slashed.status_page) == ("/s", "/s/", False)
    assert {each.path for each in others} >= {"/s/", "/s/v1/status", "/s/v1/pools"}
    for each in others:
        assert (each.exact, each.method, each.strip_prefix) == (True, ("GET", "HEAD"), "/s")
        assert each.users_file == tmp_path / "u"
        assert ("Authorization", "Bearer secret") in each.headers.set_request


def test_a_missing_token_file_leaves_the_page_routes_without_authorization(tmp_path: Path) -> None:
    page = RouteSettings.model_construct(status_page=True)
    (*routes,) = with_status_pages((page,), AdminSettings(token_file=str(tmp_path / "none")))
    assert {each.path for each in routes} >= {"/", "/v1/members"}
    assert "Authorization" not in dict(routes[0].headers.set_request)


def test_a_metrics_route_is_rewritten_to_the_metrics_path() -> None:
    page = RouteSettings.model_construct(path="/up/*", status_page="metrics")
    (route,) = with_status_pages((page,), AdminSettings())
    assert (route.path, route.rewrite, route.method) == ("/up/*", "/metrics", ("GET", "HEAD"))


@pytest.mark.parametrize(
    ("options", "is_above", "is_refused"),
    [
        ({"path": "/s/v1/pins"}, False, True),
        ({"path": "/s/v1/pins", "exact": True}, False, True),
        ({"path": "/s/v1/pin*"}, False, True),
        ({"path": "*/pins"}, False, True),
        ({"path_regex": "pins$"}, False, True),
        ({"path": "/s", "not_from": ["10.0.0.0/8"]}, True, True),
        ({"path": "/s", "not_from": ["10.0.0.0/8"]}, False, False),
        ({"path": "/s"}, True, False),
        ({"path": "/s*", "not_from": ["10.0.0.0/8"]}, True, False),
        ({"path": "/s/v1/pin"}, True, False),
        ({"path": "/s/v1/pins", "host": "other.example"}, True, False),
        ({"not_from": ["10.0.0.0/8"]}, True, False),
    ],
)
def test_a_refusal_that_outranks_the_pages_route_comes_first(options, is_above, is_refused):
    refusal = RouteSettings(refuse=403, **options)
    page = RouteSettings(path="/s", status_page=True, **{"from": ["127.0.0.1"]})
    routes = with_status_pages((refusal, page) if is_above else (page, refusal), AdminSettings())
    # A refusal with conditions has to precede the page's route; one without has to replace it.
    for_path = [each for each in routes if each.exact and each.path == "/s/v1/pins"]
    if refusal.not_from:
        assert [each.refuse for each in for_path] == ([403, None] if is_refused else [None])
    else:
        assert any(each.status_page for each in for_path) is not is_refused


def test_a_later_refusal_does_not_come_first_if_the_order_of_the_file_applies():
    page = RouteSettings(status_page=True)
    refusal = RouteSettings(path="/v1", refuse=403)
    routes = with_status_pages((page, refusal), AdminSettings(), first_route_wins=True)
    assert [each for each in routes if each.refuse] == [refusal]


@pytest.mark.parametrize(("path", "prefix"), [("/s/*", "/s"), ("/s*", "/s"), ("/*", "")])
def test_a_final_star_is_not_part_of_the_pages_paths(path, prefix):
    routes = with_status_pages((RouteSettings(path=path, status_page=True),), AdminSettings())
    assert f"{prefix}/v1/status" in [route.path for route in routes]
