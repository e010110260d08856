"""A backup brings a lost cluster's files to an empty machine."""

import base64
from pathlib import Path

import pytest

from meshlb.admin.commands.invitations import collect_node_files
from meshlb.cli.backup.archive import write_frames
from meshlb.cli.backup.configuration import file_frames
from meshlb.cli.backup.tally import Tally
from meshlb.config import load
from tests.fuzz.backups import KEY, frames
from tests.peers.harness.network import Network
from tests.unit.cli.setup.first_steps import INIT


def test_the_restored_node_has_the_old_secrets_and_waits_for_no_other(invoke, tmp_path: Path):
    old, new, key, saved = (tmp_path / name for name in ("old", "new", "key", "saved"))
    invoke("init", "--folder", str(old), *INIT)
    config = old / "node.toml"
    config.write_text(config.read_text().replace("[admin]", "size = 3\n[admin]"))
    with saved.open("wb") as file:
        files = file_frames(collect_node_files(config, "10.0.0.1"), Tally())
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


def test_files_that_lack_a_required_line_are_restored_for_correction(invoke, tmp_path: Path):
    old, new, key, saved = (tmp_path / name for name in ("old", "new", "key", "saved"))
    invoke("init", "--folder", str(old), *INIT)
    config = old / "node.toml"
    listener = "[[listener]]\nproxy_protocol = true"
    config.write_text(config.read_text().replace("[[listener]]", listener))
    with saved.open("wb") as file:
        files = file_frames(collect_node_files(config, "10.0.0.1"), Tally())
        write_frames(file, KEY, [next(frames()), *files])
    key.write_bytes(base64.b64encode(KEY))
    flags = f"--key-file={key}", f"--folder={new}", "--address=10.0.5.9"
    done = invoke("restore", "--init", str(saved), *flags)
    config = new / "node.toml"
    assert (done.exit_code, f"`meshlb check {config}`" in done.stderr) == (4, True), done.stderr
    assert "proxy_protocol_from = [" in invoke("check", str(config)).stderr
    mended = f'{listener}\nproxy_protocol_from = ["10.0.0.0/8"]'
    config.write_text(config.read_text().replace(listener, mended))
    assert load(config).cluster.secrets_file.read_text() == (old / "secret").read_text()


def test_no_key_is_made_for_a_pipe_or_in_the_folder_of_a_node(invoke, ask, tmp_path: Path):
    invoke("init", "--folder", str(tmp_path / "node"), *INIT)
    for place, key in (("-", tmp_path / "key"), (tmp_path / "saved", tmp_path / "node/key")):
        done = ask("backup", str(place), f"--key-file={key}")
        assert (done.exit_code, key.exists()) == (2, False), done.stderr


@pytest.mark.parametrize("name", ["2026-01-01/shop-2", "2026-01-02/shop-1"])
def test_no_key_is_made_next_to_earlier_backups(ask, tmp_path: Path, name: str):
    (tmp_path / "2026-01-01").mkdir()
    with (tmp_path / "2026-01-01/shop-1").open("wb") as file:
        write_frames(file, KEY, frames())
    done = ask("backup", str(tmp_path / name), f"--key-file={tmp_path}/key")
    assert (done.exit_code, (tmp_path / "key").exists()) == (2, False)
    assert "2026-01-01/shop-1; name the key" in done.stderr


def test_a_check_names_the_files_and_addresses_that_init_needs(invoke, tmp_path: Path):
    old, new, key, saved = (tmp_path / name for name in ("old", "new", "key", "saved"))
    invoke("init", "--folder", str(old), *INIT)
    config, token = old / "node.toml", tmp_path / "elsewhere"
    text = config.read_text().replace("0.0.0.0", "203.0.113.1").replace('"token"', f'"{token}"')
    logs = tmp_path / "logs"
    config.write_text(text.replace("[[listener]]", f'[[listener]]\naccess_log = "{logs}/web"'))
    with saved.open("wb") as file:
        files = file_frames(collect_node_files(config, "10.0.0.1"), Tally())
        write_frames(file, KEY, [next(frames()), *files])
    key.write_bytes(base64.b64encode(KEY))
    restore = "restore", str(saved), f"--key-file={key}"
    assert f"without {token}, {logs}, 203.0.113.1=NEW\n" in invoke(*restore, "--check").stdout
    init = *restore, "--init", f"--folder={new}", "--address=10.0.5.9", "203.0.113.1=127.0.0.1"
    assert invoke(*init, "--check").exit_code == 1
    (old / "token").rename(token)
    logs.mkdir()
    assert "--init would work" in invoke(*init, "--check").stdout
    assert not new.exists()
    invoke(*init)
    assert load(new / "node.toml").listeners[0].bind.host == "127.0.0.1"


def test_only_a_backup_suggests_a_new_key(ask, tmp_path: Path):
    saved = str(tmp_path / "saved")
    assert "name a new file" in ask("backup", saved).stderr
    assert ask("restore", saved).stderr.endswith("that `meshlb backup` was given\n")
    assert ask("restore", saved, f"--key-file={saved}.key").stderr.endswith("of that backup\n")


@pytest.mark.parametrize(
    ("remedy", "floating"),
    [
        ("--without-floating", []),
        ("--take-addresses", ["10.77.0.2"]),
        ("10.77.0.2=10.78.0.2", ["10.78.0.2"]),
    ],
)
def test_a_restore_takes_no_address_of_another_machine(invoke, tmp_path: Path, remedy, floating):
    old, new, key, saved = (tmp_path / name for name in ("old", "new", "key", "saved"))
    invoke("init", "--folder", str(old), *INIT)
    config = old / "node.toml"
    config.write_text(config.read_text().replace("[admin]", 'addresses = ["10.77.0.2"]\n[admin]'))
    with saved.open("wb") as file:
        files = file_frames(collect_node_files(config, "10.0.0.1"), Tally())
        write_frames(file, KEY, [next(frames()), *files])
    key.write_bytes(base64.b64encode(KEY))
    flags = f"--key-file={key}", f"--folder={new}", "--address=10.77.0.1"
    restore = "restore", "--init", str(saved), *flags
    with Network() as network:
        spare, live = network.host(), network.host()
        conflict = f"{live.hardware_address} answers for 10.77.0.2"
        with spare.entered():
            checked = invoke(*restore, "--check")
            assert (checked.exit_code, conflict in checked.stdout) == (0, True), checked.output
            assert conflict in invoke(*restore).stderr
            assert not new.exists()
            assert "repeat this command" in invoke(*restore, remedy).stderr
            assert conflict not in invoke(*restore).output
    assert [str(each.ip) for each in load(new / "node.toml").cluster.addresses] == floating
