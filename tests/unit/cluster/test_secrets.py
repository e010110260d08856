"""What a node does with overrides of secrets, and which commands it refuses."""

import base64
import os
import shutil
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from meshlb.cluster.secrets import PEERS_MAX, ClusterKeys
from meshlb.core.configuration.keyring import KeyBook
from meshlb.errors import KeyCommandError, StoreError, UnusableStoreError
from meshlb.model import ClusterSecret, NodeName
from meshlb.store.files import KEYRING_FILE, keyring_file
from meshlb.store.values.value_key import KEY_FILE, ValueKey
from meshlb.wire.limits import KEY_OVERRIDES_MAX, KEYRING_SECRETS_MAX
from meshlb.wire.seal import Keyring, cluster_label
from tests.fakes.collaborators import bare_keys
from tests.unit.cluster.saved_state import NEW_ID, NEW_SECRET, OLD_ID, OLD_SECRET

A, B, C = NodeName("a"), NodeName("b"), NodeName("c")


def keys_of(name: NodeName = A, *configured: bytes, data_dir: Path | None = None) -> ClusterKeys:
    return bare_keys(
        name,
        configured or (OLD_SECRET,),
        file=keyring_file(data_dir, cluster_label("shop")),
        wall_ms=lambda: 1_000,
    )


def talk(*everybody: ClusterKeys) -> None:
    """Each hears each, often enough."""
    for _ in everybody:
        for teller in everybody:
            for listener in everybody:
                if listener is not teller:
                    listener.receive(teller._me, teller.state)


def refused(order: object) -> str:
    with pytest.raises(KeyCommandError) as caught:
        order()  # type: ignore[operator]  # a lambda
    return caught.value.code


def test_a_rotation_step_by_step() -> None:
    a, b = keys_of(A), keys_of(B)
    talk(a, b)
    a.install(NEW_SECRET)
    assert refused(lambda: a.use(NEW_ID, live=[A, B], force=False)) == "not_installed"
    talk(a, b)
    a.use(NEW_ID, live=[A, B], force=False)
    assert refused(lambda: a.remove(OLD_ID, members=[A, B], force=False)) == "in_use"
    talk(a, b)
    b.remove(OLD_ID, members=[A, B], force=False)
    talk(a, b)
    assert a.keyring.secrets == b.keyring.secrets == (NEW_SECRET,)


def test_a_secret_is_not_removed_while_a_member_that_is_away_may_need_it() -> None:
    a, b = keys_of(A), keys_of(B)
    talk(a, b)
    a.install(NEW_SECRET)
    talk(a, b)
    a.use(NEW_ID, live=[A, B], force=False)
    talk(a, b)
    assert refused(lambda: a.remove(OLD_ID, members=[A, B, C], force=False)) == "in_use"
    a.remove(OLD_ID, members=[A, B, C], force=True)
    assert a.keyring.secrets == (NEW_SECRET,)


def test_the_secret_that_seals_is_not_removed_even_by_force() -> None:
    a = keys_of(A, OLD_SECRET, NEW_SECRET)
    assert refused(lambda: a.remove(OLD_ID, members=[A], force=True)) == "in_use"
    assert a.keyring.secrets == (OLD_SECRET, NEW_SECRET)


@pytest.mark.parametrize("force", [False, True])
def test_an_unknown_secret_is_neither_used_nor_removed(force: bool) -> None:
    a = keys_of()
    assert refused(lambda: a.use(NEW_ID, live=[A], force=force)) == "unknown_key"
    assert refused(lambda: a.remove(NEW_ID, members=[A], force=force)) == "unknown_key"


def test_no_more_secrets_are_installed_than_a_keyring_holds() -> None:
    a = keys_of()
    for number in range(1, KEYRING_SECRETS_MAX):
        a.install(ClusterSecret(bytes([number]) * 32))
    assert refused(lambda: a.install(NEW_SECRET)) == "too_many"
    a.install(ClusterSecret(bytes([1]) * 32))  # known already: told again


