"""Bodies that clients get compressed."""

import gzip
import zlib
from compression import zstd

import pytest

from meshlb.proxy.filters.compression import CODINGS, choose_coding, gzip_compressor
from meshlb.proxy.rewriting.body_changes import BodyTransform
from tests.runtime.proxy.messages import get, head, ok
from tests.runtime.proxy.rig import scripted

PAGE = b"<p>A page that says much the same again and again.</p>\n" * 200
ASKED = b"Accept-Encoding: gzip, deflate"
COMPRESSED = """
compress = true
[[listener.routes]]
path = "/secret"
pool = "app"
compress = false
[[listener.routes]]
path = "/files"
files = "site"
strip_prefix = "/files"
"""


async def answered(rig, path: bytes, *fields: bytes, says=(b"Content-Type: text/html",), body=PAGE):
    """What the client gets of a page."""
    client = await rig.exchange(get(path, *fields))
    origin = await rig.accept_request("s1")
    await origin.say(ok(body, b"Connection: close", *says))
    return await client.message()


async def test_text_is_compressed_for_clients_that_accept_it(tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "a.js").write_bytes(PAGE)
    async with scripted(tmp_path, listener=COMPRESSED) as rig:
        answer = await answered(rig, b"/", ASKED, says=(b"Content-Type: text/html", b'ETag: "a"'))
        assert answer["content-encoding"] == b"gzip"
        assert (answer["etag"], answer["vary"]) == (b'W/"a"', b"Accept-Encoding")
        assert gzip.decompress(answer.body) == PAGE
        assert int(answer["content-length"]) == len(answer.body) < len(PAGE) / 10
        plain = await answered(rig, b"/")
        assert (plain.body, plain["vary"]) == (PAGE, b"Accept-Encoding")
        assert "content-encoding" not in plain
        answer = await rig.response_to(get(b"/files/a.js", ASKED))
        assert gzip.decompress(answer.body) == PAGE
        assert "accept-ranges" not in answer


@pytest.mark.parametrize(
    ("path", "fields", "says", "body"),
    [
        (b"/secret", (ASKED,), (b"Content-Type: text/html",), PAGE),
        (b"/", (ASKED,), (b"Content-Type: image/png",), PAGE),
        (b"/", (ASKED,), (b"Content-Type: text/html", b"Content-Encoding: br"), PAGE),
        (b"/", (ASKED,), (b"Content-Type: text/html", b"Cache-Control: no-transform"), PAGE),
        (b"/", (ASKED,), (), PAGE),
        (b"/", (ASKED,), (b"Content-Type: text/event-stream",), PAGE),
        (b"/", (ASKED,), (b"Content-Type: application/grpc+json",), PAGE),
        (b"/", (ASKED,), (b"Content-Type: text/html",), b"short"),
        (b"/", (b"Accept-Encoding: gzip;q=0, *;q=0",), (b"Content-Type: text/html",), PAGE),
    ],
)
async def test_a_response_that_would_not_shrink_or_must_not_change_is_not_compressed(
    tmp_path, path, fields, says, body
):
    (tmp_path / "site").mkdir()
    async with scripted(tmp_path, listener=COMPRESSED) as rig:
        answer = await answered(rig, path, *fields, says=says, body=body)
        assert answer.body == body
        assert answer["content-length"] == b"%d" % len(body)


ABOUT_BYTES = (b"Content-Digest", b"Repr-Digest", b"Digest", b"Content-MD5", b"Accept-Ranges")


async def test_nothing_is_said_of_bytes_that_the_client_does_not_get(tmp_path):
    (tmp_path / "site").mkdir()
    fields = [b"Content-Type: text/html", *(name + b": a" for name in ABOUT_BYTES)]
    async with scripted(tmp_path, listener=COMPRESSED) as rig:
        for asked, is_same in ((ASKED, False), (b"Accept-Encoding: br", True)):
            answer = await answered(rig, b"/", asked, says=fields)
            assert (answer.body == PAGE) == is_same
            assert [name.decode().lower() in answer for name in ABOUT_BYTES] == 5 * [is_same]


async def test_each_piece_of_a_stream_can_be_read_when_it_comes(tmp_path):
    (tmp_path / "site").mkdir()
    async with scripted(tmp_path, listener=COMPRESSED) as rig:
        client = await rig.exchange(get(b"/", ASKED))
        origin = await rig.accept_request("s1")
        fields = (b"Content-Type: text/plain", b"Transfer-Encoding: chunked")
        await origin.say(head(b"HTTP/1.1 200 OK", *fields))
        seen, unpacked = b"", zlib.decompressobj(16 + zlib.MAX_WBITS)
        for piece in (b"first line\n", b"second line\n"):
            await origin.say(b"%x\r\n%b\r\n" % (len(piece), piece))
            if not seen:
                assert (await client.head())["content-encoding"] == b"gzip"
            while not seen.endswith(piece):
                size = int((await client.until(b"\r\n")).strip(), 16)
                seen += unpacked.decompress(await client.exactly(size))
                await client.hear(b"\r\n")
        await origin.say(b"0\r\n\r\n")
        assert seen == b"first line\nsecond line\n"


