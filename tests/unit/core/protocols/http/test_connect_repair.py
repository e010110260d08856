"""Heads of CONNECT as devices write them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.protocols.http.connect_repair import repair_connect, with_crlf

ENDS = st.sampled_from([b"\n", b"\r\n"])
NOISE = st.lists(st.sampled_from([b"\n", b"\r", b" ", b"a", b"Host:", b"CONNECT "])).map(b"".join)


@given(st.tuples(ENDS, ENDS, ENDS), st.integers(0, 99), NOISE)
def test_only_the_line_ends_of_the_head_change_wherever_it_is_cut(ends, cut, early):
    form = b"CONNECT a:1 HTTP/1.0%bA: b%b%b"
    head = form % ends
    cut %= len(head)
    first = with_crlf(b"", head[:cut])
    assert first + with_crlf(first, head[cut:] + early) == form % ((b"\r\n",) * 3) + early


@given(NOISE)
def test_other_requests_stay_as_they_are(rest):
    assert repair_connect(with_crlf(b"", b"GET " + rest)) == b"GET " + rest


@pytest.mark.parametrize(
    "head",
    [
        b"CONNECT  a:1  HTTP/1.1\r\nA: b c\r\n\r\n",
        b"CONNECT a:1/ HTTP/1.1\r\nA: b\r\n\tc\r\n\r\n",
        b"CONNECT a:1 HTTP/1.1\r\nHost:\r\nA: b c\r\nHOST: http://a/\r\n\r\n",
    ],
)
def test_faults_that_other_proxies_tolerate_are_corrected(head):
    assert repair_connect(head) == b"CONNECT a:1 HTTP/1.1\r\nA: b c\r\n\r\n"


def test_empty_lines_in_front_do_not_end_the_head():
    head = b"\n\nCONNECT a:1 HTTP/1.0\n\n"
    assert with_crlf(b"", head + b"early\n") == head.replace(b"\n", b"\r\n") + b"early\n"
