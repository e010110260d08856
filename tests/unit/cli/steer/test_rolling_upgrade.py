"""The order in which members are upgraded, and where the command stops."""

import socket
import time
from dataclasses import asdict
from itertools import count
from typing import Any
from unittest.mock import Mock

import pytest

from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.cli.steer.own_upgrade import upgrade_node
from meshlb.cli.steer.rolling_upgrade import RollingUpgrade
from meshlb.views import MemberUpgradeView


@pytest.fixture(autouse=True)
def fast_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda seconds: None)
    monkeypatch.setattr(time, "monotonic", count().__next__)


class Api:
    """The admin API of `a`, in a cluster that has version 2 installed."""

    def __init__(self, **outcomes: dict[str, Any]) -> None:
        views = (MemberUpgradeView(name=name, pid=1, version="1", installed="2") for name in "abcd")
        self.members = {each.name: asdict(each) for each in views}
        self.members["a"] |= {"is_self": True}
        self.outcomes, self.ordered = outcomes, ""

    def get(self, path: str) -> Any:
        status = {**self.members["a"], "ready": True, "upgrade": {"failed_at": None}}
        members = [{**each} for each in self.members.values()]
        if path in ("/v1/status", "/v1/upgrade"):
            return status
        return {"members": members, "upgrades": members}

    def send(self, method: str, path: str, **query: object) -> Any:
        if method == "POST":
            name = "a" if path == "/v1/upgrade" else path[-1]
            self.ordered += name
            self.members[name] |= self.outcomes.pop(name, {"pid": 2, "version": "2"})
        return self.get(path)

    def upgrade_all(self) -> None:
        RollingUpgrade(self, as_json=False).run()


@pytest.mark.parametrize(
    ("outcome", "said"),
    [
        ({"faults": ["no memory"]}, "c: no memory"),
        ({"pid": 0, "not_ready": "it is dead"}, "c: has not come back, as it is dead"),
        ({"pid": 2, "not_ready": "it lacks values"}, "c: has not come back, as it lacks values"),
    ],
)
def test_it_stops_at_a_member_that_fails_and_continues_there(outcome: Any, said: str) -> None:
    api = Api(c=outcome)
    with pytest.raises(NodeRefusedError, match=f"(?s){said}.*stopped after upgrading b;"):
        api.upgrade_all()
    assert api.ordered == "bc"
    api.members["c"] |= {"pid": 1, "not_ready": "", "faults": []}
    api.upgrade_all()
    assert api.ordered == "bccda"


@pytest.mark.parametrize(
    ("state", "said"),
    [
        ({"is_container": True}, "d: an upgrade would end its container"),
        ({"pid": 0, "not_ready": "it is dead"}, "d: it is dead"),
        ({"faults": ["line 3: unknown"]}, "d: line 3: unknown"),
    ],
)
def test_no_member_is_upgraded_if_one_has_an_obstacle(state: Any, said: str) -> None:
    api = Api()
    api.members["d"] |= state
    with pytest.raises(NodeRefusedError, match=said):
        api.upgrade_all()
    assert api.ordered == ""


def test_a_container_that_needs_no_upgrade_does_not_hold_up_the_others() -> None:
    api = Api()
    api.members["d"] |= {"is_container": True, "installed": "1"}
    api.upgrade_all()
    assert api.ordered == "bca"


def test_a_certificate_without_the_bound_address_does_not_hide_a_failed_upgrade() -> None:
    client = Mock()
    client.send.return_value = {"pid": 2, "admin": "10.0.0.1:9901"}
    client.for_new_bind_address().get.side_effect = NodeRefusedError("mismatch", code="tls_failed")
    client.get.side_effect = [{"members": []}] + [
        {"pid": 1, "upgrade": {"failed_at": at, "reason": "no memory"}} for at in (None, None, "1")
    ]
    with pytest.raises(NodeRefusedError, match="no memory"):
        upgrade_node(client)


@pytest.mark.parametrize(
    "line", ["upgrade --all", "push -", "keys rotate secret", "keys rotate ca"]
)
def test_an_interrupted_job_says_that_it_can_be_run_again(
    invoke: Any, admin: str, line: str
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "getaddrinfo", Mock(side_effect=KeyboardInterrupt))
        done = invoke(*line.split(), "--admin", admin)
    assert done.exit_code == 130, done.stderr
    assert done.stderr.endswith("run this command again\n")
