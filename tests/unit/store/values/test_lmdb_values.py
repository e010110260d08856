import os
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path

import lmdb
import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from structlog.testing import capture_logs

from meshlb.core.consensus.value import Ballot, Record, Value
from meshlb.errors import DamagedStoreError, StoreError, UnusableStoreError
from meshlb.store import environment as environment_module
from meshlb.store.integrity import Owner, mark_clean
from meshlb.store.journal import JOURNAL_BYTES_MAX
from meshlb.store.values.lmdb_values import (
    ABSENT_KEYS_MAX,
    CACHE_BYTES_MAX,
    DAMAGE_SEEN_FILE,
    DEFLATED_FROM_BYTES,
    GIVEN_UP_FOLDER,
    GIVEN_UP_KEPT_S,
    JOURNALED_KEYS_MAX,
    SCANNED_BYTES_MAX,
    LmdbValues,
    open_values,
)
from meshlb.wire.seal import Keyring
from tests.examples import examples
from tests.fakes.records import KEYRING, a_record
from tests.unit.store.faults import failing, open_files


def with_journal(directory: Path) -> LmdbValues:
    """A durable store as a node has it that no earlier process might have to replace."""
    store = LmdbValues(directory, KEYRING, is_durable=True)
    store.open_journal()
    return store


LARGE = os.urandom(200_000)
"""Nothing can be saved of it."""


def test_the_disk_holds_no_value_in_the_clear(tmp_path: Path) -> None:
    store = LmdbValues(tmp_path, KEYRING)
    store.put(b"alice", a_record(b"a basket with three things"))
    store.close()
    content = (tmp_path / "data.mdb").read_bytes()
    assert b"alice" in content
    assert b"basket" not in content


def test_the_disk_gets_nothing_of_the_memory_that_the_process_has_freed(tmp_path: Path) -> None:
    requests = [b"Cookie: id=%04d;" % number * 300 for number in range(2_000)]
    del requests[::2]  # The others keep the allocator from returning the memory to the kernel.
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        for number in range(500):
            store.put(b"%d" % number, a_record(os.urandom(1_500)))
    assert (tmp_path / "data.mdb").read_bytes().count(b"Cookie: id=") == 0


def test_a_commit_that_fails_on_a_full_map_succeeds_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = LmdbValues(tmp_path, KEYRING, map_bytes=128 * 1024)
    store.put(b"alice", a_record(b"old"))
    store.save_state(b"1")
    store.commit()
    store.put(b"alice", a_record(LARGE))
    store.save_state(b"2")
    with monkeypatch.context() as patch:
        patch.setattr(environment_module, "MAP_BYTES_MAX", 128 * 1024)
        for _ in range(2):
            with pytest.raises(StoreError, match="has reached"):
                store.commit()
    assert store.get(b"alice") == a_record(LARGE)
    store.commit()
    store.close()
    store = LmdbValues(tmp_path, KEYRING)
    assert store.get(b"alice") == a_record(LARGE)
    assert store.load_state() == b"2"
    assert (store.key_count, store.size_bytes) == (1, 200_005)
    store.close()


def test_puts_during_a_threaded_commit_go_into_the_next_commit(tmp_path: Path) -> None:
    store = LmdbValues(tmp_path, KEYRING, is_durable=True)
    store.put(b"alice", a_record(b"1"))
    store.put(b"carol", a_record(b"1"))
    store.commit()
    store.put(b"alice", a_record(b"2"))
    store.put(b"bob", a_record(b"2"))
    store.save_state(b"2")
    commit = store.begin_commit()
    assert commit is not None
    store.put(b"alice", a_record(b"3"))
    store.remove(b"carol")
    with ThreadPoolExecutor(1) as pool:
        outcome = pool.submit(commit)
        while not outcome.done():
            assert [key for key, _ in store.scan(None, 9)] == [b"alice", b"bob"]
        assert store.end_commit(outcome.result())
    assert store.is_written(b"bob")
    assert store.is_state_written
    assert not store.is_written(b"alice")
    assert not store.is_written(b"carol")
    store.commit()
    store.close()
    store = LmdbValues(tmp_path, KEYRING)
    assert store.scan(None, 9) == [(b"alice", a_record(b"3")), (b"bob", a_record(b"2"))]
    assert (store.key_count, store.load_state()) == (2, b"2")
    store.close()


