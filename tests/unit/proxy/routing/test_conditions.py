"""Which requests meet the conditions of a route, and which texts its expressions read."""

from types import SimpleNamespace
from typing import Any

import pytest

from meshlb.core.expressions import expression_of
from meshlb.core.protocols.http.request import RequestParser
from meshlb.proxy.routing.conditions import (
    NO_FIELD_CONDITIONS,
    FieldConditions,
    RouteConditions,
    UnlessConditions,
)
from tests.unit.proxy.routing.tables import ask

REQUEST = RequestParser().parse(
    b"GET /?a=%4Fne&b=two&b=2 HTTP/1.1\r\nHost: shop\r\n"
    b"A: One\r\nB: two\r\nCookie: a=One; b=two; b=2\r\n\r\n"
)
ROOT: Any = SimpleNamespace(
    expression=None,
    host_expression=expression_of("^shop"),
    matches=lambda request, path: path == b"/",
)


def failing(request=REQUEST, path=b"/", **conditions) -> str:
    return RouteConditions(**conditions).failed_condition(request, path, b"10.0.0.1", secure=False)


@pytest.mark.parametrize("kind", ["fields", "cookies", "query"])
@pytest.mark.parametrize(
    ("patterns", "holds"),
    [({"a": "oNE", "b": "t*"}, True), ({"a": "one", "b": "tw"}, False), ({"c": "*"}, False)],
)
def test_each_pattern_has_to_match_a_whole_value_of_its_name(kind, patterns, holds):
    on_fields = FieldConditions(**{kind: patterns.items()})
    assert failing(field_conditions=on_fields) == ("" if holds else "header, cookie or query")
    assert failing(ask("/"), field_conditions=on_fields)


def test_not_even_a_star_matches_a_missing_certificate():
    on_fields = FieldConditions(certificate=([("subject", "*")], ()))
    assert failing(field_conditions=on_fields) == "certificate or fields"


@pytest.mark.parametrize(
    ("path", "methods", "on_fields", "matches"),
    [
        (b"/", [], NO_FIELD_CONDITIONS, True),
        (b"/", ["GET"], NO_FIELD_CONDITIONS, True),
        (b"/", ["PUT"], NO_FIELD_CONDITIONS, False),
        (b"/other", [], NO_FIELD_CONDITIONS, False),
        (b"/", [], FieldConditions([("c", "*")]), False),
    ],
)
def test_unless_excludes_the_requests_that_also_requires(path, methods, on_fields, matches):
    unless = UnlessConditions(ROOT, methods, on_fields)
    also = UnlessConditions(ROOT, methods, on_fields, is_reversed=True)
    assert failing(path=path, unless=[unless]) == ("unless" if matches else "")
    assert failing(path=path, unless=[also]) == ("" if matches else "also")


def test_every_expression_is_listed_with_the_texts_that_it_reads():
    own = FieldConditions([("b", "*")], expressions=([("a", "f+")], [("b", "c+")], ()))
    excluded = FieldConditions(expressions=((), (), [("a", "q+")]))
    conditions = RouteConditions(
        field_conditions=own, unless=[UnlessConditions(ROOT, (), excluded)]
    )
    for request, texts in (
        (REQUEST, [[b"One"], [b"two", b"2"], [b"One"], [b"shop"]]),
        (ask("/", "shop"), [[b""], [], [], [b"shop"]]),
    ):
        expected = list(zip(conditions.field_expressions, texts, strict=True))
        assert list(conditions.regex_inputs(request)) == expected


@pytest.mark.parametrize("name", ["a", "b"])
def test_a_cookie_is_found_in_any_of_several_cookie_fields(name):
    parse = RequestParser().parse
    request = parse(b"GET / HTTP/1.1\r\nHost: shop\r\nCookie: a=1\r\nCookie: b=1\r\n\r\n")
    conditions = FieldConditions(cookies=[(name, "1")])
    assert conditions.are_met_by(request, b"10.0.0.1")
    assert conditions.are_met_by(parse(request.as_sent()), b"10.0.0.1")
