"""Heads and their fields: where they end, how they are split and searched, what is remembered."""

import pytest

from meshlb.core.protocols.http.fields import (
    CACHED_LINE_BYTES_MAX,
    CACHED_LINES_MAX,
    EMPTY_LINES_MAX,
    HEAD_BYTES_MAX,
    WEIGHTS_MAX,
    FieldReader,
    backend_fault,
    by_name,
    client_fault,
    field_value,
    find_head_end,
    find_response_end,
    list_items,
    weights_of,
    without_fields,
    without_outer_tabs,
)
from meshlb.errors import DownstreamError, UpstreamError
from tests.memory import allocating_below

HEAD = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
BLOCK = b"\nHost: a\r\nX-Hop:  1 \r\naccept: x\r\nx-hop: 2\r\n\r\n"


class TestFindHeadEnd:
    def test_the_head_ends_at_the_first_empty_line(self):
        assert find_head_end(HEAD + b"rest\r\n\r\n") == len(HEAD)

    @pytest.mark.parametrize("empty_lines", range(4))
    def test_a_head_may_come_byte_by_byte_behind_empty_lines(self, empty_lines):
        stream = b"\r\n" * empty_lines + HEAD
        assert find_head_end(b"") == -1
        for size in range(1, len(stream)):
            assert find_head_end(stream[:size], scanned=size - 1) == -1
            assert find_head_end(stream[:size]) == -1
        for scanned in (0, len(stream) - 1):
            assert find_head_end(stream, scanned=scanned) == len(stream)

    def test_empty_lines_are_limited(self):
        assert find_head_end(b"\r\n" * EMPTY_LINES_MAX + HEAD) == 2 * EMPTY_LINES_MAX + len(HEAD)
        with pytest.raises(DownstreamError) as caught:
            find_head_end(b"\r\n" * (EMPTY_LINES_MAX + 1))
        assert caught.value.status == 400

    @pytest.mark.parametrize(
        ("arrived", "scanned"),
        [
            (b"GET / HTTP/1.1\n", 0),
            (b"GET / HTTP/1.1\r\nHost: a\n\n", 20),
            (b"GET / HTTP/1.1\r\n\n", 16),
            *((first, 0) for first in (b"\x16\x03\x01", b"\0", b" GET", b"\x80", b"\x7f")),
        ],
    )
    def test_a_bare_lf_or_an_invalid_first_byte_is_refused_without_waiting(self, arrived, scanned):
        with pytest.raises(DownstreamError) as caught:
            find_head_end(arrived, scanned=scanned)
        assert caught.value.status == 400

    def test_the_head_size_limit_is_exact(self):
        assert find_head_end(HEAD, limit=len(HEAD)) == len(HEAD)
        assert find_head_end(HEAD[:-2], limit=len(HEAD)) == -1
        for arrived in (HEAD, HEAD[:-1]):
            with pytest.raises(DownstreamError) as caught:
                find_head_end(arrived, limit=len(HEAD) - 1)
            assert caught.value.status == 431


def reader(*names: bytes, passed: tuple[bytes, ...] = (), fields_max: int = 9) -> FieldReader:
    return FieldReader(
        names,
        forwarded_names=passed,
        fields_max=fields_max,
        too_many_status=431,
        make_error=client_fault,
    )


def test_a_block_is_split_into_forwarded_and_extracted_fields():
    chosen = reader(b"host", b"x-[^:]++", passed=(b"host",))
    for _ in range(2):  # the second time from memory
        noted, lines = chosen.split(BLOCK)
        assert by_name(noted) == {b"host": [b"a"], b"x-hop": [b"1", b"2"]}
        assert lines == b"Host: a\r\naccept: x\r\n"


def test_a_name_is_found_as_a_whole_and_at_the_start_of_a_line_only():
    block = b"\nX-Host: a\r\nHosts: b\r\nY: host: c\r\n\r\n"
    assert reader(b"host").split(block) == ([], block[1:-2])


def test_an_empty_block_has_no_fields():
    assert reader(b"host", fields_max=0).split(b"\n\r\n") == ([], b"")


