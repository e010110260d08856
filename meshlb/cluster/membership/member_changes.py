"""The consequences when a member appears, is suspected, dies or leaves.

Claims do not wait for a suspect, nothing waits for a member that is gone, and the log names each
change. Also explains to operators that a live member cannot be dialled, and why this node is in a
minority.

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
from meshlb.cluster.transport.datagrams import REACHABILITY_CHECK, DatagramPort
from meshlb.cluster.transport.links import Links
from meshlb.core.majorities import majority_of
from meshlb.core.membership.members import MEMBERS_MAX, Member
from meshlb.core.membership.membership import Membership
from meshlb.core.pins.events import SuspectsChanged
from meshlb.model import Address, BootId, MemberState, NodeName

_log = structlog.get_logger("meshlb.cluster")


class MemberChanges:
    """Tells the other parts of a member how a change of the view affects them."""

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

    def quorum_counted(self, *, is_quorate: bool, reason: str = "") -> None:
        """Log when this node loses or regains the majority, on which new sessions depend.

        `reason` says why this node is in a minority.
        """
        if is_quorate != self._is_quorate:
            self._is_quorate = is_quorate
            if is_quorate:
                _log.info("this node is in the majority")
            else:
                _log.warning("this node is in a minority", reason=reason)

    def changed(self, member: Member, previous_state: MemberState | None, reason: str) -> None:
        """Handle a change of the view; see `meshlb.core.membership.events.MemberChanged`."""
        if member.name == self._me:
            return
        if reason != "updated":
            tell = _log.warning if member.state is MemberState.DEAD else _log.info
            tell(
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
            self._synced_peers.given_up(member.name)
        elif member.is_live and self._dead.pop(member.name, None) == member.boot_id:
            self._pins.on_member_returned(member.name)
        self._update_suspects(member)
        if member.is_live:
            self._port.introduce(member.name, member.boot_id)
        else:
            self.linked(member.name)
            self._broadcasts.gone(member.name)
            self._links().close(member.name, "gone")

    def _update_suspects(self, member: Member) -> None:
        """Tell the claim machine which members are suspects, as claims do not wait for them."""
        others = self._suspects - {member.name}
        suspects = others | {member.name} if member.state is MemberState.SUSPECT else others
        if suspects != self._suspects:
            self._suspects = suspects
            self._pins.on_event(SuspectsChanged(suspects))

    def dialled(self, address: Address, members: Iterable[Member]) -> None:
        """Count a dial, and log once for each live member that dials to it keep failing."""
        for member in members:
            if member.address == address and member.is_live:
                keep_newest(self._dials, member.name, self._dials[member.name] + 1, MEMBERS_MAX)
                if self._dials[member.name] == FAILED_DIALS_MIN:
                    _log.warning(
                        "a member is alive, but neither side can open a TCP connection to the"
                        " other",
                        member=member.name,
                        address=str(member.address),
                        check=REACHABILITY_CHECK.format("both nodes'"),
                    )

    def linked(self, member: NodeName) -> None:
        """Reset the count of dials, as there is a stream to a member, or the member is gone."""
        self._dials.pop(member, None)


class RemovedVoters:
    """Tracks voters that an operator has removed, to notice when one of them votes again.

    That happens if its machine was started again, and the service with it.
    """

    def __init__(self) -> None:
        self._given_up: set[NodeName] = set()
        """The removed members that are still in the list of voters."""
        self._out: set[NodeName] = set()

    def give_up(self, name: NodeName) -> None:
        """Note that an operator has removed a member that will not return."""
        self._given_up.add(name)

    def voters_changed(self, names: Iterable[NodeName]) -> None:
        """Log if one of the new voters was removed before."""
        voters = {*names}
        for name in sorted(self._out & voters):
            _log.warning(
                "a member that an operator had removed is back, and is a voter again",
                member=name,
                check=KEPT_OUT,
            )
        self._out = (self._out | self._given_up) - voters
        self._given_up &= voters


KEPT_OUT: Final = "to keep it out, run `meshlb leave` and `systemctl disable meshlb` on that node"

FAILED_DIALS_MIN: Final = 12
"""The number of dials to a live member without a stream after which that is logged; on one site
these take about 20 seconds."""


LISTED_MAX: Final = 8
"""The number of names or addresses that are listed; the others are only counted."""


def why_minority(membership: Membership) -> str:
    """Return why this node is in a minority, and what an operator can do; empty with a majority."""
    if membership.ownership.quorate:
        return ""
    if not (membership.me.synced or membership.me.is_witness):
        return "this node is not in sync yet"
    if membership.me.stands_aside and membership.has_majority:
        winners = _some(sorted(membership.ownership.other_side)) or "other members"
        return (
            f"it stands aside because its network link to {winners} has failed, and returns once"
            " that link has been stable for a while"
        )
    members = membership.members()
    live = {member.name for member in members if member.is_live}
    if voters := membership.voters:
        there = len(voters & live)
        told = [f"{there} of {len(voters)} voters {'is' if there == 1 else 'are'} present"]
        if away := _called(membership, voters - live):
            told.append(
                f"missing: {_some(away)} (run `meshlb forget NAME` for each that will not come"
                " back)"
            )
            if idle := sorted((voters & live) - membership.proven_voters):
                told.append(
                    f"present but not voting: {_some(idle)} (a voter that was away for long, or"
                    " has lost its disk, first needs a new copy from a majority of the voters)"
                )
        elif not membership.has_majority:
            told.append("too few of them answer")
        else:
            told.append("not enough of them are in sync yet")
        return "; ".join(told)
    told = [f"{len(live)} of the {membership.count} initial nodes are present"]
    if unmet := sorted(map(str, membership.unmet)):
        told.append(
            f"no node answered at {_some(unmet)} (if none is expected there, remove the address"
            " from `cluster.join`, or set `cluster.size` to the number of nodes)"
        )
    elif len(live) == 1:
        told.append(
            "`cluster.join` has not led to another node yet (if there is none, set `cluster.size ="
            " 1`)"
        )
    return "; ".join(told)


def cost_of_leaving(membership: Membership) -> str:
    """Return what the other members cannot do without this node at present; empty for nothing."""
    voters = membership.voters
    me = membership.me.name
    there = {member.name for member in membership.members() if member.is_live} & voters
    needed = majority_of(len(voters))
    if there <= {me} or not len(there) >= needed > len(there - {me}):
        return ""
    away = _called(membership, voters - there)
    return (
        f"{len(there)} of {len(voters)} voters are present"
        + (f", {_some(away)} {'is' if len(away) == 1 else 'are'} missing" if away else "")
        + ": without this node the cluster cannot agree on new sessions or on writes until"
        " another voter is back"
    )


def _called(membership: Membership, names: Iterable[NodeName]) -> list[str]:
    return [f"the witness {n}" if membership.is_witness(n) else n for n in sorted(names)]


def _some(names: Sequence[str]) -> str:
    rest = len(names) - LISTED_MAX
    return ", ".join(names[:LISTED_MAX]) + (f" and {rest} more" if rest > 0 else "")
