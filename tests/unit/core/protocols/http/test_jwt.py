"""A token's claim is read from any well-formed token, and nothing else gives a key."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.protocols.http.jwt import claim_of
from tests.fakes.tokens import new_token, token_with

JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.just("sub") | st.text(), inner),
    max_leaves=5,
)
OTHER_TOKENS = {
    "opaque": "sk-0123456789",
    "two parts": new_token(sub="ann").rpartition(".")[0],
    "encrypted": new_token(sub="ann") + ".a.b",
    "not base64": "e30.eyJzdWIiOiJhbm4ifQ!.c2ln",
    "not UTF-8": token_with(b'{"sub":"\xff"}'),
    "UTF-16": token_with('{"sub":"ann"}'.encode("utf-16")),
    "truncated": token_with(b'{"sub":"ann"'),
    "not an object": token_with(b'["sub"]'),
    "nested claim": new_token(user={"sub": "ann"}),
    "half a character": token_with(rb'{"sub":"\ud800"}'),
    "deeply nested": token_with(b"[" * 24_000),
}


@given(st.dictionaries(st.text(), JSON_VALUES, max_size=3), JSON_VALUES, st.booleans())
def test_only_a_string_or_an_integer_at_the_top_level_is_read(others, claim, is_ascii) -> None:
    payload = json.dumps({**others, "sub": claim}, ensure_ascii=is_ascii).encode()
    expected = str(claim).encode() if type(claim) in (str, int) else b""
    assert claim_of(f"Bearer {token_with(payload)}".encode(), "sub") == expected


@pytest.mark.parametrize("kind", OTHER_TOKENS)
def test_another_kind_of_token_has_no_claim(kind: str) -> None:
    assert claim_of(OTHER_TOKENS[kind].encode(), "sub") == b""


@pytest.mark.parametrize(
    "text",
    [
        b"e30.eyJzdWIiOiJhbm4ifQ.c2ln",
        b"DPoP e30.eyJzdWIiOiJhbm4ifQ.c2ln",
        b"e30.eyJzdWIiOiJhbm4ifQ.",
        b"e30=.eyJzdWIiOiJhbm4ifQ==.c2ln",
        b"Bearer%20e30%2EeyJzdWIiOiJhbm4ifQ%3D%3D%2Ec2ln",
    ],
)
def test_scheme_signature_padding_and_escapes_make_no_difference(text: bytes) -> None:
    assert claim_of(text, "sub") == b"ann"


def test_a_name_with_dots_is_one_claim() -> None:
    name = "https://shop.example/tenant"
    assert claim_of(new_token(**{name: 7}).encode(), name) == b"7"


def test_an_integer_of_any_length_is_read() -> None:
    digits = b"9" * 20_000
    assert claim_of(token_with(b'{"sub":%b}' % digits).encode(), "sub") == digits
