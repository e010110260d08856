"""Finds the local node, which commands talk to unless they are given another one.

`meshlb init` and `meshlb join` write an environment file with lines such as
`MESHLB_ADMIN=http://10.0.0.1:7900`. Every command reads it, so this module imports little.
"""

import os
from pathlib import Path
from typing import Final

from meshlb.files.foreign_paths import open_to_read

FILE: Final = "/etc/meshlb/environment"

PLACES: Final = ("MESHLB_ADMIN", "MESHLB_TOKEN_FILE")

CA: Final = "MESHLB_ADMIN_CA"

CERT_AND_KEY: Final = ("MESHLB_ADMIN_CERT", "MESHLB_ADMIN_KEY")
"""These are not exported: paths in the environment are trusted as the user's own choice."""

NAMED_IN: Final = "meshlb.named_in"
"""The key in click's `meta` for the file that named the token's path; see `find_own_node`."""


def find_own_node(file: str = FILE) -> Path | None:
    """Set the variables for reaching the local node, unless one of them is set already.

    Returns:
        The file, if the variables come from there.
    """
    if any(name in os.environ for name in PLACES):
        return None
    for name, value in stated(file).items():
        os.environ.setdefault(name, value)
    return Path(file)


def stated(file: str = FILE, names: tuple[str, ...] = (*PLACES, CA)) -> dict[str, str]:
    """Return the variables in `file` that say how to reach the local node."""
    try:
        with open_to_read(Path(file)) as lines:
            named = [line.decode(errors="replace").strip().partition("=") for line in lines]
    except OSError:
        return {}  # The file is missing, or this user may not read it.
    return {name: value.strip("\"'") for name, _, value in named if name in names}
