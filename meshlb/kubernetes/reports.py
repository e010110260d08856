"""Reports the results of the translation to Kubernetes: each object's status, and warning Events.

Writing twice does no harm, as the status is the same at all nodes and an Event is named after its
content. So the nodes need no lock to choose the one that writes.

Each write is retried separately, and each namespace has its own queue. So an admission policy that
refuses one object, or a webhook that hangs for one namespace, holds up no other.
"""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Final, NamedTuple

import structlog
import trio

from meshlb.config.schema import KubernetesSettings
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.kubernetes.api import ApiError, Object, timestamp
from meshlb.kubernetes.gateway.objects import ROUTE_KINDS, GatewayFindings, ObjectId
from meshlb.kubernetes.gateway.status_updates import StatusUpdates
from meshlb.kubernetes.gateway.summary import GatewaySummary
from meshlb.kubernetes.ingresses import IngressFindings
from meshlb.kubernetes.kinds import GATEWAY_KINDS, INGRESSES, SERVICES, Name
from meshlb.kubernetes.mirror import Mirror, summarize_faults
from meshlb.net.containment import Contained
from meshlb.records import dataclass

MESSAGE_BYTES_MAX: Final = 1_000
"""The longest message of an Event; newer parts of the API accept 1 KiB."""

REPORT_EVERY_S: Final = 1.0
"""How often the node checks which statuses and Events have to be written."""

RETRY_S_MAX: Final = 30.0
"""The longest backoff before a write is retried; it doubles from `REPORT_EVERY_S`."""

RETRIES_MAX: Final = 10
"""The most retries in a round, as RBAC may refuse thousands of writes.

Each retry that succeeds allows this many more in the next round.
"""

REQUESTS_MAX: Final = 8
"""How many writes are under way at once; further namespaces wait."""

_SERVER_WIDE_STATUSES: Final = (0, HTTPStatus.UNAUTHORIZED, HTTPStatus.TOO_MANY_REQUESTS)
"""HTTP statuses that concern the whole API server (0: no response), so they pause all writes."""

log = structlog.get_logger()


class Write(NamedTuple):
    """One write to the API server: an Event about an object, or that object's status.

    Attributes:
        event_name: the name of the Event to create; empty if the status is to be written.
        addresses: for the status of an Ingress, the addresses of its load balancer.
        digest: a hash of any other kind's status, so that a new status resets the backoff.
    """

    object_id: ObjectId
    event_name: str = ""
    addresses: tuple[str, ...] = ()
    digest: int = 0

    @property
    def namespace(self) -> str:
        """The namespace in whose queue this write waits."""
        return self.object_id.name.namespace


@dataclass(frozen=True, slots=True)
class Attempt:
    """The latest attempt of a write that still seems to be needed.

    Attributes:
        fault: why it has failed. It is empty after a harmless failure, and after a success whose
            result the node's watch has not delivered yet.
    """

    fault: str
    backoff_s: float
    retry_at: float


