"""Decides when a sick node leaves work to healthy ones, and takes it back without flapping.

Suppose this node's disk is full and another's is not. This node gives up serving Redis clients, and
resumes a minute after its disk has recovered. If all disks are full, nothing moves.

Such a job is a *duty*; `checks` says which duties a failing check *costs*. A
node that holds a duty is *fit* if none of its failing checks costs that duty. The hold-down time is
`HOLD_DOWN_S`, doubled by each relapse up to `HOLD_DOWN_S_MAX`.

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
    ENTRY_DUTIES,
    NO_DUTY,
    PEER_PATH_CHECKS,
    RULES,
    Check,
    Diagnosis,
    Duty,
    depends_on_load,
)
from meshlb.core.fitness.reports import REASONS_BYTES_MAX, Load, Report, fitting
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

ONE_CABLE_S: Final = 7.0
"""How long a single link must be bad before one end gives up duties; others may yet go bad too."""

OUTAGE_S: Final = 8.0
"""How long a node must have been unable to serve before its clients are led away. That cuts their
connections, so the restart of a backend, a parent or a network service must fit into it."""

STEP_S_MAX: Final = 2.0
"""The most time that one review counts for. After a pause, the reports at hand are outdated."""

LAGS_AWAITED: Final = 10
"""The extra wait, in multiples of this node's lag, as a starved machine withdraws readings late."""

ROOM_LAG_MS: Final = 50
"""The lag up to which a holder has room for more work."""

_Key = tuple[tuple[NodeName, ...], Check, str]


@dataclass(slots=True)
class _DutyState:
    reasons: list[Diagnosis] = field(default_factory=list)
    """Why the duty is given up; empty while it is held."""
    hold_down_s: float = 0.0
    """The hold-down time that was set when the duty was last given up."""
    quiet_s: float = 0.0
    """For how long no holder has been fitter, or the duty has been held again."""
    unfit_s: float | None = None
    """For how long the conditions for giving the duty up have been met; None if they are not."""


