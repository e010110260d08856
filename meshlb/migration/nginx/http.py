"""A compatibility alias of `foreign_config.nginx.http`, for running nodes of 0.3.0 and 0.3.1.

Such a node imports this module at its first nginx snippet, possibly after a newer release was
installed. It has already loaded a part of `foreign_config` under the name `migration`. The reader
must use those modules, or it would raise errors of classes that the node does not catch.
"""

import sys

if "meshlb.migration.draft" in sys.modules:
    for name, module in list(sys.modules.items()):
        has_moved = name.startswith("meshlb.migration.") and name != __name__
        if has_moved and not hasattr(module, "__path__"):  # A package would lead to its old folder.
            sys.modules[name.replace("migration", "foreign_config", 1)] = module
    # The reader imports this name, which these releases lack. No snippet gets such a note.
    vars(sys.modules["meshlb.migration.notes"]).setdefault("NOT_STICKY", "NOT STICKY: ")

from meshlb.foreign_config.nginx.http import read

__all__ = ["read"]
