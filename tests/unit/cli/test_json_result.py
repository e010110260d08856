"""With `--json`, every command prints one object, which reports changes and errors."""

import errno
import json
import shlex
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner, Result

from meshlb.cli import json_result
from meshlb.cli.commands import RootCommandGroup, main
from meshlb.cli.exit_codes import WRONG_FILE_CODES, file_error
from tests.fakes.node import FakeNode
from tests.unit.cli.conftest import Invoke, command_lines

UNREACHABLE = (1, "unreachable")
WRONG_CONFIG = (2, "faulty_configuration")
USAGE = (2, "usage")
SUCCESS = (0, None)

FURTHER_WORDS = {
    **dict.fromkeys(("drain", "ready", "maintenance", "explain", "unpin", "forget"), "s1"),
    **dict.fromkeys(("block", "unblock"), "192.0.2.9"),
    **dict.fromkeys(("keys install", "keys use", "keys remove"), "A" * 43 + "="),
    **dict.fromkeys(("run", "check", "push", "doctor", "import"), "node.toml"),
    "demo": "--nodes 0",
    "proxy": "3000 --listen 8080 --print-config",
    "init": "--folder new --backend nowhere",
    "invite": "--folder .",
    "join": "--folder . --renumber 192.0.2.1=192.0.2.2",
    "make-ca": "--folder .",
    "options": "max_connections",
    "weight": "s1 2",
    "rollout": "--deploy false",
    "keys rotate": "--stolen --folder .",
    "backup": "saved --key-file key",
    "restore": "node.toml --haproxy-table",
    "report": "node.toml --output report",
    "drill": "--url http://127.0.0.1:{port}",
    "unmute": "disk",
}
"""The words that a command needs after its name; `node.toml` has a mistake."""

ENDINGS = {
    **dict.fromkeys(("run", "check", "invite", "join", "doctor", "keys rotate"), WRONG_CONFIG),
    **dict.fromkeys(("demo", "init", "import"), USAGE),
    **dict.fromkeys(("proxy", "keygen", "make-ca", "options", "report"), SUCCESS),
    **dict.fromkeys(("help", "version"), SUCCESS),
    "restore": (2, "faulty_file"),
}
"""The exit code and error code of each command that does not end with `UNREACHABLE`."""

WRITES_FILES = {"make-ca", "report"}


@pytest.fixture
def closed_port() -> Iterator[int]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def outcome(result: Result) -> tuple[int, str | None, bool]:
    """Return the exit code, the error's code and `has_changed`; stdout must be one object."""
    document = json.loads(result.stdout)
    error = document.get("error")
    assert error is None or (error.keys(), bool(error["message"])) == (
        {"code", "message", "faults"},
        True,
    )
    return result.exit_code, error and error["code"], document["has_changed"]


@pytest.mark.parametrize("line", [*command_lines()])
def test_every_command_ends_with_one_object_while_the_node_is_down(
    invoke: Invoke, line: str, closed_port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("signal.signal", lambda *_: None)  # Keep the handlers of pytest's process.
    monkeypatch.setenv("MESHLB_ADMIN", f"127.0.0.1:{closed_port}")
    Path("node.toml").write_text("conect_timeout = 1\n")
    words = shlex.split(f"{line} {FURTHER_WORDS.get(line, '')}".format(port=closed_port))

    result = invoke(*words, "--json")
    assert outcome(result) == (*ENDINGS.get(line, UNREACHABLE), line in WRITES_FILES), result.stderr
    # An unknown option is reported as JSON whether or not the command has `--json`.
    assert "No such option" not in result.stderr
    assert outcome(invoke(*words, "--nonsense", "--json")) == (*USAGE, False)


@pytest.mark.parametrize(
    "line", ["rollout --dry-run --deploy false", "drill --url http://127.0.0.1:{port}"]
)
def test_a_written_report_is_a_change(
    invoke: Invoke, line: str, closed_port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("signal.signal", lambda *_: None)
    monkeypatch.setenv("MESHLB_ADMIN", f"127.0.0.1:{closed_port}")
    report = tmp_path / "report.html"
    result = invoke(*line.format(port=closed_port).split(), "--report", str(report), "--json")
    assert (outcome(result), report.exists()) == ((*UNREACHABLE, True), True)


def test_a_refused_file_is_exit_2_with_its_faults(
    ask: Invoke, node: FakeNode, tmp_path: Path
) -> None:
    (file := tmp_path / "node.toml").touch()
    node.faults = ("first", "second")
    for words in (("reload",), ("upgrade",), ("push", str(file))):
        result = ask(*words, "--json")
        assert outcome(result) == (*WRONG_CONFIG, False)
        assert json.loads(result.stdout)["error"]["faults"] == ["first", "second"]
        assert "\nmeshlb: first\nmeshlb: second\n" in result.stderr


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("restore absent --key-file key", "usage"),
        ("restore . --key-file key", "usage"),
        ("restore absent --haproxy-table", "usage"),
        ("keygen --output absent/key", "usage"),
        ("make-ca --folder .", "faulty_file"),
    ],
)
def test_a_file_that_cannot_be_used_is_exit_2(
    invoke: Invoke,
    ask: Invoke,
    line: str,
    code: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    Path("key").write_text("A" * 43 + "=")
    Path("issuer.pem").write_text("damaged")
    run = ask if line.startswith("restore") else invoke
    assert outcome(run(*line.split(), "--json")) == (2, code, False)


def test_a_full_disk_is_not_a_wrong_file() -> None:
    assert file_error("full", OSError(errno.ENOSPC, "full")).code not in WRONG_FILE_CODES


def test_a_secret_is_only_in_the_object(invoke: Invoke) -> None:
    result = invoke("keygen", "--json")
    assert (len(json.loads(result.stdout)["secret"]), result.stderr) == (44, "")


def test_the_object_stays_out_of_a_backup_on_stdout(invoke: Invoke) -> None:
    result = invoke("backup", "--json", "-", "--admin", "unix:/nowhere")
    assert (result.stdout, '"code": "unreachable"' in result.stderr) == ("", True)


def test_help_and_nagios_print_their_text_despite_json(invoke: Invoke, ask: Invoke) -> None:
    assert invoke("status", "--json", "--help").stdout.startswith("Usage:")
    (line,) = ask("status", "--json", "--nagios").stdout.splitlines()
    assert line.startswith("MESHLB ")


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        (KeyboardInterrupt(), (130, "interrupted", True)),
        (ZeroDivisionError(), (1, "internal", True)),
        (click.exceptions.Exit(3), (3, "timeout", True)),
    ],
)
def test_a_partial_result_survives_any_ending(
    ending: BaseException, expected: tuple[Any, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    @click.command()
    @json_result.json_option
    def halfway() -> None:
        print("progress")
        json_result.add_fields({"name": "é\x1b"})
        json_result.note_change()
        raise ending

    monkeypatch.setattr(RootCommandGroup, "get_command", lambda *_: halfway)
    result = CliRunner(charset="ascii").invoke(main, ["halfway", "--json"])
    assert outcome(result) == expected
    assert json.loads(result.stdout)["name"] == "é\x1b"
    assert result.stderr.startswith("progress\n")
