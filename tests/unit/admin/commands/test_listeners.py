"""What the admin API says about listeners and their routes."""

from pathlib import Path

from meshlb.admin.commands.listeners import listener_view
from meshlb.config import parse
from meshlb.views import ListenerView

SETTINGS = """
[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"
routes = [
  { host = "shop.example", path = "/api", pool = "app", header = { X-Key = "sesame" } },
  { host = "old.example", redirect = "https://shop.example" },
  { path = "/admin", refuse = 403, from = ["10.0.0.0/8"] },
  { path = "/up", pool = "app", max_body = "1MiB", headers.set_request = { X-Key = "sesame" } },
]

[[pool.app.backend]]
name = "s1"
address = "127.0.0.1:9001"
"""


def view(match: str, limit: int | None = None) -> ListenerView | None:
    (web,) = parse(SETTINGS, directory=Path()).listeners
    return listener_view(web, address="127.0.0.1:8080", connections=0, match=match, limit=limit)


def test_routes_show_their_target_and_name_their_options_without_values() -> None:
    web = view("")
    assert [(each.target, each.conditions, each.options) for each in web.routes] == [
        ("pool app", ("header",), ()),
        ("redirect to https://shop.example", (), ()),
        ("refusal with 403", ("from",), ()),
        ("pool app", (), ("max_body", "headers")),
        ("pool app", (), ()),
    ]
    assert "sesame" not in repr(web)


def test_a_filter_selects_routes_and_counts_those_beyond_the_limit() -> None:
    web = view("shop", limit=1)
    assert ([each.path for each in web.routes], web.matching) == (["/api"], 2)
    assert view("8080").matching == 5
    assert view("nothing") is None
