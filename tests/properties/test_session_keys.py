"""Session keys are found where they are, whatever stands around them."""

import re
from string import ascii_letters, digits

from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.affinity.cookies.cookie import CookieSealer, LbCookie
from meshlb.core.affinity.keys.session_key import KeyRule, extract_key
from meshlb.core.protocols.http.request import RequestParser, find_cookie, split_lb_cookies
from meshlb.model import BackendName, PoolName, SessionKey, StickyBy
from tests.examples import examples

SECRET = b"s" * 32
BASE64 = f"{ascii_letters}{digits}_-"

words = st.text("abc.%-_", max_size=3)
parameters = st.lists(st.tuples(words, words), max_size=6)
names = words.filter(bool)


def find(by: StickyBy, name: str, target: str, *lines: str) -> bytes | None:
    every = (f"GET {target} HTTP/1.1", "Host: a", *lines, "", "")
    head = RequestParser().parse("\r\n".join(every).encode())
    return extract_key(KeyRule(by, name, ttl_s=1), head, b"")


def first(pairs: list[tuple[str, str]], name: str) -> bytes | None:
    return next((value.encode() for key, value in pairs if key == name and value), None)


@examples(100, in_search=200)
@given(parameters, names, words)
def test_a_query_parameter_is_the_first_of_its_name(pairs, name, path):
    query = "&".join(f"{key}={value}" for key, value in pairs)
    assert find(StickyBy.QUERY, name, f"/{path}?{query}") == first(pairs, name)


@examples(100, in_search=200)
@given(parameters, names, words)
def test_a_path_parameter_is_the_first_of_its_name(pairs, name, query):
    path = "".join(f";{key}={value}" for key, value in pairs)
    assert find(StickyBy.PATH, name, f"/a{path}?;{name}={query}") == first(pairs, name)


@examples(100, in_search=200)
@given(parameters, names)
def test_an_application_cookie_is_the_first_of_its_name(pairs, name):
    cookie = "; ".join(f"{key}={value}" for key, value in pairs)
    found = find(StickyBy.APP_COOKIE, name, "/", f"Cookie: {cookie}")
    stated = next((value.encode() for key, value in pairs if key == name and value), None)
    assert found == stated


@examples(100, in_search=200)
@given(st.lists(parameters, max_size=3), names)
def test_taking_a_cookie_out_leaves_the_others_as_they_were(fields, name):
    values = ["; ".join(f"{k}={v}" for k, v in pairs).encode() for pairs in fields]
    taken, left = split_lb_cookies(values, name.encode())
    assert next(filter(None, taken), None) == find_cookie(values, name.encode())
    assert find_cookie(left, name.encode()) is None
    others = [f"{k}={v}".encode() for pairs in fields for k, v in pairs if k != name]
    assert [pair for pair in re.split(rb"; ", b"; ".join(left)) if pair] == others


contents = st.builds(
    LbCookie,
    key=st.binary(min_size=16, max_size=16).map(SessionKey),
    backend=st.text(f"{BASE64}.", min_size=1, max_size=63).map(BackendName),
    epoch=st.integers(0, 2**32 - 1),
    made_at=st.integers(0, 2**32 - 1),
    refreshed_at=st.integers(0, 2**32 - 1),
)


def sealer(secret: bytes = SECRET) -> CookieSealer:
    return CookieSealer([secret], pool=PoolName("app"), name="LB")


@examples(50, in_search=100)
@given(contents, st.binary(min_size=12, max_size=12))
def test_a_sealed_cookie_opens_as_it_was(content, nonce):
    value = sealer().seal(content, nonce)
    assert sealer().open(value) == content
    assert sealer(b"t" * 32).open(value) is None


@examples(50, in_search=200)
@given(st.binary(max_size=120) | st.text(BASE64, min_size=50, max_size=120).map(str.encode))
def test_what_was_not_sealed_does_not_open(value):
    assert sealer().open(value) is None
