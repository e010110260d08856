"""What monitoring remembers through an upgrade, so that no incident ends or begins again."""

from collections.abc import Sequence
from typing import Any, TypedDict

from meshlb.core.monitoring.outages import OutageDetector
from meshlb.node.upgrade.handoff import NodeState


class _Packed(TypedDict):
    outages: dict[str, Any]
    onsets: dict[str, str]
    rule_faults: Sequence[Sequence[str]]


class MonitoringState:
    """The state that is handed over in an upgrade; `NodeState` documents these fields."""

    def __init__(self) -> None:
        self.outages = OutageDetector()
        self.onsets: dict[str, str] = {}
        self.rule_faults: Sequence[Sequence[str]] = ()

    def pack(self) -> _Packed:
        """Return the fields for `NodeState`."""
        outages = self.outages.pack()
        onsets = dict(self.onsets)
        return {"outages": outages, "onsets": onsets, "rule_faults": self.rule_faults}

    def restore_faults(self, state: NodeState) -> None:
        """Take over the faults of sticky rules, before monitoring starts."""
        self.rule_faults = state.rule_faults

    def restore_incidents(self, state: NodeState) -> None:
        """Take over outages and the times of findings, once clients are served."""
        self.outages.restore(state.outages or {})
        self.onsets.update(state.onsets)
