"""What members ask and tell each other about their upgrades.

Spec: protocol/spec/broadcast.md, B120.
"""

from typing import NamedTuple


class UpgradeQuery(NamedTuple):
    """A request for an `UpgradeReport`."""

    checks: bool = False
    """Whether to check the files and the installed program."""
    release: str = ""
    """A release for which to check the files, in place of the installed one."""
    member: str = ""
    pid: int = 0
    """The member that is to upgrade, and its process, so that a repetition has no effect."""


class UpgradeReport(NamedTuple):
    """A member's answer; `MemberUpgradeView` explains the fields."""

    pid: int = 0
    not_ready: str = ""
    is_container: bool = False
    installed: str = ""
    has_changes: bool = False
    faults: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
