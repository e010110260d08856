"""The override that mutes a finding; `meshlb.monitoring.findings.mutes` applies it."""

from typing import Final, NamedTuple

from meshlb.cluster.backends.overrides import Setting

MUTE_S_MAX: Final = 90 * 86_400
"""The longest mute, so that a forgotten one ends."""

_TIME_S_MAX: Final = 2**36


class Mute(NamedTuple):
    """An override that silences a finding; times are seconds since 1970."""

    target: str
    """The kind of findings to mute, or the id of one finding."""
    from_s: int
    until_s: int
    covers_errors: bool
    """False if one warning was muted: it is reported again if it becomes an error."""
    backends: int = 0
    """The finding's `extent` when muted; it is reported again if that grows. 0 means no limit."""


MUTE: Final = Setting(
    "mute", Mute, lambda mute: mute.until_s <= min(mute.from_s + MUTE_S_MAX, _TIME_S_MAX)
)
"""Mutes are stored in numbered slots; the scope of the override is the slot's number."""
