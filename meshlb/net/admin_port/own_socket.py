"""The Unix socket through which local commands reach a node that has the default admin address.

A node without an admin token opens it in addition to that address, for root and the node's own
user: the kernel lets no other user open it, nor replace it. This module imports little, because
each command looks for the socket.
"""

import os
from typing import Final

DEFAULT_ADMIN_ADDRESS: Final = "127.0.0.1:7900"
"""The default address of the admin API."""

_SYSTEM_RUNTIME_DIR: Final = "/run/meshlb"


def candidate_paths() -> list[str]:
    """Return the possible paths of the socket, the likeliest first.

    Each network namespace has its own, as it has its own default address. The list is empty if the
    namespace cannot be identified.
    """
    folders = [_SYSTEM_RUNTIME_DIR]
    runtime_dir = os.environ.get("XDG_RUNTIME_DIR")
    if runtime_dir and os.geteuid():  # Not for root, who may have inherited it from another user.
        folders.append(f"{runtime_dir}/meshlb")
    try:
        namespace_inode = os.stat("/proc/self/ns/net").st_ino
    except OSError:
        return []
    return [f"{folder}/admin-{namespace_inode}" for folder in folders]
