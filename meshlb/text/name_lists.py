"""Shortens lists of names for messages."""

from collections.abc import Sequence
from typing import Final

NAMES_SHOWN: Final = 3


def some(names: Sequence[str]) -> str:
    """Return the first few of `names`, and the number of the others."""
    more = len(names) - NAMES_SHOWN
    return ", ".join(names[:NAMES_SHOWN]) + (f" and {more:,} more" if more > 0 else "")
