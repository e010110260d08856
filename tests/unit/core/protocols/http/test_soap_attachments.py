"""The envelope is found in each form of message, without waiting for the attachments."""

import base64

import pytest

from meshlb.core.protocols.http.body_scanner import SCANNED_BYTES_MAX
from meshlb.core.protocols.http.soap_attachments import BOUNDARY_BYTES_MAX
from tests.fakes.soap import part
from tests.fuzz.soap import ENCODED, FILE, MESSAGES, RELATED, ROOT, XML, read

KEY = "ké".encode()
NAMED = RELATED + b"; start=root"


@pytest.mark.parametrize("form", MESSAGES)
def test_the_key_is_found_before_the_message_has_ended(form):
    content_type, body = MESSAGES[form]
    for size in (1, 7, 500):
        key, needed_bytes = read(content_type, body + b" " * 2000, size)
        assert key == KEY
        assert needed_bytes < len(body) + 2000


@pytest.mark.parametrize(
    "body",
    [FILE, part(b"", ROOT) + FILE, part(b"a", ROOT, ENCODED + b"base64") + FILE, XML],
    ids=["no root", "empty root", "bad base64", "no parts"],
)
def test_only_the_root_part_gives_a_key(body):
    assert read(NAMED, body, 9)[0] is None


def test_an_envelope_behind_a_large_attachment_is_not_waited_for():
    body = part(bytes(2 * SCANNED_BYTES_MAX)) + part(XML, ROOT)
    assert read(NAMED, body, 1024) == (None, SCANNED_BYTES_MAX)


def test_the_start_of_a_large_envelope_in_base64_is_read():
    body = part(base64.encodebytes(XML + b" " * SCANNED_BYTES_MAX), ENCODED + b"base64")
    assert read(RELATED, body, 1024)[0] == KEY


def test_an_overlong_boundary_is_recognised_by_its_start():
    start = b"b" * BOUNDARY_BYTES_MAX
    body = part(XML).replace(b"uuid:7f", start + b"x")
    assert read(RELATED.replace(b"uuid:7f", start + b"y"), body, 9)[0] == KEY
