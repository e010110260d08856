"""A backup brings a lost cluster's files to an empty machine."""

import base64
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from meshlb.cli.backup import command
from meshlb.cli.backup.archive import write_frames
from meshlb.cli.backup.configuration import file_frames
from meshlb.cli.backup.tally import Tally
from meshlb.config import load
from meshlb.wire.backup import CLUSTER
from tests.fuzz.backups import KEY, frames
from tests.unit.cli.setup.test_joining import INIT


def test_the_restored_node_has_the_old_secrets_and_waits_for_no_other(invoke, tmp_path: Path):
    old, new, key, saved = (tmp_path / name for name in ("old", "new", "key", "saved"))
    invoke("init", "--folder", str(old), *INIT)
    config = old / "node.toml"
    config.write_text(config.read_text().replace("[admin]", "size = 3\n[admin]"))
    with saved.open("wb") as file:
        files = file_frames(old, Tally(), pytest.fail)
        write_frames(file, KEY, [next(frames()), *files])
    assert "name the key of that backup" in invoke("backup", str(saved), f"--key-file={key}").stderr
    key.write_bytes(base64.b64encode(KEY))
    flags = f"--key-file={key}", f"--folder={new}", "--address=10.0.5.9"
    assert "repeat this command" in invoke("restore", "--init", str(saved), *flags).stderr
    cluster = load(new / "node.toml").cluster
    assert cluster is not None
    assert (cluster.bind.host, cluster.join, cluster.size) == ("10.0.5.9", (cluster.bind,), None)
    assert (new / "secret").read_text() == (old / "secret").read_text()
    assert f"10.0.5.9:7900\nMESHLB_TOKEN_FILE={new}/token" in (new / "environment").read_text()
    (new / "environment").write_text(f"MESHLB_ADMIN=unix:{new}/admin\n")
    assert f"{new}/admin" in invoke("restore", "--init", str(saved), *flags).stderr


def test_no_key_is_made_for_a_pipe_or_in_the_folder_of_a_node(invoke, ask, tmp_path: Path):
    invoke("init", "--folder", str(tmp_path / "node"), *INIT)
    for place, key in (("-", tmp_path / "key"), (tmp_path / "saved", tmp_path / "node/key")):
        done = ask("backup", str(place), f"--key-file={key}")
        assert (done.exit_code, key.exists()) == (2, False), done.stderr


@pytest.mark.parametrize("is_named", [False, True])
def test_a_half_edited_file_fails_only_a_backup_that_names_its_folder(
    ask, tmp_path: Path, monkeypatch, is_named: bool
):
    (tmp_path / "node.toml").write_text("[cluster")
    store = MagicMock(status={"pins": 0}, count=int)
    store.begin_backup.return_value = CLUSTER.unpack(next(frames())[1])
    monkeypatch.setattr(command, "ClusterStore", lambda client, force: store)
    monkeypatch.setattr(command, "local_folder", lambda: tmp_path)
    flags = [f"--folder={tmp_path}"] if is_named else []
    done = ask("backup", str(tmp_path / "saved"), f"--key-file={tmp_path}/key", *flags)
    assert "lacks the configuration" in done.stderr
    assert done.exit_code == (4 if is_named else 0)


def test_only_a_backup_suggests_a_new_key(ask, tmp_path: Path):
    saved = str(tmp_path / "saved")
    assert "name a new file" in ask("backup", saved).stderr
    assert ask("restore", saved).stderr.endswith("that `meshlb backup` was given\n")
    assert ask("restore", saved, f"--key-file={saved}.key").stderr.endswith("of that backup\n")
