"""Commands read the answers of any release as views."""

import json
from dataclasses import asdict

from meshlb.monitoring.decoded_views import evidence_from
from meshlb.monitoring.views import ConfigView
from tests.fakes.node import FakeNode


def test_views_come_back_whole_and_later_fields_are_ignored() -> None:
    views = FakeNode().status(), *FakeNode().members()
    status, *members = json.loads(json.dumps([asdict(each) | {"later": 1} for each in views]))
    evidence = evidence_from(status, members)
    assert (evidence.status, *evidence.members) == views


def test_fields_that_an_older_node_lacks_are_empty_or_have_their_defaults() -> None:
    status = evidence_from({"config": {"faults": ["a typo"]}}, ()).status
    assert (status.config, status.store.written) == (ConfigView(faults=("a typo",)), True)
    assert (status.splits, status.listeners, status.cluster, status.reason) == ((), {}, None, "")
