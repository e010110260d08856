import errno
import os
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import structlog

import meshlb
from meshlb.errors import StoreError, UnusableStoreError
from meshlb.files.kept_imports import current_snapshot
from meshlb.store import LmdbPins, integrity, walk
from meshlb.store.integrity import Owner, check_owner, check_pages
from tests.fakes.pins import a_key, a_pin
from tests.unit.store.faults import failing

SHOP = Owner("shop", "lb-1")


def written(directory: Path) -> Path:
    store = LmdbPins(directory)
    store.put(a_key(), a_pin())
    store.close()
    return directory / "data.mdb"


def plant_checker(program: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "walk.py").write_text(program)
    monkeypatch.setattr(walk, "__file__", str(folder / "walk.py"))
    # A node of an earlier test leaves its snapshot in this process, and that lacks the new file.
    monkeypatch.setattr(
        sys, "meta_path", [it for it in sys.meta_path if it is not current_snapshot()]
    )


def test_a_store_that_a_node_has_closed_is_not_read_through(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written(tmp_path)
    plant_checker("print('it is read through'); raise SystemExit(1)", tmp_path, monkeypatch)
    assert check_pages(tmp_path)
    with pytest.raises(UnusableStoreError):
        check_pages(tmp_path)  # as after a crash: nobody has marked it since


def test_a_store_that_was_changed_since_is_read_through(tmp_path: Path) -> None:
    path = written(tmp_path)
    content = bytearray(path.read_bytes())
    content[8_192:] = bytes(len(content) - 8_192)
    path.write_bytes(content)
    with pytest.raises(UnusableStoreError, match=r"damaged .* move data\.mdb and lock\.mdb away"):
        LmdbPins(tmp_path)


@pytest.mark.parametrize(
    ("program", "reason"),
    [
        ("import os, signal; os.kill(os.getpid(), signal.SIGBUS)", signal.SIGBUS.name),
        ("print('page 7 is no page'); raise SystemExit(1)", "page 7 is no page"),
        ("import signal; signal.alarm(1)\nwhile True: pass", signal.SIGALRM.name),
    ],
)
def test_a_store_that_fails_the_page_check_is_unusable_with_the_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str, reason: str
) -> None:
    (tmp_path / "data.mdb").write_bytes(b"x")
    plant_checker(program, tmp_path, monkeypatch)
    with pytest.raises(UnusableStoreError, match=reason):
        check_pages(tmp_path)


@pytest.mark.parametrize(
    ("program", "reason"),
    [
        ("import there_is_no_such_module", "no module named"),
        ("import os, signal; os.kill(os.getpid(), signal.SIGKILL)", "SIGKILL"),
        ("import lmdb; raise lmdb.MemoryError('mmap')", "mmap"),
    ],
)
def test_a_failing_checker_does_not_mark_the_store_as_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, program: str, reason: str
) -> None:
    written(tmp_path)
    (tmp_path / "clean").unlink()
    plant_checker(program, tmp_path, monkeypatch)
    with structlog.testing.capture_logs() as logs:
        store = LmdbPins(tmp_path)
    assert reason in logs[0]["reason"].lower() + logs[0]["reason"]
    assert store.get(a_key()) == a_pin()
    store.close()
    assert not (tmp_path / "clean").exists(), "it is looked at the next time"


