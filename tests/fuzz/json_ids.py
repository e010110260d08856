"""Bodies of any form: the id in them is the one that `json` finds, whatever their pieces are.

Input: a byte with the size of the pieces, and the body.
"""

import json
from collections.abc import Iterator

from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.learning.issued_session_ids import SCANNED_BYTES_MAX
from meshlb.core.affinity.learning.json_ids import ID_BYTES_MAX, IdOutcome, JsonIdReader
from meshlb.model import StickyBy

WORDS = (*'{}[]",:\\ \r\n', '"a":', '"id":', '"x"', "\\u0069", "\\ud800", "null", "1e5", "data:")

RULE = KeyRule(StickyBy.HEADER, "X-Id", 60, learn="a.id")


def read(body: bytes, size: int, *, is_stream: bool = False) -> bytes | IdOutcome:
    """Return the id in a body that comes in pieces of `size`, or why there is none."""
    outcomes: list[IdOutcome] = []
    reader = JsonIdReader([RULE], outcomes.append, is_stream=is_stream)
    for at in range(0, len(body), size):
        if reader.feed(body[at : at + size]):
            break
    assert reader.feed(b"", ended=True)
    (outcome,) = outcomes
    return reader.found.get(RULE.label, outcome)


def check(given: bytes) -> None:
    """Raise if the id depends on the pieces, or differs from that of the whole document."""
    if not (body := given[1:]):
        return
    for is_stream in (True, False):
        found = read(body, len(body), is_stream=is_stream)
        assert read(body, 1 + given[0], is_stream=is_stream) == found
    try:
        value = json.loads(body.decode(), object_pairs_hook=lambda pairs: dict(reversed(pairs)))
        for name in ("a", "id"):
            value = value.get(name) if isinstance(value, dict) else None
        expected = value.encode() if isinstance(value, str) else b""
    except ValueError, RecursionError:
        return
    if not 0 < len(expected) <= ID_BYTES_MAX:
        assert isinstance(found, IdOutcome)
    elif len(body) <= SCANNED_BYTES_MAX:
        assert found == expected


def seeds() -> Iterator[bytes]:
    yield b'\0{"a": {"id": "k"}}'
    yield '\1{"id":"x","n":-1.5e3,"b":{"a":[{"id":"y"}]},"a":{"s":"\\"id\\":é","id":"ké"}}'.encode()
    yield b'\0: hello\r\n\r\ndata:\r\n\r\ndata: {"a":\r\ndata: {"id": "k"}}\r\n\r\n'
    for value in (
        b"null",
        b"7",
        b'""',
        b'["k"]',
        b'{"id":"k"}',
        rb'"\ud83d\ude00"',
        b'"k","id":"l"',
    ):
        yield b'\2{"a":{"id":%b}}' % value
