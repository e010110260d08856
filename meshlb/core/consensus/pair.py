"""Lets one of two voters go on without the other, and never both.

The majority of two voters is both of them, so a pair would stop whenever either does. Therefore one
of them has the *casting vote*, and may be a quorum by itself. That is safe because every quorum
includes this voter: it has all confirmed values, and its partner can neither read nor write without
it. The first voter of the list begins with the casting vote, and gets it back whenever it is fit.

    together ── the partner is silent, has left or abstains ──▶ alone, once `is_ahead` is on disk
    alone ── the partner votes again ──▶ together, but still ahead
    ahead ── the partner has compared all records since ──▶ together
    together ── this voter stops, is sick, or is the second ──▶ the partner has the vote

A voter whose disk has failed has to pass the vote on too, and cannot record that. So after a start,
a voter trusts its disk only if that says `is_ahead`. Otherwise it first has to meet its partner.

The list of voters does not change, so pins and floating addresses see a pair throughout.

Spec: protocol/spec/values.md, "Pairs".
"""

import math
from typing import Final

from meshlb.core.consensus.ballots import ZERO
from meshlb.core.consensus.copying import Copying
from meshlb.core.consensus.electorate import Electorate
from meshlb.core.consensus.state import LocalMember, Mode, Quorum
from meshlb.model import NodeName
from meshlb.wire.values import PairReport

SAVED_POLL_S: Final = 0.005
"""How often a voter checks whether a change of `is_ahead` has reached its disk; clients wait."""


