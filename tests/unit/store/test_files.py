"""Small files are private, replaced as a whole, and of one cluster."""

import resource
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from meshlb.core.configuration.keyring import KeyBook
from meshlb.errors import StoreError
from meshlb.model import (
    CLUSTER_SECRET_BYTES,
    BackendName,
    BackendState,
    ClusterSecret,
    NodeName,
    PoolName,
)
from meshlb.store.damaged_files import DamagedFileError
from meshlb.store.files import (
    NO_CLUSTER,
    ClusterFile,
    keyring_file,
    overrides_file,
    read_private,
    standalone_secret,
    write_private,
)
from meshlb.wire.limits import MESSAGES_PER_FRAME_MAX
from meshlb.wire.messages import BackendOverride
from meshlb.wire.seal import cluster_label
from tests.unit.store.faults import open_files

SHOP, STAGING = cluster_label("shop"), cluster_label("staging")
KEYRING = (
    KeyBook.of((b"o" * 32,))
    .install(ClusterSecret(b"n" * 32), by=NodeName("a"), wall_ms=1)
    .mark_hash_key_used(wall_ms=2)
    .state()
)
LONG = "n" * 63
LONGEST_OVERRIDES = [
    BackendOverride(
        PoolName(LONG),
        BackendName(f"{number:063}"),
        BackendState.MAINTENANCE,
        2**48 - 1,
        NodeName(LONG),
    )
    for number in range(MESSAGES_PER_FRAME_MAX)
]

Open = Callable[..., ClusterFile[Any]]
of_each_file = pytest.mark.parametrize(
    ("file", "value"), [(keyring_file, KEYRING), (overrides_file, LONGEST_OVERRIDES)]
)


def test_a_file_is_read_as_it_was_written_and_nobody_else_may_read_it(tmp_path: Path) -> None:
    path = tmp_path / "secret"
    assert read_private(path) is None
    write_private(path, b"first")
    write_private(path, b"second")
    assert read_private(path) == b"second"
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert list(tmp_path.iterdir()) == [path]
    assert open_files(tmp_path) == []


def test_a_place_that_cannot_be_used_is_one_clear_error(tmp_path: Path) -> None:
    (tmp_path / "taken").mkdir()
    with pytest.raises(StoreError, match="taken"):
        write_private(tmp_path / "taken", b"x")
    with pytest.raises(StoreError, match="taken"):
        read_private(tmp_path / "taken")
    with pytest.raises(StoreError, match="nowhere"):
        write_private(tmp_path / "nowhere" / "secret", b"x")


def test_the_secret_of_a_node_alone_is_made_once_and_its_own(tmp_path: Path) -> None:
    made = standalone_secret(tmp_path)
    assert len(made) == CLUSTER_SECRET_BYTES
    assert standalone_secret(tmp_path) == made
    (kept,) = filter(Path.is_file, tmp_path.iterdir())
    assert stat.S_IMODE(kept.stat().st_mode) == 0o600
    for content in (b"short", made[:-8] + bytes(8)):
        kept.write_bytes(content)
        with pytest.raises(StoreError, match="remove the file"):
            standalone_secret(tmp_path)


@of_each_file
def test_a_saved_value_is_loaded_from_a_private_file(
    tmp_path: Path, file: Open, value: Any
) -> None:
    assert file(tmp_path, SHOP).load() is None
    file(tmp_path, SHOP).save(value)
    assert file(tmp_path, SHOP).load() == value
    (kept,) = filter(Path.is_file, {*tmp_path.iterdir()} - {tmp_path / "keyring.new"})
    assert stat.S_IMODE(kept.stat().st_mode) == 0o600
    file(None, SHOP).save(value)
    assert file(None, SHOP).load() is None


@of_each_file
@pytest.mark.parametrize("label", [SHOP, NO_CLUSTER])
def test_a_file_of_another_cluster_is_ignored_but_preserved(
    tmp_path: Path, file: Open, value: Any, label: Any
) -> None:
    file(tmp_path, STAGING).save(value)
    with capture_logs() as lines:
        assert file(tmp_path, label).load() is None
    assert [line["log_level"] for line in lines] == ["warning"]
    file(tmp_path, label).save(value)
    for each in (STAGING, label):
        assert file(tmp_path, each).load() == value


