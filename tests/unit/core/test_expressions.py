"""Regular expressions of users: what is accepted, and how they read a path."""

import re
import subprocess
import sys
import weakref

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.expressions import (
    INSTRUCTIONS_MAX,
    UNUSED_EXPRESSIONS_MAX,
    Expression,
    ExpressionError,
    expression_of,
    path_expression_of,
)


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("/docs/(?!internal)", "no lookahead"),
        ("(?<=a)b", "no lookahead or lookbehind"),
        (r"(a)\1", "no backreferences"),
        ("a++", "no possessive"),
        ("(?>a)", "atomic groups"),
        (r"a\Z", "write `$`"),
        ("(a", "syntax of RE2, but found: missing )"),
        (r"(?i)[\pL]", "no Unicode classes"),
        ("a" * 4_097, "at most 4,096 bytes"),
        ("a{0,1000}" * 5, "at most 4,096 instructions"),
        ("(?:abcde){1000}", "at most 4,096 instructions"),
        ("(?:" + "ab" * 100 + "){1000}", "at most 4,096 instructions"),
        ("(a)" * 32 + "(?P<b>b)", "at most 32 groups"),
    ],
    ids=lambda text: text[:24],
)
def test_an_expression_that_cannot_be_used_is_refused_with_advice(text, advice):
    with pytest.raises(ExpressionError, match=re.escape(advice)):
        expression_of(text)


@pytest.mark.parametrize(
    ("text", "path", "groups"),
    [
        ("^/api(/|$)(.*)", b"/api/a%20b%3Fc", [b"/", b"a%20b%3Fc"]),
        ("^/api(/|$)(.*)", b"/API/a", None),
        ("(?i)^/api(/|$)(.*)", b"/API", [b"", b""]),
        ("^/a(x)?(.*)", b"/a%20", [b"", b"%20"]),
        ("^/a b/(.)(.*)", b"/a%20b/%C3%A9", [b"%C3", b"%A9"]),
        ("^/a%20b$", b"/a%20b", []),
        ("^/ab(?s)?$", b"/a", []),
        (r"^/ab\Q\E?$", b"/a", []),
        ("^/café$", b"/caf%C3%A9", []),
        ("^/café$", "/café".encode(), []),
        ("^/(.*)$", b"/\xff%FE", [b"\xff%FE"]),
        ("^/([^/]+)$", b"/a%2Fb", [b"a%2Fb"]),
        ("^/a%2Fb", b"/a%2Fb", []),
        ("^/a%2fb", b"/a%2Fb", []),
        ("^/a[%2f]$", b"/aF", None),
        ("/" + ".*" * 20 + "/documentation", b"/" + b"a/" * 500, None),
    ],
    ids=lambda each: str(each)[:24],
)
def test_a_path_is_matched_decoded_and_its_groups_keep_their_escapes(text, path, groups):
    assert path_expression_of(text).groups_in(path) == groups


_PARTS = (
    "a",
    "B",
    "/",
    r"\.",
    "|",
    "(",
    ")",
    "?",
    "*",
    "{0}",
    "[(]",
    "[]|]",
    r"\(",
    r"\Q\E",
    "(?s)",
)


@given(st.lists(st.sampled_from(_PARTS), max_size=6), st.text("aBb/.(", max_size=3))
def test_a_path_without_the_beginning_of_an_expression_never_matches(parts, path):
    try:
        expression = expression_of("^" + "".join(parts))
    except ExpressionError:
        return
    assert expression.may_match(path.encode()) or not expression.matches(path.encode())


def test_a_node_without_expressions_does_not_load_re2():
    code = "import sys, meshlb.proxy.routing.routes_from_settings; print('re2' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"


def test_groups_beyond_the_limit_match_without_capturing():
    expression = expression_of("^(?P<first>/)(?:x)[(]" + "(a|b)" * 80 + r"\($")
    assert expression.groups_in(b"/x(" + b"a" * 80 + b"(") == [b"/", *[b"a"] * 31]
    assert not expression.matches(b"/x(" + b"a" * 79 + b"c(")


@pytest.mark.parametrize(
    "text",
    ["a" * 500, "aA" * 250, "a." * 250, "^?.{500}", "^(?s)?.{500}", "^a|.{500}", "^.{1,}.{500}"],
    ids=lambda text: text[:12],
)
def test_the_worst_case_counts_all_instructions_that_can_be_active_at_once(text):
    assert expression_of(f"(?i){text}").worst_case_work(10_000) >= 500 * 10_000


def test_an_expression_that_nobody_uses_is_freed_after_many_others() -> None:
    first = weakref.ref(expression_of("^/freed"))
    for number in range(UNUSED_EXPRESSIONS_MAX):
        expression_of(f"^/other{number}")
    assert first() is None


def test_too_many_repetitions_are_refused_before_the_expression_is_compiled() -> None:
    """The compiler would complain about the open parenthesis."""
    with pytest.raises(ExpressionError, match="large"):
        Expression("a{1000}" * (INSTRUCTIONS_MAX // 1_000 + 1) + "(")
