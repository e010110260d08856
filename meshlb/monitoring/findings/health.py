"""Applies the monitoring rules to a running node, which yields its findings (detected problems).

`Health` takes a snapshot of the node's state (`Evidence`), passes it to the rules, and adds a start
time to each finding that has lasted long enough to be reported.
"""

import time
from collections.abc import Iterable, Sequence

from meshlb.config.certificates.dates import utc_now
from meshlb.core.fitness.checks import MEMBER_DUTIES, Diagnosis, Duty
from meshlb.model import BackendState, PoolName
from meshlb.monitoring.facts.outage_watch import OutageWatch, recent_changes
from meshlb.monitoring.findings.finding import Finding
from meshlb.monitoring.findings.finding_events import open_findings_from_events
from meshlb.monitoring.findings.incidents import Incidents
from meshlb.monitoring.findings.merging import by_severity
from meshlb.monitoring.rules.all_rules import LiveSources, RuleResults, evaluate_rules
from meshlb.monitoring.rules.backends import with_grace_period
from meshlb.monitoring.rules.evidence import BackendSnapshot, Evidence
from meshlb.upstream.health.panic import panic_reason
from meshlb.views import MemberView, StatusView


class Health:
    """Finds out what is wrong with one node."""

    def __init__(
        self, sources: LiveSources, outage_watch: OutageWatch, start_times: dict[str, str]
    ) -> None:
        """Prepare to judge one node.

        Args:
            sources: the parts of the running node that the rules read.
            start_times: the start times of the open incidents, which are the findings that are
                being reported, by id. This dict is updated in place.
        """
        self._sources = sources
        self._member = sources.member
        self._serving = sources.serving
        self._outage_watch = outage_watch
        self._incidents = Incidents(start_times, open_findings_from_events())
        self._rule_results = RuleResults()
        """The latest findings of each rule; they stay if the rule raises an exception."""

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
        # Of the degraded pools, only those with a backend that is down can open an incident. The
        # others matter only for keeping one open, as when a dead backend has been drained.
        if not self._incidents.has_open("backends_down", "redundancy"):
            degraded_pools = status.backends_down
        evidence = self._collect_evidence(status, members, unserved, degraded_pools)
        findings = evaluate_rules(evidence, self._sources, self._rule_results)

        silent_members = {
            member.name for member in evidence.members if member.state in ("suspect", "dead")
        }
        incidents = self._incidents.update(
            findings, now=evidence.now, uptime_s=status.uptime_s, silent=silent_members
        )
        # `with_grace_period` shows some errors as warnings at first, because they may soon pass.
        return by_severity(with_grace_period(incidents, evidence))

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
        outages = self._outage_watch.outages()
        return Evidence(
            status=status,
            members=list(members),
            now=time.time(),
            unserved=unserved,
            has_stolen_secrets=bool(mesh.keys and mesh.keys.theft),
            old_peers=mesh.old_peers,
            lacks_new_secret=bool(mesh.keys and mesh.keys.lacks_new_secret),
            refused_credentials=reloader.credentials.revoked_files,
            pools={pool: self._backends_of(pool) for pool in degraded_pools},
            # A pool in panic mode ignores its health checks, because too many of them fail.
            panics=[
                (name, reason)
                for name, pool in plane.pools.items()
                if (reason := panic_reason(pool))
            ],
            flapping_backends=[
                (target.pool, target.backend, fault) for target, fault in prober.unstable_targets()
            ],
            certificates=reloader.certificate_dates.lifetimes,
            trust_warnings=[
                *reloader.certificate_dates.trust_warnings_at(utc_now()),
                *member.certificate_watch.warnings,
            ],
            outages=outages,
            tls_files=self._outage_watch.tls_files,
            changes=recent_changes() if outages else (),  # They may explain an outage.
            vote_storage_error=None if consensus is None else consensus.rounds.degraded,
            # These are the absent voters from which this node must catch up before it serves.
            awaited_voters=() if consensus is None else consensus.consensus.awaited_voters,
            unusable_stores=[str(store) for store in member.directory.unusable_stores],
            diagnoses=[
                self._with_effective_duties(diagnosis) for diagnosis in mesh.fitness.diagnoses()
            ],
            # A tie is a partial partition in which both sides have a majority. It is broken once
            # one of them stands aside, by acting as a minority.
            tie=mesh.membership.ties.tie,
            is_tie_broken=bool(mesh.membership.ownership.other_side),
        )

    def _with_effective_duties(self, diagnosis: Diagnosis) -> Diagnosis:
        """Return `diagnosis` without the duties that the degraded member could not really give up.

        A degraded member offers to give up its slots, the ranges of session keys for which it
        agrees on new sessions. Unless that has taken effect, new sessions still depend on the
        member, so these duties are not reported as given up.
        """
        ownership = self._member.mesh.membership.ownership
        # Each is a degraded member that has resigned from its slots, or None.
        resigned_members = {ownership.excused, ownership.resigned_owner}
        if Duty.SLOTS in diagnosis.given_up and resigned_members.isdisjoint(diagnosis.members):
            return diagnosis._replace(given_up=diagnosis.given_up & ~MEMBER_DUTIES)
        return diagnosis

    def _backends_of(self, name: str) -> list[BackendSnapshot]:
        """Return the state of each backend of the pool `name`, as the rules need it."""
        pool = self._serving.plane.pools[PoolName(name)]
        now = time.monotonic()
        health_check = pool.settings.health
        # The health checks need this long to tell a standby from a failed backend.
        detection_s = health_check.interval_s * health_check.fall + 2 * health_check.timeout_s
        return [
            BackendSnapshot(
                name=backend.name,
                is_healthy=backend.healthy,
                reason=backend.reason,
                in_state_for_s=now - backend.state_since,
                is_in_service=backend.admin_state is BackendState.UP,
                is_starting=now < backend.startup_grace_until,
                is_standby=backend.is_standby,
                backup_tier=backend.precedence[0],
                standby_detection_s=detection_s if health_check.has_standbys else 0.0,
            )
            for backend in pool.backends.values()
        ]
