"""Which damage a member notices before it starts; tests/peers has the part of its peers."""

import errno
import os
import shutil
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from meshlb.cluster.options import ClusterOptions
from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.errors import DamagedStoreError, StoreError, UnusableStoreError
from meshlb.model import Address, NodeName
from meshlb.node.disk import damaged_stores
from meshlb.node.disk.damaged_stores import replace_damaged_stores
from meshlb.store import Owner, open_pins
from meshlb.store.journal import Journal
from meshlb.store.values.lmdb_values import open_values
from meshlb.wire.seal import Keyring
from tests.fakes.pins import a_key, a_pin

OWN = Address("127.0.0.1", 1)
ALONE = ClusterOptions(name="shop", bind=OWN, join=(OWN,), secrets=(b"s" * 32,))
PAIR = replace(ALONE, join=(Address("127.0.0.1", 2),))
OWNER, KEYRING = Owner("shop", "lb-1"), Keyring(ALONE.secrets)


def a_record(size_bytes: int) -> Record:
    return Record(Ballot(2, 1), Ballot(1, 1), Value(os.urandom(size_bytes), 0), ())


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    with closing(open_pins(tmp_path, OWNER, on_unusable=None)) as pins:
        for number in range(5_000):
            pins.put(a_key(number), a_pin())
    with closing(open_values(tmp_path, OWNER, KEYRING, on_unusable=None)) as values:
        values.put(b"large", a_record(200_000))
        values.put(b"small", a_record(100))
    return tmp_path


def check(folder: Path, cluster: ClusterOptions = ALONE) -> bool:
    def on_wait() -> None:
        pytest.fail("the node waits for peers")

    return trio.run(replace_damaged_stores, NodeName("lb-1"), cluster, folder, on_wait)


def zero(path: Path, start: int, size_bytes: int = 4_096) -> None:
    """Act like a bad block, which leaves the time of its file as it is."""
    about = path.stat()
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(size_bytes), start)
    os.utime(path, ns=(about.st_atime_ns, about.st_mtime_ns))


@pytest.mark.parametrize("name", ["data.mdb", "values/data.mdb"])
@pytest.mark.parametrize("page", [0, 1, 30])
def test_a_bad_block_after_a_clean_stop_stops_a_lone_node(folder: Path, name, page) -> None:
    zero(folder / name, page * 4_096)
    with pytest.raises(DamagedStoreError):
        check(folder)
    assert not list(folder.rglob("*.unusable"))


def test_a_small_damaged_value_is_found_once_the_node_has_met_it(folder: Path) -> None:
    path = folder / "values/data.mdb"
    zero(path, path.read_bytes().index(b"small") + 80, 8)
    assert check(folder)
    values = open_values(folder, OWNER, KEYRING, on_unusable=None)
    with closing(values), pytest.raises(DamagedStoreError):
        values.get(b"small")
    with pytest.raises(DamagedStoreError):
        check(folder)


def test_a_damaged_key_is_damage_but_another_secret_is_not(folder: Path) -> None:
    with pytest.raises(UnusableStoreError, match="a secret that this node does not have"):
        check(folder, replace(PAIR, secrets=(b"t" * 32,)))
    zero(folder / "values/key", 50, 8)
    with pytest.raises(DamagedStoreError):
        check(folder)


def test_a_store_of_another_cluster_stops_the_node_even_if_it_is_damaged(folder: Path) -> None:
    zero(folder / "data.mdb", 0)
    with pytest.raises(UnusableStoreError, match='the cluster "shop"'):
        check(folder, replace(PAIR, name="stage"))


def test_damaged_stores_do_not_fill_the_disk(folder: Path, monkeypatch) -> None:
    zero(folder / "data.mdb", 0)
    shutil.copy(folder / "data.mdb", folder / "data.mdb.2.unusable")
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=100))
    with pytest.raises(DamagedStoreError, match="more room than is free"):
        check(folder, PAIR)


def test_a_gap_among_values_that_are_flushed_late_is_no_damage(folder: Path) -> None:
    values = open_values(folder, OWNER, KEYRING, on_unusable=None, is_durable=True)
    values.open_journal(is_flushed_late=True)
    for number in range(20):
        values.put(b"%d" % number, a_record(1_000))
        values.commit()
    shutil.copytree(folder / "values", folder / "cut/values")
    values.close()
    zero(folder / "cut/values/journal", 4_096)
    with closing(open_values(folder / "cut", OWNER, KEYRING, on_unusable=None)) as again:
        assert [each for each in range(20) if again.get(b"%d" % each)] == [0, 1, 2, 3]


@pytest.mark.parametrize("name", ["data.mdb", "values/key"])
def test_a_block_that_the_disk_cannot_read_is_damage(folder: Path, monkeypatch, name) -> None:
    def failing(path: Path, *arguments, sound=Path.open, **options):
        if path == folder / name:
            raise OSError(errno.EIO, "Input/output error")
        return sound(path, *arguments, **options)

    monkeypatch.setattr(Path, "open", failing)
    with pytest.raises(DamagedStoreError, match="Input/output error"):
        check(folder)


def test_a_long_check_asks_the_supervisor_for_more_time(folder: Path, monkeypatch) -> None:
    asked = threading.Event()
    monkeypatch.setattr(damaged_stores, "NOTIFY_GAP_S_MAX", 0.0)
    monkeypatch.setattr(damaged_stores.sd_notify, "notify_waiting", lambda *_, **__: asked.set())
    assert check(folder)
    assert asked.wait(30)


def test_a_journal_that_began_on_a_full_disk_is_flushed_at_once(folder: Path, monkeypatch) -> None:
    monkeypatch.setattr(Journal, "mark_end", lambda self: False)
    with closing(open_values(folder, OWNER, KEYRING, on_unusable=None, is_durable=True)) as values:
        values.open_journal(is_flushed_late=True)
        for key in (b"a", b"b"):
            values.put(key, a_record(10))
            values.commit()
        assert not values.needs_sync


def test_values_are_safe_again_after_their_journal_was_deleted(folder: Path) -> None:
    values = open_values(folder, OWNER, KEYRING, on_unusable=None, is_durable=True)
    with closing(values):
        values.open_journal(is_flushed_late=True)
        for key in (b"a", b"b"):
            values.put(key, a_record(10))
            values.commit()
        (folder / "values/journal").unlink()
        with pytest.raises(StoreError, match="removed"):
            values.sync()
        values.put(b"c", a_record(10))
        values.commit()
        values.sync()
        shutil.copytree(folder / "values", folder / "killed/values")
    with closing(open_values(folder / "killed", OWNER, KEYRING, on_unusable=None)) as values:
        assert all(map(values.get, (b"a", b"b", b"c")))
