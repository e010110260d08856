"""A request loses just the codings that cannot be searched, and gains none that it refuses."""

import pytest

from meshlb.core.protocols.http.searchable_codings import (
    accepting_searchable_codings,
    narrow_codings,
)


@pytest.mark.parametrize(
    ("accepted", "expected"),
    [
        (b"gzip, deflate, br, zstd", b"gzip, deflate"),
        (b"BR;q=1.0, GZip;q=0.5", b"gzip;q=0.5"),
        (b"br", b"identity"),
        (b"br, gzip;q=0", b"gzip;q=0, identity"),
        (b"*", b"gzip, identity"),
        (b"gzip;q=0, *;q=0.1", b"gzip;q=0, identity;q=0.1"),
        (b"br, gzip, *;q=0", b"gzip, identity;q=0"),
    ],
)
def test_other_codings_are_removed(accepted: bytes, expected: bytes) -> None:
    assert narrow_codings(accepted) == expected


@pytest.mark.parametrize("accepted", [b"", b"GZIP,deflate", b"gzip, br;q=0", b"gzip, *;q=0"])
def test_a_list_without_other_codings_keeps_its_spelling(accepted: bytes) -> None:
    assert narrow_codings(accepted) == accepted


@pytest.mark.parametrize("accepted", [b"br, identity;q=0", b"zstd, *;q=0"])
def test_a_client_that_refuses_all_searchable_codings_keeps_its_own(accepted: bytes) -> None:
    assert narrow_codings(accepted) == accepted


def test_several_fields_become_one_in_the_place_of_the_first() -> None:
    head = b"POST / HTTP/1.1\r\naccept-encoding: br\r\nHost: a\r\nAccept-Encoding: gzip\r\n\r\n"
    expected = b"POST / HTTP/1.1\r\nAccept-Encoding: gzip\r\nHost: a\r\n\r\n"
    assert accepting_searchable_codings(head) == expected
