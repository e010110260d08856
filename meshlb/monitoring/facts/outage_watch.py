"""Feeds a node's counters to the outage detector, and picks the outages that this node reports.

A 404 may come from a scanner, or from a deployment that has lost a page. To tell them apart, the
node remembers which pages it has served before, and keeps that history in a file across restarts.
Clients are counted by label set: a combination of node, listener, route, pool and backend. A
service is a pool or, for clients that reach no pool, a route or listener.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final
from zlib import crc32

from meshlb.cluster.mesh import Mesh
from meshlb.config.certificates.dates import utc_now
from meshlb.config.schema import Table
from meshlb.core.monitoring.outages import Outage, OutageDetector, TrafficScope
from meshlb.core.monitoring.served_before import RowKey, ServedBefore
from meshlb.counters import ProxyCounters
from meshlb.files.disk_threads import in_own_thread
from meshlb.logs.recent_events import ITEMS_MAX, RecentEvents, recent
from meshlb.model import PoolName
from meshlb.monitoring.events import EventFilter, worded_events
from meshlb.monitoring.facts.client_outcomes import BuiltinServices, client_outcomes
from meshlb.monitoring.facts.recent_clients import RecentClients
from meshlb.monitoring.history_files import HistoryFile
from meshlb.monitoring.rules.blame import NO_BACKEND_LABELS
from meshlb.monitoring.rules.evidence import RecentChange
from meshlb.net import alarms
from meshlb.net.containment import Contained, keep_running
from meshlb.node.config.reloading import Reloader
from meshlb.node.serving import Serving
from meshlb.outcomes import NAME_SERVER, REDIS_PORT, ClientSample, Reason, Remark
from meshlb.views import EventView

STEP_S: Final = 2.0
"""How often the counters are read and fed to the detector."""

HISTORY_FILE: Final = "served"
"""The file in the data directory with the served pages and the detector's baselines."""

SAVE_S_MAX: Final = 3_600.0
"""The history is saved when the total time with traffic has grown by a third, or by this much."""

ROUTES_COMPARED_MAX: Final = 100
"""The most routes for which the settings get a checksum; computing more would delay clients.

Settings without a checksum count as changed at each start.
"""

CHANGE_EVENT_PREFIXES: Final = (
    "configuration reloaded",
    "replaced certificate files applied",
    "upgrade: the new program is there",
    "applied a backend ",
    "applied the weights of a split",
    "discovery changed",
)
"""Prefixes of the log events that may be the cause of a later outage."""


