"""The override that mutes a finding; `meshlb.monitoring.findings.mutes` applies it."""

from typing import Final, NamedTuple

from meshlb.cluster.backends.overrides import Setting

MUTE_S_MAX: Final = 90 * 86_400
"""The longest mute, so that a forgotten one ends."""

_TIME_S_MAX: Final = 2**36


class Mute(NamedTuple):
    """An operator's order to raise no alarm; times are seconds since 1970."""

    target: str
    """A kind, or the id of a finding."""
    from_s: int
    until_s: int
    covers_errors: bool
    """False if one warning was muted: it is reported again if it becomes an error."""
    backends: int = 0
    """The `extent` of the muted finding, which returns if that grows; 0 covers any."""


MUTE: Final = Setting(
    "mute", Mute, lambda mute: mute.until_s <= min(mute.from_s + MUTE_S_MAX, _TIME_S_MAX)
)
"""Its scope is the number of a slot."""
