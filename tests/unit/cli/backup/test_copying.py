"""Repeated copies between two fake stores, whose keys change, expire and get deleted meanwhile.

A key that a client deletes stands for a logout. tests/peers/cli/test_backup.py has real stores.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import click
import pytest

from meshlb.cli.backup.copy_state import CopyState
from meshlb.cli.backup.copying import IN_DOUBT, CopyPass
from meshlb.cli.backup.tally import Tally
from meshlb.cli.exit_codes import CommandUsageError, IncompleteChangeError
from meshlb.wire.backup import WRITING_OUTCOMES, SavedValue, ValueWrite, decide_write


def key_in(database: int, name: str) -> bytes:
    return bytes([database]) + name.encode()


HOUR_MS = 3_600_000
KEY = key_in(database=0, name="k")
GONE = SavedValue(KEY, content=b"")
FIRST = SavedValue(KEY, content=b"first", expires_at_ms=HOUR_MS)


class OneKey:
    """A store that holds only `KEY`."""

    def __init__(self, name: str, value: SavedValue = GONE) -> None:
        self.name = name
        self.value = value
        self.fails = ""
        """Whether the connection breaks "before" or "after" the next write takes effect."""

    def count(self) -> int:
        return 1

    def scan(self) -> Iterator[Sequence[bytes]]:
        yield [KEY] if self.value.content else []

    def read(self, keys: Sequence[bytes]) -> Iterator[Sequence[SavedValue]]:
        yield [self.value for _ in keys]

    def write(self, writes: Sequence[ValueWrite]) -> Sequence[str]:
        fails = self.fails
        self.fails = ""
        outcome = decide_write(writes[0], self.value)
        if outcome in WRITING_OUTCOMES and fails != "before":
            self.value = writes[0].value
        if fails:
            raise ConnectionError
        return [outcome]


def copy(source: OneKey, target: OneKey, folder: Path, now_ms: int = 1) -> SavedValue:
    """Run one pass, which remembers earlier ones in `folder`; return the value at the target."""
    with closing(CopyState(folder / "state", None)) as state:
        CopyPass(source, target, state, lambda: now_ms).run(Tally())
    return target.value


@pytest.mark.parametrize("is_logout", [False, True])
def test_a_renewed_key_is_copied_again_if_it_expired_but_not_after_a_logout(
    tmp_path: Path, is_logout: bool
) -> None:
    old, new = OneKey("old", FIRST), OneKey("new")
    copy(old, new, tmp_path)
    old.value = FIRST._replace(expires_at_ms=2 * HOUR_MS)
    new.value = GONE
    if is_logout:  # A pass sees that the key is gone before it was due to expire.
        assert copy(old, new, tmp_path) == GONE
    old.value = FIRST._replace(expires_at_ms=4 * HOUR_MS)
    assert copy(old, new, tmp_path, now_ms=3 * HOUR_MS) == (GONE if is_logout else old.value)


def test_a_key_that_expires_at_the_source_or_cannot_be_read_is_not_deleted(tmp_path: Path) -> None:
    old, new = OneKey("old", FIRST), OneKey("new")
    copy(old, new, tmp_path)
    renewed = new.value = FIRST._replace(expires_at_ms=4 * HOUR_MS)
    old.value = GONE._replace(fault="NOPERM")
    assert copy(old, new, tmp_path) == renewed
    old.value = GONE
    assert copy(old, new, tmp_path, now_ms=2 * HOUR_MS) == renewed
    assert copy(new, old, tmp_path, now_ms=2 * HOUR_MS) == renewed


@pytest.mark.parametrize("fails", ["before", "after"])
@pytest.mark.parametrize("later", [FIRST, GONE, FIRST._replace(content=b"second")])
def test_a_write_without_an_answer_is_not_taken_for_that_of_a_client(
    tmp_path: Path, fails: str, later: SavedValue
) -> None:
    old, new = OneKey("old", FIRST), OneKey("new")
    new.fails = fails
    with pytest.raises(ConnectionError):
        copy(old, new, tmp_path)
    old.value = later
    with closing(CopyState(tmp_path / "state", None)) as state:
        CopyPass(old, new, state, lambda: 1, copies_in_doubt=fails == "before").run(Tally())
    assert new.value == later


@pytest.mark.parametrize("is_renewal", [False, True])
def test_a_logout_after_an_interrupted_pass_is_not_undone_and_the_key_is_named(
    tmp_path: Path, is_renewal: bool
) -> None:
    old, new = OneKey("old", FIRST), OneKey("new")
    if is_renewal:
        copy(old, new, tmp_path)
    old.value = FIRST._replace(expires_at_ms=4 * HOUR_MS)
    new.fails = "after"
    with pytest.raises(ConnectionError):
        copy(old, new, tmp_path)
    new.value = GONE
    for _ in range(2):
        tally = Tally()
        with closing(CopyState(tmp_path / "state", None)) as state:
            CopyPass(old, new, state, lambda: 2 * HOUR_MS).run(tally)
        assert new.value == GONE
        with pytest.raises(IncompleteChangeError, match=IN_DOUBT):
            tally.report(as_json=False)


def test_a_key_in_doubt_that_is_deleted_and_later_created_again_is_copied(tmp_path: Path) -> None:
    old, new = OneKey("old", FIRST), OneKey("new")
    new.fails = "before"
    with pytest.raises(ConnectionError):
        copy(old, new, tmp_path)
    assert copy(old, new, tmp_path) == GONE
    old.value = GONE
    assert copy(old, new, tmp_path) == GONE
    old.value = FIRST._replace(content=b"second")
    assert copy(old, new, tmp_path) == old.value


def test_a_key_in_doubt_that_a_client_writes_at_the_target_goes_back(tmp_path: Path) -> None:
    old, new = OneKey("old", FIRST), OneKey("new")
    new.fails = "before"
    with pytest.raises(ConnectionError):
        copy(old, new, tmp_path)
    assert copy(old, new, tmp_path) == GONE
    written = new.value = FIRST._replace(content=b"second")
    assert copy(old, new, tmp_path) == written
    assert copy(new, old, tmp_path) == written


class ManyKeys:
    """A store whose keys never expire, and which accepts every write."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.contents: dict[bytes, bytes] = {}
        self.before_scan = lambda: None

    def count(self) -> int:
        return len(self.contents)

    def scan(self) -> Iterator[Sequence[bytes]]:
        self.before_scan()
        yield [*self.contents]

    def read(self, keys: Sequence[bytes]) -> Iterator[Sequence[SavedValue]]:
        yield [SavedValue(key, self.contents.get(key, b"")) for key in keys]

    def write(self, writes: Sequence[ValueWrite]) -> Sequence[str]:
        self.contents.update((write.value.key, write.value.content) for write in writes)
        return ["copied"] * len(writes)