class Pair:
    """This member's part in the casting vote; it does nothing unless it is one of two voters.

    Attributes:
        own_quorum: the quorum of this member alone while it decides alone; otherwise None.
        is_going_alone: whether it decides alone, or only waits for its disk to do so.
        due_at: when to call `update`, in addition to each change of the surroundings.
    """

    def __init__(self, member: LocalMember, electorate: Electorate, copying: Copying) -> None:
        self._name = member.name
        self._member = member
        self._electorate = electorate
        self._copying = copying
        self._configured_mode = member.mode
        self.own_quorum: Quorum | None = None
        self.is_going_alone = False
        self._hands_over_at = math.inf
        """When this process, which is ending, may pass the vote on; infinite if it goes on."""
        self.due_at = math.inf
        self._spell = member.pair_report.spell
        self._partner_spell = 0
        """The partner's `PairReport.spell` on the present stream; 0 before its first report."""
        self._copied_spell = 0
        self._is_ahead_on_disk: bool | None = member.state.is_ahead
        """What the disk says of `is_ahead`; None while a change of it is being written."""
        self._trusts_disk = member.state.is_ahead
        """Whether no earlier process can have passed the vote on without recording that."""
        self._partner_lacks_rule = False
        """Whether the partner ran a release up to 0.10.0 when it was last connected."""

    @property
    def partner(self) -> NodeName | None:
        """The other voter, if this member is one of two."""
        names = self._member.quorum.names
        if len(names) != 2 or not self._electorate.is_voter:
            return None
        return names[1] if names[0] == self._name else names[0]

    @property
    def _is_leaving(self) -> bool:
        return self._hands_over_at < math.inf

    def begin_leaving(self, now: float, *, after_s: float) -> None:
        """Say that this process is ending, and pass the vote on unless the partner says so too."""
        self._hands_over_at = now + after_s
        self.due_at = now

    @property
    def is_dispensable(self) -> bool:
        """Whether the partner goes on alone if this member abstains."""
        has_vote = self._member.casting_voter == self._name
        return self._member.mode == "safe" and self.partner is not None and not has_vote

    @property
    def is_handing_over(self) -> bool:
        """Whether this leaving member has to stay, until its partner can go on alone."""
        report = self._partner_report()
        if self._member.mode != "safe" or report is None or not self._can_take_vote(report):
            return False
        # Until the partner knows that this member leaves, it may pass the vote back.
        is_settled = report.knows_of_leaving and report.turn == self._member.state.pair_turn
        has_compared = report.copied_spell == self._spell
        return self._member.casting_voter == self._name or not (is_settled and has_compared)

    @property
    def has_unreported_comparison(self) -> bool:
        """Whether the partner still waits to hear that this member has compared its records."""
        return self._copied_spell != self._partner_spell

    def forget_comparison(self) -> None:
        """Stop reporting the last comparison of records, because this member may miss changes."""
        self._copied_spell = 0
        self._member.pair_report = self._member.pair_report._replace(copied_spell=0)

    def forget_partner(self) -> None:
        """Forget what the partner has reported, because its stream or the list has changed."""
        self._partner_spell = 0
        self.forget_comparison()

    def on_partner_report(self) -> bool:
        """Take over the partner's turn; return whether it may have decided alone since its last."""
        report = self._partner_report()
        if report is None:
            return False
        self._partner_lacks_rule = not report.spell
        state = self._member.state
        if report.turn > state.pair_turn:
            state.pair_turn = report.turn
            self._electorate.broadcast_state()
        if report.spell == self._partner_spell:
            return False
        self._partner_spell = report.spell
        self._copied_spell = 0
        return True

    def update(self, now: float, *, acts_as_minority: bool) -> None:
        """Begin or end to decide alone, pass the vote on, and tell the partner what has changed."""
        member = self._member
        state = member.state
        if self._is_ahead_on_disk is None and member.is_saved:
            self._is_ahead_on_disk = state.is_ahead
        elif self._is_ahead_on_disk and not state.is_ahead:  # Another list of voters has reset it.
            self._is_ahead_on_disk = None

        partner = self.partner
        report = self._partner_report()
        member.mode = self._mode_with(partner, acts_as_minority=acts_as_minority)
        if partner is not None and not member.abstains and self._copying.has_compared((partner,)):
            self._trusts_disk = True
            self._copied_spell = self._partner_spell

        goes_alone = (
            partner is not None
            and self._may_go_alone()
            and (acts_as_minority or self._is_partner_out(partner, report))
        )
        if goes_alone != self.is_going_alone:
            self.is_going_alone = goes_alone
            self._spell += 1
        if goes_alone:
            self._set_ahead(True)
        elif report is not None and (report.copied_spell == self._spell or not report.spell):
            self._set_ahead(False)
            if self._should_pass_vote(report, now):
                state.pair_turn += 1
                self._electorate.broadcast_state()

        if not (goes_alone and self._is_ahead_on_disk):
            self.own_quorum = None
        elif self.own_quorum is None:
            self.own_quorum = Quorum(state.number, (self._name,), 1, {state.store: self._name})
        is_writing = self._is_ahead_on_disk is None and not member.abstains
        self.due_at = now + SAVED_POLL_S if is_writing else math.inf
        if now < self._hands_over_at:
            self.due_at = min(self.due_at, self._hands_over_at)
        self._report(knows_of_leaving=report is not None and report.is_leaving)

    def _partner_report(self) -> PairReport | None:
        """Return the partner's last report, if it is connected and has the present list."""
        partner = self.partner
        if partner is None or partner not in self._electorate.connected_voters():
            return None
        peer_state = self._electorate.peer_states[partner]
        return None if peer_state is None else peer_state.pair

    def _mode_with(self, partner: NodeName | None, *, acts_as_minority: bool) -> Mode:
        """Return the mode in force: a release up to 0.10.0 can neither take nor pass the vote.

        Next to such a partner, this member goes on as a minority like that one, so that a pair can
        be upgraded node by node. The second voter does not do so if the first is merely silent.
        """
        member = self._member
        if self._configured_mode != "safe" or partner is None:
            return self._configured_mode
        if acts_as_minority and member.mode == "available":
            return "available"  # The partner may be back already, but is not counted yet.
        goes_on = (
            member.quorum.names[0] == self._name
            or member.abstains
            or self._is_partner_out(partner, None)
        )
        return "available" if self._partner_lacks_rule and goes_on else "safe"

    def _may_go_alone(self) -> bool:
        member = self._member
        state = member.state
        # The partner may already form a majority with others, under a list that was accepted here.
        is_list_changing = (state.following.accepted, state.founding.accepted) != (ZERO, ZERO)
        return (
            member.mode == "safe"
            and member.casting_voter == self._name
            and self._trusts_disk
            and state.is_whole
            and not (member.abstains or is_list_changing or self._partner_lacks_rule)
        )

    def _is_partner_out(self, partner: NodeName, report: PairReport | None) -> bool:
        """Return whether the partner has said that its vote is not to be waited for."""
        # If both nodes stop at once, this lets the one with the casting vote start alone.
        both_leave = self._is_leaving and report is not None and report.is_leaving
        has_left = partner in self._electorate.membership.left
        return both_leave or has_left or partner in self._member.abstainers

    def _set_ahead(self, is_ahead: bool) -> None:
        if self._member.state.is_ahead != is_ahead:
            self._member.state.is_ahead = is_ahead
            self._is_ahead_on_disk = None

    def _can_take_vote(self, report: PairReport) -> bool:
        """Return whether the partner knows the rule, and will be able to decide alone."""
        return bool(report.spell) and not (
            report.is_leaving or self.partner in self._member.abstainers
        )

    def _should_pass_vote(self, report: PairReport, now: float) -> bool:
        """Return whether the partner, which has all values, is the better holder of the vote."""
        member = self._member
        if member.casting_voter != self._name or not self._can_take_vote(report):
            return False
        # A later process would decide alone if its disk still said `is_ahead`.
        if self._is_ahead_on_disk is not False:
            return False
        if now >= self._hands_over_at or member.abstains:
            return True
        is_unfit = self._name in member.unfit_members
        if is_unfit != report.is_unfit:
            return is_unfit
        # The first voter gets the vote back only once it could pass it on again.
        return member.quorum.names[0] != self._name and self._copied_spell == self._partner_spell

    def _report(self, *, knows_of_leaving: bool) -> None:
        """Send this member's state if the partner's view of it is outdated."""
        member = self._member
        report = PairReport(
            turn=0,  # `Electorate.own_state` fills it in, because a new list resets it.
            spell=self._spell,
            copied_spell=self._copied_spell,
            is_unfit=self._name in member.unfit_members,
            is_leaving=self._is_leaving,
            knows_of_leaving=knows_of_leaving,
        )
        if report != member.pair_report:
            member.pair_report = report
            if self.partner is not None:
                self._electorate.broadcast_state()