def test_gossip_about_a_key_change_stops_once_members_agree() -> None:
    a, b = keys_of(A), keys_of(B)
    told = []
    a.begin(lambda: None, lambda: told.append(a.state))
    a.install(NEW_SECRET)
    b.receive(A, a.state)
    a.receive(B, b.state)
    a.receive(B, b.state)
    assert len(told) == 1


def test_an_installed_secret_survives_a_restart(tmp_path: Path) -> None:
    a = keys_of(data_dir=tmp_path)
    a.mark_hash_key_in_use()
    a.install(NEW_SECRET)
    a.use(NEW_ID, live=[A], force=False)
    again = keys_of(A, b"x" * 32, data_dir=tmp_path)
    assert again.keyring.secrets == (NEW_SECRET, b"x" * 32)
    assert again.hash_key == a.hash_key


def test_a_node_that_held_nothing_but_removed_secrets_does_not_start(tmp_path: Path) -> None:
    a = keys_of(A, OLD_SECRET, NEW_SECRET, data_dir=tmp_path)
    a.use(NEW_ID, live=[A], force=False)
    a.remove(OLD_ID, members=[A], force=False)
    with capture_logs() as lines, pytest.raises(StoreError, match="configure one"):
        keys_of(A, OLD_SECRET, data_dir=tmp_path)
    assert lines[0]["key"] == OLD_ID.hex()


def test_a_key_update_that_would_leave_no_secret_is_ignored() -> None:
    a = keys_of()
    word = KeyBook.of((NEW_SECRET,)).remove(OLD_ID, by=B, wall_ms=1).state()
    with capture_logs() as lines:
        a.receive(B, word)
    assert a.keyring.secrets == (OLD_SECRET,)
    assert [line["log_level"] for line in lines] == ["error"]


def test_a_keyring_that_a_disk_did_not_take_is_written_once_it_has_room(tmp_path: Path) -> None:
    a = keys_of(data_dir=tmp_path)
    a.mark_hash_key_in_use()
    full = tmp_path / f"{KEYRING_FILE}.new"
    full.unlink(missing_ok=True)
    full.mkdir()
    with capture_logs() as lines:
        a.install(NEW_SECRET)
        a.use(NEW_ID, live=[A], force=False)
        a.save()
    assert [line["log_level"] for line in lines].count("error") == 1
    assert refused(lambda: a.remove(OLD_ID, members=[A], force=False)) == "in_use"
    full.rmdir()
    a.save()
    assert a.state.sealing == NEW_ID
    assert keys_of(data_dir=tmp_path).keyring.secrets == (NEW_SECRET, OLD_SECRET)


def test_two_clusters_that_become_one_say_whose_pins_are_lost() -> None:
    older, younger = keys_of(A, OLD_SECRET), keys_of(B, NEW_SECRET, OLD_SECRET)
    older.mark_hash_key_in_use()
    younger.mark_hash_key_in_use()
    ordered = sorted((older, younger), key=lambda keys: keys.hash_key)
    with capture_logs() as lines:
        talk(*ordered)
    assert older.hash_key == younger.hash_key
    assert [line["log_level"] for line in lines] == ["warning"]


def test_no_log_line_tells_a_secret() -> None:
    a, b = keys_of(A), keys_of(B)
    with capture_logs() as lines:
        a.install(NEW_SECRET)
        talk(a, b)
        a.use(NEW_ID, live=[A, B], force=False)
        a.remove(OLD_ID, members=[A], force=False)
    assert lines
    for secret in (OLD_SECRET, NEW_SECRET):
        assert secret.hex() not in str(lines)
        assert base64.b64encode(secret).decode() not in str(lines)
        assert secret.decode() not in str(lines)


def test_peers_are_remembered_up_to_a_bound() -> None:
    a = keys_of()
    state = keys_of(B).state
    for number in range(PEERS_MAX + 10):
        a.receive(NodeName(f"n{number}"), state)
    assert a.report_of(NodeName("n0")) is None
    assert a.report_of(NodeName(f"n{PEERS_MAX + 9}")) is not None
    assert len(a._reports) == PEERS_MAX


