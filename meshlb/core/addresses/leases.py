"""A voter's part in keeping two machines from holding the same floating address.

A member needs leases from a majority of the voters to hold an address (see `holder`). Suppose A
holds an address, and is cut off. This voter refuses the address to B until A's lease has ended; by
then A's kernel has removed it.

An address is leased to one network namespace (`netns`) of one kernel at a time. So a process that
is restarted in the same namespace keeps the address that its kernel still has.

Leases are kept only in memory, so that a full disk costs nobody an address. A voter leaves a
snapshot of them to its next process. A voter without a snapshot, or whose list of voters has
changed, grants no new lease until all leases that it may not know of have ended.

The voters are the members that count towards the quorum.

Spec: protocol/spec/addresses.md, A2 to A4.
"""

from typing import Final, NamedTuple

from meshlb.core.consensus.value import VotersList
from meshlb.wire.topics import PayloadCodec

LEASE_S: Final = 2.75
"""How long a voter leases an address.

This is longer than a member uses the lease (`holder.LEASE_USABLE_S`) and the kernel keeps the
address (`holder.KERNEL_REMOVAL_S`), by as much as two clocks may differ.
"""

LEASED_MAX: Final = 4_096
"""The most addresses that a voter leases; it refuses any further ones.

Members with wrong configurations may name any address.
"""

REORDER_WINDOW_S: Final = 10.0
"""For how long after a request those with lower numbers from its namespace count as overtaken.

After that, the sender's clock has gone back, as when its machine is restored from a snapshot with
memory. This must exceed `LEASE_S`, so that no overtaken request can release a lease.
"""

SNAPSHOT_AGE_S_MAX: Final = 60.0
"""The age at which a snapshot is ignored, because its directory may come from a backup."""


class LeaseSnapshot(NamedTuple):
    """Everything that a voter has leased, for its next process."""

    place: int
    """The id of the kernel and network namespace; a process elsewhere ignores the snapshot."""
    at: float
    """The time of the snapshot, by the machine's monotonic clock."""
    voters: tuple[int, int]
    """The number and the origin (a cluster id) that identify the list of voters in force."""
    leases: dict[str, int]
    """The namespace to which each address is leased."""
    latest: dict[int, int]
    """The number of the latest request from each of these namespaces, to reject overtaken ones."""


_SNAPSHOT: Final = PayloadCodec(LeaseSnapshot)


def read_snapshot(packed: bytes) -> LeaseSnapshot | None:
    """Unpack the result of `AddressLeases.snapshot`; return None if it is incomplete."""
    try:
        return _SNAPSHOT.unpack(packed)
    except ValueError:
        return None


class LeaseRequest(NamedTuple):
    """A member's request to the voters for leases; it also reports its state to all others."""

    number: int
    """The number of the request, greater than that of each earlier one from the same namespace."""
    voters: tuple[int, int]
    """The number and the origin (a cluster id) of the list of voters that the member uses."""
    place: int
    """The id of the kernel and network namespace."""
    held: tuple[str, ...]
    """The addresses that the member holds. It releases an address by leaving it out."""
    sought: tuple[str, ...]
    """The free addresses that the member wants to take."""
    able: tuple[str, ...]
    """The addresses that the member is able to hold."""


class _Lease(NamedTuple):
    netns: int
    until: float


class _LatestRequest(NamedTuple):
    number: int
    received_at: float


class AddressLeases:
    """The leases that one voter has granted.

    Attributes:
        granted_count: how many new leases it has granted; each of them changes the snapshot.
    """

    def __init__(
        self, netns: int = 0, snapshot: LeaseSnapshot | None = None, *, now: float = 0.0
    ) -> None:
        """Continue with the leases of an earlier process, if they are known.

        Args:
            netns: the id of this voter's own kernel and network namespace.
            snapshot: the snapshot of an earlier process; None if there is none.
        """
        self._netns = netns
        self._voters: tuple[int, int] | None = None
        self._leases: dict[str, _Lease] = {}
        self._renews_only_until = 0.0
        """Until when this voter grants no new leases, as there may be some that it has missed."""
        self._latest_requests: dict[int, _LatestRequest] = {}
        """The latest request from each namespace."""
        self.granted_count = 0
        if (
            snapshot is not None
            and snapshot.place == netns
            and 0 <= now - snapshot.at < SNAPSHOT_AGE_S_MAX
        ):
            self._voters = snapshot.voters
            self._latest_requests = {
                place: _LatestRequest(number, now) for place, number in snapshot.latest.items()
            }
            # The snapshot has no expiry times, so each lease is taken to have just been renewed.
            self._leases = {
                address: _Lease(holder_netns, now + LEASE_S)
                for address, holder_netns in snapshot.leases.items()
            }

    def snapshot(self, now: float) -> bytes:
        """Pack the leases for the next process; empty while there may be unknown leases."""
        if self._voters is None or now < self._renews_only_until:
            return b""
        leases = {
            address: lease.netns for address, lease in self._leases.items() if lease.until > now
        }
        latest = {netns: self._latest_requests[netns].number for netns in leases.values()}
        return _SNAPSHOT.pack(LeaseSnapshot(self._netns, now, self._voters, leases, latest))

    def grant(self, request: LeaseRequest, voters: VotersList, now: float) -> tuple[str, ...]:
        """Grant or renew leases, and return the addresses that the requesting member may hold.

        `voters` is the list of voters as this voter knows it.
        """
        latest = self._latest_requests.get(request.place)
        if (
            latest is not None
            and latest.number >= request.number
            and now < latest.received_at + REORDER_WINDOW_S
        ):
            return ()  # A later request has overtaken it, and may have released these addresses.
        if (voters.number, voters.origin) != self._voters:
            # Voters of another list may have granted leases that this voter does not know of.
            self._voters = voters.number, voters.origin
            self._renews_only_until = now + LEASE_S
        self._drop_expired(now)
        self._latest_requests[request.place] = _LatestRequest(request.number, now)

        # The member releases an address by leaving it out of its request.
        requested = (*request.held, *request.sought)
        for address, lease in [*self._leases.items()]:
            if lease.netns == request.place and address not in requested:
                del self._leases[address]

        # Grant nothing if the member uses another list of voters, or the list is about to change.
        if request.voters != self._voters or not voters.may_lease:
            return ()
        return tuple(
            [address for address in requested if self._try_lease(address, request.place, now)]
        )

    def _drop_expired(self, now: float) -> None:
        self._leases = {
            address: lease for address, lease in self._leases.items() if lease.until > now
        }
        if len(self._latest_requests) > LEASED_MAX:
            namespaces = {lease.netns for lease in self._leases.values()}
            self._latest_requests = {
                netns: latest
                for netns, latest in self._latest_requests.items()
                if netns in namespaces
            }

    def _try_lease(self, address: str, netns: int, now: float) -> bool:
        """Lease `address` to `netns`, or renew that lease; return False if that is refused."""
        lease = self._leases.get(address)
        if lease is None:
            may_grant = now >= self._renews_only_until and len(self._leases) < LEASED_MAX
        else:
            may_grant = lease.netns == netns
        if may_grant:
            self._leases[address] = _Lease(netns, now + LEASE_S)
            if lease is None:
                self.granted_count += 1
        return may_grant
