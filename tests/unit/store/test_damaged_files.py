"""Each file of a `data_dir` empty, cut short and filled with zeros."""

import re
import shutil
from contextlib import closing
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs

import meshlb
from meshlb.cluster.membership.known_members import KnownMembers
from meshlb.cluster.secrets import ClusterKeys
from meshlb.core.configuration.keyring import KeyBook
from meshlb.core.consensus.value import Value
from meshlb.errors import StoreError
from meshlb.kubernetes.saved_copy import SavedCopy
from meshlb.model import ClusterSecret, NodeName
from meshlb.node.config.applied_push import PushRecord
from meshlb.node.disk.damaged_files import set_damaged_files_aside
from meshlb.store.damaged_files import set_file_aside, unused_suffix
from meshlb.store.directory import OnUnusable, open_pins
from meshlb.store.files import (
    ClusterFile,
    keyring_file,
    members_file,
    overrides_file,
    standalone_secret,
)
from meshlb.store.integrity import Owner
from meshlb.store.retired_secrets import read_removal_markers
from meshlb.store.values.encrypted_values import KeptValues
from meshlb.store.values.lmdb_values import open_values
from meshlb.wire.seal import cluster_label, key_id_of
from tests.fakes.collaborators import bare_keys, bare_overrides
from tests.fakes.data_dir import DAMAGES, DISPENSABLE, NEEDED
from tests.fakes.pin_journal import begin_journal
from tests.fakes.records import KEYRING, a_record

ME, SHOP, OWNER = NodeName("a"), cluster_label("shop"), Owner("shop", "a")
OLD, NEW = ClusterSecret(b"o" * 32), ClusterSecret(b"n" * 32)


def keys_in(folder: Path, *configured: bytes) -> ClusterKeys:
    return bare_keys(ME, configured, file=keyring_file(folder, SHOP), wall_ms=lambda: 1)


