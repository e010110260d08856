"""The table of features and protocols, and the page of the manual that is made from it."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from tests.peers.protocols import checks
from tests.peers.protocols.cell import Cell, Story
from tests.peers.protocols.clients import (
    COLUMNS,
    Client,
    Forward,
    Http,
    Passthrough,
    Redis,
    Tcp,
    Udp,
    WebSocket,
)


@dataclass(frozen=True)
class Row:
    """A feature. Its `check` runs for every column that has no reason.

    Attributes:
        words: what the manual says in place of "yes".
        reasons: why the feature makes no sense for a protocol.
        apart: the columns that use a single node, apart from the cluster of the other cells.
    """

    title: str
    check: Callable[[Cell], Story]
    words: Mapping[type[Client], str] = field(default_factory=dict)
    reasons: Mapping[type[Client], str] = field(default_factory=dict)
    apart: tuple[type[Client], ...] = ()


NO_BACKENDS = {Redis: "The Redis port has no backends: every node serves all values itself."}
PARENTS = {Forward: "parents"}

ROWS = (
    Row("[access log](monitoring/requests.md#connections-and-tunnels)", checks.access_log),
    Row("[`from`, `not_from`](configuration.md#listenerfrom)", checks.addresses),
    Row("[`block`](blocking.md)", checks.blocks),
    Row(
        "[rate limit](guarantees.md#limits)",
        checks.rate_limit,
        {Http: "requests", WebSocket: "handshakes", Udp: "flows", Forward: "requests"}
        | dict.fromkeys((Tcp, Passthrough, Redis), "connections"),
        apart=COLUMNS,  # Members that are late with their answers would halve the limit.
    ),
    Row("[`pins`, `explain`](commands.md)", checks.pins, reasons=NO_BACKENDS),
    Row("[`drill`](drills.md)", checks.drill, apart=COLUMNS[:-1]),
    Row(
        "[`rebalance`](rebalancing.md)",
        checks.rebalance,
        dict.fromkeys((Tcp, Passthrough, Forward, Redis), "on request"),
        {
            Http: "HTTP clients open new connections often, and spread over the nodes that way.",
            Udp: (
                "A node cannot send a UDP client to another node. `rebalance --pool` does move"
                " flows to other backends."
            ),
        },
    ),
    Row(
        "[splits](deploying.md#versions-of-an-application)",
        checks.splits,
        reasons=NO_BACKENDS
        | {Forward: "The client names its destination, so there is no version to choose."},
    ),
    Row("[drain of a backend](deploying.md#draining)", checks.backend_drain, PARENTS, NO_BACKENDS),
    Row("[drain of a node](operating.md#drain)", checks.node_drain, apart=COLUMNS),
    Row(
        "[slow start](backends.md#weights-and-slow-start)",
        checks.slow_start,
        PARENTS,
        NO_BACKENDS,
    ),
    Row("[backups](backends.md#zones-and-backups)", checks.backups, PARENTS, NO_BACKENDS),
    Row("waiting for a backend that restarts", checks.restart, PARENTS, NO_BACKENDS),
    Row("[metrics](monitoring/metrics.md)", checks.metrics, apart=(Redis,)),
    Row("[findings](monitoring/outages.md)", checks.findings, apart=(Redis,)),
)


def markdown() -> str:
    """Return the table of docs/protocols.md, and the reasons for its dashes."""
    reasons = list(dict.fromkeys(reason for row in ROWS for reason in row.reasons.values()))

    def text(row: Row, kind: type[Client]) -> str:
        if kind in row.reasons:
            return f"\N{EN DASH} ({reasons.index(row.reasons[kind]) + 1})"
        return row.words.get(kind, "yes")

    table = [
        ["feature", *(kind.title for kind in COLUMNS)],
        ["---"] * (1 + len(COLUMNS)),
        *([row.title, *(text(row, kind) for kind in COLUMNS)] for row in ROWS),
    ]
    notes = (f"{number}. {each}" for number, each in enumerate(reasons, start=1))
    return "\n".join((*(f"| {' | '.join(line)} |" for line in table), "", *notes))
