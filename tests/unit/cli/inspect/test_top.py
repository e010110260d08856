import json
import os
import pty
import subprocess
import sys
import termios

from rich.console import Console

from meshlb.cli.client import AdminClient
from meshlb.cli.inspect.top import TopScreen
from meshlb.model import BackendState
from tests.descriptors import readable
from tests.fakes.node import FakeNode
from tests.unit.cli.conftest import Invoke


def test_top_prints_one_picture_outside_a_terminal(ask: Invoke) -> None:
    result = ask("top")
    assert result.exit_code == 0
    for expected in ("lb-1", "lb-3", "dead", "s2", "x1"):
        assert expected in result.stdout


def test_top_begins_with_what_is_dead_or_down(ask: Invoke, node: FakeNode) -> None:
    node.backends_down = {"app": ("s2",)}
    first = ask("top").stdout.splitlines()[0]
    assert first == "Backend s2 of pool app is down · Member lb-3 is dead"


def test_top_says_that_the_node_is_with_a_minority(ask: Invoke, node: FakeNode) -> None:
    assert "minority" not in ask("top").stdout
    node.quorate = False
    assert "in a minority" in ask("top").stdout


def test_top_json_has_status_members_pools_and_traffic(ask: Invoke) -> None:
    parts = json.loads(ask("top", "--json").stdout)
    assert set(parts) == {"status", "members", "pools", "traffic", "has_changed"}


def test_top_fits_80_by_24_with_traffic_and_the_backend_that_is_down(
    admin: str, node: FakeNode
) -> None:
    node.names_elsewhere = tuple(f"{'long-' * 12}{number}" for number in range(50))
    node.states["s2"] = BackendState.DOWN
    node.logged.add("info", "node started", {"node": "long-" * 20})
    screen = Console(width=80, height=24)
    picture = TopScreen(AdminClient(admin, token=None), height=24)
    with screen.capture() as drawn:
        screen.print(picture)
    lines = drawn.get().splitlines()
    assert len(lines) == 24
    assert lines[4].split() == ["requests/s", "12.5", "▁█"]
    assert lines[12].split()[:2] == ["app/s2", "down"]
    assert "-long-0  up" in lines[14]
    assert lines[-3].startswith("and 43 more")
    assert lines[-1].endswith("…")


def test_q_ends_top_and_leaves_the_terminal_as_it_was(admin: str) -> None:
    keyboard, terminal = pty.openpty()
    before = termios.tcgetattr(terminal)
    argv = [sys.executable, "-m", "meshlb", "top", "--admin", admin, "--interval", "0.1"]
    environment = os.environ | {"TERM": "xterm"}
    with (
        open(keyboard, "r+b", buffering=0) as user,
        open(terminal, "r+b", buffering=0) as line,
        subprocess.Popen(argv, stdin=line, stdout=line, env=environment) as top,
    ):

        def read_until(text: bytes) -> None:
            drawn = b""
            while text not in drawn:
                has_ended = top.poll() is not None  # No read tells, as we hold the terminal open.
                if readable([user], 1):
                    drawn += user.read(65_536)
                else:
                    assert not has_ended, f"expected {text}, but top ended after {drawn}"

        try:
            read_until(b"q quits")
            user.write(b"q")
            read_until(b"\x1b[?1049l")  # It leaves the alternate screen.
            assert top.wait() == 0
        finally:
            top.kill()
        assert termios.tcgetattr(line) == before
