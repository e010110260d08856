import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import lmdb
import pytest

from meshlb.errors import DamagedStoreError, StoreError, UnusableStoreError
from meshlb.store import environment as environment_module
from meshlb.store.environment import MAP_BYTES_MAX, Environment
from meshlb.store.integrity import Owner, check_owner
from tests.unit.store.faults import failing, open_files


def write_many(environment: Environment, count: int, *, size_bytes: int = 1_000) -> None:
    def put(transaction: object) -> None:
        for number in range(count):
            transaction.put(number.to_bytes(8, "big"), bytes(size_bytes))  # type: ignore[attr-defined]  # LMDB has no types

    environment.write(put)


def test_a_missing_data_dir_is_made_for_the_node_alone(tmp_path: Path) -> None:
    made = tmp_path / "a" / "b"
    environment = Environment(made)
    environment.close()
    environment.close()
    for path in (made, made / "data.mdb"):
        assert path.stat().st_mode & 0o077 == 0


def test_a_data_dir_that_cannot_be_used_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StoreError, match="file"):
        Environment(tmp_path / "file")


def test_a_map_at_its_limit_is_an_error_and_nothing_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environment_module, "MAP_BYTES_MAX", 128 * 1024)
    environment = Environment(tmp_path, map_bytes=64 * 1024)
    reports: list[bool] = []
    environment.on_write.subscribe(reports.append)
    with pytest.raises(StoreError, match="has reached"):
        write_many(environment, 1_000)
    with environment.lmdb.begin() as transaction:
        assert transaction.stat()["entries"] == 0
    assert environment.lmdb.info()["map_size"] == 128 * 1024
    write_many(environment, 1)
    environment.write(lambda _: None, is_reported=False)
    assert reports == [False, True]
    environment.close()


@pytest.mark.parametrize("content", [b"", b"x" * 10_000, bytes(16_384)])
def test_a_file_that_is_no_store_is_an_error_that_says_what_to_do(
    tmp_path: Path, content: bytes
) -> None:
    (tmp_path / "data.mdb").write_bytes(content)
    if not content:  # an empty file is a store that was never written
        Environment(tmp_path).close()
        return
    with pytest.raises(StoreError, match=r"damaged .* move data\.mdb and lock\.mdb away"):
        Environment(tmp_path)


def test_the_reopen_callback_runs_when_the_map_grows(tmp_path: Path) -> None:
    environment = Environment(tmp_path, map_bytes=64 * 1024)
    told: list[int] = []
    environment.on_reopened.subscribe(lambda: told.append(environment.lmdb.info()["map_size"]))
    environment.write(lambda transaction: transaction.put(b"large", bytes(100_000)))
    assert told
    assert told[-1] == environment.lmdb.info()["map_size"] > 64 * 1024
    environment.close()


COMMITS = """
import sys
from pathlib import Path
from meshlb.store.pins import lmdb_pins
from tests.fakes.pins import a_key, a_pin
lmdb_pins.RETRY_S = 0.0
store = lmdb_pins.LmdbPins(Path(sys.argv[1]))
failures = 0
for number in range(12):
    store.put(a_key(number), a_pin(f"s{number}"))
    store.commit()
    failures += store.degraded is not None
    assert store.get(a_key(100)) is None
store.commit()
print(failures, store.degraded, len(store))
store.close()
"""


def test_whichever_write_of_a_commit_the_disk_refuses_the_store_goes_on(tmp_path: Path) -> None:
    """Of pages, and of the one that names the trees: after that LMDB gives everything up."""
    strace = shutil.which("strace")
    if strace is None:
        pytest.skip("strace is not installed")
    for refused in range(8, 13):
        fault = f"inject=pwrite64:error=ENOSPC:when={refused}"
        traced = [strace, "-f", "-qq", "-o", str(tmp_path / "calls"), "-e", "trace=pwrite64"]
        ran = subprocess.run(
            [*traced, "-e", fault, sys.executable, "-c", COMMITS, str(tmp_path / str(refused))],
            capture_output=True,
            text=True,
            check=False,
        )
        if "ptrace" in ran.stderr:
            pytest.skip("no process may be traced here")
        assert ran.stdout.splitlines()[-1:] == ["1 None 12"], ran.stdout + ran.stderr


