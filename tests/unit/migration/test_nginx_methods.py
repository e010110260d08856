"""What nginx has refused by the method is refused by routes."""

import pytest

from meshlb.migration.convert import Conversion
from tests.unit.migration.importing import http_answer, imported, served

NGINX = """
map $request_method $is_odd { default 1; get 0; HEAD 0; ~^P 0; }
server {
    listen 80;
    %s
    location / { proxy_pass http://10.0.0.1; }
    location /a/ { %s proxy_pass http://10.0.0.2; }
}
"""


def read(server: str, location: str = "") -> Conversion:
    return imported(NGINX % (server, location))


def answers(found: Conversion, path: str) -> str:
    listener = served(found)
    pools = {"10-0-0-1-80": "b1", "10-0-0-2-80": "b2"}
    methods = ("GET", "HEAD", "POST", "DELETE", "REPORT")
    found_ends = [http_answer(listener, "x", path, method=method) for method in methods]
    return " ".join(pools.get(each, each) for each in found_ends)


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ("$request_method !~ ^(GET|HEAD|POST)$", "b1 b1 b1 403 403"),
        ("$request_method !~* 'get|head'", "b1 b1 403 403 403"),
        ("$request_method = POST", "b1 b1 403 b1 b1"),
        ('$request_method != "GET"', "b1 403 403 403 403"),
        ("$request_method ~ ^(DELETE|REPORT)$", "b1 b1 b1 403 403"),
        ("$is_odd", "b1 b1 b1 403 403"),
        ("$is_odd = 1", "b1 b1 b1 403 403"),
    ],
)
def test_a_server_level_method_condition_applies_to_all_locations(
    condition: str, expected: str
) -> None:
    found = read(f"if ({condition}) {{ return 403; }}")
    assert len(found.notes) == ("$is_odd" in condition)  # Its pattern matches unlisted methods too.
    assert answers(found, "/x") == expected
    assert answers(found, "/a/b") == expected.replace("b1", "b2")


@pytest.mark.parametrize(
    ("order", "expected"),
    [
        ("limit_except GET { deny all; }", "b2 b2 403 403 403"),
        ("limit_except POST { deny all; }", "403 403 b2 403 403"),
        ("if ($request_method = DELETE) { return 410; }", "b2 b2 b2 410 b2"),
    ],
)
def test_a_method_restriction_in_a_location_applies_only_there(order: str, expected: str) -> None:
    found = read("", order)
    assert not found.notes, list(found.notes.lines())
    assert answers(found, "/a/b") == expected
    assert answers(found, "/x") == "b1 b1 b1 b1 b1"


def test_method_restrictions_do_not_depend_on_the_real_ip_settings() -> None:
    front = "set_real_ip_from 10.0.0.1; real_ip_header X-Real-IP;"
    found = read(front, "limit_except GET { deny all; }")
    assert not [*found.notes.warnings()]
    assert answers(found, "/a/b") == "b2 b2 403 403 403"


def test_the_first_of_several_conditions_gives_the_error() -> None:
    found = read(
        "if ($request_method = DELETE) { return 410; }",
        "if ($request_method !~ ^(GET|POST)$) { return 403; }",
    )
    assert answers(found, "/a/b") == "b2 403 b2 410 403"
    assert answers(found, "/x") == "b1 b1 b1 410 b1"


def test_networks_are_asked_for_first() -> None:
    found = read("", "deny 192.0.2.0/24; limit_except GET { deny all; }")
    assert answers(found, "/a/b") == "403 403 403 403 403"


@pytest.mark.parametrize(
    "order",
    [
        "limit_except GET { auth_basic staff; }",
        "if ($remote_addr ~ ^10) { return 403; }",
    ],
)
def test_a_restriction_on_more_than_the_method_is_closed(order: str) -> None:
    assert list(read("", order).notes.warnings())
