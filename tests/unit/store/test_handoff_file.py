"""What a process leaves to the next one is read once."""

import os
from contextlib import closing

from meshlb.store.handoff_file import HANDOFF_BYTES_MAX, HandoffFile
from tests.memory import sparse_file
from tests.unit.store.faults import open_files


def test_only_the_next_process_reads_the_handoff(tmp_path):
    path = tmp_path / "left"
    first = HandoffFile(path)
    assert first.inherited == b"", "nobody was here"
    first.write_and_close(b"known")
    assert open_files(tmp_path) == []
    assert path.stat().st_mode & 0o077 == 0
    second = HandoffFile(path)
    assert second.inherited == b"known"
    second.close()
    assert HandoffFile(path).inherited == b""


def test_a_late_write_of_an_earlier_process_is_never_read(tmp_path):
    path = tmp_path / "left"
    first = HandoffFile(path)
    second = HandoffFile(path)
    os.write(first.fd, b"late")
    second.close()
    assert HandoffFile(path).inherited == b""


def test_where_nothing_can_be_written_nothing_is_kept(tmp_path):
    gone = HandoffFile(tmp_path / "nowhere" / "left")
    gone.write_and_close(b"known")
    assert gone.inherited == b""
    (tmp_path / "left").mkdir()
    assert HandoffFile(tmp_path / "left").inherited == b""


def test_a_huge_file_is_not_read_whole(tmp_path) -> None:
    with closing(HandoffFile(sparse_file(tmp_path / "left", 2 * HANDOFF_BYTES_MAX))) as file:
        assert len(file.inherited) == HANDOFF_BYTES_MAX
