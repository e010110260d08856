"""Whatever is decided first of a proposed file stands."""

import os
import zlib
from dataclasses import replace

import msgpack
import pytest

from meshlb.core.configuration import common_file
from meshlb.core.configuration.common_file import (
    EARLIER_DIGESTS_MAX,
    FILE_BYTES_MAX,
    PACKED_BYTES_MAX,
    AgreedFile,
    AttachedFile,
    PushedFile,
)
from meshlb.model import NodeName

ONE, TWO = NodeName("lb-1"), NodeName("lb-2")


def file(ident: bytes, content: bytes = b"[node]\r\n", asked: NodeName = ONE) -> PushedFile:
    return PushedFile.of(ident, content, by="somebody", asked=asked)


def proposed(
    agreed: AgreedFile, of: PushedFile, *, now_ms: int = 0, live: tuple[str, ...] = (ONE, TWO)
):
    return common_file.propose_push(
        agreed, of, now_ms=now_ms, until_ms=now_ms + 100, is_live=live.__contains__
    )


def test_a_proposal_is_accepted_once_and_then_cannot_be_dropped():
    agreed = common_file.commit_push(proposed(AgreedFile(), file(b"a")), b"a", 5)
    assert (agreed.number, agreed.file, agreed.at_ms, agreed.proposed) == (1, file(b"a"), 5, None)
    assert common_file.abort_push(agreed, b"a") == agreed
    assert common_file.commit_push(agreed, b"a", 6) is None


def test_a_dropped_proposal_cannot_be_accepted():
    agreed = common_file.abort_push(proposed(AgreedFile(), file(b"a")), b"a")
    assert agreed == AgreedFile()
    assert common_file.commit_push(agreed, b"a", 5) is None


def test_another_file_has_to_wait_while_the_first_one_is_on_trial():
    first = proposed(AgreedFile(), file(b"a"))
    assert proposed(first, file(b"b", asked=TWO), now_ms=99) is None
    for later in (
        proposed(first, file(b"b"), now_ms=100),
        proposed(first, file(b"b"), now_ms=1, live=(TWO,)),
    ):
        assert common_file.commit_push(later, b"a", 5) is None
        assert common_file.commit_push(later, b"b", 5).file.ident == b"b"


def test_the_current_file_may_be_pushed_again_and_an_earlier_one_outdated_in():
    agreed = AgreedFile()
    for content in (b"old", b"new", b"new", b"new"):
        assert not agreed.outdated_in(file(b"a", content))
        agreed = common_file.commit_push(proposed(agreed, file(b"a", content)), b"a", 0)
    assert agreed.outdated_in(file(b"a", b"old"))


def test_a_proposal_that_is_made_again_is_the_same():
    first = proposed(AgreedFile(), file(b"a"))
    assert proposed(first, file(b"a")) == first


def test_earlier_files_are_known_so_far_back():
    agreed = AgreedFile()
    for number in range(EARLIER_DIGESTS_MAX + 3):
        agreed = common_file.commit_push(proposed(agreed, file(b"a", b"%d" % number)), b"a", 0)
    assert len(agreed.earlier) == EARLIER_DIGESTS_MAX
    assert agreed.earlier[0] == common_file.digest_of(b"%d" % (EARLIER_DIGESTS_MAX + 1))


def test_the_agreed_file_survives_packing_and_unpacking():
    agreed = replace(proposed(AgreedFile(1, file(b"a"), 7, earlier=(b"x",)), file(b"b")))
    assert common_file.unpack(common_file.pack(agreed)) == agreed
    assert agreed.proposed.content == b"[node]\r\n"
    assert common_file.unpack(common_file.pack(AgreedFile())) == AgreedFile()


@pytest.mark.parametrize("content", [bytes(FILE_BYTES_MAX + 1), os.urandom(PACKED_BYTES_MAX)])
def test_a_file_that_does_not_fit_is_refused(content: bytes):
    with pytest.raises(ValueError, match="the limits are"):
        file(b"a", content)


def test_files_go_with_the_content_and_earlier_releases_pass_over_them():
    brought = {"site.pem": AttachedFile(b"\x00pem", 5), "lists/users": AttachedFile(b"", 6)}
    with_files = PushedFile.of(b"a", b"[node]", by="me", asked=ONE, attachments=brought)
    agreed = common_file.unpack(common_file.pack(AgreedFile(file=with_files)))
    assert agreed.file is not None
    assert (agreed.file.content, agreed.file.attachments) == (b"[node]", brought)
    earlier = zlib.decompressobj().decompress(with_files.packed, FILE_BYTES_MAX)
    assert earlier == b"[node]"
    assert file(b"a").attachments == {}
    with pytest.raises(ValueError, match="and the 1 sent with it have 600,012, "):
        PushedFile.of(
            b"a", b"", by="me", asked=ONE, attachments={"key": AttachedFile(os.urandom(600_000), 0)}
        )


def test_a_pushed_file_is_not_unpacked_beyond_the_limit() -> None:
    huge = zlib.compress(msgpack.packb({"key": (bytes(FILE_BYTES_MAX), 0)}), 1)
    small = zlib.compress(msgpack.packb({"key": (b"", 0)}))
    pushed = file(b"a")._replace(packed=huge + small)
    assert (len(pushed.content), pushed.attachments) == (FILE_BYTES_MAX, {})
    with pytest.raises(ValueError, match="incomplete"):
        _ = pushed._replace(packed=small + huge).attachments


def test_the_fields_of_a_later_release_outlast_a_push_but_not_a_theft():
    value = msgpack.unpackb(common_file.pack(proposed(AgreedFile(), file(b"a")))) | {"made-up": 1}
    value["proposed"].append(["trailing"])
    agreed = common_file.commit_push(common_file.unpack(msgpack.packb(value)), b"a", 5)
    after = msgpack.unpackb(common_file.pack(agreed))
    assert (after.keys(), after["made-up"], after["file"][9:]) == (value.keys(), 1, [["trailing"]])
    assert b"made-up" not in common_file.pack(common_file.forget_untrusted_pushes(agreed, None))


def test_a_push_of_an_earlier_release_carries_nothing_over():
    pushed = file(b"a")._replace(carried_over=("users",))
    value = msgpack.unpackb(common_file.pack(proposed(AgreedFile(), pushed)))
    assert common_file.unpack(msgpack.packb(value)).proposed == pushed
    del value["proposed"][5:]
    assert common_file.unpack(msgpack.packb(value)).proposed == file(b"a")._replace(
        is_tracked=False
    )


def test_a_note_on_superseded_files_names_the_first_node_and_ends_with_its_push():
    agreed = common_file.commit_push(proposed(AgreedFile(), file(b"a")), b"a", 5)
    for node, names in (("lb-1", ["users"]), ("lb-2", ["users", "key"])):
        agreed = common_file.note_superseded(agreed, ident=b"a", names=names, node=node)
    assert agreed.file.superseded == (("users", "lb-1"), ("key", "lb-2"))
    assert common_file.unpack(common_file.pack(agreed)) == agreed

    later = common_file.commit_push(proposed(agreed, file(b"b")), b"b", 6)
    assert common_file.note_superseded(later, ident=b"a", names=["cert"], node="lb-1") == later
    assert later.file.superseded == ()
    assert [push.ident for push in common_file.unpack(common_file.pack(later)).lineage] == [
        b"b",
        b"a",
    ]
