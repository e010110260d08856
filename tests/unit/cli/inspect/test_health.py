"""Findings and recent events in the terminal."""

import socket

import pytest

from meshlb.cli.inspect import health
from meshlb.monitoring.decoded_views import decode
from meshlb.monitoring.findings.finding import Finding, Incident, Wording
from meshlb.views import StatusView
from tests.fakes.node import FakeNode
from tests.unit.cli.conftest import Invoke


def test_status_says_what_is_wrong_and_since_when(ask: Invoke) -> None:
    second = ask("status").stdout.splitlines()[1]
    assert "Member lb-3 is dead; since 2026-01-02 04:58:30 UTC" in second


def test_without_findings_all_is_well() -> None:
    assert health.finding_rows([], decode(StatusView, {}))["health"].plain == "All is well"


def test_a_finding_cannot_control_the_terminal() -> None:
    found = [Finding("warning", "rejected", Wording("Ingress \x1b[2J", "a path \x1b[2J"))]
    assert (
        "\x1b"
        not in health.summary_line(found).plain
        + health.finding_rows(found, decode(StatusView, {}))["rejected"].plain
    )


@pytest.mark.parametrize("at", ["lb-1", "lb-2"])
def test_failing_clients_change_the_exit_code_only_with_nagios(
    ask: Invoke, node: FakeNode, at: str
) -> None:
    node.more_findings = (
        Finding(
            "error",
            "errors",
            Wording("Clients fail"),
            causes=("a push",),
            incident=Incident(nodes=(at,)),
        ),
    )
    result = ask("status")
    assert result.exit_code == 0
    assert ask("status", "--nagios").exit_code == 2
    assert f"seen at {at} [{node.more_findings[0].id}] cause: a push" in " ".join(
        result.stdout.split()
    )


def test_status_has_groups_whose_rows_begin_with_their_names(ask: Invoke) -> None:
    names = [line.partition("  ")[0] for line in ask("status").stdout.splitlines()]
    firsts = [group.partition("\n")[0] for group in "\n".join(names).split("\n\n")]
    assert firsts == ["node", "ready", "cluster", "listener web"]


def test_a_frozen_node_is_critical_for_nagios(invoke: Invoke, monkeypatch) -> None:
    monkeypatch.setattr("meshlb.cli.client.TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        result = invoke("status", "--nagios", "--admin", f"127.0.0.1:{frozen.getsockname()[1]}")
    assert result.exit_code == 2
    assert result.stdout.startswith("MESHLB CRITICAL")
