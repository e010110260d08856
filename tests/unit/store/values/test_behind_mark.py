"""The mark of missed writes needs no room on the disk."""

from pathlib import Path

from meshlb.store.values.behind_mark import AHEAD_FILE, is_marked_behind, mark_ahead, mark_behind


def test_the_mark_comes_and_goes_without_a_new_file(tmp_path: Path) -> None:
    mark_behind(tmp_path, is_behind=False)
    (first,) = tmp_path.iterdir()
    first.write_text("the same file")
    for is_behind in (False, True, True, False):
        mark_behind(tmp_path, is_behind=is_behind)
        assert is_marked_behind(tmp_path) == is_behind
        assert [path.read_text() for path in tmp_path.iterdir()] == ["the same file"]


def test_a_file_exists_while_the_node_is_ahead(tmp_path: Path) -> None:
    for is_ahead in (False, True, True, False):
        mark_ahead(tmp_path, is_ahead=is_ahead)
        assert (tmp_path / AHEAD_FILE).exists() == is_ahead
