"""The differences that the manual names. A test holds this list and guarantees.md together."""

import re
from dataclasses import dataclass


@dataclass(frozen=True)
class Allowed:
    words: str
    """How the manual names it."""
    pattern: str = ""
    """The steps of stories, and the names in `Twin.view`, that may differ; empty for what differs
    between any two nodes, and so is never compared."""
    needs_upgrade: bool = True
    """Whether only an upgrade may cause it, and no reload."""

    def covers(self, name: str, *, was_upgraded: bool) -> bool:
        return (was_upgraded or not self.needs_upgrade) and bool(re.fullmatch(self.pattern, name))


_CONNECTIONS = r"(new connections|.*: Connection|metric meshlb_(accepted|tls_handshakes)_total.*)"

ALLOWED = (
    Allowed(
        "report the reloads and upgrades",
        r"status (upgrade\.|config\.(failed_at|faults)).*"
        r"|metric meshlb_(reloads_total.*|config_reload_successful|upgrade_successful)"
        r"|metric meshlb_python_requests_total.*",  # Both take requests from C, as timing may.
        needs_upgrade=False,
    ),
    Allowed(
        "reconnect between requests",
        rf"{_CONNECTIONS} of (HTTP/2|HTTP/1\.1 with TLS).*"
        r'|metric meshlb_connections\{kind="downstream"\}',
    ),
    Allowed("is closed after the response", rf"{_CONNECTIONS} of HTTP/1\.1 after a long exchange"),
    Allowed(
        "joins the queue again",
        r"metric meshlb_backend_waits_total.* of HTTP/1\.1( after a long exchange)?"
        r'|metric meshlb_pins_total\{outcome="hit"\}|metric meshlb_sticky_requests_total.*',
    ),
    Allowed("in place of the idle ones"),
    Allowed("has its own uptime", r"metric meshlb_values_seconds_count.*"),
    Allowed("A running [rebalance]"),
    Allowed("miss the requests"),
    Allowed("Round robin begins a new round", "round robin picks another backend"),
)
