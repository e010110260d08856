"""Estimates whether the override table of a member that runs a release up to 0.4.1 is full.

Such a member never expires overrides, and also acknowledges those that it could not store.
"""

from collections.abc import Iterable

from meshlb.cluster.backends.overrides import OVERRIDES_MAX, OverrideTarget, target_of
from meshlb.wire.messages import Override


class LegacyTable:
    """The estimate for one member."""

    def __init__(self) -> None:
        self._stored_targets: set[OverrideTarget] = set()
        """The targets for which the member is known to have stored an override."""
        self._offered_targets: set[OverrideTarget] = set()
        """The targets of all overrides that the member has sent or was sent."""

    def note(self, overrides: Iterable[Override], *, are_held: bool = False) -> None:
        """Note overrides that the member has seen; `are_held` if it has certainly stored them."""
        for target in map(target_of, overrides):
            # One more than the limit shows the overflow.
            if len(self._offered_targets) <= OVERRIDES_MAX:
                self._offered_targets.add(target)
            if are_held and len(self._stored_targets) <= OVERRIDES_MAX:
                self._stored_targets.add(target)

    def may_lack(self, override: Override) -> bool:
        """Return whether the member's table may have been too full for an override."""
        return (
            len(self._offered_targets) > OVERRIDES_MAX
            and target_of(override) not in self._stored_targets
        )
