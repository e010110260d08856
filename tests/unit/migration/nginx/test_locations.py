"""Which location of nginx answers where; `tests/peers/beside/test_imported_files.py` asks nginx."""

from pathlib import Path

import pytest

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.source import SourceKind, SourceLine
from meshlb.migration.convert import convert_text
from meshlb.migration.nginx.conditions import certain_cases
from meshlb.migration.nginx.locations import Locations, locations_of
from meshlb.migration.nginx.syntax import Files, Scope
from meshlb.migration.notes import Notes
from meshlb.migration.routing.criteria import to_route_options
from tests.unit.migration.importing import ends, imported


def locations(*kinds: str) -> Locations:
    """Locations that pass requests on."""
    text = "".join(f"location {kind} {{ proxy_pass http://a; }}" for kind in kinds)
    start = SourceLine("nginx.conf", 1)
    block = Directive(start, "server", (), Files(Notes(), Path()).read(text, start))
    return locations_of(Scope((block,)))


@pytest.mark.parametrize(
    ("kinds", "path", "taker"),
    [
        (["/", "/a/", "= /a/"], "/a/", "= /a/"),
        (["/", "=/a"], "/a", "= /a"),
        (["/", "= /a*"], "/a*", "= /a*"),
        (['""', "/"], "/a", "/"),
        (["/", "/a/b", "~ ^/a"], "/a/b", "~ ^/a"),
        (["/", "^~ /a/b", "~ ^/a"], "/a/b", "^~ /a/b"),
        (["~ ^/(a|b)/", "~ ^/b/"], "/b/c", "~ ^/(a|b)/"),
        (["~* ^/A/"], "/a/b", "~* ^/A/"),
        (["/a"], "/b", None),
    ],
)
def test_an_exact_one_comes_first_and_patterns_before_prefixes(
    kinds: list[str], path: str, taker: str | None
) -> None:
    found = locations(*kinds).find(path)
    assert (found and " ".join(found.blocks[0].words)) == taker


@pytest.mark.parametrize(
    ("kinds", "paths"),
    [
        (["/", "/a"], ["/a*", ""]),
        (["/", "/a/"], ["/a", "/a/*", ""]),
        (["/a/", "/a"], ["/a/*", "/a*"]),
        (["/", "~ ^/a/"], ["^/a/", ""]),
        (["/a/b", "~ ^/a"], ["^/a", "/a/b*"]),
        (["^~ /a", "/a/b", "~ b$"], ["/a/b*", "/a/b*", "/a*", "b$"]),
        (["/", "= /"], ["/", ""]),
    ],
)
def test_locations_become_rules_in_the_order_of_nginx_precedence(
    kinds: list[str], paths: list[str]
) -> None:
    cases = [case for rule in locations(*kinds).rules() for case in rule.where]
    assert [
        each.get("path", each.get("path_regex", "")) for each in map(to_route_options, cases)
    ] == paths


def test_a_pattern_that_no_route_can_name_is_left_to_the_reader() -> None:
    found = locations("/", r"~ (?<=a)\.php$", "~ /hidden/")
    unknown = [each.scope for each in found.rules() if not certain_cases(each.where)]
    assert [each.blocks[0].words[-1] for each in unknown] == [r"(?<=a)\.php$"]
    assert len([*found.rules()]) == 3


def test_many_locations_are_read_in_time_that_grows_with_their_number() -> None:
    assert len(list(locations(*(f"/a{number}/" for number in range(2_000))).rules())) == 4_000


@pytest.mark.parametrize(("outer", "redirects"), [("/a", True), ("/a/", False), ("/b", False)])
def test_a_nested_folder_gets_a_redirect_only_if_its_name_reaches_it(
    outer: str, redirects: bool
) -> None:
    inner = "location /a/ { proxy_pass http://127.0.0.1:9001; }"
    passed = "proxy_pass http://127.0.0.1:9002;"
    text = f"server {{ listen 80; location / {{ {passed} }} location {outer} {{ {inner} }} }}"
    converted = convert_text(text, "file", SourceKind.NGINX, directory=Path(), secrets=Path())
    assert ('redirect = "/a/{query}"' in converted.text) is redirects


@pytest.mark.parametrize("kind", ["=/a/x", "^~/a/x", "~^/a/x", "~*/X$", '"~*/X$"', '""', '^~ ""'])
def test_every_spelling_of_a_location_keeps_its_refusal(kind: str) -> None:
    allowed = "/a/y" if kind.endswith('""') else "/"
    passed = f"location {allowed} {{ proxy_pass http://app; }}"
    found = imported(f"server {{ listen 80; location {kind} {{ deny all; }} {passed} }}")
    assert ends(found, "/a/x", "/a/y") == ["403", "app-80"]


@pytest.mark.parametrize(
    "text",
    [
        'location ~ "" { deny all; } location ~ a { proxy_pass http://app; }',
        'location "" { proxy_pass http://app; location "" { deny all; } }',
    ],
)
def test_an_empty_location_keeps_its_precedence(text: str) -> None:
    allowed = "location = /b { proxy_pass http://app; }"
    assert ends(imported(f"server {{ listen 80; {allowed} {text} }}"), "/a") == ["403"]
