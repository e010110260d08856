"""The Unix socket through which commands reach the node at the default admin address.

A node without a token opens it in addition to that address, for root and the node's own user: the
kernel lets no other user open it, nor replace it. Imports little, as each command looks for it.
"""

import os
from typing import Final

USUAL: Final = "127.0.0.1:7900"
"""The default address of the admin API."""

_OF_SYSTEM: Final = "/run/meshlb"


def places() -> list[str]:
    """Return the possible paths, the likeliest first. Each network namespace has its own."""
    folders = [_OF_SYSTEM]
    own = os.environ.get("XDG_RUNTIME_DIR")
    if own and os.geteuid():  # Root may have inherited it from another user.
        folders.append(f"{own}/meshlb")
    try:
        network = os.stat("/proc/self/ns/net").st_ino
    except OSError:
        return []
    return [f"{folder}/admin-{network}" for folder in folders]