@pytest.fixture(scope="module")
def sound(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files of a node that was killed after the secret `OLD` was removed."""
    folder = tmp_path_factory.mktemp("sound") / "running"
    pins = open_pins(folder, OWNER, on_unusable="stop")
    begin_journal(pins)
    standalone_secret(folder)
    keys = keys_in(folder, OLD)
    keys.use(keys.install(NEW), live=[], force=False)
    keys.remove(key_id_of(OLD), members=[], force=False)
    overrides_file(folder, SHOP).save([])
    members_file(folder, SHOP).save([])
    PushRecord(folder, SHOP).save()
    kept = KeptValues(folder / "certificates", KEYRING)
    trio.run(kept.change, b"site", lambda _: (Value(b"certificate" * 20), None))
    store = open_values(folder, OWNER, KEYRING, on_unusable="stop", is_durable=True)
    with closing(pins), closing(store):
        store.open_journal()
        for key in (b"in the tables", b"in the journal"):
            store.put(key, a_record(b"cart"))
            store.commit()
        return shutil.copytree(folder, folder.with_name("killed"), symlinks=True)


def damaged(sound: Path, folder: Path, name: str, damage: str) -> bytes:
    shutil.copytree(sound, folder, symlinks=True, dirs_exist_ok=True)
    content = DAMAGES[damage]((folder / name).read_bytes())
    (folder / name).write_bytes(content)
    return content


def start(folder: Path, name: str, setting: OnUnusable) -> None:
    """Read the file `name`, as a node does when it starts."""
    if setting == "empty":
        set_damaged_files_aside(folder, None if name == "cookie.secret" else "shop")
    if name.startswith("values/"):
        open_values(folder, OWNER, KEYRING, on_unusable=setting).close()
    elif name in ("data.mdb", "journal", "owner"):
        open_pins(folder, OWNER, on_unusable=setting).close()
    standalone_secret(folder)
    assert keys_in(folder, OLD, NEW).keyring.secrets == (NEW,)
    bare_overrides(ME, overrides_file(folder, SHOP))
    KnownMembers(members_file(folder, SHOP))
    KeptValues(folder / "certificates", KEYRING)


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("name", NEEDED + DISPENSABLE)
def test_a_damaged_file_is_a_clear_error_or_is_moved_aside(
    sound: Path, tmp_path: Path, name: str, damage: str
) -> None:
    content = damaged(sound, tmp_path, name, damage)
    if name in NEEDED and (content or not name.endswith("data.mdb")):
        with pytest.raises(StoreError, match=r"is damaged.*move"):
            start(tmp_path, name, "stop")
    with capture_logs() as lines:
        start(tmp_path, name, "empty")
    assert (tmp_path / f"{name}.unusable").read_bytes().startswith(content)
    assert any(line.get("kept", "").endswith(".unusable") for line in lines)
    start(tmp_path, name, "stop")


@pytest.mark.parametrize("name", ["data.mdb", "values/data.mdb"])
def test_an_empty_store_is_logged_and_stops_no_node(sound: Path, tmp_path: Path, name: str) -> None:
    """A power cut after the first start leaves one: `owner` is flushed before the store is."""
    damaged(sound, tmp_path, name, "empty")
    with capture_logs() as lines:
        start(tmp_path, name, "stop")
    assert f"{tmp_path / name}.unusable" in [line.get("kept") for line in lines]
    assert (tmp_path / "values/journal.unusable").exists() == name.startswith("values/")


def test_a_node_without_its_keyring_refuses_to_start_with_only_a_removed_secret(
    sound: Path, tmp_path: Path
) -> None:
    damaged(sound, tmp_path, "keyring", "zeros")
    set_damaged_files_aside(tmp_path, "shop")
    with pytest.raises(StoreError, match="every configured secret was removed"):
        keys_in(tmp_path, OLD)
    keys_in(tmp_path, NEW).install(OLD)
    assert read_removal_markers(next(tmp_path.glob("retired-secrets.*")), by=ME) == ()


def test_the_keyring_of_an_earlier_release_is_moved_aside_only_once_it_has_been_read(
    sound: Path, tmp_path: Path
) -> None:
    damaged(sound, tmp_path, "keyring", "empty")
    shutil.rmtree(next(tmp_path.glob("retired-secrets.*")))
    with pytest.raises(StoreError, match="which secrets were removed"):
        start(tmp_path, "keyring", "empty")
    shutil.copy(sound / "keyring", tmp_path)
    start(tmp_path, "keyring", "stop")
    (tmp_path / "keyring").write_bytes(b"")
    start(tmp_path, "keyring", "empty")


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_copy_of_kubernetes_objects_is_logged(tmp_path: Path, damage: str) -> None:
    path = tmp_path / "pods.json"
    copy = SavedCopy(path, "https://api", is_secret=False)
    copy.save({}, 1.0, as_single_file=True)
    path.write_bytes(DAMAGES[damage](path.read_bytes()))
    with capture_logs() as lines:
        assert copy.load() is None
    assert [line["path"] for line in lines] == [str(path)]


WRITERS = {
    "node/config/reloading.py": 1,
    "monitoring/history_files.py": 1,
    "cluster/addresses/lease_grants.py": 1,
    "cluster/addresses/permanent_addresses.py": 1,
    "cluster/addresses/site_reports.py": 1,
    "cluster/backends/overrides.py": 1,
    "cluster/blocks.py": 1,
    "kubernetes/saved_copy.py": 2,
    "node/config/applied_push.py": 2,
    "store/files.py": 6,
    "store/integrity.py": 3,
    "store/state_folders.py": 1,  # Only a state folder has `origin`, which each start rewrites.
    "store/values/encrypted_values.py": 1,
    "store/values/value_key.py": 1,
}


def test_no_other_code_saves_a_file_in_the_data_dir() -> None:
    """A new file needs its place in `tests/fakes/data_dir.py`, and in the fixture above."""
    package = Path(meshlb.__file__).parent
    calls = r"write_private(\(|, self)|(Cluster|Keyring|Handoff)File\(|_messages_file\("
    use = rf"(?<!def )(?<!class )({calls})"
    counts = {p: len(re.findall(use, p.read_text())) for p in package.rglob("*.py")}
    assert {str(p.relative_to(package)): count for p, count in counts.items() if count} == WRITERS


def test_a_secret_that_an_earlier_release_has_removed_does_not_return(tmp_path: Path) -> None:
    keys = keys_in(tmp_path, OLD, NEW)
    keys.use(key_id_of(NEW), live=[], force=False)
    removed = KeyBook.of((OLD, NEW)).remove(key_id_of(OLD), by=ME, wall_ms=9).state()
    ClusterFile.save(keyring_file(tmp_path, SHOP), removed)  # As 0.3.1 does, without notes.
    (tmp_path / "keyring").write_bytes(b"")
    with pytest.raises(StoreError, match="which secrets were removed"):
        start(tmp_path, "keyring", "empty")


def test_a_suffix_is_taken_if_any_of_the_files_has_it(tmp_path: Path) -> None:
    (tmp_path / "key.unusable").touch()
    assert unused_suffix(tmp_path / "data.mdb", tmp_path / "key") == ".2.unusable"


def test_a_damaged_file_that_cannot_be_moved_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(StoreError, match="cannot be moved"):
        set_file_aside(tmp_path / "missing", "it is empty")
