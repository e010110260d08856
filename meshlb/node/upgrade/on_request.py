"""Upgrades that another member asks for, so that one admin API can upgrade a whole cluster.

A node remembers nothing of the whole job: the command decides whose turn it is, see
`meshlb.cli.steer.rolling_upgrade`.

Spec: protocol/spec/broadcast.md, B120.
"""

import os
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from meshlb.cluster.asking import Inquiry, shortened
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.secrets import LOCKED_DOWN
from meshlb.errors import UpgradeError
from meshlb.model import NodeName
from meshlb.net.containment import Contained
from meshlb.node.config.reloading import Reloader
from meshlb.node.upgrade import obstacles
from meshlb.node.upgrade.upgrading import INTERNAL_ERROR, Upgrader
from meshlb.wire.upgrades import UpgradeQuery, UpgradeReport
from meshlb.wire.versions import Feature

REPORT_S_MAX: Final = 2.0
CHECK_S_MAX: Final = 90.0
"""How long members may take to report, and to check; then they are missing from the result."""

UPGRADING: Final = "its upgrade is under way"


class RequestedUpgrades:
    """Asks all members about their upgrades, and answers them, during one membership."""

    def __init__(
        self,
        mesh: Mesh,
        upgrader: Upgrader,
        reloader: Reloader,
        path: Path,
        *,
        upgrade: Callable[[], Awaitable[object]],
        why_not_ready: Callable[[], str],
        losses: Callable[[str], Iterable[str]],
    ) -> None:
        """`upgrade` begins the upgrade of this node, whose configuration is at `path`."""
        self._mesh = mesh
        self._upgrader = upgrader
        self._reloader = reloader
        self._path = path
        self._upgrade = upgrade
        self._why_not_ready = why_not_ready
        self._losses = losses
        self._ordered = trio.Event()
        self._one_check = trio.Lock()
        self._refusals: Sequence[str] = ()
        self._inquiry = Inquiry(
            mesh,
            "upgrade",
            UpgradeQuery,
            UpgradeReport,
            self._answer,
            feature=Feature.UPGRADES,
            with_witnesses=True,
            refusal=lambda: UpgradeReport(*self._state(), faults=(LOCKED_DOWN,)),
        )

    async def run(self) -> None:
        """Answer, and upgrade this node when asked to, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._inquiry.run)
            while True:
                await self._ordered.wait()
                with Contained("upgrades") as attempt:
                    # This node already reports `UPGRADING`, so of two at once, one notices.
                    self._refusals = tuple(
                        f"{name} is being upgraded too; run only one upgrade at a time"
                        for name, each in (await self.ask(UpgradeQuery())).items()
                        if each.not_ready == UPGRADING and name != self._mesh.name
                    )
                    if not self._refusals and not self._is_locked_down():
                        with suppress(UpgradeError):  # The log and the next report have the reason.
                            await self._upgrade()
                if attempt.has_failed:
                    self._refusals = (INTERNAL_ERROR,)
                self._ordered = trio.Event()

    async def ask(self, query: UpgradeQuery) -> dict[NodeName, UpgradeReport]:
        """Return the reports of the members that answer in time."""
        timeout_s = CHECK_S_MAX if query.checks else REPORT_S_MAX
        return (await self._inquiry.ask(query, timeout_s=timeout_s)).answers

    async def _answer(self, query: UpgradeQuery) -> UpgradeReport:
        upgrader = self._upgrader
        if (query.member, query.pid) == (self._mesh.name, os.getpid()):
            self._ordered.set()
        state = self._state()
        found = obstacles.UpgradeCheck(faults=self._refusals or upgrader.faults)
        if query.checks:
            async with self._one_check:
                if query.release:
                    found = await obstacles.check_release(self._path, query.release)
                else:
                    found = await obstacles.check_installed(self._path, self._reloader.settings)
        faults = shortened(found.faults)
        warnings = () if faults else shortened(self._losses(query.release), "… and more")
        return UpgradeReport(*state, found.installed, found.has_changes, faults, warnings)

    def _state(self) -> tuple[int, str, bool]:
        """Return the PID, why the node is not ready, and whether its container ends with it."""
        upgrader = self._upgrader
        is_busy = self._ordered.is_set() or upgrader.is_under_way
        return os.getpid(), UPGRADING if is_busy else self._why_not_ready(), upgrader.is_container

    def _is_locked_down(self) -> bool:
        return self._mesh.keys is not None and self._mesh.keys.is_locked_down
