"""Holds the monitoring state that is handed to the next process in a hot upgrade.

An incident is a finding (a detected problem) that has lasted long enough to be reported. Without
this state, each open incident would seem to end, and then to begin again.
"""

from collections.abc import Sequence
from typing import Any, TypedDict

from meshlb.core.monitoring.outages import OutageDetector
from meshlb.node.upgrade.handoff import NodeState


class _PackedState(TypedDict):
    outages: dict[str, Any]
    onsets: dict[str, str]
    rule_faults: Sequence[Sequence[str]]


class MonitoringState:
    """The part of `NodeState`, the payload of an upgrade, that belongs to monitoring."""

    def __init__(self) -> None:
        self.outages = OutageDetector()
        self.onsets: dict[str, str] = {}
        """When each open incident began, by the id of its finding."""
        self.rule_faults: Sequence[Sequence[str]] = ()
        """The sticky rules that do not work, as (pool, flaw, cookie) rows."""

    def pack(self) -> _PackedState:
        """Return the fields for `NodeState`."""
        outages = self.outages.pack()
        onsets = dict(self.onsets)
        return {"outages": outages, "onsets": onsets, "rule_faults": self.rule_faults}

    def restore_faults(self, state: NodeState) -> None:
        """Take over the faults of sticky rules, before monitoring starts."""
        self.rule_faults = state.rule_faults

    def restore_incidents(self, state: NodeState) -> None:
        """Take over the outages and the start times of incidents, once clients are served."""
        self.outages.restore(state.outages or {})
        self.onsets.update(state.onsets)
