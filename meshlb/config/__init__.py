"""The configuration file: its options, and how it is read.

`schema` defines every option, and `values` the types of values that options have. `loader` reads a
file and collects its faults, that is, the errors for which it is refused. `checks` finds the faults
that involve several options, and `faults` turns faults into messages. `advice` warns of settings
that are allowed but probably a mistake.

`certificates` reads all files with certificates and keys, both for `meshlb check` and for a running
node. `changes` compares two configurations for a reload, and `reference` describes the options.
Settings are not applied here, but by the packages that they configure.

In this package, a `document` is parsed TOML that has not been validated yet. A push (`meshlb push`)
distributes a configuration to all nodes of the cluster.
"""

from meshlb.config.loader import load, parse
from meshlb.config.schema import AdminSettings, RedisSettings, Settings
from meshlb.config.values.kinds import DnsSeed, UnixPath

__all__ = [
    "AdminSettings",
    "DnsSeed",
    "RedisSettings",
    "Settings",
    "UnixPath",
    "load",
    "parse",
]
