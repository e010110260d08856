"""The node's user cannot make a command of root read or write root's files."""

import json
import os
import tarfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from meshlb.cli import own_node
from meshlb.cli.commands import main
from meshlb.cli.setup.new_node import new_node
from meshlb.config.drafts import NewFile, drafts, recover
from meshlb.files.foreign_paths import open_to_read, target_to_write
from tests.fakes.admin import served
from tests.fakes.node import FakeNode
from tests.unit.config.samples import MINIMAL

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can make files of others")

NODE = 54321
"""The id of the node's user and of its group."""


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """The node's folder as the package makes it, with a token."""
    home = tmp_path / "meshlb"
    home.mkdir()
    os.chown(home, 0, NODE)
    home.chmod(0o2770)
    (home / "token").write_text("of-the-node")
    (home / "token").chmod(0o640)
    return home


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    """A file that only its folder protects."""
    (tmp_path / "closed").mkdir(0o700)
    (tmp_path / "closed/secret").write_text('hush="hush"')
    return tmp_path / "closed/secret"


@pytest.fixture
def admin() -> Iterator[str]:
    with served(FakeNode()) as address:
        yield address


@pytest.fixture(autouse=True)
def _environment_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let commands read the file `environment` in `home`, and not that of this machine."""
    find = partial(own_node.find_own_node, str(tmp_path / "meshlb/environment"))
    monkeypatch.setattr(own_node, "find_own_node", find)


def link(path: Path, target: Path | str) -> Path:
    path.symlink_to(target)
    os.chown(path, NODE, NODE, follow_symlinks=False)
    return path


def read(path: Path, named_in: Path | None = None) -> bytes:
    with open_to_read(path, named_in=named_in) as file:
        return file.read()


def run(*arguments: object) -> Result:
    return CliRunner(env=dict.fromkeys(own_node.ADMIN_AND_TOKEN_VARIABLES)).invoke(
        main, [*map(str, arguments)]
    )


def test_a_root_only_file_is_refused_through_any_link_or_reference_of_the_user(
    home: Path, secret: Path
) -> None:
    (home / "roots-link").symlink_to(link(home / "link", secret))
    secret.with_name("private").touch(0o600)
    os.link(secret.with_name("private"), home / "hard")
    for path, named_in in (
        (home / "link", None),
        (home / "roots-link", None),
        (link(home / "folder", secret.parent) / "secret", None),
        (link(home / "relative", "../closed/secret"), None),
        (home / "hard", None),
        (secret, home / "node.toml"),
    ):
        with pytest.raises(PermissionError, match="refusing to read it"):
            read(path, named_in)


def test_a_pipe_or_a_loop_in_the_folder_is_an_error_and_no_hang(home: Path) -> None:
    os.mkfifo(home / "pipe")
    with pytest.raises(OSError, match="expected a regular file"):
        read(home / "pipe")
    with pytest.raises(OSError, match="Too many levels"):
        read(link(home / "loop", "loop"))


def test_a_file_that_root_chose_or_the_user_may_read_is_allowed(home: Path, secret: Path) -> None:
    (home / "roots-link").symlink_to(secret)
    assert read(home / "roots-link") == read(secret, secret.with_name("node.toml"))
    assert read(link(home / "link", "token"), home / "node.toml") == b"of-the-node"
    reading, writing = os.pipe()
    os.write(writing, b"piped")
    os.close(writing)
    assert read(Path(f"/dev/fd/{reading}")) == b"piped"
    os.close(reading)


def test_doctor_and_report_use_no_file_of_root(home: Path, secret: Path, admin: str) -> None:
    config, packed = home / "node.toml", secret.with_name("report.tar.gz")
    bind = admin.removeprefix("http://")
    config.write_text(f'{MINIMAL}[admin]\nbind = "{bind}"\ntoken_file = "{secret}"\n')
    assert "without a token" in run("doctor", config).stderr
    config.write_text(f'[node]\nown_file = "{secret}"\n')
    assert run("report", "--admin", admin, "--output", packed, config).exit_code == 0
    with tarfile.open(packed) as report:
        assert not any(b"hush" in report.extractfile(each).read() for each in report)


def test_no_command_sends_a_file_of_root(home: Path, secret: Path, admin: str) -> None:
    (home / "environment").write_text(f"MESHLB_ADMIN={admin}\nMESHLB_TOKEN_FILE={secret}\n")
    assert run("status", "--token-file", secret).exit_code == 0
    for arguments in (
        ["status"],
        ["status", "--token-file", link(home / "secret", secret)],
        ["push", "--token-file", home / "token", home / "secret"],
        ["init", "--folder", home, "--address", "192.0.2.1", "--backend", "127.0.0.1:1"],
    ):
        assert "refusing to read it" in run(*arguments).stderr, arguments
    (home / "environment").write_text(f"MESHLB_ADMIN={admin}\nMESHLB_ADMIN_CERT={secret}\n")
    assert "refusing to read it" in run("status").stderr


def test_no_file_of_root_is_replaced(home: Path, secret: Path) -> None:
    config, journal = link(home / "node.toml", secret), home / ".token.meshlb-files"
    with (
        pytest.raises(PermissionError, match="refusing to write it"),
        drafts(config, {config: NewFile(b"new")}) as made,
    ):
        made.commit()
    journal.write_text(json.dumps({str(home / "token"): str(secret)}))
    os.chown(journal, NODE, NODE)
    recover(home / "token")
    assert secret.read_text() == 'hush="hush"'


def test_a_rollout_writes_its_report_to_no_file_of_root(
    home: Path, secret: Path, admin: str
) -> None:
    report = link(home / "report.html", secret)
    result = run("rollout", "--admin", admin, "--deploy", "true", "--dry-run", "--report", report)
    assert secret.read_text() == 'hush="hush"'
    assert "refusing to write it" in result.stderr


def test_a_file_that_a_member_sends_gets_no_setuid_bit(home: Path) -> None:
    with new_node(home, {"node.toml": (0o644, MINIMAL.encode()), "shell": (0o6755, b"")}):
        pass
    assert (home / "shell").stat().st_mode & 0o7777 == 0o755


def test_a_folder_that_everybody_may_write_chooses_no_file_of_root(
    tmp_path: Path, secret: Path
) -> None:
    (shared := tmp_path / "shared").mkdir()
    assert read(secret, shared / "node.toml")
    shared.chmod(0o777)
    with pytest.raises(PermissionError, match="refusing to read it"):
        read(secret, shared / "node.toml")


def test_a_link_of_the_user_replaces_no_file_in_a_sticky_folder(home: Path, secret: Path) -> None:
    secret.parent.chmod(0o1777)
    with pytest.raises(PermissionError, match="refusing to write it"):
        target_to_write(link(home / "node.toml", secret))
