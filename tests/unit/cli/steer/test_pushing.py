"""`meshlb push`: who has taken a file, and each fault that stands against it."""

import json
from pathlib import Path

import pytest

from meshlb.core.configuration.common_file import FILE_BYTES_MAX
from meshlb.views import PushedView
from tests.fakes.node import FakeNode
from tests.memory import allocating_below, sparse_file
from tests.unit.cli.conftest import Invoke


@pytest.fixture
def file(tmp_path: Path) -> str:
    (tmp_path / "node.toml").write_bytes("[node]\r\n".encode("utf-8-sig"))
    return str(tmp_path / "node.toml")


def test_the_file_goes_out_as_it_is(ask: Invoke, node: FakeNode, file: str) -> None:
    node.away = ("lb-4",)
    result = ask("push", file, "--force")
    assert result.stdout == "push 7: applied by lb-1, lb-2; lb-4 will apply it on returning\n"
    (content, by, is_forced, _) = node.pushed
    assert content == Path(file).read_bytes()
    assert "@" in by
    assert is_forced
    assert json.loads(ask("push", file, "--json").stdout)["taken_by"] == ["lb-1", "lb-2"]
    assert not node.pushed[2]


def test_files_that_it_names_go_with_it(ask: Invoke, node: FakeNode, tmp_path: Path) -> None:
    (tmp_path / "site.pem").write_text("pem")
    file = tmp_path / "node.toml"
    file.write_text('[[listener]]\ntls = { cert = "site.pem", key = "/elsewhere/key" }\n')
    result = ask("push", str(file))
    assert ": /elsewhere/key; each node uses its own copy" in result.stderr
    assert node.pushed[0] == file.read_bytes()
    assert node.brought == {"site.pem": b"pem"}
    assert ask("push", "--without-files", str(file)).exit_code == 0
    assert node.brought == {}


def test_each_fault_is_a_line(ask: Invoke, node: FakeNode, file: str) -> None:
    node.faults = ("lb-1: a fault", "lb-2: another one")
    result = ask("push", file)
    assert result.exit_code == 2
    assert result.stderr.splitlines()[1:] == ["meshlb: lb-1: a fault", "meshlb: lb-2: another one"]


def test_an_oversized_file_is_not_pushed(ask: Invoke, node: FakeNode, file: str) -> None:
    with Path(file).open("wb") as large:
        large.truncate((4 << 20) + 1)
    assert "larger than 4 MiB" in ask("push", file).stderr
    assert node.pushed == ()


def test_a_missing_file_is_exit_2(ask: Invoke) -> None:
    assert ask("push", "/nowhere/node.toml").exit_code == 2


def test_status_names_members_whose_file_differs_from_the_push(ask: Invoke, node: FakeNode) -> None:
    assert "other files" not in ask("status").stdout
    at = "2026-01-02T03:04:05Z"
    node.last_push = PushedView(number=7, digest="00", by="root@lb-1", at=at)
    told = " ".join(ask("status").stdout.split())
    assert "push 7 was by root@lb-1, 2026-01-02 03:04:05 UTC" in told
    assert "other files Member lb-2 uses another configuration: its file was edited" in told


def test_a_huge_file_is_neither_read_whole_nor_sent(ask: Invoke, file: str) -> None:
    ask("push", file)  # This loads the modules.
    sparse_file(Path(file), 8 * FILE_BYTES_MAX)
    with allocating_below(4 * FILE_BYTES_MAX):
        assert f"{file}: larger than" in ask("push", file).stderr