@pytest.mark.parametrize("emptied", ["one database", "source meanwhile", "target meanwhile"])
def test_an_emptied_store_is_not_taken_for_logouts(tmp_path: Path, emptied: str) -> None:
    def checked_copy() -> None:
        with closing(CopyState(tmp_path / "state", None)) as state:
            one = CopyPass(old, new, state, lambda: 1)
            one.check_not_emptied()
            one.run(Tally())

    old, new = ManyKeys("old"), ManyKeys("new")
    cache = [key_in(database=0, name=str(number)) for number in range(50)]
    sessions = [key_in(database=1, name=str(number)) for number in range(5)]
    old.contents = dict.fromkeys(cache + sessions, b"first")
    checked_copy()
    if emptied == "one database":
        old.contents = dict.fromkeys(cache, b"first")
    else:
        old.contents = dict.fromkeys(cache + sessions, b"second")
        emptied_store = old if emptied == "source meanwhile" else new
        old.before_scan = emptied_store.contents.clear
    for _ in range(2):  # A second try must be refused too.
        with pytest.raises(click.ClickException, match="lacks 100%"):
            checked_copy()
    assert set(new.contents.values()) <= {b"first"}


def test_a_database_of_another_program_is_refused_and_not_left_locked(tmp_path: Path) -> None:
    path = tmp_path / "state"
    with closing(sqlite3.connect(path, timeout=0)) as other:
        other.execute("CREATE TABLE first (name)")
        path.chmod(0o600)
        with pytest.raises(CommandUsageError) as refused:
            CopyState(path, None)
        other.execute("CREATE TABLE second (name)")
    assert "not a state file" in str(refused.value)