@of_each_file
@pytest.mark.parametrize("cut", [0, 5, 20, 60, -1])
def test_a_damaged_file_says_what_to_do(tmp_path: Path, file: Open, value: Any, cut: int) -> None:
    file(tmp_path, SHOP).save(value)
    (path,) = filter(Path.is_file, {*tmp_path.iterdir()} - {tmp_path / "keyring.new"})
    path.write_bytes(path.read_bytes()[:cut] if cut else b"something else")
    with pytest.raises(StoreError, match=r"damaged .* move it away"):
        file(tmp_path, SHOP).load()


def test_a_disk_that_takes_nothing_is_mentioned_once_until_it_does(tmp_path: Path) -> None:
    file, told = keyring_file(tmp_path, SHOP), list[str]()

    def try_to_save() -> bool:
        return file.try_to_save(KEYRING, lambda event, reason: told.append(event), "it fails")

    for _ in range(2):
        obstacle = tmp_path / "keyring.new"
        obstacle.unlink(missing_ok=True)
        obstacle.mkdir()
        assert [try_to_save(), try_to_save()] == [False, False]
        obstacle.rmdir()
        assert try_to_save()
    assert told == ["it fails"] * 2


def bytes_file(folder: Path, label: Any = SHOP) -> ClusterFile[bytes]:
    return ClusterFile(folder, "file", label, pack=bytes, unpack=bytes, remedy="", is_durable=False)


def test_any_damage_to_the_header_is_noticed(tmp_path: Path) -> None:
    file = bytes_file(tmp_path)
    file.save(b"")
    assert file.load() == b""
    header = (tmp_path / "file").read_bytes()
    for content in (header[:-1], b"?" + header[1:], b"?" * 100):
        (tmp_path / "file").write_bytes(content)
        assert file.peek() is None
        with pytest.raises(DamagedFileError, match="header is missing"):
            file.load()


def test_another_cluster_cannot_read_a_file_that_stays_in_place(tmp_path: Path) -> None:
    bytes_file(tmp_path).save(b"value")
    assert bytes_file(tmp_path, STAGING).peek() is None
    (tmp_path / f"file.{SHOP.hex()}").mkdir()
    with pytest.raises(StoreError):
        bytes_file(tmp_path, STAGING).load()
    assert bytes_file(tmp_path).peek() == b"value"
    assert bytes_file(tmp_path).load() == b"value"


@pytest.mark.parametrize("lost", ["mark", "notes"])
def test_a_damaged_keyring_is_dispensable_only_with_complete_notes(
    tmp_path: Path, lost: str
) -> None:
    file = keyring_file(tmp_path, SHOP)
    file.save(KEYRING)
    path = tmp_path / "keyring"
    content = path.read_bytes()
    if lost == "mark":
        (tmp_path / "keyring.new").write_bytes(b"an interrupted write")
    else:
        next(tmp_path.glob("retired-secrets.*")).rmdir()
    path.write_bytes(b"")
    with pytest.raises(StoreError, match="which secrets were removed"):
        file.load()
    path.write_bytes(content)
    file.load()  # This completes the notes.
    path.write_bytes(b"")
    with pytest.raises(DamagedFileError):
        file.load()


def test_a_damaged_keyring_is_still_dispensable_after_a_failed_save(tmp_path: Path) -> None:
    file = keyring_file(tmp_path, SHOP)
    file.save(KEYRING)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))  # Like a full disk.
    try:
        with pytest.raises(StoreError):
            file.save(KEYRING)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    (tmp_path / "keyring").write_bytes(b"")
    with pytest.raises(DamagedFileError):
        file.load()


def test_a_keyring_is_not_saved_without_its_notes(tmp_path: Path) -> None:
    (tmp_path / f"retired-secrets.{SHOP.hex()}").touch()
    with pytest.raises(StoreError, match="retired-secrets"):
        keyring_file(tmp_path, SHOP).save(KEYRING)
    assert not (tmp_path / "keyring").exists()
