"""Grants leases of floating addresses, and releases this member's if its process is killed."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import structlog

from meshlb.cluster.addresses.local_addresses import LocalAddresses
from meshlb.cluster.mesh import Mesh
from meshlb.config.values.kinds import IpInterface
from meshlb.core.addresses.leases import AddressLeases, LeaseRequest, read_snapshot
from meshlb.core.consensus.value import VotersList
from meshlb.model import NodeName
from meshlb.net.addresses.interfaces import (
    removal_request,
)
from meshlb.net.crash_cleanup import CrashCleanup
from meshlb.net.sockets.tcp import family_of
from meshlb.store.handoff_file import HandoffFile
from meshlb.wire.topics import Topic

LEASES_FILE: Final = "address-leases"

# `in_lockdown`: this message passes even while stolen secrets are being replaced.
LEASE_REQUEST_TOPIC: Final = Topic("addresses", LeaseRequest, in_lockdown=True)

_log = structlog.get_logger("meshlb.addresses")


class AddressCleanup:
    """Removes this process's addresses if it is killed, and saves its leases for the next one.

    Attributes:
        previous_leases: the packed snapshot of the leases that the previous process had granted;
            empty if there is none.
    """

    def __init__(self, mesh: Mesh, folder: Path) -> None:
        """Read the previous process's leases from `folder`; no clean-up is prepared yet."""
        self._mesh = mesh
        self._file = HandoffFile(folder / LEASES_FILE)
        self.previous_leases = self._file.inherited
        self._crash_cleanup = CrashCleanup(self._file.fd)
        self._has_warned = False

    def prepare(
        self,
        held: Sequence[tuple[IpInterface, int]],
        release_request: LeaseRequest,
        lease_snapshot: bytes,
    ) -> None:
        """Prepare the clean-up for the case that this process is killed.

        Args:
            held: the addresses to remove, each with the index of its interface.
            release_request: the request that releases the leases. It is sent to all members, but
                only after the addresses are removed.
            lease_snapshot: a snapshot of the leases that this voter has granted, for the next
                process.
        """
        peer_addresses = [member.address for member in self._mesh.members()[1:]]
        destinations = [
            (int(family_of(peer.host)), (peer.host, peer.port)) for peer in peer_addresses
        ]
        removals = [removal_request(address, index) for address, index in held]
        try:
            self._crash_cleanup.write(
                removals,
                self._mesh.seal_datagram(LEASE_REQUEST_TOPIC, release_request),
                destinations,
                lease_snapshot,
            )
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                _log.warning(
                    "cannot set up crash clean-up: floating addresses will move more slowly if"
                    " this node is killed",
                    reason=str(error),
                )

    def revoke(self) -> None:
        """Cancel the clean-up."""
        self._crash_cleanup.revoke()

    def save_leases(self, lease_snapshot: bytes) -> None:
        """Save the snapshot of granted leases for the next process, as this one ends normally."""
        self._file.write_and_close(lease_snapshot)


class LeaseGrants:
    """Grants leases as a voter, and keeps a clean-up ready in case this process is killed.

    The two belong together: the clean-up passes the granted leases on to the next process.
    """

    def __init__(
        self,
        name: NodeName,
        netns: int,
        addresses: Mapping[str, IpInterface],
        *,
        local: LocalAddresses,
        cleanup: AddressCleanup,
        clock: Callable[[], float],
    ) -> None:
        self._name = name
        self._addresses = addresses
        self._local = local
        self._cleanup = cleanup
        self._now = clock
        self._granted_leases = AddressLeases(
            netns, read_snapshot(cleanup.previous_leases), now=self._now()
        )
        """The leases that this member grants as a voter."""
        self._last_request: LeaseRequest | None = None
        """The latest request of this member; None while no clean-up is prepared."""
        self._saved_grants = self._granted_leases.granted_count
        """How many leases had been granted when their snapshot was last saved."""

    def grant(self, request: LeaseRequest, voters: VotersList, now: float) -> tuple[str, ...]:
        """Grant the leases that are possible, and return their addresses."""
        if self._name not in voters.names:  # Only the members of its site count this lease.
            voters = voters._replace(may_lease=True)
        leased = self._granted_leases.grant(request, voters, now)
        # Save each new lease before it is sent, so that the next process knows it after a crash.
        if self._granted_leases.granted_count > self._saved_grants:
            self.prepare_cleanup()
            self._saved_grants = self._granted_leases.granted_count
        return leased

    def prepare_cleanup(self, own_request: LeaseRequest | None = None) -> None:
        """Arrange for the addresses and their leases to be released if this process is killed.

        `own_request` is this member's latest request, if the clean-up is to cover a new one.
        """
        request = self._last_request = own_request or self._last_request
        if request is not None:
            requested = [ip for ip in (*request.held, *request.sought) if ip in self._local.indices]
            # A later request that lists no addresses releases all leases.
            release_request = request._replace(
                number=request.number + 1, held=(), sought=(), able=()
            )
            self._cleanup.prepare(
                [(self._addresses[address], self._local.indices[address]) for address in requested],
                release_request,
                self._granted_leases.snapshot(self._now()),
            )

    def revoke_cleanup(self) -> None:
        """Cancel the clean-up until the next request."""
        self._last_request = None
        self._cleanup.revoke()

    def save(self) -> None:
        """Save the granted leases for the next process, as this one ends normally."""
        self._cleanup.save_leases(self._granted_leases.snapshot(self._now()))
