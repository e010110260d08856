"""Dynamic cookies are hashed as HAProxy does it, which `tests/peers` checks with the real one."""

from compression import zstd

from meshlb.migration.haproxy.old_proxy import _xxh64
from tests.unit.migration.importing import imported


def test_xxh64_agrees_with_the_checksums_of_zstandard_at_each_length():
    options = {zstd.CompressionParameter.checksum_flag: 1}
    for text in (bytes(range(256 - size, 256)) for size in range(100)):
        assert _xxh64(text).to_bytes(8, "little")[:4] == zstd.compress(text, options=options)[-4:]


def test_a_converted_jvm_route_has_no_note():
    found = imported(
        "listen a\n mode http\n bind :80\n server s1 10.0.0.1:80\n"
        " use-server s1 if { req.cook(JSESSIONID) -m end .s1 }\n"
    )
    assert 'part = "suffix"' in found.text
    assert not found.notes


def test_a_second_jvm_route_of_a_server_gets_a_note():
    found = imported(
        "listen a\n mode http\n bind :80\n server s1 10.0.0.1:80\n"
        " acl one req.cook(JSESSIONID) -m end .old\n acl one req.cook(JSESSIONID) -m end .s1\n"
        " use-server s1 if one\n"
    )
    assert 'part = "suffix"' in found.text
    (note,) = found.notes.lines()
    assert ".old" in note
