import os
from collections.abc import Callable, Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result

from meshlb.cli.commands import main
from tests.fakes.admin import served
from tests.fakes.node import FakeNode

Invoke = Callable[..., Result]


@pytest.fixture(scope="session")
def failing_systemctl(tmp_path_factory: pytest.TempPathFactory) -> Path:
    program = tmp_path_factory.mktemp("programs") / "systemctl"
    program.write_text("#!/bin/sh\nexit 1\n")
    program.chmod(0o755)
    return program


@pytest.fixture(autouse=True)
def _no_systemd(failing_systemctl: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep `init`, `join`, `restore` and `leave` from this machine's unit, whatever they decide."""
    monkeypatch.setenv("PATH", str(failing_systemctl.parent), prepend=os.pathsep)


@pytest.fixture
def node() -> FakeNode:
    return FakeNode()


@pytest.fixture
def admin(node: FakeNode) -> Iterator[str]:
    """The address of a real admin API in another thread: the commands block, as they do."""
    with served(node) as address:
        yield address


@pytest.fixture
def invoke() -> Invoke:
    """Runs a command line in-process; stdout and stderr come back apart."""

    def run(*arguments: str, environment: dict[str, str] | None = None) -> Result:
        return CliRunner(env=environment).invoke(main, arguments)

    return run


@pytest.fixture
def ask(invoke: Invoke, admin: str) -> Invoke:
    """Runs a command against the fake node."""

    def run(command: str, *arguments: str) -> Result:
        return invoke(command, "--admin", admin, *arguments)

    return run


def command_lines(group: click.Group = main, start: str = "") -> Iterator[str]:
    """Yield the words of every command of the parser, such as `keys rotate token`."""
    for name in group.list_commands(context := click.Context(group)):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from command_lines(command, f"{start}{name} ")
        if getattr(command, "invoke_without_command", True):
            yield start + name


def one_line(result: Result) -> str:
    """What a failed command said: exactly one line, on stderr, without a traceback."""
    assert result.stdout == ""
    lines = result.stderr.splitlines()
    assert len(lines) == 1, result.stderr
    assert lines[0].startswith("meshlb: ")
    return lines[0]
