"""The audit log: every node logs each change through the admin API, and who sent it.

The query string and most of the body are left out, as they may hold session keys and secrets.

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

LOGGED_BODY_FIELDS: Final = (
    "state",
    "weight",
    "weights",
    "for_s",
    "credential",
    "finish",
    "addresses",
)
"""The fields of a JSON body that hold no secrets, and are logged with their values."""
CHARACTERS_MAX: Final = 300
"""The longest text of a request that is logged, since the caller chooses it."""

STEP_LOG_INTERVAL_S: Final = 60.0
"""For how long further steps of a command, such as the pages of a backup, are not logged."""


class AuditEntry(NamedTuple):
    """One line of the audit log, as it is sent to the other members."""

    order: str
    """The request: its method, its path, and the body's fields that are safe to log."""
    by: str
    """The caller, as identified by its token or by the kernel."""
    claims: str
    """Who the caller says it is, in the parameter `by` or in X-Forwarded-For; not verified."""


AUDIT_ENTRIES: Final = Topic("orders", AuditEntry, in_lockdown=True)
"""The kind of message that carries entries to the other members.
It is also sent during a lockdown, the time while stolen cluster secrets are being replaced.
"""

log = structlog.get_logger()


class AuditLog:
    """Logs the changes that this node and the other members accept."""

    def __init__(self, mesh: Mesh) -> None:
        self._mesh = mesh
        """The node's access to the cluster."""
        self._suppressed_until: dict[tuple[str, str | None], float] = {}
        """When the next step may be logged, by the path and the name of the token."""
        mesh.broadcasts.handle(AUDIT_ENTRIES, _log_entry)

    def log_request(
        self, request: Request, body: Mapping[str, object], verified_caller: str
    ) -> None:
        """Log a request that has been carried out, even in part; tell the other members too."""
        body_fields = (f"{key}={body[key]}" for key in LOGGED_BODY_FIELDS if key in body)
        summary = " ".join((request.method, request.scope["path"], *body_fields))
        claimed_caller = request.query_params.get("by") or request.headers.get(
            "x-forwarded-for", ""
        )
        entry = AuditEntry(
            *(legible(text)[:CHARACTERS_MAX] for text in (summary, verified_caller, claimed_caller))
        )
        _log_entry(self._mesh.name, entry)
        self._mesh.best_effort.post(AUDIT_ENTRIES, entry)

    def log_step(self, request: Request, token_name: str | None, verified_caller: str) -> None:
        """Log a step of a backup, restore or rebalance, once a minute per token and path."""
        key = (request.scope["path"], token_name)
        now = time.monotonic()
        self._suppressed_until = {
            other_key: until for other_key, until in self._suppressed_until.items() if until > now
        }
        if key not in self._suppressed_until:
            self._suppressed_until[key] = now + STEP_LOG_INTERVAL_S
            self.log_request(request, {}, verified_caller)


def _log_entry(node: NodeName, entry: AuditEntry) -> None:
    order, by, claims = entry
    # With a message of their own, the blocks of fail2ban displace no other order in the events.
    if order.startswith("POST /v1/blocks"):
        log.info("block ordered or lifted", order=order, by=by, claims=claims, at_node=node)
    else:
        log.info("order given", order=order, by=by, claims=claims, at_node=node)
