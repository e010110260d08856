"""Finds the local node, which commands talk to unless they are given another one.

Owns the reading of the environment file that `meshlb init` and `meshlb join` write, and that the
systemd unit passes to the node too. Imports little, as every command reads it.
"""

import os
from typing import Final

FILE: Final = "/etc/meshlb/environment"

PLACES: Final = ("MESHLB_ADMIN", "MESHLB_TOKEN_FILE")


def find_own_node(file: str = FILE) -> None:
    """Set the variables for reaching the local node, unless one of them is set already."""
    if any(name in os.environ for name in PLACES):
        return
    os.environ.update(stated(file))


def stated(file: str = FILE) -> dict[str, str]:
    """Return the variables in `file` that say how to reach the local node."""
    try:
        with open(file, encoding="utf-8", errors="replace") as lines:
            named = [line.strip().partition("=") for line in lines]
    except OSError:
        return {}  # The file is missing, or this user may not read it.
    return {name: value.strip("\"'") for name, _, value in named if name in PLACES}
