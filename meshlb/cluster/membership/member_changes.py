"""Acts when a member appears, is suspected, dies or leaves.

Claims (requests to agree on a pin) stop waiting for a suspect, nothing waits for a member that is
gone, and each change is logged. This module also explains to operators that a live member cannot be
dialled, and why this node is in a minority.

Spec: protocol/spec/membership.md, "View".
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import structlog

from meshlb.bounded import keep_newest
from meshlb.cluster.pins.initial_sync import SyncedPeers
from meshlb.cluster.pins.replicated_pins import ReplicatedPins
from meshlb.cluster.transport.broadcasts import Broadcasts
from meshlb.cluster.transport.datagrams import REACHABILITY_ADVICE, DatagramPort
from meshlb.cluster.transport.links import Links
from meshlb.core.majorities import majority_of
from meshlb.core.membership.members import MEMBERS_MAX, Member
from meshlb.core.membership.membership import Membership
from meshlb.core.pins.events import SuspectsChanged
from meshlb.model import Address, BootId, MemberState, NodeName

_log = structlog.get_logger("meshlb.cluster")


class MemberChanges:
    """Passes each change of the member list on to the components that it affects."""

    def __init__(
        self,
        me: NodeName,
        *,
        pins: ReplicatedPins,
        port: DatagramPort,
        broadcasts: Broadcasts,
        synced_peers: SyncedPeers,
        links: Callable[[], Links],
    ) -> None:
        """Store the dependencies.

        `links` returns the node's links, which are created after this, but before any change.
        """
        self._me = me
        self._pins = pins
        self._port = port
        self._broadcasts = broadcasts
        self._synced_peers = synced_peers
        self._links = links
        self._dials: Counter[NodeName] = Counter()
        """The number of dials to each live member since there was last a stream to it."""
        self._dead: dict[NodeName, BootId] = {}
        """Members considered dead, each with the boot id that it had."""
        self._suspects: frozenset[NodeName] = frozenset()
        self._is_quorate = False

    def log_quorum_change(self, *, is_quorate: bool, reason: str = "") -> None:
        """Log when this node loses or regains the majority, on which new sessions depend.

        `reason` says why this node is in a minority.
        """
        if is_quorate != self._is_quorate:
            self._is_quorate = is_quorate
            if is_quorate:
                _log.info("this node is in the majority")
            else:
                _log.warning("this node is in a minority", reason=reason)

    def on_member_changed(
        self, member: Member, previous_state: MemberState | None, reason: str
    ) -> None:
        """Handle a change of the view; see `meshlb.core.membership.events.MemberChanged`."""
        if member.name == self._me:
            return
        if reason != "updated":  # A change of only the member's details is not worth a log line.
            log = _log.warning if member.state is MemberState.DEAD else _log.info
            log(
                "member changed",
                member=member.name,
                address=str(member.address),
                state=member.state.name.lower(),
                previous=previous_state.name.lower() if previous_state is not None else None,
                reason=reason,
                reporter=member.reporter,
            )

        if member.state is MemberState.DEAD:
            keep_newest(self._dead, member.name, member.boot_id, MEMBERS_MAX)
            # Either side may miss pins from now on, so the tables are compared when it returns.
            self._synced_peers.on_peer_dead(member.name)
        elif member.is_live and self._dead.pop(member.name, None) == member.boot_id:
            # The same process is back, so it was cut off, and has not restarted.
            self._pins.on_member_returned(member.name)
        self._update_suspects(member)
        if member.is_live:
            # Accept datagrams from this process of the member, once it has answered a challenge.
            self._port.introduce(member.name, member.boot_id)
        else:
            self.reset_dial_count(member.name)
            self._broadcasts.on_member_gone(member.name)
            self._links().close(member.name, "gone")

    def _update_suspects(self, member: Member) -> None:
        """Notify the pins of a change of the suspects, as a claim does not wait for those."""
        others = self._suspects - {member.name}
        suspects = others | {member.name} if member.state is MemberState.SUSPECT else others
        if suspects != self._suspects:
            self._suspects = suspects
            self._pins.on_event(SuspectsChanged(suspects))

    def count_dial(self, address: Address, members: Iterable[Member]) -> None:
        """Count a dial to `address`; warn once if the dials to a live member keep failing."""
        for member in members:
            if member.address == address and member.is_live:
                keep_newest(self._dials, member.name, self._dials[member.name] + 1, MEMBERS_MAX)
                if self._dials[member.name] == FAILED_DIALS_MIN:
                    _log.warning(
                        "a member is alive, but neither side can open a TCP connection to the"
                        " other",
                        member=member.name,
                        address=str(member.address),
                        check=REACHABILITY_ADVICE.format("both nodes'"),
                    )

    def reset_dial_count(self, member: NodeName) -> None:
        """Reset the count of dials to a member, as there is now a link to it, or it is gone."""
        self._dials.pop(member, None)


class RemovedVoters:
    """Tracks voters that an operator has removed, to notice when one of them votes again.

    That happens if its machine was started again, and the service with it.
    """

    def __init__(self) -> None:
        self._removal_pending: set[NodeName] = set()
        """The removed members that are still in the list of voters."""
        self._removed: set[NodeName] = set()
        """The removed members that are no longer in the list of voters."""

    def on_removed(self, name: NodeName) -> None:
        """Note that an operator has removed a member that will not return."""
        self._removal_pending.add(name)

    def on_voters_changed(self, names: Iterable[NodeName]) -> None:
        """Take the new list of voters, and warn about any that an operator had removed."""
        voters = {*names}
        for name in sorted(self._removed & voters):
            _log.warning(
                "a member that an operator had removed is back, and is a voter again",
                member=name,
                check=KEEP_OUT_ADVICE,
            )
        self._removed = (self._removed | self._removal_pending) - voters
        self._removal_pending &= voters


KEEP_OUT_ADVICE: Final = (
    "to keep it out, run `meshlb leave` and `systemctl disable meshlb` on that node"
)

FAILED_DIALS_MIN: Final = 12
"""The number of unsuccessful dials to a live member after which a warning is logged.

