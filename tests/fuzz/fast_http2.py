"""Two readers of HTTP/2 header blocks, the fast path and Python: they never differ.

The fast path may leave any block to Python, and then has not touched the HPACK table. For a block
that it takes, Python writes the same head of HTTP/1.1 and ends with the same table. Both also give
a backend the same block for that head.

Input: the blocks of one connection, each behind two bytes with its length. They are read as those
of a client, and again as those of a backend.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import product

import hpack

from meshlb.core.protocols.http2.hpack import Decoder, HpackError, TooLongListError
from meshlb.core.protocols.http2.translation import request_head, response_lines
from meshlb.upstream.connections.http2 import HeadEncoder
from tests.native.building import hook

read_block = hook("read_block")
read_request = hook("read_request")
read_response_block = hook("read_response_block")
write_request_block = hook("write_request_block")

LIST_BYTES_MAX = 8_192

BROWSER = [
    (":method", "GET"),
    (":path", "/page/7?n=8"),
    (":authority", "app.test"),
    (":scheme", "https"),
    ("user-agent", "Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0"),
    ("accept-encoding", "gzip, deflate, br, zstd"),
    ("cookie", "a=b"),
    ("cookie", "LB=0123-abc"),
    ("priority", "u=0, i"),
    ("te", "trailers"),
]

SERVER = [
    (":status", "200"),
    ("server", "nginx"),
    ("content-type", "application/grpc"),
    ("content-length", "5"),
]

WORDS = (
    *(":status", "101", "204", "999", "trailer", "X"),
    *(":method", ":path", ":scheme", ":authority", ":protocol", "CONNECT", "host", "cookie", "te"),
    *("trailers", "connection", "transfer-encoding", "content-length", "\r\n", "\t", " ", ","),
)


def check(given: bytes) -> None:
    """Raise if the readers differ."""
    blocks = []
    while given:
        end = 2 + int.from_bytes(given[:2])
        blocks.append(given[2:end])
        given = given[end:]
    check_blocks(blocks)
    check_blocks(blocks, check_response)


def check_request(mixed: Decoder, plain: Decoder, block: bytes) -> bool:
    """Compare the readers on a client's block; return whether the fast path has taken it."""
    has_body = len(block) % 2 == 1
    head = read_block(mixed, block, has_body)
    if head is None:
        return False
    expected = request_head(plain.decode(block), has_body=has_body, websocket_key=b"")
    # The first of several authorities is Python's to find: `read_request` takes no comma.
    assert head == expected or b"," in head.split(b"\r\n")[1], f"{head!r} for {expected!r}"
    if (request := read_request(head, b"")) is not None:
        check_forwarded(request[0] + b"\r\n")
    return True


def check_forwarded(head: bytes) -> None:
    """Compare the blocks that a backend gets for a `head` that this proxy has composed."""
    ours = write_request_block(head)
    if ours is not None:
        expected = HeadEncoder(b"http").encode(head)
        assert ours == (expected.block, expected.fields_bytes, expected.wants_trailers)


def check_response(mixed: Decoder, plain: Decoder, block: bytes) -> bool:
    """Compare the readers on a backend's block; return whether the fast path has taken it."""
    ours = read_response_block(mixed, block)
    if ours is None:
        return False
    status, *expected = response_lines(plain.decode(block))
    assert status >= 200
    assert list(ours) == expected
    return True


def check_blocks(
    blocks: Iterable[bytes], check_block: Callable[[Decoder, Decoder, bytes], bool] = check_request
) -> int:
    """Compare the readers on the blocks of a connection; return how many the fast path took."""
    mixed, plain = (Decoder(list_bytes_max=LIST_BYTES_MAX) for _ in range(2))
    taken = 0
    for block in blocks:
        if check_block(mixed, plain, block):
            taken += 1
        else:
            assert table_of(mixed) == table_of(plain), "a block for Python has changed the table"
            try:
                assert decoded(mixed, block) == decoded(plain, block)
            except HpackError:
                break
        assert table_of(mixed) == table_of(plain)
    return taken


def decoded(decoder: Decoder, block: bytes) -> object:
    with suppress(TooLongListError):
        return decoder.decode(block)
    return None


def table_of(decoder: Decoder) -> object:
    return decoder._table, decoder._table_bytes, decoder._table_bytes_max


def seeds() -> Iterator[bytes]:
    for fields, is_packed, word in product((BROWSER, SERVER), (False, True), WORDS):
        encoder = hpack.Encoder()
        encoder.header_table_size = 4_096 if is_packed else 300
        lists = [fields, [*fields, (word, "1")], [*fields, ("x", word)], fields]
        lists += [[*fields[:at], (fields[at][0], word), *fields[at + 1 :]] for at in range(4)]
        blocks = [encoder.encode(each, huffman=is_packed) for each in lists]
        yield b"".join(len(block).to_bytes(2) + block for block in blocks)
