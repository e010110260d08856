import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

from meshlb.cli.commands import SUMMARIES, main
from tests.peers.cli.exit_codes import EXCEPTIONS, FAILURES, READS_ONLY
from tests.peers.harness.child import REPOSITORY
from tests.unit.cli.conftest import Invoke, command_lines, one_line
from tests.unit.config.samples import MINIMAL_WITHOUT_DNS

HEAVY = {"asyncio", "httpx", "hypercorn", "lmdb", "pydantic", "starlette", "structlog", "trio"}
"""What nodes need, and takes longer to import than a command takes."""


def imported_by(*words: str) -> set[str]:
    """The modules that the interpreter imports for a command line, the standard library's too."""
    command = [sys.executable, "-X", "importtime", "-m", "meshlb", *words]
    said = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stderr
    return {line.rpartition("|")[2].strip() for line in said.splitlines() if "|" in line}


@pytest.mark.parametrize("words", ["--version", "status", "drain a", "run --help", "drill --help"])
def test_a_command_imports_nothing_that_only_nodes_need(admin: str, words: str) -> None:
    asks = ["--admin", admin] if words in ("status", "drain a") else []
    imported = imported_by(*words.split(), *asks)
    assert "meshlb.cli.exit_codes" in imported
    assert sorted(imported & HEAVY) == []


@pytest.mark.parametrize(("word", "own_max"), [("--help", 20), ("reload", 35), ("status", 50)])
def test_an_everyday_command_imports_few_modules(admin: str, word: str, own_max: int) -> None:
    imported = imported_by(word, *(["--admin", admin] if word != "--help" else []))
    assert 0 < sum(name.startswith("meshlb") for name in imported) <= own_max
    assert ("rich" in imported) == (word == "status")


def test_the_list_of_commands_has_the_first_sentence_of_each_help() -> None:
    context = click.Context(main)
    found = (main.get_command(context, name) for name in main.list_commands(context))
    assert {each.name: each.get_short_help_str(sys.maxsize) for each in found if each} == SUMMARIES


def test_checking_a_file_imports_what_reads_it_and_no_more(tmp_path: Path) -> None:
    (file := tmp_path / "meshlb.toml").write_text(MINIMAL_WITHOUT_DNS)
    imported = imported_by("check", str(file))
    assert sorted(imported & {"rich", *HEAVY}) == ["pydantic"]


def test_a_node_does_not_load_the_library_for_tables(tmp_path: Path) -> None:
    imported = imported_by("run", str(tmp_path / "missing.toml"))
    assert "structlog" in imported, "which loads it if it can"
    assert "rich.console" not in imported


def test_every_command_is_found_under_its_name() -> None:
    context = click.Context(main)
    listed = main.list_commands(context)
    found = [main.get_command(context, name) for name in listed]
    assert [command.name for command in found if command is not None] == listed


@pytest.mark.parametrize(
    "arguments",
    [
        ["status", "--nonsense"],
        ["status", "--token-file", "/nowhere"],
        ["nonsense"],
        ["help", "nonsense"],
        ["help", "keys", "nonsense"],
        ["drain"],
        ["pins", "--limit", "0"],
        ["run"],
        ["check"],
        ["check", "one", "two"],
    ],
)
def test_wrong_usage_is_exit_2_and_one_line(invoke: Invoke, arguments: list[str]) -> None:
    result = invoke(*arguments)
    assert result.exit_code == 2
    one_line(result)


@pytest.mark.parametrize(("words", "shown"), [([], "Inspect:"), (["keys"], "install")])
def test_without_a_command_a_family_shows_its_help(
    invoke: Invoke, words: list[str], shown: str
) -> None:
    result = invoke(*words)
    assert result.exit_code == 2
    assert shown in result.stderr


def test_the_help_lists_the_commands_by_family(invoke: Invoke) -> None:
    result = invoke("--help")
    assert result.exit_code == 0
    assert "\n\nSteer traffic:\n  drain " in result.stdout
    for name in main.list_commands(click.Context(main)):
        assert result.stdout.count(f"\n  {name} ") == 1


def test_the_help_ends_with_the_example_of_the_readme(invoke: Invoke) -> None:
    example = invoke("--help").stdout.splitlines()[-1].strip()
    assert example.startswith("meshlb proxy ")
    assert example in (REPOSITORY / "README.md").read_text("utf-8")


def test_a_closed_output_pipe_causes_no_traceback() -> None:
    command = f"{sys.executable} -m meshlb --help | :"
    ended = subprocess.run(
        ["sh", "-c", command], capture_output=True, text=True, timeout=60, check=False
    )
    assert ended.stderr == ""


def test_a_secret_that_a_full_disk_does_not_take_is_an_error_of_one_line() -> None:
    with open("/dev/full", "w") as full:
        ended = subprocess.run(
            [sys.executable, "-m", "meshlb", "keygen"],
            stdout=full,
            stderr=subprocess.PIPE,
            text=True,
            timeout=60,
            check=False,
        )
    assert ended.returncode == 1
    assert ended.stderr == "meshlb: the disk is full: the output could not be written\n"


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("stauts", "status"), ("relaod", "reload"), ("undrain", "ready"), ("start", "run")],
)
def test_a_mistyped_command_is_guessed(invoke: Invoke, typed: str, meant: str) -> None:
    result = invoke(typed)
    assert result.exit_code == 2
    assert f"No such command '{typed}'. Did you mean '{meant}'?" in one_line(result)


def test_each_command_only_reads_or_is_made_to_fail_in_test_exit_codes() -> None:
    known = {*command_lines()}
    lines = [row.line for row in FAILURES if row.code]
    tried = {max((it for it in known if line.startswith(f"{it} ")), key=len) for line in lines}
    assert known - tried == READS_ONLY, (
        "add a new command to `READS_ONLY` or `FAILURES` in tests/peers/cli/exit_codes.py"
    )
    page = (REPOSITORY / "docs/commands.md").read_text().partition("## When 0 leaves")[2]
    documented = re.findall(r"(?m)^\| .*`.* \| (.*) \|$", page.partition("\n## ")[0])
    assert all(row.startswith(start) for row, start in zip(documented, EXCEPTIONS, strict=True))