class Judge:
    """The duties of this node.

    Attributes:
        given_up, reasons: what this node has to report.
        diagnoses: the lasting failing checks of all live members.
        blame: the latest failing checks, lasting or not.
    """

    def __init__(self, me: NodeName) -> None:
        self._me = me
        self._states = {duty: _DutyState() for duty in Duty}
        self._reports: Mapping[NodeName, Report] = {}
        self._members: Mapping[NodeName, Member] = {}
        self._ages_s: dict[_Key, float] = {}
        self._over_at: dict[_Key, float] = {}
        self._reviewed_at = math.inf
        self._is_idle = True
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
        only_reports: bool = False,
    ) -> None:
        """Judge by the live `members`, including this node, and the report of each.

        Without `may_decide`, duties stay as they are. With `only_reports`, this node keeps all.
        """
        step_s = min(max(0.0, now - self._reviewed_at), STEP_S_MAX)
        self._reviewed_at = now
        was_idle = self._is_idle
        self._is_idle = not any(each.readings or each.reasons for each in reports.values())
        for state in self._states.values():
            state.quiet_s += step_s
        if was_idle and self._is_idle and not self.given_up:
            return
        self._members = members
        self._reports = reports
        self.blame = Blame(reports, {name for name in members if members[name].is_witness})
        if may_decide:
            for duty in Duty.AWAITED if members[self._me].is_witness else Duty:
                state = self._states[duty]
                if only_reports:
                    self._states[duty] = _DutyState()
                elif state.reasons:
                    self._consider_return(duty, state)
                else:
                    self._consider_giving_up(duty, state, step_s)
            self._sum_up()
        self._diagnose(step_s, now)

    def _consider_giving_up(self, duty: Duty, state: _DutyState, step_s: float) -> None:
        holders = self._holders(duty) if self._failing_checks(self._me, duty) else []
        for holder in filter(self._is_heard, holders):
            advantages = self._advantages(holder, duty)
            if reasons := [each for each in advantages if self._may_move(each, duty, holder)]:
                break
        else:
            state.unfit_s = None
            return
        state.unfit_s = 0.0 if state.unfit_s is None else state.unfit_s + step_s
        lag_s = (self._reports[self._me].load or Load()).lag_ms / 1_000
        extra_s = 0.0 if any(each.check is Check.CPU for each in reasons) else LAGS_AWAITED * lag_s
        if round(state.unfit_s - extra_s, 1) >= min(_after_s(each, duty) for each in reasons):
            doubled_s = 2 * state.hold_down_s if state.quiet_s < RELAPSE_S else 0.0
            state.hold_down_s = min(max(HOLD_DOWN_S, doubled_s), HOLD_DOWN_S_MAX)
            state.reasons = reasons
            state.quiet_s = 0.0
            state.unfit_s = None

    def _consider_return(self, duty: Duty, state: _DutyState) -> None:
        holders = self._holders(duty)
        for holder in holders:
            if reasons := self._advantages(holder, duty):
                state.reasons = reasons
                state.quiet_s = 0.0
                return
        is_needed = all(self._is_unfit(holder, duty) for holder in holders)
        if (
            is_needed
            or state.quiet_s >= state.hold_down_s
            or all(map(self._is_cleared, state.reasons))
        ):
            state.reasons = []
            state.quiet_s = 0.0

    # Comparing nodes.

    def _holders(self, duty: Duty) -> list[NodeName]:
        return [
            name
            for name, report in self._reports.items()
            if name != self._me and duty in report.offered and duty not in report.given_up
        ]

    def _failing_checks(self, member: NodeName, duty: Duty) -> list[Diagnosis]:
        return [each for each in self.blame.failing_checks[member] if duty in each.costs]

    def _advantages(self, holder: NodeName, duty: Duty) -> list[Diagnosis]:
        """Return the failing checks for which `holder` should have `duty`; none if it is unfit."""
        if self._failing_checks(holder, duty):
            return []
        proven = {each[:3] for each in self._reports[holder].readings if not each.is_failing}
        return [
            each
            for each in self._failing_checks(self._me, duty)
            if not RULES[each.check].needs_proof or (holder, each.check, each.subject) in proven
        ]

    def _is_unfit(self, holder: NodeName, duty: Duty) -> bool:
        # Ignore the holder's load if this node is still sick, or gave the duty up for load itself.
        ignores_load = bool(self._failing_checks(self._me, duty)) or any(
            RULES[each.check].may_be_load for each in self._states[duty].reasons
        )
        return any(
            self._has_lasted(each) and not (ignores_load and RULES[each.check].may_be_load)
            for each in self._failing_checks(holder, duty)
        )

    def _has_lasted(self, failing_check: Diagnosis) -> bool:
        age_s = self._ages_s.get((failing_check.members, *_kind(failing_check)), -1.0)
        return round(age_s, 1) >= RULES[failing_check.check].after_s

    def _is_cleared(self, reason: Diagnosis) -> bool:
        """Return whether `reason` is a bad link whose other end has turned out sick, or is gone."""
        return any(
            end not in self._members or any(map(_is_of_path_or_cpu, self.blame.failing_checks[end]))
            for end in reason.members
            if end != self._me
        )

    def _is_heard(self, holder: NodeName) -> bool:
        """Return whether the report of `holder` is up to date, as far as this node can tell."""

        def is_cut(author: NodeName, other: NodeName) -> bool:
            return any(r[:2] == (other, Check.LINE_CUT) for r in self._reports[author].readings)

        is_alive = self._members[holder].state is MemberState.ALIVE
        return is_alive and (not is_cut(self._me, holder) or is_cut(holder, self._me))

    # Load.

    def _is_of_start(self, failing_check: Diagnosis) -> bool:
        """Return whether the load of a member's first table sync explains `failing_check`."""
        return depends_on_load(failing_check.check) and any(
            not (self._members[name].synced or self._members[name].is_witness)
            for name in failing_check.members
        )

    def _may_move(self, failing_check: Diagnosis, duty: Duty, holder: NodeName) -> bool:
        """Return whether `duty` can go to `holder` without taking `failing_check` with it."""
        if self._is_of_start(failing_check):
            return False
        if not RULES[failing_check.check].may_be_load:
            return True
        if (load := self._reports[holder].load) is None or load.lag_ms > ROOM_LAG_MS:
            return False
        are_out = [
            duty in report.given_up
            or any(RULES[each.check].may_be_load for each in self._failing_checks(name, duty))
            for name, report in self._reports.items()
            if duty in report.offered or name == self._me
        ]
        return sum(are_out) == 1 or 2 * sum(are_out) < len(are_out)

    # Results.

    def _sum_up(self) -> None:
        self.given_up = Duty(sum(duty for duty, state in self._states.items() if state.reasons))
        merged: dict[_Key, Diagnosis] = {}
        for duty, state in self._states.items():
            for each in state.reasons:
                duties = merged[each[:3]].given_up if each[:3] in merged else NO_DUTY
                merged[each[:3]] = each._replace(given_up=duties | duty)
        rows = sorted(merged.values(), key=lambda each: (each.subject, each))
        self.reasons = tuple(rows[: fitting(rows, REASONS_BYTES_MAX)])

    def _diagnose(self, step_s: float, now: float) -> None:
        present = {(each.members, *_kind(each)): each for each in self.blame.diagnoses}
        self._ages_s = {
            key: self._ages_s.get(key, -step_s) + step_s
            for key, each in present.items()
            if not (_is_of_path_or_cpu(each) and self._is_of_start(each))
        }
        self._over_at = {key: at for key, at in self._over_at.items() if at > now}
        self._over_at |= {key: now + RULES[each.check].over_s for key, each in present.items()}
        shown = {key: each for key, each in present.items() if self._has_lasted(each)}
        for name, report in self._reports.items():
            for reason in self.reasons if name == self._me else report.reasons:
                key = (reason.members, *_kind(reason))
                duties = reason.given_up | shown.get(key, reason).given_up
                latest = present.get(key, reason)
                shown[key] = latest._replace(given_up=duties, is_over=key not in self._over_at)
        self.diagnoses = sorted(shown.values())

    def timers(self) -> list[tuple[int, float, float]]:
        """Return (duty, hold-down time, time elapsed) for each duty, to pass to `restore`."""
        return [
            (int(duty), state.hold_down_s, state.quiet_s) for duty, state in self._states.items()
        ]

    def restore(self, report: Report, timers: Iterable[Sequence[float]]) -> None:
        """Continue from the last report and the `timers` of this node's previous process."""
        times = {bit: (hold_down_s, quiet_s) for bit, hold_down_s, quiet_s in timers}
        for duty, state in self._states.items():
            state.hold_down_s, state.quiet_s = times.get(duty, (0.0, 0.0))
            # Releases up to 0.5.0 give up duties for more checks.
            state.reasons = [
                each for each in report.reasons if duty in each.given_up & RULES[each.check].costs
            ]
        self._sum_up()


def _is_of_path_or_cpu(failing_check: Diagnosis) -> bool:
    return failing_check.check in PEER_PATH_CHECKS or failing_check.check is Check.CPU


def _kind(failing_check: Diagnosis) -> tuple[Check, str]:
    """Return what identifies a failing check; one bad link may fail one check after another."""
    return (
        Check.LINE_SLOW if failing_check.check in PEER_PATH_CHECKS else failing_check.check,
        failing_check.subject,
    )


def _after_s(failing_check: Diagnosis, duty: Duty) -> float:
    if duty in ENTRY_DUTIES and failing_check.check is not Check.CLIENT_LINK:
        return OUTAGE_S  # Without a link, the addresses have gone anyway.
    return ONE_CABLE_S if len(failing_check.members) > 1 else RULES[failing_check.check].after_s