class OutageWatch:
    """Polls the outcomes of this node's clients, and passes them on to outage detection.

    Attributes:
        clients: the numbers of served and failed clients in the last minutes, at all nodes. Its
            `step` shares this node's counts, and feeds those of all nodes to the detector.
    """

    def __init__(
        self,
        mesh: Mesh,
        serving: Serving,
        reloader: Reloader,
        *,
        ports: BuiltinServices,
        detector: OutageDetector,
        folder: Path,
        may_jump: Callable[[], bool],
    ) -> None:
        """Prepare the detection, which `run` starts.

        Args:
            serving: serves the clients; its `plane` has the pools and the settings in force.
            ports: the Redis port and the name server, whose clients are counted too.
            folder: the directory for the history file.
            may_jump: returns True while an upgrade may still add the old process's counts to ours,
                which would look like a burst of clients.
        """
        self._mesh = mesh
        self._serving = serving
        self._reloader = reloader
        self._ports = ports
        self._detector = detector
        self._folder = folder
        self._may_counts_jump = may_jump
        self.clients = RecentClients(mesh, detector)
        self._served_before = ServedBefore()
        self._seen_samples: set[tuple[str, str]] = set()
        """The (listener, packed sample) pairs of the last step, so that none is judged twice."""
        self._last_settings: object = None
        """The settings at the previous step; a reload replaces that object."""
        self._busy_s = self._saved_busy_s = 0.0
        """The total length of the steps that had traffic: now, and at the last save."""

    async def run(self) -> None:
        """Read the counters every `STEP_S` until cancelled, and save the history for a restart."""
        file = HistoryFile(self._folder / HISTORY_FILE)
        # The file may be missing, or have another form.
        with Contained("outage detection"), suppress(TypeError, ValueError):
            pages, baselines, saved_checksum = await in_own_thread(file.load)
            self._served_before.restore(pages)
            has_same_settings = saved_checksum != 0 and saved_checksum == self._settings_checksum()
            self._detector.load_baselines(
                baselines, time.monotonic(), has_same_settings=has_same_settings
            )
        try:
            await keep_running("outage detection", self._step_and_save_forever, file)
        finally:
            if self._busy_s > self._saved_busy_s:
                file.write(self._pack_history())

    async def _step_and_save_forever(self, file: HistoryFile) -> None:
        self._step()
        while True:
            # This keeps calling `_step`, and returns only when a save is due.
            await alarms.until(self._step, STEP_S)
            self._saved_busy_s = self._busy_s
            await file.save(self._pack_history())

    def _pack_history(self) -> list[object]:
        """Return the content of the history file: pages, baselines, and the settings' checksum."""
        detector = self._detector
        # Settings are proven if there is no outage, and each listener that had clients has served
        # some since the last reload. Others get no checksum, so a restart treats them as changed.
        are_proven = (
            self._serving.plane.settings is self._last_settings and detector.are_settings_proven()
        )
        return [
            self._served_before.pack(),
            detector.saved_baselines(),
            self._settings_checksum() if are_proven else 0,
        ]

    def _settings_checksum(self) -> int:
        """Return a checksum of the settings that decide which clients get in; 0 if unknown."""
        listeners = self._serving.plane.settings.listeners
        if sum(1 + len(listener.routes) for listener in listeners) > ROUTES_COMPARED_MAX:
            return 0
        return crc32(ascii((listeners, self._reloader.settings.dns)).encode())

    def _step(self) -> bool:
        """Check new outcomes for outages; return whether the history is due to be saved."""
        now = time.monotonic()
        previous_settings = self._last_settings
        self._last_settings = self._serving.plane.settings
        if previous_settings is not None and previous_settings is not self._last_settings:
            self._detector.note_reload(now)

        proxy = self._serving.counters().proxy
        totals = None if self._may_counts_jump() else self._totals(proxy)
        self.clients.step(totals, now, partial(self._add_remarks, proxy, now))

        unsaved_s = self._busy_s - self._saved_busy_s
        return unsaved_s > min(self._saved_busy_s / 3, SAVE_S_MAX)

    def _add_remarks(
        self, proxy: ProxyCounters, now: float, new_counts: Mapping[RowKey, int]
    ) -> Mapping[RowKey, int]:
        """Return the new counts, with remarks such as "slow" added from the history of each page.

        Listeners sample a few of their clients, and these samples show which pages were requested.
        """
        samples = [
            (listener, packed)
            for listener, counters in proxy.listeners.items()
            for packed in counters.samples
        ]
        new_samples = [
            (listener, ClientSample.unpack(packed))
            for listener, packed in samples
            if (listener, packed) not in self._seen_samples
        ]
        self._seen_samples = set(samples)
        if not (new_counts or new_samples):
            return new_counts
        self._busy_s += STEP_S

        # A client may claim in a TLS alert that our certificate has expired. If all certificates
        # are valid, that claim is false. The last part of a row's key is its outcome.
        cert_expired = Reason.OWN_CERT_EXPIRED.label
        is_false_claim = (
            any(key[4] == cert_expired for key in new_counts) and self._are_certificates_valid()
        )
        in_outage = {
            label_set.service
            for outage in self._detector.outages()
            for label_set in outage.label_sets
        }
        false_claims = [cert_expired] if is_false_claim else []
        return self._served_before.add_remarks(
            new_counts, new_samples, now, in_outage=in_outage, false_claims=false_claims
        )

    def _are_certificates_valid(self) -> bool:
        """Return whether there are certificates, and neither they nor their issuers are invalid."""
        now = utc_now()
        lifetimes = self._reloader.certificate_dates.lifetimes
        return bool(lifetimes) and all(
            not lifetime.fault(now) and now <= (lifetime.chain_not_after or now)
            for lifetime in lifetimes
        )

    def _totals(self, proxy: ProxyCounters) -> dict[RowKey, int]:
        """Return the clients since the start, by listener, route, pool, backend and outcome."""
        rows = [*client_outcomes(self._ports, proxy)]
        # Tunnels that a backend has closed at once count as served, and again in a separate row.
        for listener, counters in proxy.listeners.items():
            brief_rows = counters.outcome_rows(counters.brief_tunnels)
            rows += [(listener, row._replace(reason=Remark.BRIEF)) for row in brief_rows]
        return {
            (listener, row.route, row.pool, row.backend, row.reason): row.clients
            for listener, row in rows
        }

    def outages(self) -> list[Outage]:
        """Return the outages that still affect this node's clients, with wall-clock start times."""
        wall_offset_s = time.time() - time.monotonic()
        return [
            outage._replace(since=outage.since + wall_offset_s)
            for outage in self._detector.outages()
            if any(self._can_recur(outage, label_set) for label_set in outage.label_sets)
        ]

    def _can_recur(self, outage: Outage, label_set: TrafficScope) -> bool:
        """Return whether further clients of this node may still fail at `label_set`.

        That is not so if the label set is another node's, or is known to be repaired or removed.
        """
        listener_names = (listener.name for listener in self._serving.plane.settings.listeners)
        if label_set.node != self._mesh.name or label_set.listener not in (
            REDIS_PORT,
            NAME_SERVER,
            *listener_names,
        ):
            return False

        if (pool := self._serving.plane.pools.get(PoolName(label_set.pool))) is None:
            # Either the clients never reached a pool, or their pool has been removed.
            return not label_set.pool
        if outage.reasons[0] in NO_BACKEND_LABELS:
            # The clients could reach no backend. That counts as repaired if one has come up since
            # the last failure.
            return not any(
                backend.accepts_new and backend.state_since > outage.last
                for backend in pool.backends.values()
            )
        return True

    def tls_files(self, label_set: TrafficScope) -> set[Path]:
        """Return the TLS files of the pool in `label_set`, or else those of its listener."""
        settings = self._reloader.settings
        if (pool := settings.pools.get(PoolName(label_set.pool))) is not None:
            return set(_files_in(pool.tls))
        tls_tables = (
            listener.tls for listener in settings.listeners if listener.name == label_set.listener
        )
        return set(_files_in(tuple(tls_tables)))


