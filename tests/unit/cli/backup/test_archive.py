"""The backup file. `format-1.backup` stands for the files that users keep: never replace it."""

from io import BytesIO
from pathlib import Path

import pytest

from meshlb.cli.backup.archive import MAGIC, ArchiveError, atomic_replace, read_frames, verify
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.wire import backup
from meshlb.wire.codec import decode
from tests.fuzz.backups import BODIES, CLUSTER, KEY, ORDER, PIN, is_accepted

SAMPLE = Path(__file__).with_name("format-1.backup").read_bytes()


def test_a_file_of_format_1_is_read() -> None:
    assert verify(BytesIO(SAMPLE), KEY) == {"orders": 1, "pins": 1, "values": 6}
    first, pins, *pages = (record for _, record in read_frames(BytesIO(SAMPLE), KEY))
    cluster = backup.CLUSTER_CODEC.unpack(first)
    assert (cluster.hash_key, decode(cluster.orders)) == (CLUSTER.hash_key, (ORDER,))
    assert backup.PINS_CODEC.unpack(pins) == (PIN,)
    values = [value for page in pages for value in backup.VALUES_CODEC.unpack(page).values]
    assert dict(backup.unpack_content(value.content) for value in values) == BODIES
    assert (values[0].key, values[0].expires_at_ms) == (b"\3string", 2**42)


def test_every_cut_and_every_changed_byte_is_noticed() -> None:
    assert not is_accepted(SAMPLE + b"\0")
    for at, byte in enumerate(SAMPLE):
        assert not is_accepted(SAMPLE[:at])
        assert not is_accepted(SAMPLE[:at] + bytes([byte ^ 1]) + SAMPLE[at + 1 :])


def test_a_missing_frame_is_noticed() -> None:
    second = 60 + int.from_bytes(SAMPLE[56:60])
    third = second + 4 + int.from_bytes(SAMPLE[second : second + 4])
    assert third < len(SAMPLE)
    assert not is_accepted(SAMPLE[:second] + SAMPLE[third:])


def test_a_wrong_key_and_a_later_format_are_named() -> None:
    with pytest.raises(ArchiveError, match="another key"):
        verify(BytesIO(SAMPLE), bytes(32))
    with pytest.raises(ArchiveError, match="expected format 1, found 2"):
        verify(BytesIO(SAMPLE.replace(MAGIC + b"\0\1", MAGIC + b"\0\2")), KEY)


def test_an_interrupted_backup_leaves_the_earlier_one_and_no_link_is_followed(
    tmp_path: Path,
) -> None:
    (path := tmp_path / "saved").write_bytes(SAMPLE)
    with pytest.raises(KeyboardInterrupt), atomic_replace(path):
        raise KeyboardInterrupt
    assert ([*tmp_path.iterdir()], path.read_bytes()) == ([path], SAMPLE)
    (link := tmp_path / "link").symlink_to(path)
    with pytest.raises(CommandUsageError), atomic_replace(link):
        pass
