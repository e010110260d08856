"""Commands read the answers of any release as views."""

import json
from dataclasses import asdict

from meshlb.model import BackendState
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.views import BackendView, ConfigView, EventView, MemberView, StatusView
from tests.fakes.node import FakeNode


def test_views_come_back_whole_and_later_fields_are_ignored() -> None:
    views = FakeNode().status(), *FakeNode().members()
    status, *members = json.loads(json.dumps([asdict(each) | {"later": 1} for each in views]))
    assert (decode(StatusView, status), *decode_each(MemberView, members)) == views


def test_fields_that_an_older_node_lacks_are_empty_or_have_their_defaults() -> None:
    status = decode(StatusView, {"config": {"faults": ["a typo"]}})
    assert (status.config, status.store.written) == (ConfigView(faults=("a typo",)), True)
    assert (status.splits, status.listeners, status.cluster, status.reason) == ((), {}, None, "")


def test_a_view_keeps_later_fields() -> None:
    status = decode(StatusView, {"findings": [], "later": 1})
    assert status.json == {"findings": [], "later": 1}
    assert "json" not in asdict(status)


def test_a_state_of_a_later_release_and_a_null_in_an_event_are_kept() -> None:
    assert decode(BackendView, {"state": "up"}).state is BackendState.UP
    assert decode(BackendView, {"state": "asleep"}).state == "asleep"
    assert decode(EventView, {"fields": {"zone": None}}).fields == {"zone": None}
