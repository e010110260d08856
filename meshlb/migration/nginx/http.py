"""An adapter to `foreign_config.nginx.http`, for running nodes of releases up to 0.3.1.

Such a node imports this module at its first nginx snippet, possibly after a newer release was
installed. It has its own `Draft`, and catches only the errors of its own `migration.source`.
"""

import importlib
import sys
from typing import Any

if "meshlb.migration.draft" in sys.modules:
    sys.modules["meshlb.foreign_config.source"] = sys.modules["meshlb.migration.source"]
    for name in ("CONDITIONS", "FURTHER_CONDITIONS", "TARGETS"):  # Only `finish` needs them.
        vars(sys.modules["meshlb.config.schema.route"]).setdefault(name, ())
    vars(sys.modules["meshlb.config.schema.tls"]).setdefault("VERIFY_DEPTH_MAX", 100)
    # The node writes only rows of its own class.
    row = sys.modules["meshlb.migration.draft"].Row
    vars(importlib.import_module("meshlb.foreign_config.draft"))["Row"] = row

from meshlb.foreign_config.draft import Draft
from meshlb.foreign_config.nginx import http
from meshlb.foreign_config.source import SourceLine


def read(text: str, start: SourceLine, draft: Any) -> None:
    """Fill the node's draft; a lost access rule becomes a warning, which rejects its Ingress."""
    own = Draft(listeners=draft.listeners, pools=draft.pools, is_part=True)
    http.read(text, start, own)
    for place, note, exposes in own.notes.each():
        what, _, instead = note.partition(": ")
        draft.notes.add(place, what, instead, exposes=exposes)
    for rule in own.lost:
        exposes = any(rule.places()) and not rule.is_doubt
        draft.notes.add(rule.place, rule.what, rule.instead, exposes=exposes)