def test_a_checker_that_cannot_start_does_not_mark_the_store_as_damaged(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written(tmp_path)
    (tmp_path / "clean").unlink()
    monkeypatch.setattr(sys, "executable", str(tmp_path / "nothing"))
    assert not check_pages(tmp_path)


def test_the_reader_finds_its_modules_where_this_process_does(tmp_path: Path) -> None:
    """As with `pip install --target`, and in an archive that is given to Python as a program."""
    (tmp_path / "store").mkdir()
    written(tmp_path / "store")
    archive = tmp_path / "app.pyz"
    with zipfile.ZipFile(archive, "w") as file:
        for path in Path(meshlb.__file__).parent.rglob("*.py"):
            file.write(path, path.relative_to(Path(meshlb.__file__).parents[1]))
        file.writestr(
            "__main__.py",
            "import sys; from pathlib import Path; from meshlb.store import integrity\n"
            "for path in (Path(sys.argv[1]), Path(sys.argv[2])):\n"
            "    print(integrity.check_pages(path))",
        )
    (tmp_path / "store" / "clean").unlink()
    (tmp_path / "damaged").mkdir()
    content = bytearray(written(tmp_path / "damaged").read_bytes())
    (tmp_path / "damaged" / "data.mdb").write_bytes(content[:8_192] + bytes(len(content) - 8_192))
    # Of the environment that the tests run in, Python is told by PYTHONPATH alone.
    base = getattr(sys, "_base_executable", sys.executable)
    packages = os.pathsep.join(path for path in sys.path if path.endswith("site-packages"))
    ran = subprocess.run(
        [base, str(archive), str(tmp_path / "store"), str(tmp_path / "damaged")],
        env={**os.environ, "PYTHONPATH": packages},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.stdout == "True\n", ran.stderr
    assert "is damaged" in ran.stderr


def test_pins_of_another_cluster_are_not_used_and_both_are_named(tmp_path: Path) -> None:
    written(tmp_path)
    check_owner(tmp_path, SHOP)
    with failing("os.fsync"):  # The same owner needs no room on the disk.
        check_owner(tmp_path, SHOP)
    with pytest.raises(UnusableStoreError, match=r'cluster "stage" .* cluster "shop"'):
        check_owner(tmp_path, Owner("stage", "lb-1"))
    with pytest.raises(UnusableStoreError, match="expected the pins of a node without a cluster"):
        check_owner(tmp_path, Owner("", "lb-1"))
    (tmp_path / "owner").unlink()
    check_owner(tmp_path, Owner("stage", "lb-1"))


def test_a_renamed_node_keeps_its_pins_and_is_warned(tmp_path: Path) -> None:
    written(tmp_path)
    check_owner(tmp_path, SHOP)
    with structlog.testing.capture_logs() as logs:
        check_owner(tmp_path, Owner("shop", "lb-2"))
        check_owner(tmp_path, Owner("shop", "lb-2"))
    assert [(log["owner"], log["node"]) for log in logs] == [("lb-1", "lb-2")]


def test_a_directory_without_pins_accepts_any_owner(tmp_path: Path) -> None:
    check_owner(tmp_path, SHOP)
    check_owner(tmp_path, Owner("stage", "lb-9"))


def test_a_damaged_owner_file_is_rewritten(tmp_path: Path) -> None:
    written(tmp_path)
    (tmp_path / "owner").write_bytes(b"\xff nonsense")
    check_owner(tmp_path, SHOP)
    assert "shop" in (tmp_path / "owner").read_text()


def test_setting_a_store_aside_never_overwrites_an_earlier_one(tmp_path: Path) -> None:
    """Where a cluster gets another name and its old one again, the first may be all there is."""
    kept = {}
    for content in (b"first", b"second", b"third"):
        (tmp_path / "data.mdb").write_bytes(content)
        kept[content] = integrity.set_aside(tmp_path)
        assert not (tmp_path / "data.mdb").exists()
    assert {content: path.read_bytes() for content, path in kept.items()} == {c: c for c in kept}
    assert all(path.name.endswith(".unusable") for path in kept.values())


def test_a_directory_that_cannot_be_changed_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(source: object, target: object) -> None:
        raise PermissionError(errno.EROFS, "Read-only file system")

    (tmp_path / "data.mdb").touch()
    monkeypatch.setattr(os, "replace", refuse)
    with pytest.raises(StoreError, match="cannot be used"):
        integrity.set_aside(tmp_path)


@pytest.mark.parametrize("has_owner", [False, True])
def test_empty_tables_are_sound_and_only_owned_ones_are_set_aside(
    tmp_path: Path, has_owner: bool
) -> None:
    (tmp_path / "data.mdb").touch()
    if has_owner:
        (tmp_path / "owner").touch()
    assert check_pages(tmp_path)
    assert (tmp_path / "data.mdb.unusable").exists() == has_owner


@pytest.mark.parametrize("status", [0, 2, -signal.SIGTERM, -40])
def test_only_a_checker_that_succeeds_proves_a_store_sound(
    tmp_path: Path, monkeypatch, status: int
) -> None:
    (tmp_path / "data.mdb").write_bytes(b"x")
    (tmp_path / "owner").touch()
    ended = subprocess.CompletedProcess([], status, stdout="a warning", stderr="")
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: ended)
    assert check_pages(tmp_path) == (status == 0)


def test_a_store_that_cannot_be_marked_as_in_use_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "data.mdb").write_bytes(b"x")
    integrity.mark_clean(tmp_path)
    with failing("os.unlink"), pytest.raises(StoreError, match="cannot be used"):
        check_pages(tmp_path)


@pytest.mark.parametrize("oldest", ["clean", "owner"])
def test_a_distrusted_store_keeps_the_time_of_its_last_write(tmp_path: Path, oldest: str) -> None:
    for name, written_s in {oldest: 10, "data.mdb": 20, "lock.mdb": 30}.items():
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (written_s, written_s))
    with integrity.forcing_full_check(tmp_path):
        assert not (tmp_path / "clean").exists()
        integrity.mark_clean(tmp_path)
    assert (tmp_path / "clean").stat().st_mtime == 20