@pytest.mark.parametrize(
    "block",
    [
        b"\n",
        b"\nHost: a\r\n",
        b"\nHost: a\n\r\n",
        b"\nHost: a\r\n\r\nB: c\r\n\r\n",
        b"\nHost: a\nB: c\r\n\r\n",
        b"\nHost: a\rB: c\r\n\r\n",
        b"\nHost : a\r\n\r\n",
        b"\n: a\r\n\r\n",
        b"\nHost: a\r\n b\r\n\r\n",
        b"\nHost: a\0\r\n\r\n",
    ],
)
def test_a_malformed_block_is_refused(block):
    chosen = reader(b"host")
    for _ in range(2):
        with pytest.raises(DownstreamError, match=r"head|field"):
            chosen.split(block)


@pytest.mark.parametrize(
    ("fault", "error", "status"),
    [(client_fault, DownstreamError, 431), (backend_fault, UpstreamError, 502)],
)
def test_too_many_fields_are_blamed_on_the_sender(fault, error, status):
    with pytest.raises(error) as caught:
        FieldReader((b"a",), fields_max=3, too_many_status=431, make_error=fault).split(BLOCK)
    assert caught.value.status == status
    FieldReader((b"a",), fields_max=4, too_many_status=431, make_error=fault).split(BLOCK)


def test_fields_are_left_out_by_name():
    assert without_fields(BLOCK[1:-2], [b"x-hop", b"none"]) == b"Host: a\r\naccept: x\r\n"


@pytest.mark.parametrize(("name", "value"), [(b"x-hop", b"1, 2"), (b"hop", None), (b"", None)])
def test_values_of_one_name_are_combined(name, value):
    assert field_value(BLOCK, name) == value


def test_a_list_may_be_spread_over_fields():
    assert list_items([b"A, b,,", b"", b" c "]) == [b"a", b"b", b"c"]


def test_a_malformed_weight_is_zero_and_items_beyond_the_limit_are_ignored():
    stated = b"A, b;v=1 ; Q=0.5,c;q=.2,d;q=nan,e;q=9,f;q="
    assert weights_of(stated) == {b"a": 1, b"b": 0.5, b"c": 0.2, b"d": 0, b"e": 0, b"f": 0}
    assert weights_of(b"a," * WEIGHTS_MAX + b"b") == {b"a": 1}


def test_bytes_that_begin_no_response_are_refused_before_the_head_has_ended():
    assert [find_response_end(begun) for begun in (b"", b"HT", b"HTTP/1.1 2")] == [-1] * 3
    with pytest.raises(UpstreamError, match="does not begin with HTTP/"):
        find_response_end(b"SSH-2.0")


def test_neither_long_lines_nor_too_many_are_remembered() -> None:
    chosen = reader(b"host")
    chosen.split(b"\nA: %b\r\n\r\n" % (b"a" * CACHED_LINE_BYTES_MAX))
    assert all(len(line) <= CACHED_LINE_BYTES_MAX for line in chosen._uninterpreted_lines)
    for number in range(CACHED_LINES_MAX + 1):
        chosen.split(b"\nA: %d\r\n\r\n" % number)
    assert 0 < len(chosen._uninterpreted_lines) <= CACHED_LINES_MAX


def test_weights_beyond_the_limit_are_not_even_split() -> None:
    stated = b"ab," * 1_000 * WEIGHTS_MAX
    with allocating_below(4 * len(stated)):
        assert weights_of(stated) == {b"ab": 1}


def test_a_head_is_limited_also_if_no_limit_is_given() -> None:
    assert find_head_end(b"a" * (HEAD_BYTES_MAX - 1)) == -1
    with pytest.raises(DownstreamError, match="longer than"):
        find_head_end(b"a" * HEAD_BYTES_MAX)


def test_a_line_with_a_tab_only_inside_its_value_is_unchanged():
    assert without_outer_tabs(b"A:  b\tc ") == b"A:  b\tc "


@pytest.mark.parametrize("end", [b"\r\n\r\n", b"\n\r\n", b"\r\n\n", b"\n\n"])
def test_the_end_of_a_response_head_is_found_wherever_the_reads_are_cut(end):
    head = b"HTTP/1.1 200 OK" + end
    for cut in range(len(head)):
        assert find_response_end(head[:cut]) == -1
        assert find_response_end(head + b"body\n\n\r\n", scanned=cut) == len(head)
