"""Prints lines, and formats durations and times, for commands with simple output.

It avoids the library `rich`, which is slow to import, unless a line is long or not ASCII.
"""

import shutil
from collections.abc import Mapping
from typing import Any

from meshlb.text.terminal import WIDTH_IN_A_PIPE, legible
lazy from meshlb.cli.console import show


def print_line(text: str) -> None:
    """Print one line, without interpreting markup; wrap it between words if it is too long."""
    text = legible(text)
    width = min(WIDTH_IN_A_PIPE, shutil.get_terminal_size((WIDTH_IN_A_PIPE, 0)).columns)
    if text.isascii() and text.isprintable() and len(text) <= width:
        print(text, flush=True)
    else:
        show(text)


def format_duration(seconds: float) -> str:
    """Format a duration by its two largest units: `1 h 30 min`."""
    remaining_s = round(seconds)
    parts = []
    for unit, unit_s in (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1)):
        count, remaining_s = divmod(remaining_s, unit_s)
        if count:
            parts.append(f"{count} {unit}")
    return " ".join(parts[:2]) or "0 s"


def unacknowledged_suffix(receipt: Mapping[str, Any]) -> str:
    """Return the suffix for a line about a change, which names the members yet to confirm it.

    `receipt` is the node's response to the change. The suffix is empty if all have confirmed.
    """
    names = ", ".join(receipt.get("waiting_for", ()))
    return f"; not acknowledged yet by {names}" if names else ""


def format_time(iso: str) -> str:
    """Format an ISO time for people, to the second."""
    assert iso.endswith(("+00:00", "Z")), iso
    return f"{iso[:10]} {iso[11:19]} UTC"
