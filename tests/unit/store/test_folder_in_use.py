"""A state folder belongs to the node that has locked it."""

import fcntl
from pathlib import Path

from meshlb.store.state_folders import IN_USE_FILE, is_available


def test_a_folder_is_available_only_while_no_node_uses_it(tmp_path: Path) -> None:
    with (tmp_path / IN_USE_FILE).open("wb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert not is_available(tmp_path)
    assert is_available(tmp_path)
