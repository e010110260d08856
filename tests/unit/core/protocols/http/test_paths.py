"""In which forms paths are compared."""

import pytest

from meshlb.core.protocols.http.paths import lenient_path, path_interpretations, plain_path


@pytest.mark.parametrize(
    ("path", "plain"),
    [
        (b"/", b"/"),
        (b"/..", b"/"),
        (b"/../../a", b"/a"),
        (b"/a/..", b"/"),
        (b"/a/.", b"/a/"),
        (b"/a/b/..", b"/a/"),
        (b"/a/%2E%2e/b", b"/b"),
        (b"/%7ea%2fb%20c", b"/~a%2Fb%20c"),
        (b"/.well-known/x", b"/.well-known/x"),
        (b"/100%", b"/100%"),
        (b"*", b"*"),
    ],
)
def test_a_path_is_compared_in_its_plainest_form(path, plain):
    assert plain_path(path) == plain
    assert plain_path(plain) == plain


def test_served_path_resolves_dots_slashes_and_parameters_like_a_lenient_backend():
    assert lenient_path(b"/x%2F..//admin;v=1") == b"/admin"
    assert lenient_path(b"//") == b"/"
    assert lenient_path(b"/a%20b//%2e/c/") == b"/a%20b/c/"


def test_only_an_ambiguous_path_has_several_readings():
    assert path_interpretations(b"/%61/b") == (b"/a/b",)
    assert path_interpretations(b"/%61//b;c") == (b"/a//b;c", b"/a/b;c", b"/a/b")
