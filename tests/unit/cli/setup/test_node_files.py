"""The owner and the mode of files that commands make or find, under umask 077."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from meshlb.cli.setup import node_files
from meshlb.cli.setup.node_files import letting_node_read
from tests.unit.cli.setup.first_steps import INIT

NODE = 54321


@pytest.fixture(params=[(0, 0o2770), (0, 0o770), (NODE, 0o700)])
def home(request, invoke, tmp_path: Path):
    if os.geteuid() != 0:
        pytest.skip("only root can make files of others")
    (home := tmp_path / "meshlb").mkdir()
    os.chown(home, request.param[0], NODE)
    home.chmod(request.param[1])
    before = os.umask(0o077)
    invoke("init", "--folder", str(home), *INIT)
    yield home
    os.umask(before)


def let_node_read(config: Path | None = None) -> None:
    with letting_node_read(Mock(may_have_changed=True), config):
        pass


def access(path: Path) -> int:
    """Return what the node may do."""
    if path.stat().st_uid == NODE:
        return path.stat().st_mode >> 6 & 7
    return path.stat().st_mode >> 3 & 7 if path.stat().st_gid == NODE else 0


def test_the_node_can_read_what_commands_make(invoke, home: Path):
    assert invoke("make-ca", "--folder", str(home)).exit_code == 0
    assert invoke("keygen", "--output", str(home / "tokens/ci")).exit_code == 0
    assert all(access(each) & os.R_OK for each in home.rglob("*"))
    assert (access(home / "node.toml"), access(home / "tokens")) == (6, 7)
    assert (home / "tokens/ci").stat().st_mode & 0o777 == 0o640


@pytest.mark.parametrize("mode", [None, 0o644, 0o604])
def test_an_import_is_private_but_the_node_can_read_it(invoke, home: Path, mode: int | None):
    (old := home.parent / "haproxy.cfg").write_text("listen a\n bind :80\n server a 10.0.0.1:80\n")
    new = home / "imported.toml"
    if mode is not None:
        new.touch()
        os.chown(new, 0, 0)
        new.chmod(mode)
    assert invoke("import", str(old), "--force", "--output", str(new)).exit_code == 0
    assert (new.stat().st_mode & 0o777, access(new)) == (0o660, 6)


def test_the_nodes_own_file_stays_readable_in_a_folder_of_root(invoke, home: Path):
    (old := home.parent / "haproxy.cfg").write_text("listen a\n bind :80\n server a 10.0.0.1:80\n")
    config = home / "node.toml"
    os.chown(config, 0, home.stat().st_gid)
    config.chmod(0o644)
    os.chown(home, 0, 0)
    home.chmod(0o755)
    assert invoke("import", str(old), "--force", "--output", str(config)).exit_code == 0
    assert (config.stat().st_mode & 0o777, access(config)) == (0o660, 6)


def test_init_makes_a_secret_private_that_was_there_before(invoke, home: Path):
    (home / "node.toml").unlink()
    secret = (home / "secret").read_text()
    os.chown(home / "secret", 0, 0)
    (home / "secret").chmod(0o644)
    assert invoke("init", "--folder", str(home), *INIT).exit_code == 0
    assert ((home / "secret").read_text(), (home / "secret").stat().st_mode & 0o007) == (secret, 0)
    assert access(home / "secret") & os.R_OK


def test_the_node_gets_named_files_but_none_behind_a_link(home: Path, tmp_path: Path):
    names = "site.key", "soft", "hard", "linked/far", "../far"
    (home / "conf.d").mkdir()
    (home / "conf.d/a.toml").write_text(
        "".join(f'[pool.p{n}.tls]\nkey = "{name}"\n' for n, name in enumerate(names))
    )
    config = home / "node.toml"
    config.write_text(f'include = ["conf.d/*.toml"]\n{config.read_text()}')
    config.chmod(0o600)
    closed = home / "ca.key", tmp_path / "far", tmp_path / "other"
    for path in (home / "site.key", *closed):
        path.touch()
    (home / "soft").symlink_to(tmp_path / "far")
    (home / "linked").symlink_to(tmp_path)
    (home / "hard").hardlink_to(tmp_path / "other")
    let_node_read(config)
    needed = {"node.toml": 6, "conf.d": 7, "conf.d/a.toml": 4, "site.key": 4}
    assert {name: access(home / name) & needed[name] for name in needed} == needed
    assert not any(map(access, (*closed, tmp_path)))


def test_a_key_elsewhere_is_private_and_never_overwritten(invoke, tmp_path: Path):
    key = tmp_path / "key"
    tmp_path.chmod(0o1777)
    for planted in ("node.toml", "environment"):
        (tmp_path / planted).touch()
    assert invoke("keygen", "--output", str(key)).stdout == f"{key}: written\n"
    first = key.read_text()
    assert invoke("keygen", "--output", str(key)).exit_code == 2
    assert (key.read_text(), key.stat().st_mode & 0o777) == (first, 0o600)


def test_a_reload_and_a_push_leave_a_read_only_configuration_so(home: Path, monkeypatch):
    monkeypatch.setattr(node_files, "local_folder", lambda: home)
    os.chown(config := home / "node.toml", 0, NODE)
    config.chmod(0o640)
    let_node_read()
    let_node_read(config)
    assert access(config) == os.R_OK


def test_no_folder_is_made_behind_a_link_of_the_node(invoke, home: Path, tmp_path: Path):
    (home / "tokens").symlink_to(tmp_path)
    os.lchown(home / "tokens", NODE, NODE)
    assert "refusing" in invoke("keygen", "--output", str(home / "tokens/new/ci")).stderr
    assert not (tmp_path / "new").exists()


def test_a_read_only_configuration_of_root_becomes_readable_and_no_more(home: Path):
    os.chown(config := home / "node.toml", 0, 0)
    config.chmod(0o400)
    let_node_read(config)
    assert access(config) == os.R_OK


@pytest.mark.parametrize("words", ["reload", "upgrade", "push FILE"])
def test_a_refused_command_changes_no_mode(ask, node, home: Path, monkeypatch, words: str):
    def state() -> dict[Path, tuple[int, ...]]:
        return {each: each.stat()[:6] for each in home.iterdir()}

    monkeypatch.setattr(node_files, "local_folder", lambda: home)
    os.chown(token := home / "token", 0, 0)
    token.chmod(0o600)
    line = words.replace("FILE", str(home / "node.toml")).split()
    before, node.faults = state(), ("no such pool",)
    assert (ask(*line).exit_code, state()) == (2, before)
    node.faults = ()
    assert "token: gave the node access" in ask(*line).stderr
    assert access(token) & os.R_OK