class IngressReports:
    """Writes the statuses of Ingress and Gateway API objects, and Events about their problems.

    Attributes:
        applied_findings: the translation results for the Gateway API objects whose routes are
            applied. Statuses are made from these, because a status must not report unapplied
            routes.
    """

    def __init__(self, mirror: Mirror, settings: KubernetesSettings, node: str) -> None:
        """Write nothing yet; Events name `node` as their source."""
        self._mirror = mirror
        self._settings = settings
        self._node = node
        self._findings: IngressFindings | None = None
        self.applied_findings = GatewayFindings()
        self._statuses = StatusUpdates(mirror, settings)
        self._events: Mapping[Write, Object] = {}
        """The Events that `_findings` calls for, each with its manifest."""
        self._sent_events: set[Write] = set()
        self._needed_writes: set[Write] = set()
        self._attempts: dict[Write, Attempt] = {}
        self._busy_namespaces: set[str] = set()
        """The namespaces whose queue is not empty."""
        self._request_limiter = trio.CapacityLimiter(REQUESTS_MAX)
        self._paused_until = 0.0
        """No write begins before this time, after a `Retry-After` or a failure of the whole server.
        """
        self._successful_retries = 0
        """The number of failed writes whose retry has succeeded in this round."""

    @property
    def fault(self) -> str:
        """What cannot be written, and why; empty if nothing has failed."""
        return summarize_faults(attempt.fault for attempt in self._attempts.values())

    async def run(self, get_findings: Callable[[], IngressFindings | None]) -> None:
        """Write the statuses and Events that are missing or outdated, until cancelled.

        Args:
            get_findings: returns the results to report; None while another node is the writer.
        """
        self._busy_namespaces.clear()
        async with trio.open_nursery() as nursery:
            while True:
                if (findings := get_findings()) is not None:
                    # This updates `_statuses.outdated`, which `_missing_writes` reads.
                    await self._statuses.compare(self.applied_findings)
                for namespace, writes in self._next_round(findings).items():
                    self._busy_namespaces.add(namespace)
                    nursery.start_soon(self._write_all, namespace, writes)
                await trio.sleep(REPORT_EVERY_S)

    def _next_round(self, findings: IngressFindings | None) -> dict[str, list[Write]]:
        """Return the writes to start now, by idle namespace; first attempts precede retries."""
        if findings is not None and findings is not self._findings:
            self._findings = findings
            self._events = dict(self._events_of(findings))
            self._sent_events &= self._events.keys()

        needed = [] if findings is None else list(self._missing_writes(findings))
        self._needed_writes = set(needed)
        attempts = self._attempts = {
            write: attempt
            for write, attempt in self._attempts.items()
            if write in self._needed_writes
        }

        now = trio.current_time()
        startable = [write for write in needed if write.namespace not in self._busy_namespaces]
        retries = [
            write for write in startable if write in attempts and attempts[write].retry_at <= now
        ]
        retries.sort(key=lambda write: attempts[write].retry_at)
        del retries[RETRIES_MAX * (1 + self._successful_retries) :]
        self._successful_retries = 0

        first_attempts = (write for write in startable if write not in attempts)
        queues: dict[str, list[Write]] = {}
        for write in [*first_attempts, *retries]:
            queues.setdefault(write.namespace, []).append(write)
        return queues

    def _missing_writes(self, findings: IngressFindings) -> Iterator[Write]:
        """Yield the needed writes: Gateway API statuses (routes last), Events, Ingress statuses."""
        statuses = (
            Write(object_id, digest=digest) for object_id, digest in self._statuses.outdated.items()
        )
        yield from sorted(statuses, key=lambda write: write.object_id.kind in ROUTE_KINDS)
        yield from (write for write in self._events if write not in self._sent_events)
        addresses = self._status_addresses()
        for name in findings.objects if addresses else ():
            obj = self._mirror.get(INGRESSES, name)
            if obj is not None and obj["addresses"] != addresses:
                yield Write(ObjectId(INGRESSES.name, name), addresses=tuple(addresses))

    async def _write_all(self, namespace: str, writes: Sequence[Write]) -> None:
        for write in writes:
            async with self._request_limiter:
                await trio.sleep_until(self._paused_until)
                if write in self._needed_writes:  # It may have become unnecessary while it waited.
                    await self._attempt(write)
        self._busy_namespaces.remove(namespace)

    async def _attempt(self, write: Write) -> None:
        """Send one write, and record its outcome and the time for its retry."""
        previous = self._attempts.get(write)
        fault = ""
        backoff_s = REPORT_EVERY_S if previous is None else min(2 * previous.backoff_s, RETRY_S_MAX)
        subject = "an Event" if write.event_name else "the status"
        error_prefix = f"cannot write {subject} of the {write.object_id}"
        with Contained("Kubernetes status") as sending:
            try:
                await self._send(write)
            except ApiError as error:
                if not _is_harmless(write, error):
                    fault = f"{error_prefix}: {error}"
                if error.retry_after_s or error.status in _SERVER_WIDE_STATUSES:
                    until = trio.current_time() + (error.retry_after_s or REPORT_EVERY_S)
                    self._paused_until = max(self._paused_until, until)
        if sending.has_failed:
            fault = f"{error_prefix}: a bug in meshlb"

        # Log only the first of a series of failures.
        if fault and not any(attempt.fault for attempt in self._attempts.values()):
            log.warning("cannot write the status or Events of Ingress objects", reason=fault)
        if not fault and write.event_name:
            self._sent_events.add(write)
        if not fault and previous is not None and previous.fault:
            self._successful_retries += 1
        self._attempts[write] = Attempt(fault, backoff_s, trio.current_time() + backoff_s)

    async def _send(self, write: Write) -> None:
        api = self._mirror.api
        namespace, name = write.object_id.name
        if write.event_name:
            await api.create(f"/api/v1/namespaces/{namespace}/events", self._events[write])
        elif write.object_id.kind != INGRESSES.name:
            await self._statuses.write(write.object_id)
        else:
            entries = [
                {"ip" if as_ip(address) else "hostname": address} for address in write.addresses
            ]
            status = {"status": {"loadBalancer": {"ingress": entries}}}
            await api.patch(f"{INGRESSES.path(namespace)}/{name}/status", status)

    def _status_addresses(self) -> list[str]:
        """Return the addresses for the status of Ingresses; empty if none are set or known."""
        settings = self._settings
        if settings.status_service is None:
            return sorted(
                {str(as_ip(address) or address.lower()) for address in settings.status_addresses}
            )
        service = self._mirror.get(SERVICES, Name(*settings.status_service.split("/")))
        return [] if service is None else list(service["addresses"])

    def _events_of(self, findings: IngressFindings) -> Iterator[tuple[Write, Object]]:
        """Yield the write and the manifest of an Event for each rejection or list of warnings."""
        now = timestamp()
        for object_id, uid, reason, message in _faults_in(findings):
            name = object_id.name
            digest = hashlib.blake2b(f"{uid} {message}".encode(), digest_size=8).hexdigest()
            # The name follows from the content, so that all nodes choose the same one.
            event_name = Name(name.namespace, f"{name.name[:200].rstrip('.-')}.{digest}")
            api_version = GATEWAY_KINDS.get(object_id.kind, INGRESSES).group.removeprefix("/apis/")
            involved = {"apiVersion": api_version, "kind": object_id.kind, "uid": uid}
            event = {
                "metadata": event_name._asdict(),
                "involvedObject": {**involved, **name._asdict()},
                "type": "Warning",
                "reason": reason,
                "message": message.encode()[:MESSAGE_BYTES_MAX].decode(errors="ignore"),
                "source": {"component": "meshlb", "host": self._node},
                "firstTimestamp": now,
                "lastTimestamp": now,
                "count": 1,
            }
            yield Write(object_id, event_name.name), event