def test_a_store_grows_while_a_thread_commits(tmp_path: Path) -> None:
    store = LmdbValues(tmp_path, KEYRING, map_bytes=128 * 1024, is_durable=True)
    with ThreadPoolExecutor(1) as pool:
        for number in range(60):
            store.put(b"%d" % number, a_record(os.urandom(40_000)))
            while (commit := store.begin_commit()) is not None:
                store.end_commit(pool.submit(commit).result())
            assert store.get(b"%d" % (number // 2)) is not None
    assert store.key_count == len(store.scan(None, 100)) == 60
    store.close()


def test_a_large_text_takes_less_room_and_comes_back_as_it_was(tmp_path: Path) -> None:
    text = b'{"name": "tea", "count": 2}' * 10_000
    for name, data in (("text", text), ("noise", LARGE)):
        store = LmdbValues(tmp_path / name, KEYRING)
        store.put(b"alice", a_record(data))
        assert store.size_bytes == len(data) + len(b"alice")
        store.close()
        store = LmdbValues(tmp_path / name, KEYRING)
        assert store.get(b"alice") == a_record(data)
        store.close()
    text_file, noise_file = (tmp_path / name / "data.mdb" for name in ("text", "noise"))
    assert text_file.stat().st_blocks < noise_file.stat().st_blocks / 2


def test_a_scan_of_expiries_marks_deletions_and_changes_of_a_minority(tmp_path: Path) -> None:
    agreed, stamped = Ballot(1, 1), Ballot(1, 1, 7)
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        store.put(b"a", Record(agreed, agreed, Value(b"", 5)))
        store.put(b"b", Record(agreed, agreed, None))
        store.put(b"c", Record(agreed, stamped, Value(b"", 5)))
        store.put(b"d", Record(agreed, agreed, Value(bytes(SCANNED_BYTES_MAX))))
        expected = [(b"a", 5), (b"b", None), (b"c", None), (b"d", 0)]
        assert store.scan_expiries(None, 9) == expected
        store.put(b"e", a_record(b"beyond the limit of bytes"))
        store.commit()
        assert store.scan_expiries(None, 9) == expected


def test_the_first_scan_of_expiries_finds_a_damaged_value(tmp_path: Path) -> None:
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        store.put(b"alice", a_record(b"a basket"))
    file = tmp_path / "data.mdb"
    file.write_bytes(file.read_bytes().replace(b"alice", b"alize"))
    with closing(LmdbValues(tmp_path, KEYRING)) as store, pytest.raises(UnusableStoreError):
        store.scan_expiries(None, 9)


def test_many_small_changes_go_to_the_tables_before_the_journal_is_full(tmp_path: Path) -> None:
    with closing(with_journal(tmp_path)) as store:
        commits = []
        for keys in (1, JOURNALED_KEYS_MAX, 1):
            for number in range(keys):
                store.remove(b"%d" % number)
            store.commit()
            commits.append(store.environment.lmdb.info()["last_txnid"])
        assert commits[0] == commits[1] < commits[2]


def test_expired_and_deleted_values_are_no_live_keys(tmp_path: Path) -> None:
    store = LmdbValues(tmp_path, KEYRING)
    for is_committed in (True, False):
        start = b"old " if is_committed else b"new "
        store.put(start + b"a", a_record(expires_at_ms=1_000))
        store.put(start + b"b", a_record(expires_at_ms=2_000))
        store.put(start + b"c", a_record(None))
        store.put(start + b"d", a_record())
        if is_committed:
            store.commit()
    found = store.live_keys(None, 10, now_ms=1_000)
    assert found == [b"new b", b"new d", b"old b", b"old d"]
    assert store.live_keys(b"new b", 2, now_ms=1_000) == [b"new d", b"old b"]
    assert store.live_keys(b"new b", 2, b"old a", now_ms=1_000) == [b"new d"]
    assert store.live_keys(b"old b", 9, b"old d", now_ms=1_000) == [b"old d"]
    store.close()


KEYS = st.sampled_from([b"a", b"b", b"bb", b"c", b"d"])
STEPS = st.lists(
    st.one_of(
        st.tuples(KEYS, st.none() | st.builds(a_record, st.none() | st.binary(max_size=9))),
        st.sampled_from(["commit", "commit", "restart", "kill"]),
    ),
    max_size=25,
)


@examples(40, in_search=80)
@given(steps=STEPS, has_journal=st.booleans())
def test_it_is_a_sorted_dict_that_knows_its_size_and_survives_a_kill(
    tmp_path_factory: pytest.TempPathFactory,
    steps: list[str | tuple[bytes, Record | None]],
    has_journal: bool,
) -> None:
    directory = tmp_path_factory.mktemp("values") / "0"
    opened = with_journal if has_journal else partial(LmdbValues, keyring=KEYRING)
    store = opened(directory)
    model: dict[bytes, Record] = {}
    committed: dict[bytes, Record] = {}
    for number, step in enumerate(steps, start=1):
        if isinstance(step, tuple):
            key, record = step
            model.pop(key, None)
            if record is None:
                store.remove(key)
            else:
                model[key] = record
                store.put(key, record)
            store.save_state(b"%d" % number)
        elif step == "commit":
            store.commit()
            committed = model.copy()
        elif step == "restart":
            store.close()
            store = opened(directory)
            committed = model.copy()
        else:
            killed = directory.with_name(str(number))
            shutil.copytree(directory, killed)
            store.close()
            store = opened(directory := killed)
            model = committed.copy()
        assert store.scan(None, 100) == sorted(model.items())
        assert store.scan(b"b", 2) == sorted(item for item in model.items() if item[0] > b"b")[:2]
        live = {key: record.value for key, record in model.items() if record.value is not None}
        assert store.key_count == len(live)
        assert store.size_bytes == sum(len(key) + len(value.data) for key, value in live.items())
    store.close()


def test_a_failed_write_is_an_error_and_succeeds_later(
    tmp_path: Path,
) -> None:
    program = f"""
import resource, signal
from pathlib import Path
from meshlb.errors import StoreError
from meshlb.store.values.lmdb_values import LmdbValues
from tests.fakes.records import KEYRING, a_record
store = LmdbValues(Path({str(tmp_path)!r}), KEYRING, is_durable=True)
store.open_journal()
store.put(b"alice", a_record())
store.commit()
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
_, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
resource.setrlimit(resource.RLIMIT_FSIZE, (10, hard))  # As a full disk takes a part of a write.
store.put(b"bob", a_record())
for _ in range(2):
    try:
        store.commit()
    except StoreError as error:
        print("refused" if "cannot write to" in str(error) else error)
resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
store.commit()
store.put(b"carol", a_record())
store.commit()
print(store.is_written(b"bob"))
import os
os.kill(os.getpid(), signal.SIGKILL)
"""
    told = subprocess.run(
        [sys.executable, "-uc", program], check=False, capture_output=True, text=True
    )
    assert told.stdout.split() == ["refused", "refused", "True"], told.stderr
    store = LmdbValues(tmp_path, KEYRING)
    assert [key for key, _ in store.scan(None, 9)] == [b"alice", b"bob", b"carol"]
    store.close()


def test_scan_newer_returns_only_newer_records(tmp_path: Path) -> None:
    store = LmdbValues(tmp_path, KEYRING)
    for committed in (b"alice", b"bob"):
        store.put(committed, a_record(counter=5))
    store.commit()
    store.put(b"bob", a_record(counter=7))
    store.put(b"carol", a_record(counter=5))
    store.remove(b"dave")
    store.put(b"eve", a_record(counter=5))
    known = {key: a_record(counter=5).accepted for key in (b"alice", b"bob", b"carol")}
    newer = [(b"bob", a_record(counter=7)), (b"carol", None), (b"eve", a_record(counter=5))]
    assert store.scan_newer(None, None, 9, known) == [(b"alice", None), *newer]
    assert store.scan_newer(b"alice", b"carol", 9, known) == newer[:2]
    store.commit()
    assert store.scan_newer(b"alice", None, 3, known) == newer
    ballots = [(key, record.accepted) for key, record in store.scan(None, 9)]
    assert store.scan_ballots(None, 9) == ballots
    assert store.scan_ballots(b"alice", 2) == ballots[1:3]
    store.close()


def test_a_store_without_its_key_is_unusable_and_can_be_put_aside(tmp_path: Path) -> None:
    owner = Owner("shop", "lb-1")
    store = open_values(tmp_path, owner, KEYRING, on_unusable="stop")
    store.put(b"alice", a_record())
    store.close()
    other = Keyring((b"2" * 32,))
    with pytest.raises(UnusableStoreError, match="with a secret that this node does not have"):
        open_values(tmp_path, owner, other, on_unusable="stop")
    emptied = open_values(tmp_path, owner, other, on_unusable="empty")
    assert emptied.get(b"alice") is None
    emptied.close()
    os.unlink(tmp_path / "values" / "key")
    with pytest.raises(UnusableStoreError, match="its file key is missing"):
        open_values(tmp_path, owner, other, on_unusable="stop")


def test_the_journal_of_tables_that_were_moved_away_is_kept(tmp_path: Path) -> None:
    owner = Owner("shop", "lb-1")
    store = open_values(tmp_path, owner, KEYRING, on_unusable="stop", is_durable=True)
    store.open_journal()
    for key in (b"alice", b"bob"):
        store.put(key, a_record())
        store.commit()
    killed, directory = tmp_path / "killed", tmp_path / "killed" / "values"
    shutil.copytree(tmp_path / "values", directory)
    store.close()
    journal = (directory / "journal").read_bytes()
    (directory / "data.mdb").rename(tmp_path / "moved")
    store = open_values(killed, owner, KEYRING, on_unusable="stop", is_durable=True)
    assert store.scan(None, 9) == []
    store.close()
    assert (directory / "journal.unusable").read_bytes() == journal


def test_values_of_another_cluster_are_not_taken_over(tmp_path: Path) -> None:
    open_values(tmp_path, Owner("shop", "lb-1"), KEYRING, on_unusable="stop").close()
    with pytest.raises(UnusableStoreError, match='found those of the cluster "shop"'):
        open_values(tmp_path, Owner("stage", "lb-1"), KEYRING, on_unusable="stop")


def test_a_changed_record_ends_the_node_with_an_error_that_says_what_to_do(tmp_path: Path) -> None:
    store = LmdbValues(tmp_path, KEYRING)
    store.put(b"alice", a_record())
    store.put(b"bob", a_record())
    store.commit()

    def exchange(transaction: object) -> None:
        packed = transaction.get(b"alice", db=store._records_table)  # type: ignore[attr-defined]  # LMDB has no types
        transaction.put(b"bob", packed, db=store._records_table)  # type: ignore[attr-defined]  # LMDB has no types

    store.environment.write(exchange)
    store.close()
    store = LmdbValues(tmp_path, KEYRING)
    assert store.get(b"alice") == a_record()
    with pytest.raises(UnusableStoreError, match=r"move data\.mdb and lock\.mdb away"):
        store.get(b"bob")
    store.close()


def test_the_records_are_found_after_the_map_has_grown(tmp_path: Path) -> None:
    store = LmdbValues(tmp_path, KEYRING, map_bytes=128 * 1024)
    for number in range(300):
        store.put(b"%03d" % number, a_record(bytes(2_000)))
        store.commit()
    assert store.key_count == len(store.scan(None, 1_000)) == 300
    store.close()


def test_set_aside_values_are_kept_in_their_own_directory_until_they_age_out(
    tmp_path: Path,
) -> None:
    owner = Owner("shop", "lb-1")
    store = open_values(tmp_path, owner, KEYRING, on_unusable="stop")
    store.put(b"k", a_record(b"old"))
    assert store.set_aside(b"k", a_record(b"old"))
    store.remove(b"k")
    store.close()
    (folder,) = (tmp_path / GIVEN_UP_FOLDER).iterdir()
    kept = open_values(folder, owner, KEYRING, on_unusable="stop")
    record = kept.get(b"k")
    assert record is not None
    assert record.value == a_record(b"old").value
    kept.close()
    long_ago = time.time() - GIVEN_UP_KEPT_S - 60
    for path in (folder, *tmp_path.rglob("data.mdb")):
        os.utime(path, (long_ago, long_ago))
    open_values(tmp_path, owner, KEYRING, on_unusable="stop").close()
    assert folder.exists(), "only the clock of this start says that it is old"
    os.utime(next(tmp_path.glob("*/data.mdb")))
    open_values(tmp_path, owner, KEYRING, on_unusable="stop").close()
    assert not folder.exists()


@pytest.mark.parametrize("when", ["at once", "after a start", "by starts"])
def test_set_aside_values_follow_a_change_of_the_secret(tmp_path: Path, when: str) -> None:
    opened = partial(open_values, owner=Owner("shop", "lb-1"), on_unusable="stop")
    new = Keyring((os.urandom(32),))
    with closing(opened(tmp_path, keyring=KEYRING)) as store:
        assert store.set_aside(b"k", a_record(b"old"))
        if when == "at once":
            store.set_keyring(new)
    if when == "after a start":
        with closing(opened(tmp_path, keyring=KEYRING)) as store:
            store.set_keyring(new)
    elif when == "by starts":
        for keyring in (Keyring((*KEYRING.secrets, *new.secrets)), new):
            opened(tmp_path, keyring=keyring).close()
    (folder,) = (tmp_path / GIVEN_UP_FOLDER).iterdir()
    with pytest.raises(UnusableStoreError, match="secret that this node does not have"):
        opened(folder, keyring=KEYRING).close()
    with closing(opened(folder, keyring=new)) as kept:
        assert [record.value for _, record in kept.scan(None, 2)] == [a_record(b"old").value]


def test_damaged_or_removed_set_aside_values_do_not_stop_a_change_of_the_secret(
    tmp_path: Path,
) -> None:
    new = Keyring((os.urandom(32),))
    for name in ("damaged", "removed"):
        LmdbValues(tmp_path / GIVEN_UP_FOLDER / name / "values", KEYRING).close()
    (tmp_path / GIVEN_UP_FOLDER / "damaged/values/key").write_bytes(b"?")
    with closing(LmdbValues(tmp_path / "values", KEYRING)) as store:
        shutil.rmtree(tmp_path / GIVEN_UP_FOLDER / "removed")
        store.set_keyring(new)
    LmdbValues(tmp_path / "values", new).close()


def test_set_aside_values_that_keep_an_old_secret_are_logged_then_and_at_each_start(
    tmp_path: Path,
) -> None:
    new, stuck = Keyring((os.urandom(32),)), tmp_path / GIVEN_UP_FOLDER / "stuck"
    for name in ("stuck", "removed", "sound"):
        LmdbValues(tmp_path / GIVEN_UP_FOLDER / name / "values", KEYRING).close()
    (stuck / "values/key.new").mkdir()  # Not even root can write the draft now.
    with capture_logs() as lines:
        with closing(LmdbValues(tmp_path / "values", KEYRING)) as store:
            shutil.rmtree(tmp_path / GIVEN_UP_FOLDER / "removed")
            store.set_keyring(new)
        LmdbValues(tmp_path / "values", new).close()
    assert [line["folder"] for line in lines] == [str(stuck)] * 2


def test_look_ups_of_missing_keys_cannot_fill_the_memory(tmp_path: Path) -> None:
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        assert not any(store.get(b"%d" % number) for number in range(ABSENT_KEYS_MAX + 1))
        assert len(store._absent_keys) <= ABSENT_KEYS_MAX


def test_a_record_is_read_from_disk_again_after_many_other_writes(tmp_path: Path) -> None:
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        store.put(b"first", a_record(b"1"))
        store.commit()
        first = store.get(b"first")
        assert store.get(b"first") is first
        for _ in range(CACHE_BYTES_MAX // len(LARGE) + 2):
            store.put(b"other", a_record(LARGE))
            store.commit()
        assert store.get(b"first") == first
        assert store.get(b"first") is not first


def test_set_aside_values_get_their_own_commit_before_they_are_removed(tmp_path: Path) -> None:
    store = LmdbValues(tmp_path / "values", KEYRING, is_durable=True)
    store.put(b"k", a_record(b"old"))
    store.commit()
    assert store.set_aside(b"k", a_record(b"old"))
    store.remove(b"k")
    write = store.begin_commit()
    assert store._given_up_store.committed_records == 0, "the caller has not waited for the disk"
    assert not store.end_commit(write())
    assert (store._given_up_store.committed_records, store.committed_records) == (1, 1)
    store.commit()
    assert store.committed_records == 2
    store.close()


def test_packed_ballots_of_every_width_are_the_same_in_memory_and_on_disk(tmp_path: Path) -> None:
    store, expected = LmdbValues(tmp_path, KEYRING), {}
    numbers = (0, 10, 127, 0x93, 0xCF0A, 0x93CF0A, 2**64 - 1)
    for one in numbers:
        for other in numbers:
            key, accepted = b"%d %d" % (one, other), Ballot(one, other, one)
            store.put(key, Record(Ballot(other, one, other), accepted, None, (Ballot(1, 2),)))
            expected[key] = msgpack.packb(accepted) + key
    for _ in range(2):
        assert [*store.scan_packed(None, 99).items()] == sorted(expected.items())
        store.commit()
    store.close()


def commit_keys(store: LmdbValues, *keys: bytes) -> None:
    """Commit each key separately; the first commit of a store goes to its tables."""
    for key in keys:
        store.put(key, a_record())
        store.commit()


def killed_copy(store: LmdbValues, target: Path) -> Path:
    """Copy the files as a kill leaves them, but spare the next start its check of all pages."""
    shutil.copytree(store.environment.directory, target)
    mark_clean(target)
    return target


def replace_in(file: Path, old: bytes, new: bytes) -> None:
    """Change a file as a bad block does, which no check of the pages follows."""
    file.write_bytes(file.read_bytes().replace(old, new))
    mark_clean(file.parent)


def test_the_latest_state_survives_a_kill_and_commits_without_a_state(tmp_path: Path) -> None:
    with closing(with_journal(tmp_path / "running")) as store:
        for state in (b"in the tables", b"in the journal", b"latest"):
            store.save_state(state)
            store.commit()
            assert store.is_state_written
        commit_keys(store, b"alice")
        assert store.load_state() == b"latest"
        copy = killed_copy(store, tmp_path / "values")
    with closing(open_values(tmp_path, Owner("shop", "a"), KEYRING, on_unusable="stop")) as store:
        assert store.load_state() == b"latest"
        assert not store.needs_sync
        store.sync()
    (copy / "journal").unlink()  # A closed store has everything in its tables.
    with closing(LmdbValues(copy, KEYRING)) as store:
        assert store.load_state() == b"latest"
        assert store.get(b"alice") == a_record()
    assert open_files(tmp_path) == []


@pytest.mark.parametrize("is_flushed_late", [False, True])
def test_a_gap_in_the_journal_is_damage_unless_it_was_flushed_late(
    tmp_path: Path, is_flushed_late: bool
) -> None:
    with closing(LmdbValues(tmp_path / "running", KEYRING, is_durable=True)) as store:
        store.open_journal(is_flushed_late=is_flushed_late)
        commit_keys(store, b"alice", b"bob", b"carol", b"dave")
        copy = killed_copy(store, tmp_path / "killed")
    replace_in(copy / "journal", b"carol", bytes(5))
    if is_flushed_late:
        with closing(LmdbValues(copy, KEYRING)) as store:
            assert store.live_keys(None, 9, now_ms=0) == [b"alice", b"bob"]
    else:
        with pytest.raises(DamagedStoreError, match="follows a damaged one"):
            LmdbValues(copy, KEYRING)


def test_a_removed_journal_is_damage_until_the_tables_have_its_commits(tmp_path: Path) -> None:
    with closing(with_journal(tmp_path / "running")) as store:
        commit_keys(store, b"alice", b"bob")
        (tmp_path / "running/journal").unlink()
        with pytest.raises(DamagedStoreError, match="lost its end"):
            LmdbValues(killed_copy(store, tmp_path / "early"), KEYRING)
        with pytest.raises(StoreError, match="removed"):
            store.sync()
        assert store.needs_sync
        commit_keys(store, b"carol", b"dave")
        store.sync()
        assert not store.needs_sync
        copy = killed_copy(store, tmp_path / "late")
    with closing(LmdbValues(copy, KEYRING)) as store:
        assert store.live_keys(None, 9, now_ms=0) == [b"alice", b"bob", b"carol", b"dave"]


def test_a_full_disk_neither_confirms_a_commit_nor_leaves_one_unflushed(tmp_path: Path) -> None:
    with closing(LmdbValues(tmp_path, KEYRING, is_durable=True)) as store:
        with failing("os.pwrite"):
            store.open_journal(is_flushed_late=True)
        commit_keys(store, b"alice", b"bob")
        assert not store.needs_sync
        with failing("os.fdatasync"), pytest.raises(StoreError, match="cannot write"):
            commit_keys(store, b"carol")
        assert not store.is_written(b"carol")
        assert store.uncommitted_bytes == len(b"carol" + b"basket")
        store.commit()
        assert store.uncommitted_bytes == 0


def test_a_commit_that_outgrows_the_journal_replaces_its_older_contents(tmp_path: Path) -> None:
    with closing(with_journal(tmp_path)) as store:
        commit_keys(store, b"alice", b"bob")
        store.remove(b"bob")
        store.save_state(bytes(JOURNAL_BYTES_MAX))
        store.commit()
        store.sync()  # This fails if the journal's end was overwritten.
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        assert store.live_keys(None, 9, now_ms=0) == [b"alice"]


def test_a_key_that_is_removed_twice_is_gone_and_deducted_once(tmp_path: Path) -> None:
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        commit_keys(store, b"alice")
        store.remove(b"alice")
        store.remove(b"alice")
        store.commit()
        assert store.get(b"alice") is None
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        assert (store.key_count, store.size_bytes) == (0, 0)


def test_a_commit_that_meets_a_full_map_is_not_confirmed(tmp_path: Path) -> None:
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        store.put(b"alice", a_record())
        store.begin_commit()()
        assert not store.end_commit(lmdb.MapFullError())
        assert not store.is_written(b"alice")


@pytest.mark.parametrize("size_bytes", [1, DEFLATED_FROM_BYTES])
def test_verify_checks_large_records_and_all_once_damage_was_met(
    tmp_path: Path, size_bytes: int
) -> None:
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        store.put(b"alice", a_record(LARGE[:size_bytes]))
    replace_in(tmp_path / "data.mdb", b"alice", b"alize")
    if size_bytes < DEFLATED_FROM_BYTES:
        with closing(LmdbValues(tmp_path, KEYRING)) as store, pytest.raises(DamagedStoreError):
            list(store.live_values(None, now_ms=0))
    with pytest.raises(DamagedStoreError):
        LmdbValues(tmp_path, KEYRING).verify()
    replace_in(tmp_path / "data.mdb", b"alize", b"alice")
    LmdbValues(tmp_path, KEYRING).verify()
    assert not (tmp_path / DAMAGE_SEEN_FILE).exists()


def test_a_scan_of_damaged_ballots_is_an_error(tmp_path: Path) -> None:
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        commit_keys(store, b"alice")
    ballot = msgpack.packb(a_record().accepted)
    replace_in(tmp_path / "data.mdb", ballot, bytes(len(ballot)))
    with closing(LmdbValues(tmp_path, KEYRING)) as store, pytest.raises(DamagedStoreError):
        store.scan_ballots(None, 9)


def test_a_store_of_a_later_format_is_refused(tmp_path: Path) -> None:
    LmdbValues(tmp_path, KEYRING).close()
    replace_in(tmp_path / "data.mdb", b"format1", b"format3")
    with pytest.raises(UnusableStoreError, match="have format 3"):
        LmdbValues(tmp_path, KEYRING)


def test_values_are_set_aside_with_the_latest_secret_once_the_disk_allows(tmp_path: Path) -> None:
    new = Keyring((b"2" * 32,))
    with closing(LmdbValues(tmp_path / "values", KEYRING)) as store:
        store.set_keyring(new)
        with failing("os.mkdir"):
            assert not store.set_aside(b"k", a_record())
        assert store.set_aside(b"k", a_record())
    (folder,) = (tmp_path / GIVEN_UP_FOLDER).iterdir()
    with closing(LmdbValues(folder / "values", new)) as kept:
        assert kept.get(b"k").value == a_record().value


def test_an_emptied_folder_of_set_aside_values_is_ignored(tmp_path: Path) -> None:
    folder = tmp_path / GIVEN_UP_FOLDER / "emptied/values"
    folder.mkdir(parents=True)
    with capture_logs() as lines:
        LmdbValues(tmp_path / "values", KEYRING).close()
    assert [line for line in lines if line["log_level"] == "warning"] == []
    assert list(folder.iterdir()) == []


def test_a_store_has_the_second_format_only_while_its_journal_is_in_use(tmp_path: Path) -> None:
    """Releases up to 0.2.0.dev0 read the first format, and would ignore the journal."""

    def format_of(store: LmdbValues) -> bytes:
        with store.environment.lmdb.begin() as transaction:
            meta = store.environment.lmdb.open_db(b"meta", txn=transaction, create=False)
            return transaction.get(b"format", db=meta)

    with closing(with_journal(tmp_path)) as store:
        commit_keys(store, b"alice")
        assert format_of(store) == b"2"
    with closing(LmdbValues(tmp_path, KEYRING)) as store:
        assert format_of(store) == b"1"
        store.open_journal()  # Only a durable store gets one.
        commit_keys(store, b"bob")
        assert format_of(store) == b"1"


def test_values_that_are_set_aside_long_after_the_first_do_not_age_out_early(
    tmp_path: Path,
) -> None:
    opened = partial(open_values, tmp_path, Owner("shop", "lb-1"), KEYRING, on_unusable="stop")
    with closing(opened()) as store:
        assert store.set_aside(b"first", a_record(b"old"))
        store.commit()
        (folder,) = (tmp_path / GIVEN_UP_FOLDER).iterdir()
        long_ago = time.time() - GIVEN_UP_KEPT_S - 60
        for path in (folder, *folder.rglob("data.mdb")):
            os.utime(path, (long_ago, long_ago))
        assert store.set_aside(b"second", a_record(b"new"))
    opened().close()
    assert folder.exists()


def test_marked_values_are_found_on_disk_and_in_memory(tmp_path: Path) -> None:
    store = LmdbValues(tmp_path, KEYRING)
    marked = {b"plain": b"mark", b"compressed": b"mark" + bytes(1_000)}
    for key, data in (*marked.items(), (b"other", b"man" + bytes(1_000)), (b"deleted", None)):
        store.put(key, a_record(data))
    store.put(b"expiring", a_record(b"mark", expires_at_ms=1_000))
    for _ in range(2):
        found = store.marked_values([*marked, b"other", b"deleted", b"expiring", b"none"], b"mark")
        assert {key: value.data for key, value in found.items()} == marked
        store.commit()
    store.close()
