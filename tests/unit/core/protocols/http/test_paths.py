"""In which forms paths are compared."""

import pytest

from meshlb.core.protocols.http.paths import plain_path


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
