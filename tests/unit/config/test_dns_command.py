"""Only the machine's own operator chooses the program that a node runs."""

import sys
from pathlib import Path

import pytest

from meshlb.cli.setup.joining import _without_dns_command as without_command
from meshlb.config import Settings
from meshlb.config.dns_command import check_push
from meshlb.config.drafts import DraftPath, NewFile, drafts
from meshlb.config.loader import parse
from meshlb.errors import ConfigError

LISTENER = '[[listener]]\nname = "web"\nbind = "127.0.0.1:8080"\nroutes = [{ refuse = 403 }]\n'
COMMAND = 'node.dns_command = "../hook"\n'


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "etc").mkdir()
    return tmp_path / "etc"


def loaded(folder: Path, own: str, *, top: str = "", more: str = "") -> Settings:
    (folder / "own.toml").write_text(own)
    return parse(f'{top}node.own_file = "own.toml"\n{LISTENER}{more}', directory=folder)


@pytest.mark.parametrize("own", ["", COMMAND])
def test_the_common_file_cannot_name_a_program(folder: Path, own: str) -> None:
    with pytest.raises(ConfigError, match="only allowed in the file"):
        loaded(folder, own, top=COMMAND)


def test_an_included_file_cannot_name_a_program(folder: Path) -> None:
    (folder / "team.toml").write_text(COMMAND)
    with pytest.raises(ConfigError, match=r"team\.toml.*node"):
        loaded(folder, "", top='include = ["team.toml"]\n')


@pytest.mark.parametrize("program", ["hook", "bin/hook", "../link"])
def test_a_program_among_the_pushed_files_is_refused(folder: Path, program: str) -> None:
    (folder / "../link").symlink_to(folder / "hook")
    with pytest.raises(ConfigError, match="expected a program outside"):
        loaded(folder, f'node.dns_command = "{program}"')


@pytest.mark.parametrize(
    ("before", "after"), [("", COMMAND), (COMMAND, ""), (COMMAND, COMMAND.replace("hook", "b"))]
)
def test_a_push_cannot_change_the_option(folder: Path, before: str, after: str) -> None:
    with pytest.raises(ConfigError, match="a push cannot set"):
        check_push(loaded(folder, before), loaded(folder, after), folder / "node.toml", [])


@pytest.mark.parametrize(
    ("log", "brought"),
    [
        *((log, "page") for log in ("../hook", "own.toml", "node.toml")),
        *(("log", brought) for brought in ("link", ".node.toml.meshlb-files")),
        *(("log", brought) for brought in ("node.toml", "own.toml", "venv/lib/a.pth", "trio.py")),
        pytest.param("log", str(Path(sys.executable).with_name("meshlb")), id="installed"),
    ],
)
def test_a_push_cannot_write_to_the_files_that_decide(folder: Path, log: str, brought: str) -> None:
    (folder / "link").symlink_to("../hook")
    before, config = loaded(folder, COMMAND, more='access_log = "log"'), folder / "node.toml"
    check_push(before, before, config, [folder / "page"])
    after = loaded(folder, COMMAND, more=f'access_log = "{log}"')
    with pytest.raises(ConfigError, match="could alter"):
        check_push(before, after, config, [folder / brought])


@pytest.mark.parametrize("on_disk", [COMMAND, None])
def test_the_draft_of_another_push_cannot_hide_a_command(folder: Path, on_disk: str | None) -> None:
    before, config, other = loaded(folder, ""), folder / "node.toml", folder / "other.toml"
    if on_disk is not None:
        other.write_text(on_disk)
    with drafts(config, {other: NewFile(b"")}) as made:
        after = parse(f'node.own_file = "other.toml"\n{LISTENER}', directory=DraftPath(folder))
        with pytest.raises(ConfigError, match="to be a file on that node"):
            check_push(before, after, config, [])
        made.commit()
    check_push(before, after, config, [])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_an_invitation_loses_the_command(encoding: str) -> None:
    text = '[node]\n  dns_command = "/hook" # ours\nzone = "a"\n'
    assert without_command("own.toml", text.encode(encoding)) == b'[node]\nzone = "a"\n'
    assert without_command("cert.der", b"\x30\x82\xff") == b"\x30\x82\xff"
    inline = 'node = { dns_command = "/hook" }'.encode(encoding)
    assert b"hook" not in without_command("own.toml", inline)


@pytest.mark.parametrize(
    ("log", "brought"),
    [
        ("token", "a"),
        ("../.profile", "a"),
        ("../.ssh/authorized_keys", "a"),
        ("team.toml", "a"),
        ("a", "a"),
        ("data/pushed", "a"),
        ("a.log", "data/keyring"),
    ],
)
def test_a_push_cannot_write_to_files_with_another_purpose(
    folder: Path, log: str, brought: str
) -> None:
    (folder / "token").write_text("hush")
    own = 'node.data_dir = "data"'
    after = loaded(folder, own, more=f'access_log = "{log}"')
    with pytest.raises(ConfigError, match=r"could damage|cannot write to"):
        check_push(loaded(folder, own), after, folder / "node.toml", [folder / brought])


@pytest.mark.parametrize("log", ["a.log", "access_log", "web.jsonl", "../log/meshlb/access.json"])
def test_a_push_can_switch_an_access_log_on_again(folder: Path, log: str) -> None:
    (folder / log).parent.mkdir(parents=True, exist_ok=True)
    (folder / log).write_text("an earlier request\n")
    after = loaded(folder, "", more=f'access_log = "{log}"')
    check_push(loaded(folder, ""), after, folder / "node.toml", [])
