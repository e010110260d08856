"""The audit log: every node logs each change through the admin API, and who sent it.

Queries and most of a body are left out, as they may hold session keys and secrets.

Spec: protocol/spec/broadcast.md, B73.
"""

import time
from collections.abc import Mapping
from typing import Final, NamedTuple

import structlog
from starlette.requests import Request

from meshlb.cluster.mesh import Mesh
from meshlb.model import NodeName
from meshlb.text.terminal import legible
from meshlb.wire.topics import Topic

PUBLIC_KEYS: Final = ("state", "weight", "weights", "for_s", "credential", "finish")
CHARACTERS_MAX: Final = 300
"""The longest text of a request that is logged, since the caller chooses it."""

PAGES_QUIET_S: Final = 60.0
"""For how long further pages of a backup or a restore are not logged."""


class GivenOrder(NamedTuple):
    """An audit entry. `by` is the verified caller, and `claims` its self-declared identity."""

    order: str
    by: str
    claims: str


AUDIT_ENTRIES: Final = Topic("orders", GivenOrder, in_lockdown=True)

log = structlog.get_logger()


class AuditLog:
    """Logs the changes that this node and the other members accept."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        self._quiet_until: dict[tuple[str, str | None], float] = {}
        mesh.broadcasts.handle(AUDIT_ENTRIES, _log)

    def note(self, request: Request, body: Mapping[str, object], by: str) -> None:
        """Log a request that has been carried out, and tell the members."""
        values = (f"{key}={body[key]}" for key in PUBLIC_KEYS if key in body)
        text = " ".join((request.method, request.scope["path"], *values))
        claims = request.query_params.get("by") or request.headers.get("x-forwarded-for", "")
        entry = GivenOrder(*(legible(it)[:CHARACTERS_MAX] for it in (text, by, claims)))
        _log(self._mesh.name, entry)
        self._mesh.best_effort.post(AUDIT_ENTRIES, entry)

    def note_page(self, request: Request, token_name: str | None, by: str) -> None:
        """Log a step of a backup, restore or rebalance, once a minute per token and path."""
        key = (request.scope["path"], token_name)
        now = time.monotonic()
        self._quiet_until = {each: end for each, end in self._quiet_until.items() if end > now}
        if key not in self._quiet_until:
            self._quiet_until[key] = now + PAGES_QUIET_S
            self.note(request, {}, by)


def _log(node: NodeName, entry: GivenOrder) -> None:
    log.info("order given", order=entry.order, by=entry.by, claims=entry.claims, at_node=node)
