"""Feeds a node's counters to the outage detector, and picks the outages that this node reports.

A 404 may come from a scanner, or from a release that has lost a page. To tell them apart, the node
remembers what it has served before (the *past*), and keeps that in a file across restarts. Clients
are counted by label set: a node, listener, route, pool and backend.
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
from meshlb.logs.recent_events import EVENTS_MAX, recent
from meshlb.model import PoolName
from meshlb.monitoring.events import event_views
from meshlb.monitoring.facts.client_outcomes import OwnPorts, client_outcomes
from meshlb.monitoring.facts.recent_clients import RecentClients
from meshlb.monitoring.history_files import HistoryFile
from meshlb.monitoring.rules.blame import WITHOUT_BACKEND
from meshlb.monitoring.rules.evidence import RecentChange
from meshlb.net import alarms
from meshlb.net.containment import Contained, keep_running
from meshlb.node.config.reloading import Reloader
from meshlb.node.serving import Serving
from meshlb.outcomes import NAME_SERVER, REDIS_PORT, ClientSample, Reason, Remark

STEP_S: Final = 2.0

PAST_FILE: Final = "served"

SAVE_S_MAX: Final = 3_600.0
"""The past is saved when the total time with traffic has grown by a third, or by this much."""

ROUTES_COMPARED_MAX: Final = 100
"""More routes get no checksum, which would delay clients; they count as changed at each start."""

CHANGES: Final = (
    "configuration reloaded",
    "replaced certificate files applied",
    "upgrade: the new program is there",
    "applied ",
    "discovery changed",
)
"""Prefixes of the log events that may be the cause of a later outage."""


class OutageWatch:
    """Watches for clients that fail.

    Attributes:
        clients: the counts of the last minutes, at all nodes.
    """

    def __init__(
        self,
        mesh: Mesh,
        serving: Serving,
        reloader: Reloader,
        *,
        ports: OwnPorts,
        detector: OutageDetector,
        folder: Path,
        may_jump: Callable[[], bool],
    ) -> None:
        """`may_jump` is true while an upgrade may still add the old process's counts to ours."""
        self._mesh = mesh
        self._serving = serving
        self._reloader = reloader
        self._ports = ports
        self._detector = detector
        self._folder = folder
        self._may_jump = may_jump
        self.clients = RecentClients(mesh, detector)
        self._past = ServedBefore()
        self._sampled: set[tuple[str, str]] = set()
        self._settings: object = None
        self._busy_s = self._saved_busy_s = 0.0

    async def run(self) -> None:
        """Take a step every `STEP_S` until cancelled, and keep the past for the next start."""
        file = HistoryFile(self._folder / PAST_FILE)
        # The file may be missing, or have another form.
        with Contained("outage detection"), suppress(TypeError, ValueError):
            pages, habits, checksum = await in_own_thread(file.load)
            self._past.restore(pages)
            is_same = 0 != checksum == self._checksum()
            self._detector.resume(habits, time.monotonic(), has_same_settings=is_same)
        try:
            await keep_running("outage detection", self._take_steps, file)
        finally:
            if self._busy_s > self._saved_busy_s:
                file.write(self._packed())

    async def _take_steps(self, file: HistoryFile) -> None:
        self._step()
        while True:
            await alarms.until(self._step, STEP_S)
            self._saved_busy_s = self._busy_s
            await file.save(self._packed())

    def _packed(self) -> list[object]:
        detector = self._detector
        is_tried = self._serving.plane.settings is self._settings and detector.are_settings_tried()
        return [self._past.pack(), detector.habits(), self._checksum() if is_tried else 0]

    def _checksum(self) -> int:
        """Return a checksum of the settings that decide which clients get in; 0 if unknown."""
        listeners = self._serving.plane.settings.listeners
        if sum(1 + len(each.routes) for each in listeners) > ROUTES_COMPARED_MAX:
            return 0
        return crc32(ascii((listeners, self._reloader.settings.dns)).encode())

    def _step(self) -> bool:
        """Check new outcomes for outages; return whether the past is due to be saved."""
        now = time.monotonic()
        before = self._settings
        self._settings = self._serving.plane.settings
        if before is not None and before is not self._settings:
            self._detector.note_reload(now)
        proxy = self._serving.counters().proxy
        totals = None if self._may_jump() else self._totals(proxy)
        self.clients.step(totals, now, partial(self._reclassified, proxy, now))
        return self._busy_s - self._saved_busy_s > min(self._saved_busy_s / 3, SAVE_S_MAX)

    def _reclassified(
        self, proxy: ProxyCounters, now: float, grown: Mapping[RowKey, int]
    ) -> Mapping[RowKey, int]:
        keys = [(name, key) for name, each in proxy.listeners.items() for key in each.samples]
        fresh = [
            (name, ClientSample.unpack(key))
            for name, key in keys
            if (name, key) not in self._sampled
        ]
        self._sampled = set(keys)
        if not (grown or fresh):
            return grown
        self._busy_s += STEP_S
        claim = Reason.OWN_CERT_EXPIRED.label
        is_false = any(key[4] == claim for key in grown) and self._are_certificates_valid()
        failing = {at.service for each in self._detector.outages() for at in each.label_sets}
        return self._past.remarked(
            grown, fresh, now, in_outage=failing, false_claims=[claim] * is_false
        )

    def _are_certificates_valid(self) -> bool:
        now = utc_now()
        known = self._reloader.dates.lifetimes
        return bool(known) and all(
            not each.fault(now) and now <= (each.chain_ends or now) for each in known
        )

    def _totals(self, proxy: ProxyCounters) -> dict[RowKey, int]:
        rows = [*client_outcomes(self._ports, proxy)]
        for name, each in proxy.listeners.items():
            brief = each.outcome_rows(each.brief_tunnels)
            rows += [(name, row._replace(reason=Remark.BRIEF)) for row in brief]
        return {(name, it.route, it.pool, it.backend, it.reason): it.clients for name, it in rows}

    def outages(self) -> list[Outage]:
        """Return the outages that clients of this node have met, dated by the wall clock."""
        ahead_s = time.time() - time.monotonic()
        return [
            outage._replace(since=outage.since + ahead_s)
            for outage in self._detector.outages()
            if any(self._can_recur(outage, label_set) for label_set in outage.label_sets)
        ]

    def _can_recur(self, outage: Outage, label_set: TrafficScope) -> bool:
        """Return False if `label_set` is another node's, or is known to be repaired or removed."""
        listeners = (each.name for each in self._serving.plane.settings.listeners)
        if label_set.node != self._mesh.name or label_set.listener not in (
            REDIS_PORT,
            NAME_SERVER,
            *listeners,
        ):
            return False
        if (pool := self._serving.plane.pools.get(PoolName(label_set.pool))) is None:
            return not label_set.pool
        if outage.reasons[0] in WITHOUT_BACKEND:
            return not any(
                backend.accepts_new and backend.state_since > outage.last
                for backend in pool.backends.values()
            )
        return True

    def tls_files(self, label_set: TrafficScope) -> set[Path]:
        """Return the files for TLS of the pool at `label_set`, or else of its listener."""
        settings = self._reloader.settings
        if (pool := settings.pools.get(PoolName(label_set.pool))) is not None:
            return set(_files_in(pool.tls))
        own = (each.tls for each in settings.listeners if each.name == label_set.listener)
        return set(_files_in(tuple(own)))


def _files_in(value: object) -> Iterator[Path]:
    if isinstance(value, Path):
        yield value
    elif isinstance(value, Table | tuple):
        for each in vars(value).values() if isinstance(value, Table) else value:
            yield from _files_in(each)


def recent_changes() -> list[RecentChange]:
    """Return the recent reloads, upgrades and overrides, oldest first."""
    changes = (each for each in recent.all() if each.event.startswith(CHANGES))
    return [
        RecentChange(each.at, each.text, *map(each.fields.get, ("changes", "pool", "split")))
        for each in event_views(changes, "", EVENTS_MAX)
    ]
