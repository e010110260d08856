"""How a reading of a request's path is written for a route that restricts it."""

import pytest

from meshlb.config.schema import RouteSettings
from meshlb.core import expressions
from meshlb.proxy.route_parts.host_path import host_path_of, path_matches
from meshlb.proxy.routing import route_spellings
from meshlb.proxy.routing.route_spellings import RouteSpelling


@pytest.mark.parametrize(
    ("route_path", "reading", "respelled"),
    [
        ("/a:b", b"/a%3Ab/c%40%20%25", b"/a:b/c@%20%25"),
        ("/a%3Ab", b"/a:b", b"/a%3Ab"),
        ("/a%2Fb", b"/a/b/c", b"/a%2Fb/c"),
        ("/100%25", b"/100%", b"/100%25"),
        ("/a:b", b"/a:b/%40", None),
        ("/a:b", b"/A%3Ab/C", b"/a:b/C"),
        ("/Admin", b"/administration", None),
        ("/Admin*", b"/administration", b"/Administration"),
        ("/caf%C3%A9", b"/CAF%C3%89/x", b"/caf%C3%A9/x"),
        ("*/a:*%2A", b"/x/A%3Ay*", b"/x/a:y%2A"),
        ("*/a:*", b"/x/A:y", None),
        ("*.php", b"/a.PHP/", b"/a.php"),
        ("*.php", b"/a.php/b", b"/a.php"),
        ("*.js", b"/chart.js/b", None),
    ],
)
def test_a_reading_is_written_as_a_route_has_it(route_path, reading, respelled):
    spelling = RouteSpelling(host_path_of(RouteSettings(path=route_path)))
    assert spelling.respell(reading) == respelled


@pytest.mark.parametrize(
    ("regex", "reading", "is_respelled"),
    [
        ("^/admin$", b"/ADMIN/", True),
        ("^/WEB-INF/", b"/web-inf/x", True),
        (r"^/user/[a-z]+/\S", b"/User/BOB/x", True),
        ("^/admin|^/keys", b"/Keys", True),
        ("[A-Z]", b"/lower", False),
        (r"[\x41-\x5a]", b"/lower", False),
        (r"[\x{41}-\x{5a}]", b"/lower", False),
        (r"[\101-\132]", b"/lower", False),
        (r"^/[\x61-\x7A\x2F]+$", b"/UPPER", True),
        pytest.param("^/[a-z" + r"\x{2F}" * 100 + "]+$", b"/UPPER", True, id="many escapes"),
        ("[[:upper:]]", b"/lower", False),
        ("(?-i)^/Admin", b"/admin", False),
        ("/$", b"/page", False),
        pytest.param("(?:)" * 1_023 + "b$", b"/B", True, id="the longest expression"),
    ],
)
def test_an_expression_ignores_case_unless_it_is_about_case(regex, reading, is_respelled):
    host_path = host_path_of(RouteSettings(path_regex=regex))
    respelled = RouteSpelling(host_path).respell(reading)
    assert (respelled is not None and path_matches(*host_path.pattern, respelled)) is is_respelled


@pytest.mark.parametrize(
    ("option", "text", "decode"),
    [
        ("path", "*.x%d", route_spellings._decoded_and_folded),
        ("path_regex", "x%d$", expressions._decode),
    ],
)
def test_all_rules_share_the_decoding_of_a_path_and_its_shorter_names(option, text, decode):
    rules = [RouteSpelling(host_path_of(RouteSettings(**{option: text % n}))) for n in range(20)]
    decode.cache_clear()
    assert not any(rule.respell(b"/%C3%89.php/a/") for rule in rules)
    assert decode.cache_info().misses == 3
