"""Adapts PCRE patterns of health checks to RE2: `OK$` must still match `OK` plus a line feed.

It is not in `routing.expressions`: a node up to 0.3.1 has its own version of that module loaded
when it imports the readers late.
"""

import re
from typing import Final

_TOKEN: Final = re.compile(r"\\Q.*?(?:\\E|\Z)|\\.|\[\^?\]?(?:\[:\w+:\]|\\.|[^\]\\])*\]?|\$")
_ENDS: Final = {r"\Z": r"\n?\z", "$": r"\n?$"}


def with_ends_of_pcre(text: str) -> str:
    """Return an expression whose ends also match before a last line feed, as they do in PCRE."""
    return _TOKEN.sub(lambda found: _ENDS.get(found[0], found[0]), text)
