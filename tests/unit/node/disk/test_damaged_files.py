from pathlib import Path

from meshlb.node.disk.damaged_files import set_damaged_files_aside


def test_a_file_that_cannot_be_read_is_not_taken_for_a_damaged_one(tmp_path: Path) -> None:
    (tmp_path / "overrides").mkdir()
    (tmp_path / "members").touch()
    set_damaged_files_aside(tmp_path, "shop")
    assert {path.name for path in tmp_path.iterdir()} == {"overrides", "members.unusable"}
