"""Keeps all members away from a floating address that is the permanent address of a machine.

Suppose 10.0.0.2 is configured as floating by mistake, and is the only address of B's machine in its
network. B must not remove it, and A must not take it, even while B's node is stopped. So B reports
its permanent addresses (see `permanent_among`), and A saves those that its configuration lists as
floating. B also reports addresses that it does not list, because A may get the wrong configuration
first.

Spec: protocol/spec/addresses.md, A33 and A34.
"""

import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import structlog
import trio

from meshlb.bounded import keep_newest
from meshlb.cluster.mesh import Mesh
from meshlb.config.values.kinds import IpInterface
from meshlb.core.membership.members import MEMBERS_MAX
from meshlb.errors import StoreError
from meshlb.model import NodeName
from meshlb.net.addresses.interfaces import (
    InterfaceAddress,
    Interfaces,
    permanent_among,
)
from meshlb.store.files import NO_CLUSTER, ClusterFile
from meshlb.wire.topics import PayloadCodec, Topic

PERMANENT_TOPIC: Final = Topic("addresses-permanent", tuple[str, ...], in_lockdown=True)
"""The members' reports; they pass even while stolen secrets are being replaced."""

PERMANENT_FILE: Final = "addresses-permanent"

UNLISTED_MAX: Final = 64
"""How many addresses a member reports besides those that it lists as floating. It leaves out the
newest interfaces, which usually belong to containers."""

INTERFACES_CACHE_S: Final = 2.0
"""How long one reading of the interfaces is reused for the reports on new streams."""

ABSENT_S_MAX: Final = 120.0
"""How long an address still counts as permanent while its machine lacks it, for example until DHCP
has answered. The wait has to end, because the address may have been removed so that it can float.
"""

_FILE_CODEC: Final = PayloadCodec(dict[NodeName, tuple[str, ...]])

_log = structlog.get_logger("meshlb.addresses")


