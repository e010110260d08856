"""The replies of a probe within MySQL's handshake."""

from meshlb.core.protocols.mysql import is_complete_packet, reply_to


def test_a_packet_is_whole_only_with_its_last_byte() -> None:
    packet = b"\2\0\0\2\0\0"
    assert [size for size in range(7) if is_complete_packet(packet[:size])] == [6]


def test_a_probe_quits_after_a_login_and_is_silent_after_a_refusal() -> None:
    assert reply_to(b"\1\0\0\2\0") == (b"\1\0\0\0\1", False)
    assert reply_to(b"\1\0\0\2\xff") == reply_to(b"\0\0\0\0") == (b"", False)


def test_another_method_gets_an_empty_password() -> None:
    assert reply_to(b"\x17\0\0\2\xfecaching_sha2_password\0") == (b"\0\0\0\3", True)