def test_a_state_file_is_private_and_for_one_copy_at_a_time(tmp_path: Path) -> None:
    path = tmp_path / "state"
    with closing(CopyState(path, None)):
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            CopyState(path, None)
        path.chmod(0o644)
    with pytest.raises(CommandUsageError, match="mode 600"):
        CopyState(path, None)


def test_keys_are_written_in_their_order_whatever_that_of_the_source_is(tmp_path: Path) -> None:
    old, new = ManyKeys("old"), ManyKeys("new")
    old.contents = {key_in(database=0, name=str(number)): b"value" for number in range(1_100)}
    with closing(CopyState(tmp_path / "state", None)) as state:
        CopyPass(old, new, state, lambda: 1).run(Tally())
    assert [*new.contents] == sorted(old.contents)


@pytest.mark.parametrize("has_expired", [False, True])
def test_an_earlier_expiry_that_a_first_pass_finds_at_the_target_is_not_taken_for_a_logout(
    tmp_path: Path, has_expired: bool
) -> None:
    renewed = FIRST._replace(expires_at_ms=4 * HOUR_MS)
    old, new = OneKey("old", renewed), OneKey("new", FIRST)
    assert copy(old, new, tmp_path) == FIRST  # A first pass only adds keys.
    if has_expired:
        new.value = GONE
    assert copy(old, new, tmp_path, now_ms=2 * HOUR_MS if has_expired else 1) == renewed


@pytest.mark.parametrize("now_ms", [1, 2 * HOUR_MS], ids=["logout", "expiry"])
def test_only_a_logout_goes_back_if_the_target_had_the_key_before_the_first_pass(
    tmp_path: Path, now_ms: int
) -> None:
    renewed = FIRST._replace(expires_at_ms=4 * HOUR_MS)
    old, new = OneKey("old", renewed), OneKey("new", FIRST)
    copy(old, new, tmp_path)
    new.value = GONE
    assert bool(copy(new, old, tmp_path, now_ms).content) == (now_ms > HOUR_MS)


GOOD = SavedValue(KEY, content=b"good", expires_at_ms=4 * HOUR_MS)


def test_content_that_differed_before_the_first_pass_is_kept_on_both_sides_and_reported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    live, stale = OneKey("live", GOOD), OneKey("stale", FIRST)
    for source, target in (live, stale), (live, stale), (stale, live):
        tally = Tally()
        with closing(CopyState(tmp_path / "state", None)) as state:
            CopyPass(source, target, state, lambda: 1).run(tally)
        assert (live.value, stale.value) == (GOOD, FIRST)
        tally.report(as_json=False)
        assert "1 kept\n1 of the kept keys already differed" in capsys.readouterr().out


@pytest.mark.parametrize("is_way_back", [False, True])
@pytest.mark.parametrize("later", [GONE, GOOD._replace(content=b"later")], ids=["logout", "write"])
def test_a_change_is_copied_although_the_content_differed_before_the_first_pass(
    tmp_path: Path, later: SavedValue, is_way_back: bool
) -> None:
    live, stale = OneKey("live", GOOD), OneKey("stale", FIRST)
    copy(live, stale, tmp_path)
    source, target = (stale, live) if is_way_back else (live, stale)
    source.value = later
    assert copy(source, target, tmp_path) == later


def test_the_expiry_of_stale_content_is_not_taken_for_a_logout(tmp_path: Path) -> None:
    live, stale = OneKey("live", GOOD), OneKey("stale", FIRST)
    copy(live, stale, tmp_path)
    stale.value = GONE
    with closing(CopyState(tmp_path / "state", None)) as state:
        assert state.sample(0, 2 * HOUR_MS) == []
    assert copy(stale, live, tmp_path, now_ms=2 * HOUR_MS) == GOOD
    assert copy(live, stale, tmp_path, now_ms=2 * HOUR_MS) == GOOD


def test_a_key_that_clients_create_on_both_sides_after_the_first_pass_goes_back(
    tmp_path: Path,
) -> None:
    old, new = OneKey("old"), OneKey("new")
    copy(old, new, tmp_path)
    old.value = FIRST
    new.value = GOOD
    assert copy(old, new, tmp_path) == GOOD
    assert copy(new, old, tmp_path) == GOOD
