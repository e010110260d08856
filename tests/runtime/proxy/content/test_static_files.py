"""Files of a folder, as routes give them to clients."""

import os
import resource
import socket
import threading

import pytest
import trio
from structlog.testing import capture_logs

from meshlb.config import load
from meshlb.errors import ConfigError
from meshlb.model import Address
from meshlb.proxy.content.static_files import LISTED_MAX, PLACEHOLDER_BACKEND, SMALL_FILE_BYTES_MAX
from tests.fakes.lookup_cache import skip_unless_cached
from tests.memory import allocating_below, sparse_file
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.messages import get, head, ok, post
from tests.runtime.proxy.rig import LOGGED, eventually, log_lines, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.tasks import running_tasks

LARGE = bytes(range(256)) * 20_000
FILES = f"""{LOGGED}
http2 = true
error_pages.404 = "site/lost.html"
headers.set_response.Cache-Control = "max-age=60"
[[listener.routes]]
path = "/static"
files = "site"
strip_prefix = "/static"
[[listener.routes]]
host = "files.example"
files = "site"
"""


@pytest.fixture
def site(tmp_path):
    folder = tmp_path / "site"
    (folder / "docs" / ".git").mkdir(parents=True)
    (folder / "docs" / "index.html").write_text("<h1>docs")
    (folder / "docs" / ".git" / "config").write_text("secret")
    (folder / "index.html").write_text("<h1>home")
    (folder / "lost.html").write_text("lost {status}")
    (folder / "large.bin").write_bytes(LARGE)
    (tmp_path / "secret.txt").write_text("secret")
    (folder / "out.txt").symlink_to(tmp_path / "secret.txt")
    (folder / "up").symlink_to(tmp_path)
    (folder / "in.html").symlink_to("docs/.git/../index.html")
    os.mkfifo(folder / "pipe")
    return folder


async def asked(rig, path: bytes, *fields: bytes, method: bytes = b"GET"):
    client = await rig.exchange(method + get(b"/static" + path, *fields).removeprefix(b"GET"))
    return await client.message(bodiless=method == b"HEAD")


async def test_a_file_is_there_with_its_type_and_a_folder_shows_its_index(tmp_path, site):
    async with scripted(tmp_path, listener=FILES) as rig:
        answer = await asked(rig, b"/in.html?v=1")
        assert (answer.status, answer.body) == (200, b"<h1>docs")
        assert answer["content-type"] == b"text/html; charset=utf-8"
        assert answer["cache-control"] == b"max-age=60"
        assert "date" in answer
        assert (await asked(rig, b"/docs/")).body == b"<h1>docs"
        moved = await asked(rig, b"/docs?a=b")
        assert (moved.status, moved["location"]) == (301, b"./docs/?a=b")
        for path, body in (
            (b"/", b"<h1>home"),
            (b"/%2e%2e/secret.txt", b"lost 404"),
            (b"/..%2fsecret.txt", b"lost 404"),
        ):
            request = head(b"GET %b HTTP/1.1" % path, b"Host: files.example")
            assert (await rig.response_to(request)).body == body


@pytest.mark.parametrize(
    "path",
    [
        b"/none",
        b"/docs/none/",
        b"/index.html/",
        b"/out.txt",
        b"/up/secret.txt",
        b"/up/",
        b"/docs/.git/config",
        b"/docs/..%2findex.html",
        b"/docs%2findex.html",
        b"/index.html%00",
        b"/pipe",
        b"/" + b"a" * 300,
    ],
)
async def test_files_that_must_not_be_served_are_reported_as_missing(tmp_path, site, path):
    async with scripted(tmp_path, listener=FILES) as rig:
        answer = await asked(rig, path)
        assert (answer.status, answer.body) == (404, b"lost 404")


