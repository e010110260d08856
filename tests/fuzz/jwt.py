"""Tokens of any form: reading a claim never fails, and finds what `json` finds.

Input: the payload of a token. It is also tried as a whole header value.
"""

import json
from collections.abc import Iterator

from meshlb.core.protocols.http.jwt import claim_of
from tests.fakes.tokens import token_with

WORDS = (*'{}[]",:\\.=%', '"sub":', '"x"', "\\u0073", "\\ud800", "null", "1e5", "-0", "e30")


def check(given: bytes) -> None:
    """Raise if the reader does, or if its claim differs from that of the parsed payload."""
    claim_of(given, "sub")
    found = claim_of(token_with(given).encode(), "sub")
    try:
        claims = json.loads(given.decode())
        claim = claims.get("sub") if isinstance(claims, dict) else None
        expected = claim.encode() if isinstance(claim, str) else b""
    except ValueError:
        assert found == b""
    except RecursionError:
        pass  # The depth at which this happens depends on the caller's stack.
    else:
        assert int(found) == claim if type(claim) is int else found == expected


def seeds() -> Iterator[bytes]:
    yield b"Bearer e30.eyJzdWIiOiJhbm4ifQ%3D%3D.c2ln"
    yield b'{"a": {"sub": "x"}, "\\u0073ub": "ann"}'
    for value in (b'"ann"', b'""', b"-7", b"1.0", b"true", b"null", b'["a"]', b'"a","sub":"b"'):
        yield b'{"sub":%b}' % value
    yield rb'{"sub":"\ud83d\ude00"}'
