"""Decides when a sick node leaves work to healthy ones, and takes it back without flapping.

Suppose this node's disk is full and another's is not. This node gives up serving Redis clients, and
resumes a minute after its disk has recovered. If all disks are full, nothing moves.

Such a job is a `Duty`, and `checks` says which duties each failing check costs a node. A holder of
a duty is a node that offers it and has not given it up. The holder is fit if none of its failing
checks costs that duty. The hold-down time is `HOLD_DOWN_S`, doubled by each relapse up to
`HOLD_DOWN_S_MAX`.

    held      → given up   a check has cost the duty for some seconds, and another holder is fit
    given up  → held       the above has been false for the hold-down time, or no fit holder is left

A node decides only about itself. Failing checks are not ranked: between two sick nodes nothing
moves, so some node always keeps each duty.

Spec: protocol/spec/fitness.md, "Duties".
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field
from typing import Final

from meshlb.core.fitness.blame import Blame
from meshlb.core.fitness.checks import (
    CLIENT_TRAFFIC_DUTIES,
    NO_DUTY,
    PEER_PATH_CHECKS,
    RULES,
    Check,
    Diagnosis,
    Duty,
    depends_on_load,
)
from meshlb.core.fitness.reports import REASONS_BYTES_MAX, Load, Report, count_fitting
from meshlb.core.membership.members import Member
from meshlb.model import MemberState, NodeName
from meshlb.records import dataclass

HOLD_DOWN_S: Final = 60.0
HOLD_DOWN_S_MAX: Final = 3_600.0
"""The first and the longest hold-down time before a duty returns; each relapse doubles it.

It starts again whenever a holder of the duty is fitter than this node.
"""

RELAPSE_S: Final = 2 * HOLD_DOWN_S_MAX
"""How long a duty must have been held for the next failure not to be a relapse."""

SINGLE_LINK_WAIT_S: Final = 7.0
"""How long a single link must be bad before one end gives up duties; others may yet go bad too."""

OUTAGE_WAIT_S: Final = 8.0
"""How long a node must have been unable to serve before its clients are moved to other nodes.

That cuts their connections, so the restart of a backend, a parent proxy or a network service must
fit into this time.
"""

STEP_S_MAX: Final = 2.0
"""The most time that one review adds to the timers; after a pause, the reports are outdated."""

LAG_WAIT_FACTOR: Final = 10
"""The extra wait before a duty is given up, in multiples of the lag of this node's event loop.