def test_each_commit_needs_a_sync_and_is_read_only_after_its_end(tmp_path: Path) -> None:
    with closing(Environment(tmp_path)) as environment:
        assert environment.needs_sync
        environment.sync()
        assert not environment.needs_sync
        environment.write(lambda transaction: transaction.put(b"key", b"old"))
        assert environment.needs_sync
        environment.sync()
        commit = environment.begin_commit(lambda transaction: transaction.put(b"key", b"new"))
        failure = commit()
        assert environment.read_transaction().get(b"key") == b"old"
        assert environment.end_commit(failure)
        assert environment.read_transaction().get(b"key") == b"new"
        assert environment.needs_sync


@pytest.mark.parametrize(
    ("failure", "expected"),
    [
        (lmdb.CorruptedError, DamagedStoreError),
        (lmdb.PageNotFoundError, DamagedStoreError),
        (lmdb.DiskError, StoreError),
    ],
)
def test_a_failed_commit_tells_damage_from_a_full_disk(tmp_path: Path, failure, expected) -> None:
    with closing(Environment(tmp_path)) as environment, pytest.raises(StoreError) as raised:
        environment.end_commit(failure("planted"))
    assert raised.type is expected
    assert (tmp_path / "clean").exists() == (expected is StoreError)


@pytest.mark.parametrize(
    ("function", "failure", "is_durable", "expected"),
    [
        ("lmdb.open", lmdb.InvalidError, False, DamagedStoreError),
        ("lmdb.open", lmdb.CorruptedError, False, DamagedStoreError),
        ("lmdb.open", lmdb.VersionMismatchError, False, UnusableStoreError),
        ("lmdb.open", lmdb.DiskError, False, StoreError),
        ("os.replace", OSError, True, StoreError),
        ("fcntl.flock", BlockingIOError, False, StoreError),
        ("fcntl.flock", OSError, False, StoreError),
    ],
)
def test_a_failed_start_has_the_right_error_and_leaves_nothing_open(
    tmp_path: Path, function, failure, is_durable, expected
) -> None:
    (tmp_path / "data.mdb").touch()
    with failing(function, failure("planted")), pytest.raises(StoreError) as raised:
        Environment(tmp_path, is_durable=is_durable)
    assert raised.type is expected
    assert open_files(tmp_path) == []
    assert (tmp_path / "data.mdb").exists() == (failure is not lmdb.DiskError)


def test_an_interrupted_or_failed_start_does_not_harm_the_next_one(tmp_path: Path) -> None:
    (tmp_path / "data.mdb.new").write_bytes(b"half a page")
    with closing(Environment(tmp_path, is_durable=True)) as environment:
        write_many(environment, 3)
    with failing("lmdb.open", lmdb.DiskError("full")), pytest.raises(StoreError):
        Environment(tmp_path, is_durable=True)
    with lmdb.open(str(tmp_path), readonly=True, lock=False) as tables:
        assert tables.stat()["entries"] == 3


def test_a_damaged_store_of_another_cluster_is_reported_as_foreign(
    tmp_path: Path, monkeypatch
) -> None:
    check_owner(tmp_path, Owner("shop", "a"))
    (tmp_path / "data.mdb").write_bytes(b"x")
    checked = subprocess.CompletedProcess([], 1, stdout="bad page", stderr="")
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: checked)
    for cluster, reason in {"stage": 'those of the cluster "shop"', "shop": "bad page"}.items():
        with pytest.raises(UnusableStoreError, match=reason):
            Environment(tmp_path, owner=Owner(cluster, "a"))


def test_a_store_can_grow_by_the_free_space_up_to_its_limit(tmp_path: Path, monkeypatch) -> None:
    disk = SimpleNamespace(f_blocks=100, f_bavail=10, f_frsize=1_000)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    environment = Environment(tmp_path)
    environment.close()
    file = tmp_path / "data.mdb"
    assert environment.available_bytes() == file.stat().st_blocks * 512 + 10_000
    file.unlink()
    assert environment.available_bytes() == 10_000
    for blocks in (0, MAP_BYTES_MAX):  # Some file systems report no size.
        disk.f_blocks = disk.f_bavail = blocks
        assert environment.available_bytes() == MAP_BYTES_MAX
    with failing("os.statvfs"):
        assert environment.available_bytes() == MAP_BYTES_MAX
        assert "planted" in str(environment.write_error(OSError("planted")))
