"""The id at the path `a.id` of a JSON body, and what only looks like it."""

import pytest

from meshlb.core.affinity.learning.json_ids import IdOutcome
from tests.fuzz.json_ids import read

ABSENT, UNREADABLE = IdOutcome.ABSENT, IdOutcome.UNREADABLE
ID = b'{"a":{"id":"k"}}'

BODIES = {
    "plain": (ID, b"k"),
    "byte order mark and spaces": (b'\xef\xbb\xbf\r\n{ "a" :\t{ "id" : "k" } }', b"k"),
    "escapes": (rb'{"a":{"\u0069d":"\u00e9\/\""}}', 'é/"'.encode()),
    "after other values": (b'{"n":-1.5e3,"t":true,"l":[{}],"a":{"n":12,"id":"k"}}', b"k"),
    "before a long rest": (b'{"a":{"id":"k"},"b":"%b"}' % (b"x" * 9_000), b"k"),
    "longest": (ID.replace(b"k", b"k" * 256), b"k" * 256),
    "ends at 4 KiB": (b" " * 4_082 + ID, b"k"),
    "in a string": (rb'{"b":"{\"a\":{\"id\":\"k\"}}"}', ABSENT),
    "too deep": (b'{"b":%b,"a":{"b":{"id":"k"}}}' % ID, ABSENT),
    "too shallow": (b'{"a":{},"id":"k"}', ABSENT),
    "in an array": (b'{"a":[{"id":"k"}]}', ABSENT),
    "in a batch": (b"[%b]" % ID, ABSENT),
    "null": (b'{"a":{"id":null}}', ABSENT),
    "no body": (b"", ABSENT),
    "number": (b'{"a":{"id":7}}', UNREADABLE),
    "empty": (ID.replace(b"k", b""), UNREADABLE),
    "too long": (ID.replace(b"k", b"k" * 257), UNREADABLE),
    "too late": (b" " * 4_083 + ID, UNREADABLE),
    "not UTF-8": (ID.replace(b"k", b"\xe9"), UNREADABLE),
    "cut off": (ID[:-3], UNREADABLE),
    "deeply nested": (b'{"b":' + b"[" * 1_500, UNREADABLE),
    "a page": (b"<p>" + ID, UNREADABLE),
}

STREAMS = {
    "first event": (b"event: message\r\ndata: %b\r\n\r\n" % ID, b"k"),
    "after a comment and an empty event": (b": hi\n\nid: 1\ndata: \n\ndata:%b\n\n" % ID, b"k"),
    "in two lines": (b'data: {"a":\rdata: {"id":"k"}}\r\r', b"k"),
    "second event": (b"data: {}\n\ndata: %b\n\n" % ID, ABSENT),
    "in two events": (b'data: {"a":\n\ndata: {"id":"k"}}\n\n', UNREADABLE),
    "in a comment": (b": %b\n\n" % ID, ABSENT),
}


@pytest.mark.parametrize("name", BODIES | STREAMS)
def test_only_a_string_at_the_path_is_an_id_however_the_body_arrives(name: str) -> None:
    body, expected = (BODIES | STREAMS)[name]
    for size in (1, 7, 65_536):
        assert read(body, size, is_stream=name in STREAMS) == expected
