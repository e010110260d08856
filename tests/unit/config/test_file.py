"""The file of a node is replaced as a whole, and stays what it was to others."""

import errno
import os
import resource
import stat
from pathlib import Path

import pytest

from meshlb.config.file import ConfigFile
from meshlb.core.configuration.common_file import digest_of
from meshlb.errors import ConfigError
from tests.unit.config.samples import MINIMAL


@pytest.fixture
def file(tmp_path: Path) -> ConfigFile:
    (tmp_path / "real").mkdir()
    (tmp_path / "real" / "shop.toml").write_text(MINIMAL)
    (tmp_path / "node.toml").symlink_to("real/shop.toml")
    return ConfigFile(tmp_path / "node.toml")


def test_the_digest_changes_only_when_a_configuration_is_applied(file: ConfigFile) -> None:
    file.load()
    file.mark_applied()
    assert file.digest == file.digest_on_disk() == digest_of(MINIMAL.encode())
    other = MINIMAL.replace("s1", "s2").encode()
    assert file.load(other).pools
    assert file.digest == digest_of(MINIMAL.encode())
    file.mark_applied()
    assert file.digest == digest_of(other) != file.digest_on_disk()


def test_a_link_stays_and_so_do_mode_and_owner(file: ConfigFile) -> None:
    os.chmod(file.path, 0o640)
    if os.geteuid() == 0:
        os.chown(file.path, 7, 8)
    before = file.path.stat()
    file.replace(b"new")
    after = file.path.stat()
    assert file.path.is_symlink()
    assert file.path.read_bytes() == b"new"
    assert (after.st_mode, after.st_uid, after.st_gid) == (
        before.st_mode,
        before.st_uid,
        before.st_gid,
    )
    assert after.st_ino != before.st_ino
    assert [path.name for path in (file.path.parent / "real").iterdir()] == ["shop.toml"]


@pytest.mark.skipif(os.geteuid() != 0, reason="root alone can become somebody else")
def test_a_file_in_a_read_only_folder_is_overwritten_in_place(file: ConfigFile) -> None:
    folder = file.path.parent / "real"
    (folder / "shop.toml").chmod(0o664)
    os.chown(folder / "shop.toml", 0, 7946)
    for each in (folder, *folder.parents[:4]):
        each.chmod(each.stat().st_mode | stat.S_IXOTH | stat.S_IROTH)
    (folder / "other.toml").write_text("")
    other = ConfigFile(folder / "other.toml")
    pid = os.fork()
    if pid == 0:
        try:
            os.setgroups([])
            os.setgid(7946)
            os.setuid(7946)
            assert "`chgrp 7946 " in other.why_unwritable
            assert file.why_unwritable == ""
            file.replace(b"new")
            os._exit(0)
        except BaseException:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    about = (folder / "shop.toml").stat()
    assert file.path.read_bytes() == b"new"
    assert (about.st_uid, about.st_gid, stat.S_IMODE(about.st_mode)) == (0, 7946, 0o664)


def test_a_file_that_was_torn_while_it_was_overwritten_is_completed(file: ConfigFile) -> None:
    rename, flush, target = os.replace, os.fsync, file.path.stat()

    def as_for_a_mount(old: str, new: str, **folders: int) -> None:
        if new == "shop.toml":
            raise OSError(errno.EBUSY, "it is a mount")
        rename(old, new, **folders)

    def lose_power(descriptor: int) -> None:
        if os.path.samestat(os.fstat(descriptor), target):
            os.ftruncate(descriptor, 1)
            os._exit(0)
        flush(descriptor)

    if (pid := os.fork()) == 0:
        try:
            os.replace, os.fsync = as_for_a_mount, lose_power
            file.replace(b"new")
        finally:
            os._exit(1)
    os.waitpid(pid, 0)
    assert file.path.read_bytes() == b"n"
    file.recover()
    assert file.path.read_bytes() == b"new"


def test_a_copy_never_takes_the_place_of_another_one(file: ConfigFile, tmp_path: Path) -> None:
    first, second = file.back_up(3, tmp_path), file.back_up(3, tmp_path)
    assert first.name == "node.toml.before-push-3"
    assert second != first
    assert second.read_text() == MINIMAL


def test_a_file_that_cannot_be_read_is_a_fault(tmp_path: Path) -> None:
    file = ConfigFile(tmp_path / "none.toml")
    assert "No such file" in file.why_unwritable
    assert file.digest_on_disk() == b""
    with pytest.raises(ConfigError, match="No such file"):
        file.load()


def test_an_overwrite_that_runs_out_of_room_leaves_the_old_content(file: ConfigFile) -> None:
    if (pid := os.fork()) == 0:
        try:
            resource.setrlimit(resource.RLIMIT_FSIZE, (4_096, 4_096))
            file.replace(b"#" * 5_000)
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    file.recover()
    assert file.path.read_text() == MINIMAL


@pytest.mark.parametrize("is_repaired", [False, True])
def test_the_spare_copy_stays_while_the_file_is_torn(
    file: ConfigFile, monkeypatch: pytest.MonkeyPatch, is_repaired: bool
) -> None:
    def fail(descriptor: int) -> None:
        if "shop.toml" in os.readlink(f"/proc/self/fd/{descriptor}"):
            os.ftruncate(descriptor, 1)
            raise OSError(errno.EIO, "the disk fails")

    file.load()
    file.mark_applied()
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        with pytest.raises(OSError, match="the disk fails"):
            file.replace(b"new")
        file.recover()
    if is_repaired:
        file.path.write_text(MINIMAL)
        file.load()
    file.recover()
    assert file.path.read_text() == (MINIMAL if is_repaired else "new")


def test_a_start_keeps_a_copy_of_a_repair_that_the_spare_replaces(file: ConfigFile) -> None:
    (spare := file.path.with_name(".node.toml.next.meshlb-files")).write_text("new")
    os.utime(spare, (0, 0))
    file.recover()
    assert file.path.with_name("node.toml.before-push-0").read_text() == MINIMAL