async def test_a_client_that_has_the_file_gets_what_it_lacks(tmp_path, site):
    async with scripted(tmp_path, listener=FILES) as rig:
        client = await rig.exchange(get(b"/static/large.bin"))
        first = await client.message()
        assert first.body == LARGE
        for fields, status, body in (
            ((b"If-None-Match: " + first["etag"],), 304, b""),
            ((b"If-Modified-Since: " + first["last-modified"],), 304, b""),
            ((b"Range: bytes=5000000-",), 206, LARGE[5_000_000:]),
            (
                (b"Range: bytes=100-4999999", b"If-Range: " + first["etag"]),
                206,
                LARGE[100:5_000_000],
            ),
        ):  # On the same connection.
            await client.say(get(b"/static/large.bin", *fields))
            answer = await client.message(bodiless=status == 304)
            assert (answer.status, answer.body) == (status, body)
        answer = await client.response_to(get(b"/static/large.bin", b"Range: bytes=9000000-"))
        assert (answer.status, answer["content-range"]) == (416, b"bytes */%d" % len(LARGE))


async def test_files_are_for_reading_alone(tmp_path, site):
    async with scripted(tmp_path, listener=FILES) as rig:
        answer = await asked(rig, b"/large.bin", method=b"HEAD")
        assert (answer["content-length"], answer.body) == (b"%d" % len(LARGE), b"")
        answer = await rig.response_to(post(b"x" * 300_000, path=b"/static/index.html"))
        assert (answer.status, answer["allow"]) == (405, b"GET, HEAD")


async def test_what_is_no_file_is_not_kept_for_as_long_as_one(tmp_path, site):
    rules = """headers.set_response.Cache-Control = "max-age=31536000, immutable"
headers.set_response.Content-Encoding = "gzip"
headers.default_response.Expires = "Thu, 01 Jan 2099 00:00:00 GMT"
"""
    listener = FILES.replace('headers.set_response.Cache-Control = "max-age=60"\n', rules)
    async with scripted(tmp_path, listener=listener) as rig:
        known = b"If-None-Match: " + (await asked(rig, b"/large.bin"))["etag"]
        for path, fields, method, status in (
            (b"/index.html", (), b"GET", 200),
            (b"/index.html", (b"Range: bytes=0-1",), b"GET", 206),
            (b"/large.bin", (known,), b"GET", 304),
            (b"/docs", (), b"GET", 301),
            (b"/new.js", (), b"GET", 404),
            (b"/index.html", (), b"DELETE", 405),
            (b"/index.html", (b"If-Match: x",), b"GET", 412),
            (b"/index.html", (b"Range: bytes=99-",), b"GET", 416),
        ):
            client = await rig.client()
            await client.say(method + get(b"/static" + path, *fields).removeprefix(b"GET"))
            answer = await client.message(bodiless=status == 304)
            assert answer.status == status
            is_file = status in (200, 206, 304)
            said = [b"max-age=31536000, immutable"] if is_file else [b"no-store"] * (status >= 400)
            assert answer.all("cache-control") == said
            assert ("content-encoding" in answer) == ("expires" in answer) == is_file


async def test_who_reads_slowly_holds_up_nobody_and_who_leaves_nothing(tmp_path, site):
    async with scripted(tmp_path, listener=FILES) as rig:
        slow = [await rig.client(receive_bytes=4_096) for _ in range(20)]
        for client in slow:
            await client.say(get(b"/static/large.bin"))
        await eventually(lambda: all(stream.backlog for stream in rig.downstreams))
        assert (await asked(rig, b"/")).body == b"<h1>home"
        for client in slow[1:]:
            client.stream.socket.close()
        assert (await slow[0].message()).body == LARGE


async def test_http2_clients_get_files_too_and_the_log_tells_of_them(tmp_path, site):
    async with scripted(tmp_path, listener=FILES) as rig:
        client = await Http2Client.at(rig)
        for path, body in (("/static/large.bin", LARGE), ("/static/none", b"lost 404")):
            assert (await client.answer(await client.ask("GET", path))).body == body
        client, _ = await rig.answered(get(b"/other"))
    logged = [(each["route"], each["status"], each["bytes"]) for each in log_lines(tmp_path)]
    assert logged == [("/static", 200, len(LARGE)), ("/static", 404, 8), ("", 200, 0)]


async def test_a_folder_has_to_be_there_and_a_reload_keeps_it(tmp_path, site):
    async with scripted(tmp_path, listener=FILES) as rig:
        await rig.reload()
        assert (await asked(rig, b"/")).body == b"<h1>home"
        text = (tmp_path / "rig.toml").read_text()
        for other, fault in (("none", "No such file"), ("rig.toml", "Not a directory")):
            changed = text.replace('files = "site"', f'files = "{other}"', 1)
            (tmp_path / "rig.toml").write_text(changed)
            with pytest.raises(ConfigError, match=f"files: .*{other}: expected a folder: {fault}"):
                load(tmp_path / "rig.toml")


