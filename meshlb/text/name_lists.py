"""Shortens lists of names for messages."""

from collections.abc import Sequence
from typing import Final

NAMES_SHOWN: Final = 3


def shortened_list(names: Sequence[str]) -> str:
    """Return a shortened list, such as `web1, web2, web3 and 5 more`."""
    more = len(names) - NAMES_SHOWN
    return ", ".join(names[:NAMES_SHOWN]) + (f" and {more:,} more" if more > 0 else "")
