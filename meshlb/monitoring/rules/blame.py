"""Tells the outage detector whether an outcome counts as served, failed or refused.

An outcome is the label of a `Reason`, perhaps with `Remark`s after colons, for example that a
response was much slower than before. An unknown label, from a later release, is not counted.
"""

from typing import Final

from meshlb.core.monitoring.outages import STEPS_MIN, ClientCounts, TrafficScope
from meshlb.core.monitoring.served_before import REFUSALS
from meshlb.outcomes import Blame, Reason, Remark

SERVED: Final = Reason.SERVED.label

SYMPTOMS: Final[dict[str, str]] = {
    Remark.REDIRECTED: "clients get redirects in place of pages that were served before",
    Remark.SLOW: "responses are much slower than before",
    Remark.BRIEF: "the backend answers and closes at once, although connections used to last",
    Remark.IMAGE: "images that were served before get status 404",
}

WITHOUT_BACKEND: Final = frozenset(
    each.label
    for each in (
        Reason.NO_BACKEND,
        Reason.CONNECT_REFUSED,
        Reason.CONNECT_FAILED,
        Reason.CONNECT_TIMEOUT,
        Reason.PORT_UNREACHABLE,
    )
)
"""The reasons that end as soon as the pool has a backend again."""


def is_failure(outcome: str) -> bool:
    """Return whether the node or a backend is at fault."""
    return (reason := Reason.find(outcome)) is not None and reason.blame is Blame.SERVICE


def counts_of(label_set: TrafficScope, outcome: str, clients: int) -> ClientCounts:
    """Classify `clients` with this outcome as served, failed or refused, for the detector."""
    label, *remarks = outcome.split(":")
    if Remark.STRANGER in remarks:
        return ClientCounts(label_set, 0, {}, {})
    proofs = STEPS_MIN if Remark.CROWD in remarks else int(Remark.LOST in remarks)
    if Remark.IMAGE in remarks:
        return ClientCounts(label_set, 0, {}, {Remark.IMAGE.value: clients}, proofs)
    if label == SERVED and remarks and remarks[0] in SYMPTOMS:
        return ClientCounts(label_set, 0, {}, {remarks[0]: clients}, proofs)
    return ClientCounts(
        label_set,
        served=clients if label == SERVED else 0,
        failed={label: clients} if is_failure(label) else {},
        refused={label: clients} if label in REFUSALS else {},
        proofs=proofs,
    )


def describe(outcome: str) -> str:
    """Return the reason or the symptom in plain words."""
    return reason.words if (reason := Reason.find(outcome)) else SYMPTOMS.get(outcome, outcome)
