"""The option `error_pages`: what is read, and which faults a file may have."""

import pickle
from pathlib import Path

import pytest

from meshlb.config import load
from meshlb.config.advice import warnings
from meshlb.config.changes import differences
from meshlb.config.schema import Settings
from meshlb.config.values.error_pages import PAGE_BYTES_MAX, read_page
from meshlb.errors import ConfigError
from tests.memory import allocating_below, sparse_file

FILE = """[[listener]]
name = "web"
bind = "127.0.0.1:8080"
pool = "app"
protocol = "{protocol}"
[listener.error_pages]
404 = "lost.html"
{line}
[pool.app]
backend = [{{ name = "s1", address = "127.0.0.1:9001" }}]
"""


def loaded(folder: Path, line: str = "", protocol: str = "http") -> Settings:
    (folder / "lost.html").touch()
    (folder / "node.toml").write_text(FILE.format(line=line, protocol=protocol))
    return load(folder / "node.toml")


def test_pages_are_read_with_the_configuration(tmp_path) -> None:
    (tmp_path / "e.json").write_bytes(b"x" * PAGE_BYTES_MAX)
    settings = loaded(tmp_path, '5xx = ["lost.html", "e.json"]')
    assert pickle.loads(pickle.dumps(settings.listeners)) == settings.listeners
    _, (key, (first, second)) = settings.listeners[0].error_pages
    assert (key, first.kind, second.kind) == ("5xx", b"text/html", b"application/json")
    assert len(second.text) == PAGE_BYTES_MAX


def test_a_change_of_a_page_alone_is_a_difference(tmp_path) -> None:
    before = loaded(tmp_path)
    (tmp_path / "lost.html").write_text("other")
    after = load(tmp_path / "node.toml")
    (found,) = differences(before, after)
    assert str(found) == "listener.web.error_pages: changed"
    assert not found.needs_restart


@pytest.mark.parametrize(
    ("line", "fault"),
    [
        ('503 = "gone.html"', "503: {}/gone.html: No such file or directory"),
        ('503 = "lost.png"', "503: {}/lost.png: expected a name that ends in .html"),
        ('503 = "large.txt"', "503: {}/large.txt: larger than 256KiB"),
        ('503 = "latin.txt"', "503: {}/latin.txt: not valid UTF-8"),
        ('503 = "folder.txt"', "503: {}/folder.txt: Is a directory"),
        ('503 = "\\u0000.txt"', "503: {}/\0.txt: embedded null byte"),
        ("503 = []", "503: expected a file, or a list of files"),
        ("503 = 1", "503: expected a file, or a list of files"),
        (
            '200 = "lost.html"',
            '200: expected an error status, such as "404" or "5xx", or "maintenance"',
        ),
        ('"5 x" = "lost.html"', '"5 x": expected an error'),
    ],
)
def test_a_fault_names_the_line_and_the_file(tmp_path, line, fault) -> None:
    (tmp_path / "large.txt").write_bytes(b"x" * (PAGE_BYTES_MAX + 1))
    (tmp_path / "latin.txt").write_bytes(b"\xe4")
    (tmp_path / "folder.txt").mkdir()
    with pytest.raises(ConfigError) as caught:
        loaded(tmp_path, line)
    (found,) = caught.value.faults
    assert found.startswith("line 8: listener[0].error_pages." + fault.format(tmp_path))


@pytest.mark.parametrize("protocol", ["tcp", "forward"])
def test_only_listeners_for_http_have_pages(tmp_path, protocol) -> None:
    with pytest.raises(ConfigError, match=r"error_pages: (only|not allowed on a forward proxy)"):
        loaded(tmp_path, protocol=protocol)


def test_a_redirection_of_another_proxy_becomes_a_page_that_leads_there(tmp_path) -> None:
    head = 'HTTP/1.1 302 Found\r\nLocation: https://status.example/?a=1&b="\r\n\r\n'
    (tmp_path / "503.http").write_bytes(head.encode())
    settings = loaded(tmp_path, '503 = "503.http"')
    _, (_, (page,)) = settings.listeners[0].error_pages
    url = "https://status.example/?a=1&amp;b=&quot;"
    assert page.kind == b"text/html"
    assert f'http-equiv="refresh" content="0; url={url}"'.encode() in page.text
    (told,) = warnings(settings)
    assert "503.http: is a redirect;" in told


def test_a_huge_page_is_refused_without_being_read_whole(tmp_path) -> None:
    path = sparse_file(tmp_path / "busy.html", 8 * PAGE_BYTES_MAX)
    with allocating_below(4 * PAGE_BYTES_MAX), pytest.raises(ValueError, match="larger than"):
        read_page(path)


def test_a_redirect_needs_no_reason_phrase(tmp_path) -> None:
    (tmp_path / "503.http").write_bytes(b"HTTP/1.1 302\r\nLocation: /sorry\r\n\r\n")
    assert read_page(tmp_path / "503.http").leads_to == "/sorry"
