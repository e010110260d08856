"""Classifies the outcomes of clients as served, failed or refused, for the outage detector.

A client has failed if the node or a backend is at fault, as with a 502. It was refused if it may be
at fault itself, as with a 404.

An outcome is the label of a `Reason`, perhaps with `Remark`s after colons: `served:slow` is a
response that was much slower than before. An unknown label, from a later release, is not counted.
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
"""The descriptions of the remarks which say that clients are served worse than before."""

NO_BACKEND_LABELS: Final = frozenset(
    reason.label
    for reason in (
        Reason.NO_BACKEND,
        Reason.LOCKED_OUT,
        Reason.CONNECT_REFUSED,
        Reason.CONNECT_FAILED,
        Reason.CONNECT_TIMEOUT,
        Reason.PORT_UNREACHABLE,
    )
)
"""The labels of the failures that stop as soon as the pool has a backend again."""


def is_failure(outcome: str) -> bool:
    """Return whether the node or a backend is at fault."""
    return (reason := Reason.find(outcome)) is not None and reason.blame is Blame.SERVICE


def classify_clients(label_set: TrafficScope, outcome: str, clients: int) -> ClientCounts:
    """Count a number of `clients` with the same outcome as served, failed or refused.

    `label_set` says where they were: at which node, listener, route, pool and backend.
    """
    label, *remarks = outcome.split(":")
    if Remark.STRANGER in remarks:  # The client itself is at fault, so it is not counted.
        return ClientCounts(label_set, 0, {}, {})

    # This weighs the evidence that refused clients are not at fault; `STEPS_MIN` is conclusive.
    # `CROWD`: clients from many addresses have this outcome. `LOST`: the request used to work.
    proofs = STEPS_MIN if Remark.CROWD in remarks else int(Remark.LOST in remarks)

    # Missing images and degraded responses count as refusals, under the name of their remark.
    if Remark.IMAGE in remarks:
        return ClientCounts(label_set, 0, {}, {Remark.IMAGE.value: clients}, proofs)
    if label == SERVED and remarks and remarks[0] in SYMPTOMS:
        return ClientCounts(label_set, 0, {}, {remarks[0]: clients}, proofs)
    return ClientCounts(
        label_set,
        served=clients if label == SERVED else 0,
        failed={label: clients} if is_failure(label) else {},
        # `REFUSALS` are the outcomes that may be the fault of either side.
        refused={label: clients} if label in REFUSALS else {},
        proofs=proofs,
    )


def describe(outcome: str) -> str:
    """Return the label of a `Reason`, or one of the `SYMPTOMS`, in plain words."""
    return (
        reason.description if (reason := Reason.find(outcome)) else SYMPTOMS.get(outcome, outcome)
    )