@pytest.mark.parametrize("kind", [b"text/plain", b"application/grpc"])
async def test_trailers_arrive_whether_or_not_the_body_is_compressed(tmp_path, kind):
    (tmp_path / "site").mkdir()
    async with scripted(tmp_path, listener=COMPRESSED) as rig:
        client = await rig.exchange(get(b"/", ASKED))
        origin = await rig.accept_request("s1")
        fields = (b"Content-Type: " + kind, b"Transfer-Encoding: chunked")
        await origin.say(head(b"HTTP/1.1 200 OK", *fields), b"2\r\nok\r\n0\r\nX-Sum: 1\r\n\r\n")
        await client.until(b"\r\n0\r\n")
        assert await client.until(b"\r\n") == b"X-Sum: 1\r\n"


async def test_zstd_is_taken_where_clients_know_it(tmp_path):
    (tmp_path / "site").mkdir()
    async with scripted(tmp_path, listener=COMPRESSED) as rig:
        answer = await answered(rig, b"/", b"Accept-Encoding: gzip, deflate, br, zstd")
        assert answer["content-encoding"] == b"zstd"
        assert zstd.decompress(answer.body) == PAGE


@pytest.mark.parametrize("make", CODINGS.values(), ids=map(bytes.decode, CODINGS))
@pytest.mark.parametrize("is_held", [True, False])
def test_a_change_gives_a_whole_body_however_it_is_cut(make, is_held):
    change: BodyTransform = make(may_buffer=is_held)
    packed = [change.feed(PAGE[at : at + 700]) for at in range(0, len(PAGE), 700)]
    assert all(packed) or is_held
    whole = b"".join(packed) + change.finish()
    unpack = gzip.decompress if make is gzip_compressor else zstd.decompress
    assert unpack(whole) == PAGE


@pytest.mark.parametrize(
    ("accepted", "coding"),
    [
        (None, b""),
        (b"", b""),
        (b"gzip", b"gzip"),
        (b"GZIP;q=0.5, identity", b"gzip"),
        (b"br, deflate", b""),
        (b"*", next(iter(CODINGS))),
        (b"*;q=0, gzip;q=0.001", b"gzip"),
        (b"gzip;q=x", b""),
        (b",;q=1,gzip ; q=1.0", b"gzip"),
    ],
)
def test_the_coding_is_the_best_one_that_a_client_accepts(accepted, coding):
    assert choose_coding(accepted) == coding


@pytest.mark.parametrize("accepts", [True, False])
async def test_the_head_of_a_page_is_that_of_the_page_less_a_length_that_nobody_knows(
    tmp_path, accepts
):
    (tmp_path / "site").mkdir()
    async with scripted(tmp_path, listener=COMPRESSED) as rig:
        fields = (ASKED,) if accepts else ()
        client = await rig.exchange(get(b"/", *fields).replace(b"GET", b"HEAD", 1))
        origin = await rig.accept_request("s1")
        page = ok(PAGE, b"Content-Type: text/html", b'ETag: "a"')
        await origin.say(page.partition(b"\r\n\r\n")[0] + b"\r\n\r\n")
        answer = await client.message(bodiless=True)
        assert answer["vary"] == b"Accept-Encoding"
        if accepts:
            assert (answer["content-encoding"], answer["etag"]) == (b"gzip", b'W/"a"')
            assert "content-length" not in answer
        else:
            assert (answer["content-length"], answer["etag"]) == (b"%d" % len(PAGE), b'"a"')


@pytest.mark.parametrize("rule", ["set_response", "default_response", "set_on_status.2xx"])
async def test_a_body_whose_coding_a_header_rule_states_is_not_compressed_again(tmp_path, rule):
    listener = f'compress = true\nheaders.{rule} = {{ Content-Encoding = "br" }}'
    async with scripted(tmp_path, listener=listener) as rig:
        answer = await answered(rig, b"/", ASKED)
        assert (answer["content-encoding"], answer.body) == (b"br", PAGE)


@pytest.mark.parametrize(
    ("vary", "expected"),
    [("Origin", [b"Origin", b"Accept-Encoding"]), ("Accept-Encoding", [b"Accept-Encoding"])],
)
async def test_a_header_rule_for_vary_keeps_the_coding_in_it(tmp_path, vary, expected):
    listener = f'compress = true\nheaders.set_response = {{ Vary = "{vary}" }}'
    async with scripted(tmp_path, listener=listener) as rig:
        answer = await answered(rig, b"/", ASKED)
        assert (answer["content-encoding"], answer.all("vary")) == (b"gzip", expected)