class PermanentAddresses:
    """Exchanges and saves which floating addresses are permanent addresses of which machine.

    Attributes:
        here: the floating addresses that are permanent addresses of this machine, even if it
            lacks them for a moment.
    """

    def __init__(
        self,
        mesh: Mesh,
        floating: Sequence[IpInterface],
        interfaces: Interfaces,
        folder: Path | None,
    ) -> None:
        """Read the saved reports from `folder`; the caller closes `interfaces`."""
        self._mesh = mesh
        self._floating = floating
        self._interfaces = interfaces
        self._floating_ips = frozenset(str(address.ip) for address in floating)
        """The floating addresses in this node's configuration, as text."""
        self.here: tuple[str, ...] = ()
        self._report: tuple[str, ...] = ()
        """The permanent addresses that this member reports, floating or not."""
        self._own_until: dict[str, float] = {}
        """The addresses in `here`, each with the time until which it stays there if the machine
        lacks it. The addresses are saved to disk, but not the times.
        """
        self._read_at = -math.inf
        self._has_had_stream = False
        """Whether any stream has opened; before that, the mesh may not be running."""
        self._peer_reports: dict[NodeName, tuple[str, ...]] = {}
        """The floating addresses that each other member has reported as permanent; never empty."""
        remedy = "no action is needed: the other members report again"
        self._file = ClusterFile(
            folder,
            PERMANENT_FILE,
            NO_CLUSTER,
            pack=_FILE_CODEC.pack,
            unpack=_FILE_CODEC.unpack,
            remedy=remedy,
        )
        self._load()
        mesh.broadcasts.handle(PERMANENT_TOPIC, self._receive)
        mesh.best_effort.watch(opened=self._on_stream_opened)

    def owners(self) -> dict[str, NodeName]:
        """Map each floating address that must not move to the member whose machine has it."""
        peer_owners = {
            address: name for name, addresses in self._peer_reports.items() for address in addresses
        }
        return peer_owners | dict.fromkeys(self.here, self._mesh.name)

    def update(self, own_addresses: Sequence[InterfaceAddress]) -> None:
        """Find the permanent ones among all of the machine's addresses, and report changes."""
        self._read_at = trio.current_time()
        previous = self._own_until
        present = permanent_among(self._floating, own_addresses)
        # A permanent address whose link is down stays permanent. Otherwise a stale address on
        # another dead link would look like its replacement.
        # A leased address is one that a member has added as a floating address.
        unplugged = {
            str(own.address.ip) for own in own_addresses if not (own.is_connected or own.is_leased)
        }
        present += sorted(unplugged & previous.keys())

        # An address that has vanished stays permanent for a while, unless it was replaced.
        self._own_until = dict.fromkeys(present, self._read_at + ABSENT_S_MAX)
        for address, deadline in previous.items():
            if (
                address not in present
                and self._read_at < deadline
                and self._may_return(address, own_addresses)
            ):
                self._own_until[address] = deadline
        self.here = tuple(sorted(self._own_until))
        if previous.keys() != self._own_until.keys():
            self._save()

        report = (*self.here, *self._permanent_but_not_floating(own_addresses))
        if report != self._report and self._has_had_stream:
            self._mesh.best_effort.post(PERMANENT_TOPIC, report)
        self._report = report

    def is_permanent_now(self, address: str) -> bool:
        """Read the interfaces again; return whether `address` is permanent, or raise `OSError`."""
        return address in permanent_among(self._floating, self._interfaces.addresses())

    def _may_return(self, address: str, own_addresses: Sequence[InterfaceAddress]) -> bool:
        """Return whether the machine has neither `address` nor another one in its network.

        In that case the address has not been replaced, and may come back.
        """
        configured = next(floating for floating in self._floating if str(floating.ip) == address)
        has_prefix = configured.network.prefixlen < configured.max_prefixlen
        # Leave out leased addresses, which are those that a member has added. In its last second,
        # an address from DHCP looks leased too.
        usable = [own.address for own in own_addresses if own.is_connected and not own.is_leased]
        if has_prefix:
            return not any(own.ip in configured.network for own in usable)
        # The address has no prefix, so use the networks of the machine's addresses.
        return not any(configured.ip in own.network for own in usable)

    def _permanent_but_not_floating(self, own_addresses: Sequence[InterfaceAddress]) -> list[str]:
        """Return this machine's permanent addresses that are not configured as floating here."""
        me = self._mesh.members()[0]
        if me.is_witness:
            # A witness is often at another site, whose private addresses mean nothing to the
            # members. So it reports only the address at which they reach it.
            cluster_addresses = [
                own.address for own in own_addresses if str(own.address.ip) == str(me.address.host)
            ]
            return permanent_among(
                [address for address in cluster_addresses if not address.ip.is_loopback],
                own_addresses,
            )
        candidates = [
            own.address
            for own in own_addresses
            if own.has_network
            and not (own.address.ip.is_loopback or own.address.ip.is_link_local)
            and str(own.address.ip) not in self._floating_ips
        ]
        return [
            ip
            for address in candidates[:UNLISTED_MAX]
            for ip in permanent_among([address], own_addresses)
        ]

    def _on_stream_opened(self, peer: NodeName) -> None:
        """Send this member's report to a peer that has just connected."""
        # Nothing else calls `update` at a member without floating addresses.
        if not self._floating_ips and trio.current_time() >= self._read_at + INTERFACES_CACHE_S:
            with suppress(OSError):  # A sandbox may hide the interfaces.
                self.update(self._interfaces.addresses())
        self._has_had_stream = True
        self._mesh.best_effort.post(PERMANENT_TOPIC, self._report, to=peer)

    def _receive(self, sender: NodeName, report: tuple[str, ...]) -> None:
        floating_ips = tuple(sorted(self._floating_ips.intersection(report)))
        if floating_ips == self._peer_reports.get(sender, ()):
            return
        if floating_ips:
            keep_newest(self._peer_reports, sender, floating_ips, MEMBERS_MAX)
        else:
            del self._peer_reports[sender]
        self._save()

    def _load(self) -> None:
        try:
            saved = self._file.load() or {}
        except StoreError as error:
            _log.warning("cannot read the saved permanent addresses of members", reason=str(error))
            self._save()
            return
        for name, report in saved.items():
            if floating_ips := tuple(sorted(self._floating_ips.intersection(report))):
                self._peer_reports[name] = floating_ips

        # This member's own entry is in the same file.
        has_changed = self._peer_reports != saved
        own = self._peer_reports.pop(self._mesh.name, ())
        self._own_until = dict.fromkeys(own, trio.current_time() + ABSENT_S_MAX)
        # Drop addresses that are no longer floating from the file, so that one which is configured
        # again later starts afresh.
        if has_changed:
            self._save()

    def _save(self) -> None:
        error_message = "cannot save the permanent addresses of members"
        reports = dict(self._peer_reports)
        if self._own_until:
            reports[self._mesh.name] = tuple(sorted(self._own_until))
        save = partial(self._file.try_to_save, reports, _log.warning, error_message)
        self._mesh.disk.submit(PERMANENT_FILE, save)
