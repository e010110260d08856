"""Neutral collaborators for the parts of a cluster, which in a node the data plane provides."""

from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import trio

from meshlb.admin.commands.keys import KeyCommands
from meshlb.cluster.backends.overrides import LocalTarget, Overrides
from meshlb.cluster.mesh import Mesh
from meshlb.cluster.secrets import ClusterKeys
from meshlb.core.pins.slots import TieWatch
from meshlb.model import NodeName
from meshlb.wire.messages import Override


class FixedTies(TieWatch):
    """A view in which this node always, or never, may lose a tie."""

    def __init__(self, *, may_lose: bool) -> None:
        self._may_lose = may_lose

    def may_lose_tie(self) -> bool:
        return self._may_lose


@dataclass
class Targets:
    """The `OverrideTargets` of a node that has every target, unless a test says otherwise."""

    locate: Callable[[Override], LocalTarget | None] = lambda override: LocalTarget()
    is_undiscovered: Callable[[Override], bool] = lambda override: False


@dataclass
class Serving:
    """The `ServingFacts` of a node without pools, for which every member serves."""

    count_usable_pools: Callable[[], int] = lambda: 0
    is_member_serving: Callable[[NodeName], bool] = lambda member: True


GIVES_UP_DUTIES = SimpleNamespace(only_reports_sickness=lambda: False)
NO_STORE = SimpleNamespace(set_keyring=lambda keyring, keeps_others: None)
NO_CONSENSUS = SimpleNamespace(clusters=())
NOBODY_IS_AWAY = SimpleNamespace(prolong_tombstone=lambda key, tombstone: False)
NO_ROTATIONS = SimpleNamespace(follow_rotations=trio.lowlevel.checkpoint)


def ignore(*arguments: object) -> None:
    """Do nothing, for a required callback that the test does not watch."""


def bare_overrides(*arguments: Any, **keywords: Any) -> Overrides:
    """Return `Overrides` whose targets all exist."""
    overrides = Overrides(*arguments, **keywords)
    overrides.targets.bind(Targets())
    return overrides


def bare_keys(*arguments: Any, **keywords: Any) -> ClusterKeys:
    """Return `ClusterKeys` that encrypt no store."""
    keys = ClusterKeys(*arguments, **keywords)
    keys.store.bind(NO_STORE)
    return keys


def key_commands(mesh: Mesh, **arguments: Any) -> KeyCommands:
    """Return the commands of a node that has no cookies, and knows no member's clock."""
    neutral = {"cookie_lifetime_s": lambda: 0.0, "clock_ahead_s": lambda member: None}
    return KeyCommands(mesh, **neutral | arguments)


def bare_mesh(name: NodeName, **arguments: Any) -> Mesh:
    """Return a `Mesh` that works without the rest of a node."""
    mesh = Mesh(name, **{"on_override": ignore, "on_keys": ignore} | arguments)
    mesh.pins.is_backend_down.bind(lambda pin: False)
    mesh.overrides.targets.bind(Targets())
    mesh.fitness.policy.bind(GIVES_UP_DUTIES)
    mesh.membership.ties.serving.bind(Serving())
    if mesh._member is not None:
        mesh._member.keys.store.bind(NO_STORE)
        mesh._member.dispatcher.consensus.bind(NO_CONSENSUS)
    return mesh
