"""The order in which a translator does its work."""

import pytest

from meshlb.kubernetes.fair_queue import FairQueue


def test_namespaces_alternate_and_each_does_its_earlier_steps_first() -> None:
    turns = FairQueue(len, float)
    turns.add("a", float, "7")
    turns.add("a", len, "x")
    turns.add("a", len, "x")
    turns.add("b", float, "9")
    assert [turns.run_next() for _ in range(3)] == [1, 9, 7]
    assert not turns


def test_a_step_that_cannot_write_its_file_stays_due(tmp_path) -> None:
    write = (tmp_path / "folder" / "file").write_text
    turns = FairQueue(write)
    turns.add("a", write, "text")
    with pytest.raises(FileNotFoundError):
        turns.run_next()
    (tmp_path / "folder").mkdir()
    assert turns.run_next() == len("text")
