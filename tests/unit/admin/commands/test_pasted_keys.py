"""Which keys a text that an operator has pasted may stand for."""

import pytest

from meshlb.admin.commands.pasted_keys import possible_keys
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.model import StickyBy

COOKIE = KeyRule(StickyBy.APP_COOKIE, "SID", 60)
HEADER = KeyRule(StickyBy.HEADER, "X-Session", 60)
QUERY = KeyRule(StickyBy.QUERY, "room", 60, is_shared=True)
PARAMETER = KeyRule(StickyBy.PATH, "jsessionid", 60)
PATH = KeyRule(StickyBy.URL_PATH, "", 60, is_shared=True, regex="^/rooms/([^/]+)")


@pytest.mark.parametrize(
    ("rule", "text"),
    [
        (COOKIE, " abc\r\n"),
        (COOKIE, "\N{ZERO WIDTH SPACE}abc\N{NO-BREAK SPACE}"),
        (COOKIE, "'abc'"),
        (COOKIE, "\N{ZERO WIDTH SPACE}SID=abc"),
        (HEADER, "x-session: abc"),
        (QUERY, "room=abc"),
        (QUERY, "/ws?v=1&room=abc"),
        (QUERY, "HTTPS://chat.example?room=%61bc#end"),
        (PARAMETER, "http://shop.example/cart;jsessionid=abc?x=1"),
        (PATH, " wss://[::1]:8443/rooms/abc/socket?x=1"),
    ],
    ids=lambda value: ascii(getattr(value, "name", value)),
)
def test_a_key_is_found_in_what_surrounds_it_but_the_text_itself_comes_first(rule, text) -> None:
    keys = [key.text for key in possible_keys(text, [rule])]
    assert keys[0] == text
    assert "abc" in keys


@pytest.mark.parametrize(
    "text", ["other=abc", "X-Other: abc", "/abc?SID=abc", "https://abc/x#?room=abc", "\udcff:abc"]
)
def test_only_the_parts_that_a_rule_names_are_keys(text: str) -> None:
    keys = possible_keys(text, [COOKIE, HEADER, QUERY, PARAMETER, PATH])
    assert {key.text for key in keys} == {text}
