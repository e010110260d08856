"""Adapts the PCRE patterns with which health checks test a response body to RE2.

In PCRE, `OK$` also matches `OK` followed by a line feed, but in RE2 it does not.
"""

import re
from typing import Final

_TOKEN: Final = re.compile(r"\\Q.*?(?:\\E|\Z)|\\.|\[\^?\]?(?:\[:\w+:\]|\\.|[^\]\\])*\]?|\$")
r"""Matches a `$`, and the parts in which a `$` is no anchor: quoted text, an escape and a character
class. The anchor `\Z` is one of the escapes.
"""
_END_ANCHORS: Final = {r"\Z": r"\n?\z", "$": r"\n?$"}
"""The RE2 replacement for each end anchor of PCRE."""


def with_pcre_end_anchors(text: str) -> str:
    """Return the pattern `text` with end anchors that also match before a final line feed."""
    return _TOKEN.sub(lambda token: _END_ANCHORS.get(token[0], token[0]), text)
