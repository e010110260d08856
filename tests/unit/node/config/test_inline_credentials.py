"""Keys, certificates and users in the text of a configuration count as credentials."""

import tomllib
from typing import Any

import pytest

from meshlb.node.config.inline_credentials import revived_inline

KEY = 'header = { X-Key = "s3cret" }'
KEY_TEXT = "a key in the header x-key"


def listener_with(option: str, rules: str) -> list[dict[str, Any]]:
    return [tomllib.loads(f"[[listener]]\n{option} = [{rules}]")]


@pytest.mark.parametrize(
    ("earlier", "current", "revived"),
    [
        (f"{{ {KEY} }}", "", KEY_TEXT),
        (f"{{ {KEY} }}, {{ {KEY} }}", f"{{ {KEY} }}", KEY_TEXT),
        (f"{{ also = [{{ {KEY} }}] }}", "", KEY_TEXT),
        (f"{{ refuse = 403, unless = [{{ {KEY} }}] }}", "{ refuse = 403 }", KEY_TEXT),
        (f'{{ users_file = "users", unless = [{{ {KEY} }}] }}', "", KEY_TEXT),
        ("{ header_regex = { X-Key = '^(old|new)$' } }", "", KEY_TEXT),
        ('{ header = { Referer = "s3cret" } }', "", "a key in the header referer"),
        (
            '{ refuse = 403, unless = [{ header = { User-Agent = "probe-s3cret" } }] }',
            "{ refuse = 403 }",
            "a key in the header user-agent",
        ),
        ('{ cookie = { pass = "s3cret" } }', "", "a key in the cookie pass"),
        ('{ query = { k = "s3cret*" } }', "", "a key in the query parameter k"),
        ("", f"{{ {KEY}, answer = {{ status = 403 }} }}", KEY_TEXT),
        (f'{{ {KEY}, refuse = 403, path = "/a" }}', f"{{ {KEY}, refuse = 404 }}", KEY_TEXT),
        (f'{{ {KEY}, refuse = 403, method = ["PUT"] }}', f"{{ {KEY}, refuse = 403 }}", KEY_TEXT),
        (f"{{ {KEY} }}", f'{{ {KEY}, answer = {{ text = "retired" }} }}', KEY_TEXT),
        (f"{{ {KEY} }}", f'{{ {KEY}, redirect = "/retired" }}', KEY_TEXT),
        (f'{{ {KEY}, redirect = "/signed" }}', f"{{ {KEY}, refuse = 403 }}", KEY_TEXT),
        ("{}", f"{{ unless = [{{ {KEY} }}] }}", KEY_TEXT),
        (
            "",
            '{ certificate = { serial = "0A" }, refuse = 403 }',
            "a client certificate by its serial",
        ),
    ],
)
def test_a_route_revives_a_credential_but_the_opposite_change_does_not(
    earlier: str, current: str, revived: str
) -> None:
    before, now = listener_with("routes", earlier), listener_with("routes", current)
    assert revived_inline(before, now) == {revived}
    assert revived_inline(before, before) == set()
    if "unless" not in earlier + current:  # An exception may work either way.
        assert revived_inline(now, before) == set()


@pytest.mark.parametrize("response", ['answer = { text = "private" }', 'redirect = "/signed"'])
def test_an_own_response_for_a_key_both_admits_and_bars_it(response: str) -> None:
    present = listener_with("routes", f"{{ {KEY}, {response} }}")
    absent = listener_with("routes", "")
    assert revived_inline(present, absent) == revived_inline(absent, present) == {KEY_TEXT}
    assert revived_inline(present, present) == set()


@pytest.mark.parametrize(
    ("earlier", "current"),
    [
        ('{ users = ["ali", "bea"], allow = ["*"] }', '{ users = ["ali"], allow = ["*"] }'),
        ("", '{ users = ["bea"], deny = ["*"] }'),
        ('{ users = ["bea"], deny = ["a.test"] }', '{ users = ["bea"], deny = ["a.test", "*"] }'),
        ('{ users = ["ali"], deny = ["*"] }', '{ users = ["ali", "bea"], deny = ["*"] }'),
    ],
)
def test_an_access_rule_revives_a_user(earlier: str, current: str) -> None:
    before, now = listener_with("access", earlier), listener_with("access", current)
    assert (revived_inline(before, now), revived_inline(now, before)) == ({"the user bea"}, set())


@pytest.mark.parametrize(
    "route",
    [
        '{ header = { X-Canary = "always" }, pool = "green" }',
        '{ header = { Content-Type = "application/json*" }, query = { lang = "de" } }',
        '{ header = { User-Agent = "crawler" }, refuse = 403 }',
        "{ query_regex = { q = 'union.*select' }, refuse = 403 }",
        '{ certificate = { verify = "NONE" }, refuse = 403 }',
        "1, { header = 1, cookie = [[]], query = { a = 1 }, unless = 1, answer = 1 }",
    ],
)
def test_a_route_without_a_credential_may_come_and_go(route: str) -> None:
    present, absent = listener_with("routes", route), listener_with("routes", "")
    assert revived_inline(present, absent) == revived_inline(absent, present) == set()