APPLICATION = f"""{LOGGED}
[[listener.routes]]
files = "site"
fallback = "docs/index.html"
[[listener.routes]]
path = "/share"
files = "site"
strip_prefix = "/share"
listing = true
[[listener.routes]]
path = "/broken"
files = "site"
strip_prefix = "/broken"
fallback = "gone.html"
[[listener.routes]]
path = "/made"
files = "site"
strip_prefix = "/made"
ending = ".html"
"""


async def test_the_page_of_an_application_answers_where_there_is_no_file(tmp_path, site):
    async with scripted(tmp_path, listener=APPLICATION) as rig:
        client = await rig.client()
        for path, status, body in (
            (b"/cart/7", 200, b"<h1>docs"),
            (b"/large.bin/", 200, b"<h1>docs"),
            (b"/out.txt", 200, b"<h1>docs"),
            (b"/docs/.git/config", 200, b"<h1>docs"),
            (b"/", 200, b"<h1>home"),
            (b"/index.html", 200, b"<h1>home"),
            (b"/broken/x", 404, b"404 Not Found\n"),
        ):
            answer = await client.response_to(get(path))
            assert (answer.status, answer.body) == (status, body), path
        await client.say(get(b"/cart/8", b"If-None-Match: *"))
        assert (await client.message(bodiless=True)).status == 304
        assert (await client.response_to(post(b"x", path=b"/cart/8"))).status == 405


async def test_a_path_may_lack_the_ending_of_its_file(tmp_path, site):
    (site / "docs.html").write_text("<h1>made")
    async with scripted(tmp_path, listener=APPLICATION) as rig:
        client = await rig.client()
        for path, status, body in (
            (b"/made/docs", 200, b"<h1>made"),
            (b"/made/docs/index", 200, b"<h1>docs"),
            (b"/made/docs/", 200, b"<h1>docs"),
            (b"/made/docs.html", 200, b"<h1>made"),
            (b"/made/none", 404, b"404 Not Found\n"),
            (b"/made/docs.html/", 404, b"404 Not Found\n"),
        ):
            answer = await client.response_to(get(path))
            assert (answer.status, answer.body) == (status, body), path
            assert answer["content-type"].startswith(b"text/html" if status == 200 else b"text/")


async def test_a_listing_shows_names_as_text_and_nothing_that_is_hidden(tmp_path, site):
    (site / "docs" / "index.html").unlink()
    (site / "docs" / "<b>&'.txt").write_text("strange")
    (site / "docs" / "sub").mkdir()
    async with scripted(tmp_path, listener=APPLICATION) as rig:
        client = await rig.exchange(get(b"/share/docs/"))
        answer = await client.message()
        assert (answer.status, answer["content-type"]) == (200, b"text/html; charset=utf-8")
        assert b'<li><a href="./sub/">sub/</a></li>' in answer.body
        assert b'<a href="./%3Cb%3E%26%27.txt">&lt;b&gt;&amp;&#x27;.txt</a>' in answer.body
        assert b".git" not in answer.body
        assert (await client.response_to(get(b"/share/docs/%3Cb%3E%26%27.txt"))).body == b"strange"
        for path, status in ((b"/share/none/", 404), (b"/share/up/", 404), (b"/share/", 200)):
            assert (await client.response_to(get(path))).status == status, path


async def test_a_link_that_cannot_be_followed_does_not_hide_a_listing(tmp_path, site):
    (site / "docs" / "index.html").unlink()
    (site / "docs" / "circle").symlink_to("circle")
    async with scripted(tmp_path, listener=APPLICATION) as rig:
        assert (await rig.response_to(get(b"/share/docs/"))).status == 200


MIXED = f"""{LOGGED}
headers.set_response.Cache-Control = "max-age=60"
[[listener.routes]]
path = "/shop"
files = "site"
pool = "app"
strip_prefix = "/shop"
"""


