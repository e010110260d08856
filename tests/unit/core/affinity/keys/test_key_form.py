"""Parts and spellings of keys, wherever a text becomes a key."""

from dataclasses import replace

import pytest

from meshlb.core.affinity.keys.key_form import SEARCHED_BYTES_MAX
from meshlb.core.affinity.keys.session_key import KeyRule, extract_key
from meshlb.model import StickyBy
from tests.unit.core.affinity.chooser import COOKIE, NOW, FakePool, pin_of, request

PATH = KeyRule(StickyBy.URL_PATH, "", 60, is_shared=True)
SEGMENT = replace(PATH, regex="^/rooms/([^/]+)")
QUERY = KeyRule(StickyBy.QUERY, "id", 60, is_shared=True)
HOST = KeyRule(StickyBy.HEADER, "Host", 60)


@pytest.mark.parametrize(
    ("rule", "targets", "key"),
    [
        (PATH, "/ä/b?t=1 /%c3%a4%2fb http://x/%C3%A4/%62?", "/ä/b"),
        (PATH, "/A%zz+% /%41%25zz%2B%25", "/A%zz+%"),
        (replace(PATH, is_shared=False), "/%61?t=1", "/%61"),
        (SEGMENT, "/rooms/a%2fb/ws /%72ooms/a%2Fb?/c", "a/b"),
        (SEGMENT, "/rooms/ /x?/rooms/a /Rooms/a", None),
        (replace(SEGMENT, ignores_case=True), "/Rooms/%C3%84X /rooms/äx/", "äx"),
        (replace(PATH, regex=r"\d+"), "/a/12/3", "12"),
        (replace(PATH, regex="/a(b)?"), "/a", None),
        (QUERY, "/?id=a+b /?t=1&id=a%20b /?id=a%2bb", "a+b"),
        (QUERY, "/?id=https%3A%2F%2Fc%2Ffiles%2F7 /?id=https://c/files/7", "https://c/files/7"),
        (replace(QUERY, is_shared=False), "/?id=A%20b", "A%20b"),
        (replace(QUERY, regex=r"/(\d+)$"), "/?id=files%2F7&t=/8", "7"),
        (replace(HOST, regex="^[^.]+"), "http://b.example/", "b"),
        (replace(QUERY, regex="a%20b%2F(.)"), "/?id=a%20b%2F7 /?id=a+b/7", "7"),
        (replace(PATH, regex="a%20b%2f(.)"), "/a%20b%2F7 /a%20b%2f7", "7"),
        (HOST, "/ http://b.example/", "a"),
    ],
)
def test_all_spellings_give_one_key(rule, targets, key) -> None:
    found = {extract_key(rule, request(target), b"") for target in targets.split()}
    assert found == {key and key.encode()}


def test_only_the_beginning_of_a_text_is_searched() -> None:
    text = b"/" * (SEARCHED_BYTES_MAX - 1) + b"78"
    assert replace(PATH, regex=r"\d+").form.key_in(text) == b"7"
    assert replace(PATH, regex=r"\d+$").form.key_in(text) == b""


def test_an_ordinary_key_keeps_its_pin_when_it_becomes_shared() -> None:
    before = FakePool(replace(QUERY, is_shared=False)).ask(target=b"/?id=Team+7").key
    assert before is not None
    assert FakePool(QUERY).ask(target=b"/?id=Team+7").key == before


@pytest.mark.parametrize("typed", [b"a b", b"A%20b", b"/rooms/a%20b/ws?token=1"])
def test_an_operator_may_type_the_key_or_the_path(typed) -> None:
    pool = FakePool(replace(SEGMENT, ignores_case=True))
    assert pool.keys_of(typed) == [pool.ask(target=b"/rooms/a%20B").key]


def test_a_key_is_learned_in_the_form_in_which_it_is_looked_up() -> None:
    pool = FakePool(KeyRule(StickyBy.HEADER, "X-Key", 60, regex="^(.+):", ignores_case=True))
    (learned,) = pool.chooser.issued_keys.propose_pins(b"X-Key: AB:1\r\n", pool.backends["s2"], NOW)
    assert learned.key == pool.ask(b"X-Key: ab:2").key
    assert not pool.chooser.issued_keys.propose_pins(b"X-Key: other\r\n", pool.backends["s2"], NOW)


def test_an_issued_id_is_found_in_the_form_of_its_rule() -> None:
    rule = KeyRule(StickyBy.QUERY, "sid", 60, ignores_case=True)
    assert FakePool(COOKIE, rule).chooser.sessions.ids_in(request("/?sid=AB")) == [(rule, b"ab")]


def test_a_key_that_haproxy_has_cut_with_its_escapes_is_followed() -> None:
    pool = FakePool(replace(PATH, old_key_length=6))
    pool.table.pins[pool.keys_of(b"/a%20b")[0]] = pin_of("s3")
    assert pool.ask(target=b"/a%20bcdef").proposal.backend == "s3"
