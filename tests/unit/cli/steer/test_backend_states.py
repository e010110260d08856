import json
from types import SimpleNamespace

import pytest

from meshlb.cli.steer.backend_states import warn_if_no_backend_accepts
from meshlb.model import BackendState
from tests.fakes.node import FakeNode
from tests.unit.cli.conftest import Invoke, one_line


def test_several_backends_are_drained_by_one_command(ask: Invoke, node: FakeNode) -> None:
    result = ask("drain", "--json", "s1", "app/s1", "other/x1")
    assert [each["backend"] for each in json.loads(result.stdout)["backends"]] == ["s1", "x1"]
    assert node.states == {"s1": "draining", "x1": "draining"}


class StateHistory(dict[str, BackendState]):
    """The states of backends, with a list of their changes."""

    def __init__(self, **states: BackendState) -> None:
        super().__init__(states)
        self.changes: list[str] = []

    def __ior__(self, states):
        self.changes += [f"{name} {state}" for name, state in states.items()]
        return super().__ior__(states)


@pytest.mark.parametrize(
    ("state", "changes"),
    [
        (BackendState.MAINTENANCE, ["s2 draining", "s1 up", "s2 up"]),
        (BackendState.DRAINING, ["s1 up", "s2 up"]),
    ],
)
def test_ready_puts_no_backend_into_service_while_a_later_one_is_in_maintenance(
    ask: Invoke, node: FakeNode, state: BackendState, changes: list[str]
) -> None:
    node.states = history = StateHistory(s1=state, s2=state)
    result = ask("ready", "--pool", "app", "s1", "s2")
    assert history.changes == changes
    assert (result.stdout, result.stderr) == ("s1 of pool app: up\ns2 of pool app: up\n", "")


def test_draining_a_whole_pool_warns_that_new_clients_are_refused(ask: Invoke) -> None:
    assert "new clients are refused" in ask("drain", "--pool", "app", "--all").stdout


@pytest.mark.parametrize(
    ("words", "exit_code", "said"),
    [
        ("drain --pool app s1 s9", 1, "has no backend 's9'"),
        ("drain --wait", 2, "either a BACKEND or --all"),
        ("drain --wait --all s1", 2, "either a BACKEND or --all"),
        ("drain --wait --node", 2, "not for --node"),
        ("drain --node --all", 2, "name a BACKEND"),
        ("drain s1 --timeout 10", 2, "expected a number and ms, s, m, h or d"),
        ("drain s1 --wait --move 1m", 2, "give --timeout too"),
        ("drain s1 --timeout 1m --finish 1m", 2, "give --move too"),
        ("ready s1 --ignore lb-3", 2, "only of use with --wait"),
    ],
)
def test_a_faulty_command_line_changes_no_backend(
    ask: Invoke, node: FakeNode, words: str, exit_code: int, said: str
) -> None:
    result = ask(*words.split())
    assert (result.exit_code, said in one_line(result), node.states) == (exit_code, True, {})


@pytest.mark.parametrize(
    ("fields", "is_refused"),
    [
        ({"weight": 5}, False),
        ({"is_backup": True}, False),
        ({"is_backup": True, "moves_sessions": True}, True),
        ({}, True),
    ],
)
def test_another_pool_of_a_split_takes_new_clients_by_its_weight_or_as_a_backup(
    capsys, fields, is_refused
):
    split_pools = [{"name": "blue", "weight": 100}, {"name": "green", "weight": 0, **fields}]
    pools = [
        {"name": name, "backends": [{"name": "s1", "state": state, "weight": 1}]}
        for name, state in (("blue", "draining"), ("green", "up"))
    ]
    responses = {
        "/v1/status": {"splits": [{"routes": ["web"], "pools": split_pools}]},
        "/v1/pools": {"pools": pools},
    }
    warn_if_no_backend_accepts(SimpleNamespace(get=responses.get), "blue")
    assert ("new clients are refused" in capsys.readouterr().out) == is_refused