async def test_a_request_without_a_file_goes_to_the_pool(tmp_path, site):
    async with scripted(tmp_path, listener=MIXED, sticky=BY_COOKIE) as rig:
        client = await rig.client()
        cookie = b""
        for path, body in ((b"/in.html", b"<h1>docs"), (b"/", b"<h1>home"), (b"/large.bin", LARGE)):
            assert (await client.response_to(get(b"/shop" + path))).body == body, path
        backend = None
        for method, path in (
            (b"GET", b"/cart/7"),
            (b"GET", b"/new.css"),
            (b"POST", b"/in.html"),
            (b"GET", b"/docs/.git/config"),
            (b"GET", b"/out.txt"),
        ):
            request = get(b"/shop" + path, *([b"Cookie: " + cookie] if cookie else []))
            await client.say(request.replace(b"GET", method, 1))
            backend = backend or await rig.accept()
            assert (await backend.message()).line == b"%b %b HTTP/1.1" % (method, path)
            await backend.say(ok(b"app"))
            answer = await client.message()
            assert answer.body == b"app", path
            cookie = cookie or answer.cookie
        # A file counts from when it is there, for sessions at the pool too.
        (site / "new.css").write_text("a {}")
        await client.say(get(b"/shop/new.css", b"Cookie: " + cookie))
        assert (await client.message()).body == b"a {}"
    assert [each["backend"] for each in log_lines(tmp_path)] == ["files"] * 3 + ["s1"] * 5 + [
        "files"
    ]


class FileLookups(trio.abc.Instrument):
    """Counts the tasks that are started to look for a file."""

    count = 0

    def task_spawned(self, task):
        self.count += "_look_for_file" in f"{task.name} {task.coro.cr_frame.f_locals}"


async def test_a_file_that_is_known_to_be_missing_is_not_looked_for_again(tmp_path, site):
    skip_unless_cached(site)
    async with scripted(tmp_path, listener=MIXED) as rig:
        trio.lowlevel.add_instrument(lookups := FileLookups())
        rig.record()
        client = await rig.client()
        for path in (b"/cart/1", b"/cart/2", b"/cart", b"/cart/", b"/.env"):
            await client.say(get(b"/shop" + path))
            assert (await client.message()).body == b"GET %b HTTP/1.1" % path
    assert lookups.count == 1


def write(path):
    path.parent.mkdir(exist_ok=True)
    path.write_text("new")


def switch_release(site):
    write(site.with_name("next") / "new")
    site.rename(site.with_name("previous"))
    site.symlink_to("next")


@pytest.mark.parametrize(
    ("options", "path", "create"),
    [
        ("", b"/new", lambda site: write(site / "new")),
        ("", b"/new/", lambda site: write(site / "new" / "index.html")),
        ("", b"/a/../n%65w/caf%C3%A9?b=/c", lambda site: write(site / "new" / "café")),
        ("", b"/dangling", lambda site: write(site / "new")),
        ("", b"/new", lambda site: (site / "docs").rename(site / "new")),
        ("", b"/new", switch_release),
        ('ending = ".html"', b"/new", lambda site: write(site / "new.html")),
        ('path = "/a"\nstrip_prefix = "/a"', b"/a/new", lambda site: write(site / "new")),
        ('path = "/a/*"\nrewrite = "/{1}w"', b"/a/ne", lambda site: write(site / "new")),
    ],
)
async def test_a_file_that_was_missing_is_served_as_soon_as_it_exists(
    tmp_path, site, options, path, create
):
    (site / "dangling").symlink_to("new")
    route = f'[[listener.routes]]\nfiles = "site"\npool = "app"\n{options}'
    async with scripted(tmp_path, listener=route) as rig:
        rig.record()
        client = await rig.client()
        for _ in range(2):
            await client.say(get(path))
            assert (await client.message()).body.startswith(b"GET "), "the pool answers"
        create(site)
        assert (await client.response_to(get(path))).body in (b"new", b"301 Moved Permanently\n")


async def test_no_client_chooses_the_number_of_its_request_on_an_error_page(tmp_path, site):
    (site / "lost.html").write_text("lost {request_id}")
    async with scripted(tmp_path, listener=FILES) as rig:
        answer = await asked(rig, b"/nothing", b"X-Request-ID: made-up")
        assert (answer.status, answer.body[:5]) == (404, b"lost ")
        assert b"made-up" not in answer.body


