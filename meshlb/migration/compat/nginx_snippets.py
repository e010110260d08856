"""An adapter to `foreign_config.nginx.http`, for running nodes of releases up to 0.3.1.

Such a node imports `migration.nginx.http` when it first meets an nginx snippet in an Ingress. If a
newer release is installed by then, its reader has to work with the modules that the node has
loaded. The node has its own `Draft`, and catches only the exceptions of its own `migration.source`.
"""

import importlib
import sys
from typing import Any

if "meshlb.migration.draft" in sys.modules:  # Only those releases have this module.
    sys.modules["meshlb.foreign_config.source"] = sys.modules["meshlb.migration.source"]
    # Add the names that the new reader imports, and the old schema lacks. The first three can be
    # empty, because only `Draft.finish` needs them.
    for name in ("CONDITIONS", "FURTHER_CONDITIONS", "POOL_SPLIT_OR_FILES"):
        vars(sys.modules["meshlb.config.schema.route"]).setdefault(name, ())
    vars(sys.modules["meshlb.config.schema.tls"]).setdefault("VERIFY_DEPTH_MAX", 100)
    # The node can only write out instances of its own `Row` class, so make the reader use that.
    row = sys.modules["meshlb.migration.draft"].Row
    vars(importlib.import_module("meshlb.foreign_config.draft"))["Row"] = row

from meshlb.foreign_config.draft import Draft
from meshlb.foreign_config.nginx import http
from meshlb.foreign_config.source import SourceLine


def read(text: str, start: SourceLine, draft: Any) -> None:
    """Fill the old node's `draft` from the nginx snippet `text`.

    An access rule that cannot be converted becomes a note with `exposes`, for which the node
    rejects the snippet's Ingress.
    """
    new_draft = Draft(listeners=draft.listeners, pools=draft.pools, is_part=True)
    http.read(text, start, new_draft)
    for source_line, note, exposes in new_draft.notes.each():
        directive, _, advice = note.partition(": ")
        draft.notes.add(source_line, directive, advice, exposes=exposes)
    for rule in new_draft.lost:
        # A rule that is merely unknown, or that applies nowhere, exposes nothing.
        exposes = any(rule.places()) and not rule.is_uncertain
        draft.notes.add(rule.place, rule.what, rule.instead, exposes=exposes)
