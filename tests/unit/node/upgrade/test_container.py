"""Whose child this process is, as /proc tells it."""

import os
from pathlib import Path

import pytest

from meshlb.node.upgrade.container import ends_its_container


def processes(folder: Path, above: list[tuple[str, ...]]) -> Path:
    """What /proc says where these are above this process, the last of them the first of all."""
    pids = [os.getpid(), *range(os.getpid() + 1, os.getpid() + len(above)), 1]
    for pid, parent in zip(pids, [*pids[1:], 0], strict=True):
        (folder / str(pid)).mkdir()
        (folder / str(pid) / "stat").write_text(f"{pid} (a (name) S 1) S {parent} 1 1")
    for pid, command in zip(pids[1:], above, strict=True):
        (folder / str(pid) / "cmdline").write_text("".join(f"{word}\0" for word in command))
    return folder


@pytest.mark.parametrize(
    ("above", "ends"),
    [
        ([("/sbin/docker-init", "--", "entrypoint")], True),
        ([("sh", "-c", "meshlb run node.toml; exit 1")], True),
        ([("/bin/bash", "-eu", "/start.sh")], True),
        ([("bash", "start.sh"), ("tini", "--", "bash", "start.sh")], True),
        ([("/bin/bash",)], False),  # People type into it.
        ([("-bash", "--login")], False),
        ([("/lib/systemd/systemd", "--system")], False),
        ([("bash", "start.sh"), ("s6-svscan", "/etc/s6")], False),
        ([("supervisord", "-n"), ("tini", "--", "supervisord")], False),
    ],
)
def test_a_process_ends_its_container_if_all_its_ancestors_wait_for_it(
    tmp_path: Path, above: list[tuple[str, ...]], ends: bool
) -> None:
    assert ends_its_container(processes(tmp_path, above)) is ends


@pytest.mark.parametrize(("first", "ends"), [("/pause", True), ("/sbin/init", False)])
def test_a_process_under_a_pods_pause_container_ends_its_own_container(
    tmp_path: Path, first: str, ends: bool
) -> None:
    (tmp_path / "1").mkdir()
    (tmp_path / "1" / "cmdline").write_text(f"{first}\0")
    (tmp_path / str(os.getpid())).mkdir()
    (tmp_path / str(os.getpid()) / "stat").write_text("7 (python) S 0 1 1")
    assert ends_its_container(tmp_path) is ends


def test_without_proc_entries_a_process_does_not_end_its_container(tmp_path: Path) -> None:
    assert not ends_its_container(tmp_path)
