"""The system calls on a folder of static files; `tests/runtime` has clients."""

import os

import pytest

from meshlb.config.schema import RouteSettings
from meshlb.files.lookup_cache import open_without_links
from meshlb.proxy.content.static_files import FileFolder


def answer(folder, path: bytes, **options) -> bytes:
    route = RouteSettings.model_construct(files=folder, **options)
    return FileFolder(route, ()).answer(b"GET %b HTTP/1.1\r\n" % path).ready


def test_a_path_without_links_is_opened_in_one_call(tmp_path, monkeypatch) -> None:
    if (fd := open_without_links(bytes(tmp_path), os.O_RDONLY)) is None:
        pytest.skip("this system has no openat2")
    os.close(fd)
    (tmp_path / "a.txt").write_text("public")
    with monkeypatch.context() as patch:
        patch.delattr(os, "readlink")
        assert answer(tmp_path, b"/a.txt").endswith(b"public")


def test_a_file_is_served_if_the_kernel_lacks_openat2(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("meshlb.files.lookup_cache._OPENAT2", -1)
    (tmp_path / "a.txt").write_text("public")
    assert answer(tmp_path, b"/a.txt").endswith(b"public")


@pytest.mark.parametrize("folder", ["site", "current"])
@pytest.mark.parametrize("fallback", ["../secret", "link", "up/secret"])
def test_a_fallback_outside_of_the_folder_is_not_served(tmp_path, folder, fallback) -> None:
    (tmp_path / "secret").write_text("secret")
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "link").symlink_to("../secret")
    (tmp_path / "site" / "up").symlink_to("..")
    (tmp_path / "current").symlink_to("site")
    assert answer(tmp_path / folder, b"/none", fallback=fallback).startswith(b"HTTP/1.1 404")