async def test_a_listing_of_a_huge_folder_is_cut(tmp_path, site) -> None:
    (site / "many").mkdir()
    for number in range(LISTED_MAX + 1):
        os.link(site / "index.html", f"{site}/many/{number}")
    async with scripted(tmp_path, listener=APPLICATION) as rig:
        answer = await rig.response_to(get(b"/share/many/"))
    assert answer.body.count(b"<li>") == 1 + LISTED_MAX  # One leads to the parent.


async def test_a_large_file_is_not_read_into_memory(tmp_path, site) -> None:
    sparse_file(site / "huge.bin", 1_000 * SMALL_FILE_BYTES_MAX)
    async with scripted(tmp_path, listener=FILES) as rig:
        with allocating_below(500 * SMALL_FILE_BYTES_MAX):
            client = await rig.exchange(get(b"/static/huge.bin"))
            assert (await client.message(bodiless=True)).status == 200


@pytest.mark.parametrize(
    ("method", "fields", "status"),
    [
        (b"GET", (), 200),
        (b"HEAD", (), 200),
        (b"GET", (b"Range: bytes=0-1",), 206),
        (b"GET", (b"Connection: Upgrade", b"Upgrade: websocket"), 200),
        (b"POST", (b"Content-Length: 0",), 405),
    ],
)
async def test_no_request_goes_to_the_address_that_stands_for_the_folder(
    tmp_path, site, monkeypatch, method, fields, status
):
    with socket.create_server(("127.0.0.1", 0)) as stranger:
        stranger.setblocking(False)
        monkeypatch.setitem(vars(PLACEHOLDER_BACKEND), "address", Address(*stranger.getsockname()))

        async def fail_on_connection():
            await trio.lowlevel.wait_readable(stranger)
            raise AssertionError("the node has connected to another program")

        async with scripted(tmp_path, listener=FILES) as rig, running_tasks(fail_on_connection):
            for _ in range(3):
                assert (await asked(rig, b"/index.html", *fields, method=method)).status == status


async def test_clients_cannot_fill_the_log_with_one_failure(tmp_path, site, monkeypatch):
    def fail(*_):
        raise OSError(5, "Input/output error")

    async with scripted(tmp_path, listener=FILES) as rig:
        monkeypatch.setattr(os, "pread", fail)
        with capture_logs() as logged:
            assert [(await asked(rig, b"/")).status for _ in range(3)] == [502] * 3
    assert [line["event"] for line in logged].count("cannot send a static file to a client") == 1


async def test_files_leave_the_last_descriptors_to_the_node(tmp_path, site, monkeypatch):
    async with scripted(tmp_path, listener=FILES) as rig:
        client = await rig.exchange(get(b"/static/"))
        await client.message()
        monkeypatch.setattr(resource, "getrlimit", lambda _: (3, 3))
        assert (await client.response_to(get(b"/static/large.bin"))).status == 503


@pytest.mark.parametrize("path", [b"/static/index.html", b"/static/large.bin"])
async def test_a_file_that_shrinks_ends_the_connection(tmp_path, site, monkeypatch, path):
    async with scripted(tmp_path, listener=FILES) as rig:
        monkeypatch.setattr(os, "pread", lambda *_: b"")
        client = await rig.exchange(get(path))
        assert int((await client.head())["content-length"])
        assert await client.stream.receive_some() == b""


async def test_a_hung_read_delays_no_other_file_and_keeps_its_descriptor(
    tmp_path, site, monkeypatch
):
    hung, recovered, pread = [], threading.Event(), os.pread

    def hang_once(fd, *part):
        if not hung:
            hung.append(f"/proc/self/fd/{fd}")
            recovered.wait()
        return pread(fd, *part)

    async with scripted(tmp_path, listener=FILES) as rig:
        monkeypatch.setattr(os, "pread", hang_once)
        try:
            await rig.exchange(get(b"/static/large.bin"))
            await eventually(lambda: hung)
            next(iter(rig.downstreams)).abort()
            assert (await asked(rig, b"/")).body == b"<h1>home"
            assert os.readlink(hung[0]).endswith("large.bin")
        finally:
            recovered.set()
        await eventually(lambda: not os.path.realpath(hung[0]).endswith("large.bin"))
