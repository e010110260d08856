import random
import re
from itertools import product

import pytest

from meshlb.migration.routing.criteria import Criterion, covers
from meshlb.migration.routing.path_prefixes import (
    ALTERNATIVES_MAX,
    prefix_to_strip,
    prefixes_of,
    prefixes_to_strip,
)

PIECES = r"/a /a /b /a / a b \. . \d ? * + (a|b) (?:a|ab) (a|a/b) (/a|/b) (a|\d) (a|) [ab]"
ENDINGS = """
    (.*) (.*)$ (.+) (/.*) (/.*)? (/.*)?$ /?(.*) ?(.*) (/?)(.*) (/)?(.*) (/)(.*) (/|$)(.*)
    (?:/|$)(.*)
"""
PATHS = [
    path
    for length in range(6)
    for letters in product("ab/1", repeat=length)
    if "//" not in (path := "/" + "".join(letters))
]


def test_a_rewrite_that_is_converted_gives_the_paths_of_a_regular_expression_engine() -> None:
    chance = random.Random(5)
    converted = 0
    for _ in range(6_000):
        pattern = "^" + "".join(chance.choices(PIECES.split(), k=chance.randrange(4)))
        pattern += chance.choice(ENDINGS.split())
        target = chance.choice(["/", "/", "", "/a", "/a/", "/b"]) + rf"\{chance.randint(1, 3)}"
        pairs = prefixes_to_strip(pattern, target)
        converted += bool(pairs)
        for path in PATHS if pairs else ():
            request = Criterion("path", path, is_exact=True)
            results = {
                "/" + path.removeprefix(strip).lstrip("/")
                for ((route,),), strip in pairs
                if covers(route, request)
            }
            match = re.match(pattern, path)
            expected = {"/" + match.expand(target).lstrip("/")} if match else set()
            assert results == expected, (pattern, target, path)
    assert converted > 200


@pytest.mark.parametrize(
    "pattern",
    [
        *(r"^/(v\d|latest)/(.*)$", "^/api/v./(.*)$", "^/(en|de)?(.*)$", "^/a+/(.*)", "^/a/(.+)"),
        *("^/a%20b/(.*)", "^/a//b/(.*)", r"^/a/\.\./(.*)", "^/(a|ab)(.*)", "^/a/(.*)|/b", "("),
    ],
)
def test_a_pattern_outside_the_grammar_has_no_prefixes(pattern: str) -> None:
    assert prefixes_of(pattern) == []


@pytest.mark.parametrize(
    ("path", "become", "strip"),
    [
        ("/api/", "/", "/api"),
        ("/api", "/api", ""),
        ("/x/y", "/y", "/x"),
        ("/api", "/v1", None),
        ("/", "/", ""),
        ("/a/", "/a", None),
    ],
)
def test_a_rewrite_is_possible_only_by_stripping_a_prefix(
    path: str, become: str, strip: str | None
) -> None:
    assert prefix_to_strip(path, become) == strip


def test_too_many_alternatives_do_not_become_prefixes() -> None:
    words = "|".join(f"w{number}" for number in range(ALTERNATIVES_MAX))
    assert len(prefixes_of(f"^/({words})/(.*)")) == ALTERNATIVES_MAX
    assert prefixes_of(f"^/({words}|more)/(.*)") == []
