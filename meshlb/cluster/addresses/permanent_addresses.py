"""Keeps all members away from a floating address that is the permanent address of a machine.

Suppose 10.0.0.2 is listed by mistake, and is the only address of B's machine in its network. B must
not remove it, and A must not take it, even while B's node is stopped. So B reports its permanent
addresses (see `permanent_among`), and A saves those that it lists. B reports unlisted addresses
too, because A may get the wrong list first.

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

PERMANENT: Final = Topic("addresses-permanent", tuple[str, ...], in_lockdown=True)

PERMANENT_FILE: Final = "addresses-permanent"

UNLISTED_MAX: Final = 64
"""How many addresses a member reports besides those that it lists as floating. It leaves out the
newest interfaces, which usually belong to containers."""

FRESH_S: Final = 2.0
"""How long a reading of the interfaces is used for the streams that open."""

ABSENT_S_MAX: Final = 120.0
"""How long an address stays permanent while its machine lacks it, as before DHCP has answered. It
may have been removed so that it can float, so the wait must end."""

_SAVED: Final = PayloadCodec(dict[NodeName, tuple[str, ...]])

_log = structlog.get_logger("meshlb.addresses")


class PermanentAddresses:
    """Exchanges and saves the reports.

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
        self._listed = frozenset(str(each.ip) for each in floating)
        self.here: tuple[str, ...] = ()
        self._report: tuple[str, ...] = ()
        self._own_until: dict[str, float] = {}
        """Until when each address stays in `here` if it is absent. The addresses are saved."""
        self._read_at = -math.inf
        self._has_greeted = False
        """Whether any stream has opened; before that, the mesh may not be running."""
        self._elsewhere: dict[NodeName, tuple[str, ...]] = {}
        """The floating addresses that each other member has reported; no value is empty."""
        remedy = "no action is needed: the other members report again"
        self._file = ClusterFile(
            folder,
            PERMANENT_FILE,
            NO_CLUSTER,
            pack=_SAVED.pack,
            unpack=_SAVED.unpack,
            remedy=remedy,
        )
        self._load()
        mesh.broadcasts.handle(PERMANENT, self._receive)
        mesh.best_effort.watch(opened=self._greet)

    def owners(self) -> dict[str, NodeName]:
        """Map each floating address that must not move to the member whose machine has it."""
        others = {address: name for name, each in self._elsewhere.items() for address in each}
        return others | dict.fromkeys(self.here, self._mesh.name)

    def update(self, there: Sequence[InterfaceAddress]) -> None:
        """Find the permanent addresses among all that the machine has now, and report changes."""
        self._read_at = trio.current_time()
        before = self._own_until
        present = permanent_among(self._floating, there)
        # While its link is down, a stale address on another dead link looks like a replacement.
        unplugged = {
            str(each.address.ip) for each in there if not (each.is_connected or each.is_leased)
        }
        present += sorted(unplugged & before.keys())
        self._own_until = dict.fromkeys(present, self._read_at + ABSENT_S_MAX)
        for address, until in before.items():
            if (
                address not in present
                and self._read_at < until
                and self._may_return(address, there)
            ):
                self._own_until[address] = until
        self.here = tuple(sorted(self._own_until))
        if before.keys() != self._own_until.keys():
            self._save()
        report = (*self.here, *self._unlisted(there))
        if report != self._report and self._has_greeted:
            self._mesh.best_effort.post(PERMANENT, report)
        self._report = report

    def is_here_now(self, address: str) -> bool:
        """Read the interfaces, and return whether `address` is permanent; or raise `OSError`."""
        return address in permanent_among(self._floating, self._interfaces.addresses())

    def _may_return(self, address: str, there: Sequence[InterfaceAddress]) -> bool:
        """Return whether the machine has neither `address` nor another one in its network."""
        listed = next(each for each in self._floating if str(each.ip) == address)
        has_prefix = listed.network.prefixlen < listed.max_prefixlen
        # In its last second, an address from DHCP looks leased too.
        usable = [each.address for each in there if each.is_connected and not each.is_leased]
        if has_prefix:
            return not any(each.ip in listed.network for each in usable)
        return not any(listed.ip in each.network for each in usable)

    def _unlisted(self, there: Sequence[InterfaceAddress]) -> list[str]:
        me = self._mesh.members()[0]
        if me.is_witness:
            # It is often at another site, where only the address that members reach means anything.
            own = [each.address for each in there if str(each.address.ip) == str(me.address.host)]
            return permanent_among([each for each in own if not each.ip.is_loopback], there)
        candidates = [
            each.address
            for each in there
            if each.has_network
            and not (each.address.ip.is_loopback or each.address.ip.is_link_local)
            and str(each.address.ip) not in self._listed
        ]
        return [ip for each in candidates[:UNLISTED_MAX] for ip in permanent_among([each], there)]

    def _greet(self, peer: NodeName) -> None:
        # Nothing else calls `update` at a member without floating addresses.
        if not self._listed and trio.current_time() >= self._read_at + FRESH_S:
            with suppress(OSError):  # A sandbox may hide them.
                self.update(self._interfaces.addresses())
        self._has_greeted = True
        self._mesh.best_effort.post(PERMANENT, self._report, to=peer)

    def _receive(self, sender: NodeName, report: tuple[str, ...]) -> None:
        listed = tuple(sorted(self._listed.intersection(report)))
        if listed == self._elsewhere.get(sender, ()):
            return
        if listed:
            keep_newest(self._elsewhere, sender, listed, MEMBERS_MAX)
        else:
            del self._elsewhere[sender]
        self._save()

    def _load(self) -> None:
        try:
            saved = self._file.load() or {}
        except StoreError as error:
            _log.warning("cannot read the saved permanent addresses of members", reason=str(error))
            self._save()
            return
        for name, report in saved.items():
            if listed := tuple(sorted(self._listed.intersection(report))):
                self._elsewhere[name] = listed
        has_changed = self._elsewhere != saved
        own = self._elsewhere.pop(self._mesh.name, ())
        self._own_until = dict.fromkeys(own, trio.current_time() + ABSENT_S_MAX)
        if has_changed:  # An address that is listed again later starts afresh.
            self._save()

    def _save(self) -> None:
        complaint = "cannot save the permanent addresses of members"
        reports = dict(self._elsewhere)
        if self._own_until:
            reports[self._mesh.name] = tuple(sorted(self._own_until))
        save = partial(self._file.try_to_save, reports, _log.warning, complaint)
        self._mesh.disk.submit(PERMANENT_FILE, save)
