"""`meshlb events` against a fake node, whose cluster has a second node with the same events."""

import json
import time

from meshlb.views import EventGapView
from tests.fakes.node import FakeNode
from tests.unit.cli.conftest import Invoke


def test_events_are_listed_a_line_each_and_can_be_filtered(ask: Invoke, node: FakeNode) -> None:
    assert ask("events").stdout == "no events yet\n"
    node.logged.add("info", "backend is up", {"pool": "[red]app", "backend": "s1"})
    node.logged.add("info", "node started", {"node": "lb-1"})
    first, second = ask("events").stdout.splitlines()
    assert first.endswith("UTC  Backend s1 of pool [red]app is up")
    assert ask("events", "S1").stdout.splitlines() == [first]
    assert ask("events", "--limit", "1").stdout.splitlines() == [second]
    assert json.loads(ask("events", "--json").stdout)["events"][1]["fields"] == {"node": "lb-1"}


def test_a_period_has_the_moves_of_all_nodes_and_names_stay_text(
    ask: Invoke, node: FakeNode
) -> None:
    for age_s in (7_200, 60, 60):
        node.moved_sessions.add("[red]app", "s1\x1b[2J", "down", time.time() - age_s)
    result = ask("events", "--since", "1h")
    assert result.stdout.endswith(
        "UTC  4 sessions left s1\\x1b[2J, which was down (pool [red]app)  [lb-1, lb-2]\n"
    )
    assert (result.exit_code, result.stdout.count("\n")) == (0, 1)
    assert "the period begins before the oldest event of lb-2" in result.stderr
    own = ask("events", "--since", "1h", "--this-node")
    assert "2 sessions left" in own.stdout
    assert "--all-nodes adds them up" in own.stderr


def test_only_a_loss_changes_the_exit_code(ask: Invoke, node: FakeNode) -> None:
    for is_loss, exit_code in ((False, 0), (True, 4)):
        node.event_gaps = (EventGapView(node="lb-3", text="lb-3 is away", is_loss=is_loss),)
        for flags in ((), ("--json",)):
            result = ask("events", "--all-nodes", *flags)
            assert (result.exit_code, "lb-3 is away" in result.stderr) == (exit_code, True)


def test_a_period_that_is_cut_fails_unless_a_limit_was_given(ask: Invoke, node: FakeNode) -> None:
    for number in range(1_001):
        node.moved_sessions.add("app", f"s{number}", "down", time.time() - 1)
    assert ask("events", "--since", "1h").exit_code == 4
    limited = ask("events", "--since", "1h", "--limit", "5")
    assert (limited.exit_code, "the period has more events" in limited.stderr) == (0, True)
