from pathlib import Path

from click.testing import CliRunner, Result

from meshlb.admin.commands.invitations import invite
from meshlb.cli.commands import main
from meshlb.cli.options import SecondsRange
from meshlb.cli.setup.new_node import advice_for_unreachable_node
from tests.fakes.node import FakeNode
from tests.unit.cli.conftest import Invoke, one_line


def test_variables_stand_for_options_and_options_win(invoke: Invoke, admin: str) -> None:
    named = {"MESHLB_ADMIN": admin}
    assert "lb-1" in invoke("members", environment=named).stdout
    result = invoke("members", "--admin", "unix:/nowhere", environment=named)
    assert "no such socket" in one_line(result)


def test_seconds_may_have_a_unit(invoke: Invoke) -> None:
    assert [SecondsRange(1)(text) for text in ("30", "30s", "0.5m")] == [30, 30, 30]
    assert "not in the range" in one_line(invoke("demo", "--seconds", "5ms"))
    assert "expected a number and ms, s" in one_line(invoke("demo", "--seconds", "soon"))


def test_the_token_may_be_saved_by_any_editor(invoke: Invoke, admin: str, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_bytes(b"\xef\xbb\xbfa-token\r\n")
    assert invoke("members", "--admin", admin, "--token-file", str(file)).exit_code == 0
    file.write_bytes(b"a\x07token")
    assert str(file) in one_line(invoke("members", "--admin", admin, "--token-file", str(file)))


def test_a_drill_can_ask_several_nodes(invoke: Invoke, admin: str) -> None:
    result = invoke("drill", "--admin", admin, "--admin", "unix:/nowhere")
    assert "no such socket" in one_line(result)


def test_a_session_key_can_be_read_from_stdin(admin: str, node: FakeNode) -> None:
    def says(*words: str, given: str) -> Result:
        words = (*words, "--pool", "app", "--admin", admin, "-")
        return CliRunner().invoke(main, words, input=f"{given}\n")

    assert "s1" in says("explain", given="alice").stdout
    assert says("unpin", given="alice").exit_code == 0
    assert "alice" not in node.pinned


def test_the_token_of_a_cluster_comes_from_stdin_or_the_environment(tmp_path: Path) -> None:
    token = str(invite("shop", bytes(32), ["http://127.0.0.1:1"], now=0))
    words = ["join", "--folder", str(tmp_path / "meshlb"), "--address", "127.0.0.1"]
    for given in (
        CliRunner().invoke(main, [*words, "-"], input=f"{token}\n"),
        CliRunner().invoke(main, words, env={"MESHLB_JOIN": token}),
    ):
        assert "expired" in given.stderr


def test_a_missing_socket_of_the_local_node_comes_with_advice(invoke: Invoke, monkeypatch) -> None:
    monkeypatch.setattr("meshlb.cli.options.read_variables", lambda: {"MESHLB_ADMIN": "unix:/no"})
    line = one_line(invoke("members", "--admin", "unix:/no"))
    assert line.endswith(f"there is no such socket; {advice_for_unreachable_node()}")
