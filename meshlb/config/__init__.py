"""The configuration file: its options, and how it is read.

`schema` defines every option, and `values` the types of values that options have. `loader` reads a
file and collects its faults, which `checks` finds and `faults` words; `advice` warns of settings
that are allowed but probably a mistake. `certificates` reads all files with certificates and keys,
for the check and for the node. `changes` compares two configurations for a reload, and `reference`
describes the options. The packages that the settings configure apply them.

A *document* is parsed TOML before validation, and a *push* (`meshlb push`) distributes a
configuration to all nodes.
"""

from meshlb.config.loader import load, parse
from meshlb.config.schema import AdminSettings, PubsubSettings, Settings
from meshlb.config.values.kinds import DnsSeed, UnixPath

__all__ = [
    "AdminSettings",
    "DnsSeed",
    "PubsubSettings",
    "Settings",
    "UnixPath",
    "load",
    "parse",
]
