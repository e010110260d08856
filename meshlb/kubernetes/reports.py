"""Tells Kubernetes what became of objects: their status, and Events about their faults.

Writing twice does no harm, as the status is the same at all nodes and an Event is named after its
content. So the nodes need no lock to choose the one that writes.

Each write is repeated on its own, and each namespace has its own queue. So a policy that refuses
one object, or a webhook that hangs for one namespace, holds up no other.
"""

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Final, NamedTuple, TypeVar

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
from meshlb.kubernetes.mirror import Mirror, summarize
from meshlb.net.containment import Contained
from meshlb.records import dataclass

K = TypeVar("K")

MESSAGE_BYTES_MAX: Final = 1_000
"""The longest message of an Event; newer parts of the API accept 1 KiB."""

REPORT_EVERY_S: Final = 1.0
"""How often the node looks for what is to be written."""

REPEAT_S_MAX: Final = 30.0
"""The longest pause before a write is repeated; it doubles from `REPORT_EVERY_S`."""

REPEATS_MAX: Final = 10
"""The most retries per round, as RBAC may refuse thousands. Each successful retry allows more."""

REQUESTS_MAX: Final = 8
"""How many writes are under way at once; further namespaces wait."""

_OF_THE_SERVER: Final = (0, HTTPStatus.UNAUTHORIZED, HTTPStatus.TOO_MANY_REQUESTS)
"""Statuses that concern the whole API server (0: no response), so they pause all writes."""

log = structlog.get_logger()


class Write(NamedTuple):
    """Something to be written about an object: the Event of this name, or else its status.

    Attributes:
        addresses: the status of an Ingress.
        digest: a hash of any other kind's status, so that a new status resets the back-off.
    """

    about: ObjectId
    event: str = ""
    addresses: tuple[str, ...] = ()
    digest: int = 0

    @property
    def namespace(self) -> str:
        """The namespace in whose queue it waits."""
        return self.about.name.namespace


@dataclass(frozen=True, slots=True)
class Attempt:
    """The latest attempt of a write that is still due.

    Attributes:
        fault: why it has failed; empty if the mirror only does not show its result yet.
    """

    fault: str
    pause_s: float
    repeat_at: float


