"""Reads the floating addresses of a configuration that may not be valid on this machine.

A floating address is a virtual IP that moves to a live node.
"""

from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_interface
from typing import Any

from meshlb.config import paths
from meshlb.config.values.kinds import IpInterface


def floating_addresses_in(document: Mapping[str, Any]) -> list[IpInterface]:
    """Return the valid items of `cluster.addresses`; the loader reports the others."""
    addresses = []
    for _, text in paths.find(document, "cluster.addresses.*"):
        with suppress(ValueError):
            addresses.append(ip_interface(str(text)))
    return addresses
