"""The order in which a translator does its work."""

import pytest

from meshlb.kubernetes.turns import Turns


def test_namespaces_alternate_and_each_does_its_earlier_steps_first() -> None:
    turns = Turns(len, float)
    turns.add("a", float, "7")
    turns.add("a", len, "x")
    turns.add("a", len, "x")
    turns.add("b", float, "9")
    assert [turns.take() for _ in range(3)] == [1, 9, 7]
    assert not turns


def test_a_step_that_cannot_write_its_file_stays_due(tmp_path) -> None:
    write = (tmp_path / "folder" / "file").write_text
    turns = Turns(write)
    turns.add("a", write, "text")
    with pytest.raises(FileNotFoundError):
        turns.take()
    (tmp_path / "folder").mkdir()
    assert turns.take() == len("text")
