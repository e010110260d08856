"""The warning about a refusal of addresses that a route with a host outranks."""

from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.config.outranked_refusals import warnings

BLOCK = 'from = ["198.51.100.9"], refuse = 403'
ALLOW = 'not_from = ["10.0.0.0/8"], answer = { status = 503 }'
SHOP = 'host = "shop.example"'
SERVE = 'pool = "app"'


def warnings_for(*routes: str, more: str = "") -> list[str]:
    listed = ", ".join(f"{{ {route} }}" for route in routes)
    text = f"""
        pool.app.backend = [{{ name = "s1", address = "127.0.0.1:9001" }}]
        [[listener]]
        name = "web"
        bind = "127.0.0.1:8080"
        routes = [{listed}]
        {more}
    """
    return list(warnings(parse(text, directory=Path("/nowhere"))))


@pytest.mark.parametrize(
    "routes",
    [
        [BLOCK, f"{SHOP}, {SERVE}"],
        [ALLOW, f"{SHOP}, {SERVE}"],
        [f'{BLOCK}, path = "/**"', f"{SHOP}, {SERVE}"],
        [f'{BLOCK}, path = "/"', f"host_regex = 'shop.example', {SERVE}"],
        [f'{BLOCK}, host = "*.example"', f"{SHOP}, {SERVE}"],
        [f'{BLOCK}, host = "**.example"', f'host = "*.shop.example", {SERVE}'],
        # These copies do not cover the route.
        [BLOCK, f"{SHOP}, {BLOCK}", f'{SHOP}, path = "/api", {SERVE}'],
        [BLOCK, f'{SHOP}, {BLOCK}, path = "/**"', f'{SHOP}, path = "/a", exact = true, {SERVE}'],
        [BLOCK, f'{SHOP}, path = "*.php", {SERVE}', f'{SHOP}, {BLOCK}, path = "/**"'],
        [BLOCK, f'{SHOP}, method = ["GET"], {SERVE}', f"{SHOP}, {BLOCK}"],
        [BLOCK, f"{SHOP}, {BLOCK.replace('.9', '.8')}", f"{SHOP}, {SERVE}"],
        [BLOCK, f'host = "blog.example", {BLOCK}', f"{SHOP}, {SERVE}"],
        [BLOCK, f'{SHOP}, {BLOCK}, method = ["POST"]', f"{SHOP}, {SERVE}"],
        [
            f'{BLOCK}, method = ["POST", "PUT"]',
            f'{SHOP}, {BLOCK}, method = ["PUT"]',
            f"{SHOP}, {SERVE}",
        ],
        [
            'from = ["10.0.0.0/22"], refuse = 403',
            f'{SHOP}, from = ["10.0.0.0/24", "10.0.3.0/24"], refuse = 403',
            f"{SHOP}, {SERVE}",
        ],
        [BLOCK, f'{SHOP}, from = ["198.51.0.0/16"], {SERVE}'],
    ],
)
def test_a_refusal_that_a_host_escapes_gets_a_warning_that_names_the_host(routes):
    (warning,) = warnings_for(*routes)
    assert warning.startswith("listener[0].routes[0]: does not refuse requests for ")
    assert 'shop.example"' in warning
    assert warnings_for(*routes, more="first_route_wins = true") == []


@pytest.mark.parametrize(
    "routes",
    [
        [BLOCK, f'path = "/api", {SERVE}'],
        [f'{BLOCK}, path = "/admin"', f"{SHOP}, {SERVE}"],
        ["refuse = 404", f"{SHOP}, {SERVE}"],
        [BLOCK, f"{SHOP}, refuse = 410"],
        [BLOCK, f'{SHOP}, from = ["10.0.0.0/8"], {SERVE}'],
        [ALLOW, f'{SHOP}, from = ["10.1.0.0/16"], {SERVE}'],
        [BLOCK, f"{SHOP}, {BLOCK.replace('.9', '.0/24')}", f"{SHOP}, {SERVE}"],
        [f'{BLOCK}, host = "**.example"', f'host = "shop*.example", {SERVE}'],
        [f"{SHOP}, {BLOCK}", f'host = "blog.example", {SERVE}'],
        [f'{BLOCK}, host = "*.example"', f'host = "a.shop.example", {SERVE}'],
        [BLOCK, f"{SHOP}, {BLOCK}", f"{SHOP}, {SERVE}"],
        [ALLOW, f"{SHOP}, {SERVE}", f"{SHOP}, {ALLOW}"],
        [BLOCK, f'{SHOP}, path = "/api", {SERVE}', f'{SHOP}, {BLOCK}, path = "/**"'],
        [BLOCK, f'{SHOP}, {BLOCK}, path = "/api/"', f'{SHOP}, path = "/api", {SERVE}'],
    ],
)
def test_no_warning_is_given_if_no_host_escapes_a_refusal_for_all_paths(routes):
    assert warnings_for(*routes) == []


def test_no_warning_is_given_for_a_pattern_that_holds_at_a_host_with_the_listeners_pool():
    assert warnings_for(f'{BLOCK}, path = "/**"', f"{SHOP}, {SERVE}", more=SERVE) == []
