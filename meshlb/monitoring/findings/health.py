"""Collects the `Evidence` of a running node, applies the rules to it, and dates the findings."""

import time
from collections.abc import Iterable, Sequence

from meshlb.config.certificates.dates import utc_now
from meshlb.core.fitness.checks import MEMBER_DUTIES, Diagnosis, Duty
from meshlb.core.membership.ties import NO_TIE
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

    def __init__(self, sources: LiveSources, watch: OutageWatch, onsets: dict[str, str]) -> None:
        self._sources, self._member, self._serving = sources, sources.member, sources.serving
        self._watch, self._incidents = watch, Incidents(onsets, open_in_events())
        self._results = RuleResults()

    def findings(
        self,
        status: StatusView,
        members: Iterable[MemberView],
        unserved: Sequence[Finding] = (),
        ailing: Iterable[str] = (),
    ) -> list[Finding]:
        """Return the findings, the most severe first; for `ailing`, see `PoolStates`."""
        if not self._incidents.has_open("backends_down", "redundancy"):
            ailing = status.backends_down  # The others would only continue incidents.
        now, today, outages = time.time(), utc_now(), self._watch.outages()
        membership = self._member.mesh.membership
        evidence = Evidence(
            status=status,
            members=list(members),
            now=now,
            unserved=unserved,
            has_stolen_secrets=bool((keys := self._member.mesh.keys) and keys.theft),
            lacks_new_secret=bool(keys and keys.lacks_new_secret),
            refused_credentials=self._member.reloader.credentials.refused,
            pools={pool: self._backends_of(pool) for pool in ailing},
            panics=[
                (name, reason)
                for name, pool in self._serving.plane.pools.items()
                if (reason := panic_reason(pool))
            ],
            unstable=[
                (target.pool, target.backend, fault)
                for target, fault in self._serving.plane.backend_watch.prober.unstable()
            ],
            certificates=self._member.reloader.dates.lifetimes,
            trust=[
                *self._member.reloader.dates.of_trust(today),
                *self._member.certificate_watch.warnings,
            ],
            outages=outages,
            tls_files=self._watch.tls_files,
            changes=recent_changes() if outages else (),
            votes_unsaved=voting.shared.degraded if (voting := self._member.voting) else None,
            awaited_voters=voting.shared.machine.awaited_voters if voting else (),
            unusable_stores=[str(each) for each in self._member.directory.unusable],
            diagnoses=[self._as_applied(each) for each in self._member.mesh.fitness.diagnoses()],
            tie=membership.ties.tie if membership.ownership.other_side else NO_TIE,
        )
        found = findings_of(evidence, self._sources, self._results)
        silent = {it.name for it in evidence.members if it.state in ("suspect", "dead")}
        found = self._incidents.update(found, now=now, uptime_s=status.uptime_s, silent=silent)
        return by_severity(with_grace(found, evidence))

    def _as_applied(self, diagnosis: Diagnosis) -> Diagnosis:
        """Do not report duties as given up while new sessions still depend on that member."""
        ownership = self._member.mesh.membership.ownership
        is_needed = {ownership.excused, ownership.unawaited}.isdisjoint(diagnosis.members)
        if Duty.SLOTS in diagnosis.given_up and is_needed:
            return diagnosis._replace(given_up=diagnosis.given_up & ~MEMBER_DUTIES)
        return diagnosis

    def _backends_of(self, name: str) -> list[BackendFacts]:
        pool, now = self._serving.plane.pools[PoolName(name)], time.monotonic()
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
