"""Lets a configuration be checked away from its node, where some of its files are absent.

An example is a checkout of a Git repository, which has no credentials, and often no `own_file` (the
file with the options of one node). The resulting settings are only for checking: no node may run
with them.
"""

import os
from base64 import b64encode
from pathlib import Path
from typing import Any, Final

from meshlb.config import paths

_PLACEHOLDER_SECRET: Final = b64encode(bytes(range(32))).decode()


class Checkout:
    """Suppresses errors about files that exist only on a node's machine.

    Attributes:
        absent: the named files that could not be checked.
    """

    def __init__(self) -> None:
        self.absent: set[Path] = set()

    def fill_in_per_node_options(self, document: dict[str, Any], path: Path) -> None:
        """Invent the required options that the absent `own_file` at `path` would usually set."""
        self.absent.add(path)
        document["node"].setdefault("data_dir", "/var/lib/meshlb")
        for _, cluster in paths.find(document, "cluster"):
            if isinstance(cluster, dict) and "secrets_file" not in cluster:
                cluster.setdefault("secrets", [_PLACEHOLDER_SECRET])
        # The addresses are from the ranges for documentation, in the IP family of the seeds. Each
        # table gets another port, so that no two of them collide.
        is_ipv6 = any("[" in str(seed) for _, seed in paths.find(document, "cluster.join.*"))
        host = "[2001:db8::1]" if is_ipv6 else "192.0.2.1"
        patterns = "cluster", "redis", "dns", "listener.*", "pool.*.backend.*"
        tables = (found for pattern in patterns for found in paths.find(document, pattern))
        for port, (option_path, table) in enumerate(tables, 30_000):
            if isinstance(table, dict):
                bind = f"{host}:{port}"
                key = "address" if option_path[0] == "pool" else "bind"
                table.setdefault(key, [bind] if option_path == ("dns",) else bind)

    def without_absent_file_faults(
        self, faults: list[str], document: object, directory: Path
    ) -> list[str]:
        """Return `faults` without those about unreadable files, and add those files to `absent`."""
        candidate_paths = {directory / text for text in paths.texts(document) if "\0" not in text}
        remaining = []
        for fault in faults:
            # A fault is only a line of text. One about a file contains "PATH: reason".
            unreadable = {
                path
                for path in candidate_paths
                if f" {path}: " in fault and not os.access(path, os.R_OK)
            }
            self.absent |= unreadable
            if not unreadable:
                remaining.append(fault)
        return remaining
