"""Each node finds its own state folder, and never that of another node."""

import os
import shutil
import time
from contextlib import closing
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from meshlb.cli.inspect.diagnosis import check_abandoned_folders
from meshlb.config import load
from meshlb.config.dns_command import check_push
from meshlb.config.state_folder import SERVICE_ROOT, roots, with_state_folder
from meshlb.errors import ConfigError, StoreError
from meshlb.lifecycle.directory_choice import directory_of_last_run, open_directory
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


@pytest.fixture
def config(tmp_path: Path) -> Path:
    return write(tmp_path / "node.toml")


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({"STATE_DIRECTORY": "/a:/b", "XDG_STATE_HOME": "/x"}, ["/a", "/x/meshlb"]),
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


def test_the_folder_follows_a_file_that_was_edited_and_then_moved(config: Path) -> None:
    with start(config) as directory:
        (directory.path / "mark").touch()
        write(config.with_name("new"), REDIS).replace(config)
    assert (run(config.rename(config.with_name("moved.toml"))) / "mark").exists()


def test_a_namesake_with_an_equal_file_inherits_nothing_but_is_told(config: Path) -> None:
    first = run(write(config, REDIS), has_values=True)
    other = write(config.with_name("other.toml"), REDIS)
    config.unlink()
    with capture_logs() as events:
        assert not (run(other) / "values").exists()
    assert [event["other"] for event in events if "other" in event] == [str(first)]
    (finding,) = check_abandoned_folders(load(other))
    assert str(first) in finding.text


def test_a_node_does_not_take_the_folder_of_a_running_node_with_the_same_file(config: Path) -> None:
    with start(config) as first:
        assert directory_of_last_run(load(config), config) is None
        with start(config) as namesake:
            assert namesake.is_temporary
        with pytest.raises(StoreError, match="in use by another node"):
            start(write(config, REDIS))
        assert run(write(config, name="lb-2")) != first.path
        assert first.path.is_dir()


def test_another_cluster_starts_empty_but_with_redis_data_the_operator_chooses(
    config: Path,
) -> None:
    alone = run(config, has_values=True)
    with pytest.raises(StoreError, match=f"found only {alone}") as refusal:
        start(write(config, CLUSTER + REDIS))
    assert str(refusal.value).endswith(f"create {run(write(config, CLUSTER))}")
    assert run(write(config, CLUSTER + REDIS)) != alone
    assert (alone / "values").exists()


def test_a_service_with_redis_data_and_another_file_does_not_start_empty(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("STATE_DIRECTORY", str(config.parent / "service"))
    earlier = run(write(config, REDIS), has_values=True)
    other = write(config.with_name("other.toml"), REDIS)
    with pytest.raises(StoreError, match="rename that folder") as refusal:
        start(other)
    earlier.rename(str(refusal.value).rpartition(" ")[2])
    assert (run(other) / "values").exists()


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