def _files_in(value: object) -> Iterator[Path]:
    """Yield the paths in a configuration value, searching its tables and tuples recursively."""
    if isinstance(value, Path):
        yield value
    elif isinstance(value, Table | tuple):
        children = vars(value).values() if isinstance(value, Table) else value
        for child in children:
            yield from _files_in(child)


def recent_changes(events: RecentEvents = recent) -> list[RecentChange]:
    """Return the recent reloads, upgrades and overrides, oldest first."""
    changes = (event for event in events.all() if event.event.startswith(CHANGE_EVENT_PREFIXES))
    return [_change_of(event.view()) for event in worded_events(changes, EventFilter())]


def _change_of(event: EventView) -> RecentChange:
    fields = event.fields
    if "backend" in fields:
        backends = [fields["backend"]]
    else:
        backends = _if_complete([*fields.get("new", ()), *fields.get("leaving", ())])
    return RecentChange(
        event.at,
        event.text,
        differences=fields.get("changes"),
        pool=fields.get("pool"),
        split=fields.get("split"),
        backends=backends,
        certificates=_if_complete(fields["files"]) if "files" in fields else None,
    )


def _if_complete(items: list[str]) -> list[str]:
    """Return the `items` of an event, or none if the event may have cut them short."""
    return items if len(items) < ITEMS_MAX else []
