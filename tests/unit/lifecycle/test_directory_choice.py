"""Each node finds its own state folder, and never that of another node."""

import os
import re
import shutil
import tempfile
import time
from contextlib import closing
from pathlib import Path

import pytest

from meshlb.cli.inspect.diagnosis import check_abandoned_folders
from meshlb.config import load
from meshlb.config.dns_command import check_push
from meshlb.config.state_folder import SERVICE_ROOT, roots, with_state_folder
from meshlb.errors import ConfigError, StoreError
from meshlb.lifecycle.directory_choice import (
    directory_of_last_run,
    open_directory,
    refuse_upgrade_without_folder,
)
from meshlb.store import state_folders
from meshlb.store.directory import StoreDirectory

REDIS = 'redis.bind = "127.0.0.1:6379"\n'
CLUSTER = f'cluster = {{ name = "shop", bind = "127.0.0.1:7946", secrets = ["{"A" * 43}="] }}\n'
SITE = """
listener = [{ name = "web", bind = "127.0.0.1:8080", pool = "app" }]
pool.app.backend = [{ name = "s1", address = "127.0.0.1:9000" }]
"""


def write(config: Path, tables: str = "", name: str = "lb-1") -> Path:
    config.write_text(f'node.name = "{name}"\n{tables}{SITE}')
    return config


def start(config: Path, inherited: Path | None = None) -> closing[StoreDirectory]:
    return closing(open_directory(load(config), config, inherited))


def run(config: Path, *, has_values: bool = False) -> Path:
    """Start and stop a node; return its folder."""
    with start(config) as directory:
        assert not directory.is_temporary
        if has_values:
            (directory.path / "values").mkdir(exist_ok=True)
        return directory.path


def refusal(config: Path, folder: Path) -> Path:
    """Check that the node is refused because of `folder`; return what it is told to create."""
    with pytest.raises(StoreError, match=re.escape(f"only in {folder} ")) as refused:
        start(config)
    return Path(str(refused.value).rpartition(" ")[2])


@pytest.fixture
def config(tmp_path: Path) -> Path:
    return write(tmp_path / "node.toml")


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        (
            {"STATE_DIRECTORY": "/a:/b", "XDG_STATE_HOME": "/x"},
            ["/a", "/x/meshlb", "/h/.local/state/meshlb"],
        ),
        ({"RUNTIME_DIRECTORY": "/run/meshlb"}, [str(SERVICE_ROOT), "/h/.local/state/meshlb"]),
        ({"RUNTIME_DIRECTORY": "/run/other"}, ["/h/.local/state/meshlb"]),
        ({"STATE_DIRECTORY": "a", "XDG_STATE_HOME": "x"}, ["/h/.local/state/meshlb"]),
        ({"HOME": "relative"}, []),
    ],
)
def test_systemd_comes_before_xdg_and_relative_paths_are_ignored(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], expected: list[str]
) -> None:
    for name, value in ({"HOME": "/h", "XDG_STATE_HOME": ""} | variables).items():
        monkeypatch.setenv(name, value)
    assert list(map(str, roots())) == expected


def test_the_folder_is_private_and_stays_when_the_file_is_replaced(
    config: Path, state_home: Path
) -> None:
    folder = run(config)
    assert (folder.parent, folder.stat().st_mode & 0o777) == (state_home / "meshlb", 0o700)
    write(config.with_name("new"), REDIS).replace(config)
    assert run(config) == folder
    assert with_state_folder(load(config), config).node.data_dir == folder


def test_the_folder_stays_when_a_link_gets_another_target(tmp_path: Path) -> None:
    link, folders = tmp_path / "current.toml", set()
    for version in ("1.toml", "2.toml"):
        link.unlink(missing_ok=True)
        link.symlink_to(write(tmp_path / version))
        folders.add(run(link))
    assert len(folders) == 1


