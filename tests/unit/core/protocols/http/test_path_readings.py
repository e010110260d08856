"""The readings of a path; real servers judge them in `tests/peers/spellings`."""

import pytest

from meshlb.core.protocols.http.path_readings import (
    TooManyReadingsError,
    may_leave_root,
    readings_for_login,
    readings_of,
)


@pytest.mark.parametrize(
    ("path", "readings"),
    [
        (b"/%61/b%3a", {b"/a/b%3A"}),
        (b"/./Packages", {b"/Packages"}),
        (b"/a%2fb%2Erb", {b"/a%2Fb.rb", b"/a/b.rb"}),
        (b"/%61//b;c", {b"/a//b;c", b"/a/b;c", b"/a//b", b"/a/b"}),
        (b"/a/../b", {b"/a/../b", b"/b"}),
        (b"/a/.", {b"/a/", b"/a"}),
        (b"/a%0a", {b"/a%0A", b"/a"}),
        (b"//a/b", {b"//a/b", b"/a/b", b"/b"}),
        (b"/%252e%252e/a", {b"/%252e%252e/a", b"/../a", b"/a"}),
        (b"/%2561/100%25", {b"/%2561/100%25", b"/a/100%25"}),
    ],
)
def test_a_path_has_exactly_these_readings(path, readings):
    assert set(readings_of(path)) == readings


@pytest.mark.parametrize(
    "path",
    [
        b"/x%2F..//admin;v=1",
        b"/a%5Cb%2F..%2Fadmin",
        b"/a;b%2F..%2Fadmin",
        b"/a%2Fb/..;/admin",
        b"/a/..%3B/admin",
        b"/\\host/admin",
    ],
)
def test_a_server_may_know_any_part_of_the_separators(path):
    assert b"/admin" in readings_of(path)


def test_a_path_with_too_many_readings_is_not_judged():
    with pytest.raises(TooManyReadingsError):
        readings_of(b"/a//b%2Fc%5Cd\\e;f/g%3Bh/../%2e%2e/i/.")


def test_a_long_path_may_have_fewer_readings():
    url = b"/fetch/https://a/b%2Fc;d"
    assert len(readings_of(url + b"e" * 60_000)) == 8
    assert len(readings_of(url + b"/f%5Cg")) > 8
    with pytest.raises(TooManyReadingsError):
        readings_of(url + b"/f%5Cg" + b"e" * 60_000)


@pytest.mark.parametrize(
    ("path", "leaves"), [(b"/a/..%2Fb", False), (b"/..%2Fb", True), (b"/a%2Fb/..;/..;/c", True)]
)
def test_hidden_dot_segments_may_leave_the_root(path, leaves):
    assert may_leave_root(path) is leaves


def test_a_login_service_is_asked_about_the_folder_of_an_unresolved_reading():
    assert readings_for_login(b"/admin/../x") == [b"/x"]
    assert readings_for_login(b"/admin%2F..%2Fx") == [b"/admin%2F..%2Fx", b"/admin/", b"/x"]