class IngressReports:
    """Writes to the API server.

    Attributes:
        in_force: the findings of the applied routes; a status must not report unapplied ones.
    """

    def __init__(self, mirror: Mirror, settings: KubernetesSettings, node: str) -> None:
        """Write nothing yet; Events name `node` as their source."""
        self._mirror = mirror
        self._settings = settings
        self._node = node
        self._findings: IngressFindings | None = None
        self.in_force = GatewayFindings()
        self._statuses = StatusUpdates(mirror, settings)
        self._events: Mapping[Write, Object] = {}
        self._sent: set[Write] = set()
        self._due: set[Write] = set()
        self._attempts: dict[Write, Attempt] = {}
        self._busy: set[str] = set()
        """The namespaces whose queue is not empty."""
        self._requests = trio.CapacityLimiter(REQUESTS_MAX)
        self._paused_until = 0.0
        self._recovered = 0
        """The number of repeated writes that have succeeded in this round."""

    @property
    def fault(self) -> str:
        """What cannot be written, and why; empty if nothing has failed."""
        return summarize(each.fault for each in self._attempts.values())

    async def run(self, findings: Callable[[], IngressFindings | None]) -> None:
        """Write whatever is missing or outdated, until cancelled.

        Args:
            findings: returns what is to be reported; None while another node writes.
        """
        self._busy.clear()
        async with trio.open_nursery() as nursery:
            while True:
                if (found := findings()) is not None:
                    await self._statuses.compare(self.in_force)
                for namespace, writes in self._next_round(found).items():
                    self._busy.add(namespace)
                    nursery.start_soon(self._write_all, namespace, writes)
                await trio.sleep(REPORT_EVERY_S)

    def _next_round(self, findings: IngressFindings | None) -> dict[str, list[Write]]:
        """Return the writes of each namespace that is not busy; first attempts come first."""
        if findings is not None and findings is not self._findings:
            self._findings, self._events = findings, dict(self._events_of(findings))
            self._sent &= self._events.keys()
        due = [] if findings is None else list(self._outdated(findings))
        self._due = set(due)
        attempts = self._attempts = {
            each: attempt for each, attempt in self._attempts.items() if each in self._due
        }
        now = trio.current_time()
        idle = [w for w in due if w.namespace not in self._busy]
        repeats = [each for each in idle if each in attempts and attempts[each].repeat_at <= now]
        repeats.sort(key=lambda each: attempts[each].repeat_at)
        del repeats[REPEATS_MAX * (1 + self._recovered) :]
        self._recovered = 0
        queues: dict[str, list[Write]] = {}
        for each in [*(each for each in idle if each not in attempts), *repeats]:
            queues.setdefault(each.namespace, []).append(each)
        return queues

    def _outdated(self, findings: IngressFindings) -> Iterator[Write]:
        statuses = (Write(about, digest=each) for about, each in self._statuses.outdated.items())
        yield from sorted(statuses, key=lambda each: each.about.kind in ROUTE_KINDS)
        yield from (each for each in self._events if each not in self._sent)
        addresses = self._addresses()
        for name in findings.objects if addresses else ():
            obj = self._mirror.get(INGRESSES, name)
            if obj is not None and obj["addresses"] != addresses:
                yield Write(ObjectId(INGRESSES.name, name), addresses=tuple(addresses))

    async def _write_all(self, namespace: str, writes: Sequence[Write]) -> None:
        for each in writes:
            async with self._requests:
                await trio.sleep_until(self._paused_until)
                if each in self._due:
                    await self._attempt(each)
        self._busy.remove(namespace)

    async def _attempt(self, write: Write) -> None:
        earlier = self._attempts.get(write)
        fault = ""
        pause_s = REPORT_EVERY_S if earlier is None else min(2 * earlier.pause_s, REPEAT_S_MAX)
        failure = f"cannot write {'an Event' if write.event else 'the status'} of the {write.about}"
        with Contained("Kubernetes status") as sending:
            try:
                await self._send(write)
            except ApiError as error:
                if not _is_harmless(write, error):
                    fault = f"{failure}: {error}"
                if error.retry_after_s or error.status in _OF_THE_SERVER:
                    until = trio.current_time() + (error.retry_after_s or REPORT_EVERY_S)
                    self._paused_until = max(self._paused_until, until)
        if sending.has_failed:
            fault = f"{failure}: a bug in meshlb"
        if fault and not any(each.fault for each in self._attempts.values()):
            log.warning("cannot write the status or Events of Ingress objects", reason=fault)
        if not fault and write.event:
            self._sent.add(write)
        if not fault and earlier is not None and earlier.fault:
            self._recovered += 1
        self._attempts[write] = Attempt(fault, pause_s, trio.current_time() + pause_s)

    async def _send(self, write: Write) -> None:
        api, (namespace, name) = self._mirror.api, write.about.name
        if write.event:
            await api.create(f"/api/v1/namespaces/{namespace}/events", self._events[write])
        elif write.about.kind != INGRESSES.name:
            await self._statuses.write(write.about)
        else:
            listed = [{"ip" if as_ip(each) else "hostname": each} for each in write.addresses]
            status = {"status": {"loadBalancer": {"ingress": listed}}}
            await api.patch(f"{INGRESSES.path(namespace)}/{name}/status", status)

    def _addresses(self) -> list[str]:
        """Return the addresses for the status; none if it is not to be written, or not yet."""
        settings = self._settings
        if settings.status_service is None:
            return sorted({str(as_ip(each) or each.lower()) for each in settings.status_addresses})
        service = self._mirror.get(SERVICES, Name(*settings.status_service.split("/")))
        return [] if service is None else list(service["addresses"])

    def _events_of(self, findings: IngressFindings) -> Iterator[tuple[Write, Object]]:
        now = timestamp()
        for about, uid, reason, message in _faults_in(findings):
            name = about.name
            digest = hashlib.blake2b(f"{uid} {message}".encode(), digest_size=8).hexdigest()
            own = Name(name.namespace, f"{name.name[:200].rstrip('.-')}.{digest}")
            version = GATEWAY_KINDS.get(about.kind, INGRESSES).group.removeprefix("/apis/")
            involved = {"apiVersion": version, "kind": about.kind, "uid": uid}
            event = {
                "metadata": own._asdict(),
                "involvedObject": {**involved, **name._asdict()},
                "type": "Warning",
                "reason": reason,
                "message": message.encode()[:MESSAGE_BYTES_MAX].decode(errors="ignore"),
                "source": {"component": "meshlb", "host": self._node},
                "firstTimestamp": now,
                "lastTimestamp": now,
                "count": 1,
            }
            yield Write(about, own.name), event


def _faults_in(findings: IngressFindings) -> Iterator[tuple[ObjectId, str, str, str]]:
    """Yield the object, its uid, the reason and the message for each Event."""
    for name, reason, message in _rows(findings.rejected, findings.notes):
        yield ObjectId(INGRESSES.name, name), findings.objects[name]["uid"], reason, message
    summary = GatewaySummary.of(findings.gateway)
    for about, reason, message in _rows(summary.rejected, summary.notes):
        yield about, summary.uids[about], reason, message


def _rows(rejected: Mapping[K, str], notes: Mapping[K, list[str]]) -> Iterator[tuple[K, str, str]]:
    yield from ((key, "Rejected", reason) for key, reason in rejected.items())
    yield from ((key, "PartlyApplied", "; ".join(each)) for key, each in notes.items())


def _is_harmless(write: Write, error: ApiError) -> bool:
    """Return whether the object is going away or has a newer version, or the Event exists."""
    is_gone = error.status == HTTPStatus.NOT_FOUND or "NamespaceTerminating" in error.causes
    return is_gone or (error.status == HTTPStatus.CONFLICT and not write.addresses)
