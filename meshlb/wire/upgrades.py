"""The payloads with which members query and trigger each other's upgrades.

In an upgrade, a new process takes over a running node, usually with another release.

Spec: protocol/spec/broadcast.md, B120.
"""

from typing import NamedTuple


class UpgradeQuery(NamedTuple):
    """A request for an `UpgradeReport`, which may also tell one member to upgrade."""

    checks: bool = False
    """Whether the receiver should check that the installed program accepts its configuration."""
    release: str = ""
    """A release against which to check the configuration, in place of the installed one."""
    member: str = ""
    """The name of the member that should upgrade now; empty if reports are all that is wanted."""
    pid: int = 0
    """The current process id of that member, so that a repeated request has no effect."""


class UpgradeReport(NamedTuple):
    """A member's answer to an `UpgradeQuery`, which the admin API shows."""

    pid: int = 0
    not_ready: str = ""
    """The reason why the other members cannot rely on this one now; empty if they can."""
    is_container: bool = False
    """Whether an upgrade would end the member's container."""
    installed: str = ""
    """After a check, the version that an upgrade would start."""
    has_changes: bool = False
    """After a check, whether the configuration has changes that need an upgrade."""
    faults: tuple[str, ...] = ()
    """After a check, what would make an upgrade fail. Otherwise, why the last one failed."""
    warnings: tuple[str, ...] = ()
    """After a check against a release, what clients would lose by a downgrade to it."""