def test_a_rotation_by_the_file_alone_step_by_step() -> None:
    a, b = keys_of(A), keys_of(B)
    told: list[bytes] = []
    a.begin(lambda: told.append(a.keyring.key_ids[0]), lambda: None)
    for secrets in ((OLD_SECRET, NEW_SECRET), (NEW_SECRET, OLD_SECRET), (NEW_SECRET,)):
        for keys in (a, b):
            assert keys.why_unusable(secrets) is None
            keys.configure(secrets)
        talk(a, b)
        assert a.keyring.secrets == b.keyring.secrets == secrets
    assert told[0] == OLD_ID
    assert told[-1] == NEW_ID
    assert a.hash_key == b.hash_key == keys_of(C).hash_key, "session keys are hashed as before"


def test_operator_key_changes_override_the_configuration_file() -> None:
    keys = keys_of(A, OLD_SECRET, NEW_SECRET)
    keys.use(NEW_ID, live=[A], force=False)
    keys.remove(OLD_ID, members=[A], force=False)
    assert "removed from the cluster" in (keys.why_unusable((OLD_SECRET,)) or "")
    keys.configure((OLD_SECRET, NEW_SECRET))
    assert keys.keyring.secrets == (NEW_SECRET,)


def rotate(keys: ClusterKeys, number: int) -> bytes:
    secret, before = ClusterSecret(number.to_bytes(32)), keys.state.sealing
    keys.use(keys.install(secret, [A]), live=[A], force=False)
    keys.remove(before, members=[A], force=False)
    return secret


def test_a_removed_secret_stays_removed_through_years_of_rotation(tmp_path: Path) -> None:
    a = keys_of(data_dir=tmp_path)
    early, *_, latest = [rotate(a, number) for number in range(3 * KEY_OVERRIDES_MAX)]
    assert a.keyring.secrets == (latest,)
    restarted, newcomer = keys_of(data_dir=tmp_path), keys_of(B, early, latest)
    talk(restarted, newcomer)
    assert restarted.keyring.secrets == newcomer.keyring.secrets == (latest,)


def test_the_secrets_of_members_that_have_left_take_no_room() -> None:
    a = keys_of()
    for number in range(3 * KEYRING_SECRETS_MAX):
        talk(a, keys_of(NodeName(f"pod-{number}"), rotate(a, number)))
    assert a.known_key_ids([A]) == a.keyring.key_ids


@pytest.mark.parametrize("unwritable", ["nothing", KEYRING_FILE, KEY_FILE])
@pytest.mark.parametrize("is_at_once", [False, True])
def test_values_are_readable_after_a_crash_at_any_moment_of_a_forced_rotation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, unwritable: str, is_at_once: bool
) -> None:
    (folder := tmp_path / "running").mkdir()
    a, b, rename, crashes = keys_of(data_dir=folder), keys_of(B), os.replace, []
    key = ValueKey(folder, a.keyring)
    sealed = key.encrypt(b"basket", b"")
    a.store.bind(key)

    def replace(source: Path, target: Path) -> None:
        crashes.append(shutil.copytree(folder, tmp_path / str(len(crashes))))
        if Path(target).name == unwritable:
            raise OSError("the disk is full")
        rename(source, target)

    with monkeypatch.context() as patched:
        patched.setattr(os, "replace", replace)
        asked = b if is_at_once else a
        asked.install(NEW_SECRET)
        asked.use(NEW_ID, live=[A], force=True)
        asked.remove(OLD_ID, members=[A], force=True)
        a.receive(B, b.state)
    assert crashes
    a.save()
    with pytest.raises(UnusableStoreError):
        ValueKey(folder, Keyring((OLD_SECRET,)))
    for each in (*crashes, folder):
        assert ValueKey(each, keys_of(data_dir=each).keyring).decrypt(sealed, b"") == b"basket"


@pytest.mark.plants_bug
def test_a_keyring_that_a_bug_keeps_from_being_applied_is_confirmed_only_later() -> None:
    keys, divisors = keys_of(), [1, 0]
    keys.begin(lambda: 1 // divisors.pop(), lambda: None)
    keys.install(NEW_SECRET)
    assert NEW_ID not in keys.state.held
    keys.save()
    assert (NEW_ID in keys.state.held, divisors) == (True, [])