On a local network these take about 20 seconds.
"""


LISTED_MAX: Final = 8
"""The most names or addresses that a message lists; the others are only counted."""


def why_minority(membership: Membership) -> str:
    """Return why this node is in a minority, and what an operator can do; empty with a majority."""
    if membership.ownership.quorate:
        return ""
    # A node is in sync once it has the whole stick table. A witness only votes, and needs none.
    if not (membership.me.synced or membership.me.is_witness):
        return "this node is not in sync yet"
    # It has lost a tie: two groups reach a third member but not each other, and one has to yield.
    if membership.me.stands_aside and membership.has_majority:
        winners = _abbreviated_list(sorted(membership.ownership.other_side)) or "other members"
        return (
            f"it stands aside because its network link to {winners} has failed, and returns once"
            " that link has been stable for a while"
        )

    members = membership.members()
    live = {member.name for member in members if member.is_live}
    if voters := membership.voters:
        present = len(voters & live)
        clauses = [f"{present} of {len(voters)} voters {'is' if present == 1 else 'are'} present"]
        if missing := _labelled_names(membership, voters - live):
            clauses.append(
                f"missing: {_abbreviated_list(missing)} (run `meshlb forget NAME` for each that"
                " will not come back)"
            )
            # A voter is proven if it is present with the store that the list of voters names for
            # it.
            if unproven := sorted((voters & live) - membership.proven_voters):
                clauses.append(
                    f"present but not voting: {_abbreviated_list(unproven)} (a voter that was away"
                    " for long, or has lost its disk, first needs a new copy from a majority of the"
                    " voters)"
                )
        elif not membership.has_majority:
            clauses.append("too few of them answer")
        else:
            clauses.append("not enough of them are in sync yet")
        return "; ".join(clauses)

    # This node knows of no voters yet, so the initial nodes count instead.
    clauses = [f"{len(live)} of the {membership.cluster_size} initial nodes are present"]
    if silent := sorted(map(str, membership.unmet_seeds)):
        clauses.append(
            f"no node answered at {_abbreviated_list(silent)} (if none is expected there, remove"
            " the address from `cluster.join`, or set `cluster.size` to the number of nodes)"
        )
    elif len(live) == 1:
        clauses.append(
            "`cluster.join` has not led to another node yet (if there is none, set `cluster.size ="
            " 1`)"
        )
    return "; ".join(clauses)


def cost_of_leaving(membership: Membership, *, stops_writes: bool = True) -> str:
    """Return a warning if the others would lose the quorum without this node; otherwise empty."""
    voters = membership.voters
    me = membership.me.name
    present = {member.name for member in membership.members() if member.is_live} & voters
    quorum = majority_of(len(voters))
    # Only warn if other voters are present, and they have a majority with this node but not
    # without.
    if present <= {me} or not len(present) >= quorum > len(present - {me}):
        return ""
    missing = _labelled_names(membership, voters - present)
    return (
        f"{len(present)} of {len(voters)} voters are present"
        + (
            f", {_abbreviated_list(missing)} {'is' if len(missing) == 1 else 'are'} missing"
            if missing
            else ""
        )
        + ": without this node the cluster cannot agree on new sessions"
        + (" or on writes" if stops_writes else "")
        + " until another voter is back"
    )


def _labelled_names(membership: Membership, names: Iterable[NodeName]) -> list[str]:
    """Return the sorted `names` for a message, with witnesses labelled as such."""
    return [f"the witness {n}" if membership.is_witness(n) else n for n in sorted(names)]


def _abbreviated_list(names: Sequence[str]) -> str:
    """Join at most `LISTED_MAX` of the `names`, and count the others."""
    omitted_count = len(names) - LISTED_MAX
    return ", ".join(names[:LISTED_MAX]) + (
        f" and {omitted_count} more" if omitted_count > 0 else ""
    )