def test_the_folder_stays_when_a_service_gets_a_state_directory(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = run(config)
    monkeypatch.setenv("STATE_DIRECTORY", str(config.parent / "service"))
    assert run(config) == folder


def test_the_folder_stays_when_xdg_state_home_is_set(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(config.parent))
    with monkeypatch.context() as without_xdg:
        without_xdg.delenv("XDG_STATE_HOME")
        folder = run(write(config, REDIS), has_values=True)
    assert run(config) == folder


def test_the_folder_stays_when_the_working_directory_is_a_link_that_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    current, folders = tmp_path / "current", []
    monkeypatch.setenv("PWD", str(current))
    for version in ("1", "2"):
        (tmp_path / version).mkdir()
        current.unlink(missing_ok=True)
        current.symlink_to(version)
        monkeypatch.chdir(current)
        folders.append(run(write(Path("node.toml"), REDIS), has_values=True))
    assert folders[0] == folders[1]

    monkeypatch.setenv("PWD", str(tmp_path))  # A supervisor that is not a shell does not set it.
    refusal(Path("node.toml"), folders[0])


@pytest.mark.parametrize(
    ("file", "is_old_file_kept", "name", "tables"),
    [
        ("moved.toml", False, "lb-1", REDIS),
        ("moved.toml", False, "lb-9", REDIS),
        ("moved.toml", False, "lb-1", REDIS.replace("6379", "6380")),
        ("copied.toml", True, "lb-1", REDIS),
        ("node.toml", True, "lb-9", REDIS.replace("6379", "6380")),
        ("node.toml", True, "lb-1", CLUSTER + REDIS),
        ("node.toml", True, "lb-1", f'node.data_dir = "new"\n{REDIS}'),
    ],
    ids=["moved", "moved-renamed", "moved-port", "copied", "renamed", "cluster", "data_dir"],
)
def test_a_changed_node_with_redis_data_is_refused_until_a_folder_is_chosen(
    config: Path, file: str, is_old_file_kept: bool, name: str, tables: str
) -> None:
    folder = run(write(config, REDIS), has_values=True)
    if not is_old_file_kept:
        config.unlink()
    changed = write(config.with_name(file), tables, name)
    refusal(changed, folder)
    with pytest.raises(StoreError, match="expected this node's Redis data"):
        refuse_upgrade_without_folder(load(changed), changed)
    assert list(folder.parent.iterdir()) == [folder]

    assert run(write(changed, f'node.data_dir = "{folder}"\n{REDIS}', name)) == folder
    assert (folder / "values").exists()
    # The folder now is a `data_dir`, to which no other node is sent.
    assert run(write(config.with_name("other.toml"), REDIS)) != folder


def test_two_nodes_with_one_path_never_get_each_others_folder(config: Path) -> None:
    with start(write(config, REDIS)) as first:
        (first.path / "values").mkdir()
        refusal(write(config, REDIS, "lb-2"), first.path)
    refusal(config, first.path).mkdir(parents=True)
    assert run(config) != first.path
    assert run(write(config, REDIS)) == first.path


@pytest.mark.parametrize("has_redis_first", [False, True])
def test_only_redis_data_on_both_sides_stops_a_node(config: Path, has_redis_first: bool) -> None:
    first = run(write(config, CLUSTER + REDIS * has_redis_first), has_values=True)
    assert run(write(config, CLUSTER + REDIS * (not has_redis_first), "lb-2")) != first
    assert (first / "values").exists()


def test_redis_data_still_counts_after_a_run_without_redis(config: Path) -> None:
    folder = run(write(config, REDIS), has_values=True)
    with start(write(config)) as directory:
        assert directory.on_unusable is None
    refusal(write(config, REDIS, "lb-2"), folder)


def test_equal_nodes_from_new_temporary_folders_all_start_empty(config: Path) -> None:
    for _ in range(3):
        with (
            tempfile.TemporaryDirectory() as temporary,
            start(write(Path(temporary, "node.toml"), REDIS)) as directory,
        ):
            (directory.path / "values").mkdir()
    (finding,) = check_abandoned_folders(load(config))
    assert "may have Redis data" in finding.text


@pytest.mark.parametrize("option", ["node.ephemeral = true", 'node.data_dir = "copy"'])
def test_keys_do_not_return_after_a_run_in_another_directory(config: Path, option: str) -> None:
    folder = run(write(config, REDIS), has_values=True)
    shutil.copytree(folder, config.with_name("copy"))
    with start(write(config, f"{option}\n{REDIS}")):
        pass
    assert not (run(write(config, REDIS)) / "values").exists()
    assert len(list(folder.parent.glob("*.replaced-*/values"))) == 1


@pytest.mark.parametrize("has_folder", [False, True])
def test_root_writes_nothing_into_the_state_directory_of_a_user(
    config: Path, state_home: Path, monkeypatch: pytest.MonkeyPatch, has_folder: bool
) -> None:
    state_home.mkdir(mode=0o700)
    if has_folder:
        run(config)
    paths = [state_home, *state_home.rglob("*")]
    if os.geteuid() == 0:
        for path in paths:
            os.chown(path, 65534, 65534)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with start(config) as directory:
        assert directory.is_temporary
    with pytest.raises(StoreError, match="belongs to another user"):
        start(write(config, REDIS))
    assert [state_home, *state_home.rglob("*")] == paths


def test_a_start_removes_the_links_that_killed_processes_have_left(config: Path) -> None:
    with start(config) as directory:
        assert directory.state_folder is not None
        of_downgrade = directory.state_folder.link()
    run(config)
    assert not of_downgrade.is_symlink()


def test_a_node_does_not_take_the_folder_of_a_running_node_with_the_same_file(config: Path) -> None:
    with start(config) as first:
        assert directory_of_last_run(load(config), config) is None
        with start(config) as namesake:
            assert namesake.is_temporary
        with pytest.raises(StoreError, match="in use by another node"):
            start(write(config, REDIS))
        assert run(write(config, name="lb-2")) != first.path
        assert first.path.is_dir()


def test_a_full_disk_gives_no_new_folder_but_an_existing_one_is_used(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = run(config)
    monkeypatch.setattr(state_folders, "FREE_BYTES_MIN", 2 * shutil.disk_usage(folder).total)
    assert run(config) == folder
    other = config.with_name("other.toml")
    with start(write(other, REDIS + "redis.sessions = false\n")) as directory:
        assert directory.is_temporary
    with pytest.raises(StoreError, match="No space left"):
        start(write(other, REDIS))


def test_only_old_folders_without_a_file_and_without_values_are_removed(tmp_path: Path) -> None:
    names = ("expired", "recent", "has-file", "has-values")
    folders = {name: run(write(tmp_path / name), has_values=name == "has-values") for name in names}
    long_ago = time.time() - state_folders.UNUSED_S_MAX - 60
    for name, folder in folders.items():
        if name != "has-file":
            (tmp_path / name).unlink()
        for path in () if name == "recent" else folder.iterdir():
            os.utime(path, (long_ago, long_ago))
    run(write(tmp_path / "new", name="lb-2"))
    assert [name for name in names if not folders[name].exists()] == ["expired"]


def test_an_upgrade_sets_an_earlier_folder_aside(config: Path, tmp_path: Path) -> None:
    folder = run(config, has_values=True)
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    (temporary / "mark").touch()
    with start(config, temporary) as directory:
        assert directory.path == temporary.resolve() == folder
        directory.take_ownership()
    assert ((folder / "mark").exists(), (folder / "values").exists()) == (True, False)
    assert len(list(folder.parent.glob("*.replaced-*/values"))) == 1
    assert list(tmp_path.glob("temporary*")) == []


def test_an_upgrade_to_ephemeral_keeps_the_folder(config: Path) -> None:
    with start(config) as old, start(write(config, "node.ephemeral = true\n"), old.path) as new:
        old.hand_over()
        new.take_ownership()
        assert (new.path, new.is_temporary) == (old.path, False)
    assert old.path.is_dir()


def test_a_push_cannot_write_into_a_state_folder(config: Path) -> None:
    settings = load(config)
    with pytest.raises(ConfigError, match="a push cannot write to"):
        check_push(settings, settings, config, [run(config) / "keyring"])