A machine that is starved of CPU withdraws its failing readings late.
"""

SPARE_CAPACITY_LAG_MS: Final = 50
"""The event-loop lag up to which another node has the capacity for more work."""

_DiagnosisKey = tuple[tuple[NodeName, ...], Check, str]
"""What identifies a diagnosis: its members, its check and its subject."""


@dataclass(slots=True)
class _DutyState:
    reasons: list[Diagnosis] = field(default_factory=list)
    """Why the duty is given up; empty while it is held."""
    hold_down_s: float = 0.0
    """The hold-down time that was set when the duty was last given up."""
    stable_for_s: float = 0.0
    """While the duty is given up, for how long no other holder has been healthier.

    While it is held, for how long it has been held again.
    """
    unfit_for_s: float | None = None
    """For how long the conditions for giving the duty up have been met; None if they are not."""


class Judge:
    """Decides which duties this node gives up, and when it takes them back.

    Attributes:
        given_up: the duties that this node has given up.
        reasons: the failing checks for which it has given them up.
        diagnoses: the failing checks of all live members that have lasted long enough to be shown.
        blame: the latest failing checks, however recent, and the member that each counts against.
    """

    def __init__(self, me: NodeName) -> None:
        self._me = me
        self._states = {duty: _DutyState() for duty in Duty}
        self._reports: Mapping[NodeName, Report] = {}
        self._members: Mapping[NodeName, Member] = {}
        self._failing_for_s: dict[_DiagnosisKey, float] = {}
        """For how long each check has been failing."""
        self._over_at: dict[_DiagnosisKey, float] = {}
        """When each recent fault counts as over, unless its check fails again."""
        self._reviewed_at = math.inf
        self._is_idle = True
        """Whether no report had a reading (the result of a check) or a reason at the last review.
        """
        self.given_up = NO_DUTY
        self.reasons: tuple[Diagnosis, ...] = ()
        self.diagnoses: list[Diagnosis] = []
        self.blame = Blame({}, ())

    def review(
        self,
        members: Mapping[NodeName, Member],
        reports: Mapping[NodeName, Report],
        now: float,
        *,
        may_decide: bool = True,
        keeps_all_duties: bool = False,
    ) -> None:
        """Update the duties and the diagnoses from the report of each live member.

        Args:
            members: the live members, including this node.
            may_decide: if false, the duties stay as they are.
            keeps_all_duties: if true, this node keeps all its duties, and only reports its faults.
        """
        elapsed_s = min(max(0.0, now - self._reviewed_at), STEP_S_MAX)
        self._reviewed_at = now
        was_idle = self._is_idle
        self._is_idle = not any(report.readings or report.reasons for report in reports.values())
        for state in self._states.values():
            state.stable_for_s += elapsed_s
        if was_idle and self._is_idle and not self.given_up:
            return  # No member has reported a fault, now or at the last review.

        self._members = members
        self._reports = reports
        self.blame = Blame(reports, {name for name in members if members[name].is_witness})
        if may_decide:
            # A witness only votes, so the only duty that it can give up is being waited for.
            duties: Iterable[Duty] = Duty.AWAITED if members[self._me].is_witness else Duty
            for duty in duties:
                state = self._states[duty]
                if keeps_all_duties:
                    self._states[duty] = _DutyState()
                elif state.reasons:
                    self._consider_taking_back(duty, state)
                else:
                    self._consider_giving_up(duty, state, elapsed_s)
            self._update_given_up()
        self._update_diagnoses(elapsed_s, now)

    def _consider_giving_up(self, duty: Duty, state: _DutyState, elapsed_s: float) -> None:
        """Give up `duty` once another holder has been healthier for long enough."""
        holders = self._holders(duty) if self._failing_checks(self._me, duty) else []
        for holder in filter(self._has_current_report, holders):
            candidates = self._reasons_to_prefer(holder, duty)
            reasons = [reason for reason in candidates if self._may_move(reason, duty, holder)]
            if reasons:
                break
        else:  # This node is healthy, or no other holder would do better.
            state.unfit_for_s = None
            return

        state.unfit_for_s = 0.0 if state.unfit_for_s is None else state.unfit_for_s + elapsed_s
        # A lagging node waits longer, unless its lag is itself a reason.
        lag_s = (self._reports[self._me].load or Load()).lag_ms / 1_000
        extra_s = (
            0.0 if any(reason.check is Check.CPU for reason in reasons) else LAG_WAIT_FACTOR * lag_s
        )
        if round(state.unfit_for_s - extra_s, 1) >= min(
            _give_up_after_s(reason, duty) for reason in reasons
        ):
            doubled_s = 2 * state.hold_down_s if state.stable_for_s < RELAPSE_S else 0.0
            state.hold_down_s = min(max(HOLD_DOWN_S, doubled_s), HOLD_DOWN_S_MAX)
            state.reasons = reasons
            state.stable_for_s = 0.0
            state.unfit_for_s = None

    def _consider_taking_back(self, duty: Duty, state: _DutyState) -> None:
        """Take `duty` back after the hold-down time, or sooner if no healthy holder is left."""
        holders = self._holders(duty)
        for holder in holders:
            if reasons := self._reasons_to_prefer(holder, duty):
                # That holder is still healthier, so the hold-down time starts again.
                state.reasons = reasons
                state.stable_for_s = 0.0
                return
        has_no_fit_holder = all(self._is_unfit(holder, duty) for holder in holders)
        if (
            has_no_fit_holder
            or state.stable_for_s >= state.hold_down_s
            or all(map(self._is_other_end_at_fault, state.reasons))
        ):
            state.reasons = []
            state.stable_for_s = 0.0

    # Comparing nodes.

    def _holders(self, duty: Duty) -> list[NodeName]:
        """Return the other members that offer `duty`, and have not given it up."""
        return [
            name
            for name, report in self._reports.items()
            if name != self._me and duty in report.offered and duty not in report.given_up
        ]

    def _failing_checks(self, member: NodeName, duty: Duty) -> list[Diagnosis]:
        """Return the failing checks of `member` that cost it `duty`."""
        return [
            diagnosis for diagnosis in self.blame.failing_checks[member] if duty in diagnosis.costs
        ]

    def _reasons_to_prefer(self, holder: NodeName, duty: Duty) -> list[Diagnosis]:
        """Return this node's failing checks because of which `holder` should have `duty`.

        The list is empty if `holder` fails a check that costs the duty, too.
        """
        if self._failing_checks(holder, duty):
            return []
        passed_checks = {
            (reading.member, reading.check, reading.subject)
            for reading in self._reports[holder].readings
            if not reading.is_failing
        }
        # For a check that needs proof, it is not enough that `holder` reports no failure: it has to
        # report a pass for the same subject, such as the same pool.
        return [
            diagnosis
            for diagnosis in self._failing_checks(self._me, duty)
            if not RULES[diagnosis.check].needs_proof
            or (holder, diagnosis.check, diagnosis.subject) in passed_checks
        ]

    def _is_unfit(self, holder: NodeName, duty: Duty) -> bool:
        """Return whether `holder` has failed a check that costs `duty` for some seconds."""
        # A check that `may_be_load` can fail merely because of the clients' traffic.
        # Ignore the holder's load if this node is still sick, or gave the duty up for load itself.
        ignores_load = bool(self._failing_checks(self._me, duty)) or any(
            RULES[diagnosis.check].may_be_load for diagnosis in self._states[duty].reasons
        )
        return any(
            self._has_lasted(diagnosis)
            and not (ignores_load and RULES[diagnosis.check].may_be_load)
            for diagnosis in self._failing_checks(holder, duty)
        )

    def _has_lasted(self, failing_check: Diagnosis) -> bool:
        """Return whether the check has been failing for as long as its rule requires."""
        age_s = self._failing_for_s.get(
            (failing_check.members, *_fault_identity(failing_check)), -1.0
        )
        return round(age_s, 1) >= RULES[failing_check.check].fail_after_s

    def _is_other_end_at_fault(self, reason: Diagnosis) -> bool:
        """Return whether `reason` is a bad link whose other end has turned out sick, or is gone."""
        return any(
            end not in self._members
            or any(map(_is_path_or_cpu_fault, self.blame.failing_checks[end]))
            for end in reason.members
            if end != self._me
        )

    def _has_current_report(self, holder: NodeName) -> bool:
        """Return whether the report of `holder` is up to date, as far as this node can tell."""

        def is_cut(author: NodeName, other: NodeName) -> bool:
            return any(
                (reading.member, reading.check) == (other, Check.LINE_CUT)
                for reading in self._reports[author].readings
            )

        is_alive = self._members[holder].state is MemberState.ALIVE
        # If the path is cut, a report that does not say so may be from before the cut.
        return is_alive and (not is_cut(self._me, holder) or is_cut(holder, self._me))

    # Load.

    def _is_caused_by_initial_sync(self, failing_check: Diagnosis) -> bool:
        """Return whether the load of a member's first stick-table sync explains the failure."""
        return depends_on_load(failing_check.check) and any(
            not (self._members[name].synced or self._members[name].is_witness)
            for name in failing_check.members
        )

    def _may_move(self, failing_check: Diagnosis, duty: Duty, holder: NodeName) -> bool:
        """Return whether `duty` can go to `holder` without the fault following it there."""
        if self._is_caused_by_initial_sync(failing_check):
            return False
        if not RULES[failing_check.check].may_be_load:
            return True

        # Load may move with the duty, so `holder` needs spare capacity, and this node has to be the
        # only one that drops out, or one of a minority.
        load = self._reports[holder].load
        if load is None or load.lag_ms > SPARE_CAPACITY_LAG_MS:
            return False
        drops_out = [
            duty in report.given_up
            or any(
                RULES[diagnosis.check].may_be_load for diagnosis in self._failing_checks(name, duty)
            )
            for name, report in self._reports.items()
            if duty in report.offered or name == self._me
        ]
        return sum(drops_out) == 1 or 2 * sum(drops_out) < len(drops_out)

    # Results.

    def _update_given_up(self) -> None:
        """Compute `given_up` and `reasons` from the state of each duty."""
        self.given_up = Duty(sum(duty for duty, state in self._states.items() if state.reasons))

        # One failing check may have cost several duties.
        merged: dict[_DiagnosisKey, Diagnosis] = {}
        for duty, state in self._states.items():
            for reason in state.reasons:
                key = (reason.members, reason.check, reason.subject)
                duties = merged[key].given_up if key in merged else NO_DUTY
                merged[key] = reason._replace(given_up=duties | duty)
        sorted_reasons = sorted(merged.values(), key=lambda reason: (reason.subject, reason))
        self.reasons = tuple(sorted_reasons[: count_fitting(sorted_reasons, REASONS_BYTES_MAX)])

    def _update_diagnoses(self, elapsed_s: float, now: float) -> None:
        """Update for how long each check has failed, and compute `diagnoses`."""
        current = {
            (diagnosis.members, *_fault_identity(diagnosis)): diagnosis
            for diagnosis in self.blame.diagnoses
        }
        self._failing_for_s = {
            key: self._failing_for_s.get(key, -elapsed_s) + elapsed_s
            for key, diagnosis in current.items()
            if not (_is_path_or_cpu_fault(diagnosis) and self._is_caused_by_initial_sync(diagnosis))
        }
        self._over_at = {key: over_at for key, over_at in self._over_at.items() if over_at > now}
        self._over_at |= {
            key: now + RULES[diagnosis.check].recover_after_s for key, diagnosis in current.items()
        }

        # Show the faults that have lasted, and those for which a member has given up duties.
        shown = {
            key: diagnosis for key, diagnosis in current.items() if self._has_lasted(diagnosis)
        }
        for name, report in self._reports.items():
            reasons = self.reasons if name == self._me else report.reasons
            for reason in reasons:
                key = (reason.members, *_fault_identity(reason))
                duties = reason.given_up | shown.get(key, reason).given_up
                latest = current.get(key, reason)
                shown[key] = latest._replace(given_up=duties, is_over=key not in self._over_at)
        self.diagnoses = sorted(shown.values())

    def timers(self) -> list[tuple[int, float, float]]:
        """Return (duty, hold-down time, time elapsed) for each duty, to pass to `restore`."""
        return [
            (int(duty), state.hold_down_s, state.stable_for_s)
            for duty, state in self._states.items()
        ]

    def restore(self, report: Report, timers: Iterable[Sequence[float]]) -> None:
        """Continue from the last report and the `timers` of this node's previous process."""
        times = {bit: (hold_down_s, stable_for_s) for bit, hold_down_s, stable_for_s in timers}
        for duty, state in self._states.items():
            state.hold_down_s, state.stable_for_s = times.get(duty, (0.0, 0.0))
            # Another release may give up duties for more checks; such reasons are dropped.
            state.reasons = [
                reason
                for reason in report.reasons
                if duty in reason.given_up & RULES[reason.check].costs
            ]
        self._update_given_up()


def _is_path_or_cpu_fault(failing_check: Diagnosis) -> bool:
    return failing_check.check in PEER_PATH_CHECKS or failing_check.check is Check.CPU


def _fault_identity(failing_check: Diagnosis) -> tuple[Check, str]:
    """Return the check and the subject that identify a fault.

    One bad link may fail one check after another, so `LINE_SLOW` stands for all of them.
    """
    return (
        Check.LINE_SLOW if failing_check.check in PEER_PATH_CHECKS else failing_check.check,
        failing_check.subject,
    )


def _give_up_after_s(failing_check: Diagnosis, duty: Duty) -> float:
    """Return how long `failing_check` must have lasted before `duty` is given up."""
    # The duties that lead clients to this node (floating addresses and DNS) wait the longest. But
    # if the clients' link is down, the addresses have gone anyway, so waiting would save nothing.
    if duty in CLIENT_TRAFFIC_DUTIES and failing_check.check is not Check.CLIENT_LINK:
        return OUTAGE_WAIT_S
    return (
        SINGLE_LINK_WAIT_S
        if len(failing_check.members) > 1
        else RULES[failing_check.check].fail_after_s
    )
