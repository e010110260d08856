"""Which reads from a WebSocket server are taken for the end of a message (RFC 6455 5.2)."""

import pytest

from meshlb.core.protocols.http.websocket_frames import FRAMES_IN_A_ROW, FrameSearch

TEXT = b"\x81\x01x"
MESSAGES = {
    "fragments": b"\x01\x01x\x00\x01y\x80\x01z",
    "an empty last fragment": b"\x01\x01x\x80\x00",
    "compressed text": b"\xc1\x01x",
    "compressed binary data": b"\xc2\x01x",
    "a ping and a pong": b"\x89\x00\x8a\x00",
    "the shortest with a 16-bit length": b"\x82\x7e\x00\x7e" + bytes(126),
    "the longest with a 16-bit length": b"\x82\x7e\xff\xff" + bytes(65_535),
    "the shortest with a 64-bit length": b"\x82\x7f" + (65_536).to_bytes(8) + bytes(65_536),
}
OTHER_READS = {
    "a first fragment": b"\x01\x01x",
    "zeros before a frame": bytes(2) + TEXT,
    "a mask bit": b"\x82\x80" + bytes(128),
    "a needless 16-bit length": b"\x82\x7e\x00\x7d" + bytes(125),
    "a needless 64-bit length": b"\x82\x7f" + (65_535).to_bytes(8) + bytes(65_535),
}


@pytest.mark.parametrize("name", MESSAGES)
def test_a_read_of_a_whole_message_is_recognized(name):
    assert FrameSearch().feed(MESSAGES[name]) == len(MESSAGES[name])


@pytest.mark.parametrize("name", OTHER_READS)
def test_an_invalid_or_unfinished_message_has_no_end(name):
    assert FrameSearch().feed(OTHER_READS[name]) == 0


def test_a_length_that_is_cut_off_is_not_followed():
    search = FrameSearch()
    assert search.feed(b"\x82\x7e\x80") == 0
    assert search.feed(bytes(1 + 0x80)) == 0


def test_enough_frames_in_a_row_are_trusted_before_the_end_of_a_read():
    enough = TEXT * FRAMES_IN_A_ROW
    assert FrameSearch().feed(enough + TEXT[:-1]) == len(enough)
    assert FrameSearch().feed(enough[:-1]) == 0
