"""Warns if Python or a library lacks a private API that meshlb uses, and says what that costs.

The code that uses such a name probes for it, and falls back to public ones.
"""

from typing import Final

from meshlb.core import expressions
from meshlb.monitoring.findings.finding import WARNING, Finding, FindingType
from meshlb.net import direct_poll
from meshlb.net.tls import ssl_internals

FALLBACK: Final = FindingType(
    "fallback", WARNING, "{cost} with this version of {library}", detail="it lacks {names}"
)


def fallback_findings() -> list[Finding]:
    """Return a finding for each library that lacks a private name which meshlb uses.

    Call this in trio's thread.
    """
    probes = (
        (
            "Python's ssl",
            ssl_internals.missing_private_names(),
            "TLS is slower and lacks some features",
        ),
        ("google-re2", expressions.missing_names(), "Regular expressions are slower"),
        ("trio", direct_poll.missing_names(), "The event loop is slower"),
    )
    return [
        FALLBACK(cost=cost, library=library, names=", ".join(missing_names))
        for library, missing_names, cost in probes
        if missing_names
    ]
