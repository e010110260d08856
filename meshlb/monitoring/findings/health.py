"""Collects the `Evidence` of a running node, applies the rules to it, and dates the findings."""

import time
from collections.abc import Iterable, Sequence

from meshlb.config.certificates.dates import utc_now
from meshlb.core.fitness.checks import MEMBER_DUTIES, Diagnosis, Duty
from meshlb.model import BackendState, PoolName
from meshlb.monitoring.facts.outage_watch import OutageWatch, recent_changes
from meshlb.monitoring.findings.finding import Finding
from meshlb.monitoring.findings.finding_events import open_in_events
from meshlb.monitoring.findings.incidents import Incidents
from meshlb.monitoring.findings.merging import by_severity
from meshlb.monitoring.rules.all_rules import LiveSources, RuleResults, findings_of
from meshlb.monitoring.rules.backends import with_grace
from meshlb.monitoring.rules.evidence import BackendFacts, Evidence
from meshlb.upstream.health.panic import panic_reason
from meshlb.views import MemberView, StatusView


class Health:
    """Finds out what is wrong with one node."""

    def __init__(self, sources: LiveSources, watch: OutageWatch, since: dict[str, str]) -> None:
        self._sources = sources
        self._member = sources.member
        self._serving = sources.serving
        self._watch = watch
        self._incidents = Incidents(since, open_in_events())
        self._results = RuleResults()

    def findings(
        self,
        status: StatusView,
        members: Iterable[MemberView],
        unserved: Sequence[Finding] = (),
        degraded_pools: Iterable[str] = (),
    ) -> list[Finding]:
        """Return the findings, the most severe first.

        Args:
            unserved: the findings about clients that are not served.
            degraded_pools: the pools with a backend that is not up, for whatever reason.
        """
        if not self._incidents.has_open("backends_down", "redundancy"):
            degraded_pools = status.backends_down  # The others would only continue incidents.
        evidence = self._collect_evidence(status, members, unserved, degraded_pools)
        found = findings_of(evidence, self._sources, self._results)
        silent = {it.name for it in evidence.members if it.state in ("suspect", "dead")}
        incidents = self._incidents.update(
            found, now=evidence.now, uptime_s=status.uptime_s, silent=silent
        )
        return by_severity(with_grace(incidents, evidence))

    def _collect_evidence(
        self,
        status: StatusView,
        members: Iterable[MemberView],
        unserved: Sequence[Finding],
        degraded_pools: Iterable[str],
    ) -> Evidence:
        member = self._member
        plane = self._serving.plane
        mesh = member.mesh
        reloader = member.reloader
        prober = plane.backend_watch.prober
        consensus = member.voting.shared if member.voting else None
        outages = self._watch.outages()
        return Evidence(
            status=status,
            members=list(members),
            now=time.time(),
            unserved=unserved,
            has_stolen_secrets=bool(mesh.keys and mesh.keys.theft),
            lacks_new_secret=bool(mesh.keys and mesh.keys.lacks_new_secret),
            refused_credentials=reloader.credentials.refused,
            pools={pool: self._backends_of(pool) for pool in degraded_pools},
            panics=[
                (name, reason)
                for name, pool in plane.pools.items()
                if (reason := panic_reason(pool))
            ],
            unstable=[(target.pool, target.backend, fault) for target, fault in prober.unstable()],
            certificates=reloader.dates.lifetimes,
            trust=[*reloader.dates.of_trust(utc_now()), *member.certificate_watch.warnings],
            outages=outages,
            tls_files=self._watch.tls_files,
            changes=recent_changes() if outages else (),
            votes_unsaved=None if consensus is None else consensus.degraded,
            awaited_voters=() if consensus is None else consensus.machine.awaited_voters,
            unusable_stores=[str(each) for each in member.directory.unusable],
            diagnoses=[self._with_effective_duties(each) for each in mesh.fitness.diagnoses()],
            tie=mesh.membership.ties.tie,
            is_tie_broken=bool(mesh.membership.ownership.other_side),
        )

    def _with_effective_duties(self, diagnosis: Diagnosis) -> Diagnosis:
        """Do not report duties as given up while new sessions still depend on that member."""
        ownership = self._member.mesh.membership.ownership
        resigned_members = {ownership.excused, ownership.resigned_owner}
        if Duty.SLOTS in diagnosis.given_up and resigned_members.isdisjoint(diagnosis.members):
            return diagnosis._replace(given_up=diagnosis.given_up & ~MEMBER_DUTIES)
        return diagnosis

    def _backends_of(self, name: str) -> list[BackendFacts]:
        pool = self._serving.plane.pools[PoolName(name)]
        now = time.monotonic()
        check = pool.settings.health
        role_known_s = check.interval_s * check.fall + 2 * check.timeout_s
        return [
            BackendFacts(
                name=each.name,
                is_healthy=each.healthy,
                reason=each.reason,
                for_s=now - each.state_since,
                is_wanted=each.admin_state is BackendState.UP,
                is_starting=now < each.starts_until,
                is_standby=each.is_standby,
                backup=each.precedence[0],
                role_known_s=role_known_s if check.has_standbys else 0.0,
            )
            for each in pool.backends.values()
        ]
