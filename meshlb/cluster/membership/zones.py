"""The members' zones, as the parts of the cluster read them; the zones' `Tag` provides them."""

from typing import Protocol

from meshlb.model import NodeName


class MemberZones(Protocol):
    """The zones that members have announced."""

    def of(self, name: NodeName, /) -> str | None:
        """Return a member's zone: empty if it has none, and None if it has not reported one."""


class UnknownZones(MemberZones):
    """Stands in until the first announcement, and in a node without a cluster."""

    def of(self, name: NodeName, /) -> None:
        return None
