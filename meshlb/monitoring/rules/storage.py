"""The monitoring rules for data that a node cannot save, or has lost.

"Values" are the replicated data, mostly of Redis clients, on which the members vote. A finding with
`after_s=ONLY_IF_OPEN` raises no new alert, but keeps an open one from ending.
"""

from collections.abc import Iterator
from typing import Final

from meshlb.monitoring.findings.finding import ERROR, ONLY_IF_OPEN, WARNING, Finding, FindingType
from meshlb.monitoring.rules.evidence import Evidence

PINS_UNSAVED: Final = FindingType(
    "disk",
    ERROR,
    "The stick table cannot be saved",
    detail="{reason}; {waiting:,} records are only in memory",
)
VALUES_UNSAVED: Final = FindingType(
    "disk",
    ERROR,
    "Values cannot be saved, so Redis clients are refused",
    text="Values cannot be saved, so this node does not vote",
    detail="{reason}; its Redis clients can write only through a node that can save them",
)
MISSED_WRITES: Final = FindingType(
    "missed_writes",
    ERROR,
    "This node has missed writes, so Redis clients are refused",
    detail="bring back {voters}, or give these writes up with `meshlb forget`",
)
WAITING_FOR_PARTNER: Final = FindingType(
    "redis_waits",
    ERROR,
    "Redis clients are refused until {voter} is back",
    detail="it may have writes that this node lacks; start it or repair the network, or run"
    " `meshlb forget {voter}` if it will not return",
)
KEYS_WAIT_FOR_PARTNER: Final = WAITING_FOR_PARTNER.stage(
    WARNING, "Redis keys cannot be stored until {voter} is back"
)
VOTES_UNSAVED: Final = FindingType(
    "disk", ERROR, "This node cannot save its votes", detail="{reason}"
)
STORE_SET_ASIDE: Final = FindingType(
    "disk",
    WARNING,
    "A damaged store was set aside",
    detail="check the disk, and then delete {files} and the other files *.unusable",
)


def storage_findings(evidence: Evidence) -> Iterator[Finding]:
    """Yield findings for data that cannot be saved, missed writes, and damaged stores."""
    pin_store = evidence.status.store
    values = evidence.status.values
    if not pin_store.written:
        yield PINS_UNSAVED(reason=pin_store.reason, waiting=pin_store.waiting)

    votes_after_s = 0.0
    if values is not None and not values.written:
        yield VALUES_UNSAVED(reason=values.reason)
        # That finding says that the node does not vote, so unsaved votes need no new alert.
        votes_after_s = ONLY_IF_OPEN
    if values is not None and values.waits_for:
        # The port stays open at a site that has only ever published and subscribed.
        finding_type = WAITING_FOR_PARTNER if values.refuses_clients else KEYS_WAIT_FOR_PARTNER
        yield finding_type(voter=values.waits_for)
    elif values is not None and evidence.awaited_voters:
        yield MISSED_WRITES(voters=", ".join(evidence.awaited_voters))
    if evidence.vote_storage_error:
        yield VOTES_UNSAVED(reason=evidence.vote_storage_error, after_s=votes_after_s)
    if evidence.unusable_stores:
        yield STORE_SET_ASIDE(files=list(evidence.unusable_stores))
