"""Defines the override by which an operator mutes a finding (a problem in `meshlb status`).

`meshlb.monitoring.findings.mutes` applies it.
"""

from typing import Final, NamedTuple

from meshlb.cluster.backends.overrides import Setting

MUTE_S_MAX: Final = 90 * 86_400
"""The longest duration of a mute, so that a forgotten mute ends."""

_TIME_S_MAX: Final = 2**36


class Mute(NamedTuple):
    """An override that silences a finding; times are seconds since 1970."""

    target: str
    """The kind of findings to mute, or the id of one finding."""
    from_s: int
    until_s: int
    covers_errors: bool
    """Whether errors are muted too. If not, a muted warning reappears if it becomes an error."""
    backends: int = 0
    """The finding's `extent` when it was muted, such as the number of failing backends. The finding
    is reported again if that grows. 0 means no limit.
    """


MUTE: Final = Setting(
    "mute", Mute, lambda mute: mute.until_s <= min(mute.from_s + MUTE_S_MAX, _TIME_S_MAX)
)
"""The setting that carries mutes. They are stored in numbered slots, and the scope of each override
is the number of its slot.
"""
