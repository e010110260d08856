"""Lets a configuration be checked away from its node, where some of its files are absent.

A repository has no credentials, and often no `own_file`. No node may run with such settings.
"""

import os
from pathlib import Path
from typing import Any

from meshlb.config import paths


class Checkout:
    """Suppresses errors about files that exist only on a node's machine.

    Attributes:
        absent: the named files that could not be checked.
    """

    def __init__(self) -> None:
        self.absent: set[Path] = set()

    def stand_in_for_own_file(self, document: dict[str, Any], path: Path) -> None:
        """Make up the required options that usually differ from node to node."""
        self.absent.add(path)
        document["node"].setdefault("data_dir", "/var/lib/meshlb")
        is_ipv6 = any("[" in str(seed) for _, seed in paths.find(document, "cluster.join.*"))
        host = "[2001:db8::1]" if is_ipv6 else "192.0.2.1"
        names = "cluster", "redis", "pubsub", "dns", "listener.*", "pool.*.backend.*"
        tables = (found for name in names for found in paths.find(document, name))
        for port, (option_path, table) in enumerate(tables, 30_000):
            if isinstance(table, dict):
                bind = f"{host}:{port}"
                key = "address" if option_path[0] == "pool" else "bind"
                table.setdefault(key, [bind] if option_path == ("dns",) else bind)

    def other_faults(self, faults: list[str], document: object, directory: Path) -> list[str]:
        """Return `faults` without those about unreadable files, which are added to `absent`."""
        named = {directory / text for text in paths.texts(document) if "\0" not in text}
        others = []
        for fault in faults:
            absent = {it for it in named if f" {it}: " in fault and not os.access(it, os.R_OK)}
            self.absent |= absent
            if not absent:
                others.append(fault)
        return others