def _faults_in(findings: IngressFindings) -> Iterator[tuple[ObjectId, str, str, str]]:
    """Yield the object, its uid, the reason and the message for each Event."""
    for name, reason, message in _reasons_and_messages(findings.rejected, findings.notes):
        yield ObjectId(INGRESSES.name, name), findings.objects[name]["uid"], reason, message
    summary = GatewaySummary.of(findings.gateway)
    for object_id, reason, message in _reasons_and_messages(summary.rejected, summary.notes):
        yield object_id, summary.uids[object_id], reason, message


def _reasons_and_messages[K](
    rejected: Mapping[K, str], notes: Mapping[K, list[str]]
) -> Iterator[tuple[K, str, str]]:
    """Yield (object, the Event's `reason`, its message) for each rejection and list of notes."""
    yield from ((key, "Rejected", reason) for key, reason in rejected.items())
    yield from ((key, "PartlyApplied", "; ".join(texts)) for key, texts in notes.items())


def _is_harmless(write: Write, error: ApiError) -> bool:
    """Return whether a write has failed for a reason that need not be reported.

    That is so if the object is gone, or its namespace is being deleted. A 409 Conflict is harmless
    too, except for the status of an Ingress: it means that a Gateway API object has a newer
    version, or that the Event exists already.
    """
    is_gone = error.status == HTTPStatus.NOT_FOUND or "NamespaceTerminating" in error.causes
    return is_gone or (error.status == HTTPStatus.CONFLICT and not write.addresses)
