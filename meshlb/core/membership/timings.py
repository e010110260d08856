"""The timings of membership, which are chosen together, and three profiles to choose from.

Shorter times detect a crash sooner, but cost more traffic and more false suspicions.

Spec: protocol/spec/membership.md, "Timings".
"""

import math
from types import MappingProxyType
from typing import Final

from meshlb.records import dataclass

PUSH_PULL_MEMBERS: Final = 32
"""The number of members above which views are exchanged proportionally less often."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timings:
    """How often members probe each other, and how long they suspect a silent one.

    A crash is known to all after about: the wait for the first probe (one `probe_interval_s` on
    average, 4.6 of them at the 99th percentile), one `probe_interval_s` for that probe to fail, and
    `suspicion_for(members)`.
    """

    probe_interval_s: float
    """The interval in which one member is probed. Range 0.05 to 60.

    A shorter one finds a crash sooner and costs proportionally more traffic: a node sends about two
    datagrams per interval.
    """

    ping_timeout_s: float
    """How long a direct ping may take before others are asked to help.

    Range: above the 99th percentile of the round trip plus the delay of a busy event loop, and
    below half of `probe_interval_s`, so that a helper's answer still fits into the interval.
    """

    suspicion_s: float
    """How long a suspect has to refute once enough members agree, among up to ten members.

    Range: at least two `probe_interval_s`. Choose it longer than the longest pause (garbage
    collection, a live migration) that should not cost a member its share of the session keys.
    """

    suspicion_stretch: float
    """How many times longer a suspicion lasts that no other member confirms. Range 1 to 10.

    A node whose own network is faulty gets this long to notice that it is alone.
    """

    push_pull_interval_s: float
    """The mean time between exchanges of the whole view with a random member.

    This is the safety net under gossip; the value applies to up to 32 members. Range 5 to 600; it
    costs about 80 bytes per member and exchange.
    """

    contact_first_s: float
    """The wait after the first dial to a seed or a dead member; it doubles with each attempt."""

    contact_max_s: float
    """The longest wait between such dials, and so the time that a healed partition needs to merge.

    A new node that knows no cluster yet also waits this long for existing members to dial it.
    """

    pause_s: float
    """The delay of a timer which shows that the whole process was paused, as in a stopped VM.

    What the node believes about others is then out of date, and suspicions start again. Range:
    above any normal delay of the event loop, below `suspicion_s`.
    """

    left_kept_s: float
    """How long a member that left is remembered, so that late gossip cannot bring it back."""

    def suspicion_for(self, member_count: int) -> float:
        """Return the shortest suspicion in seconds; gossip is slower in a larger cluster."""
        return self.suspicion_s * max(1.0, math.log10(max(member_count, 1)))

    def push_pull_for(self, member_count: int) -> float:
        """Return the mean push-pull interval in seconds; larger views are exchanged less often."""
        return self.push_pull_interval_s * max(1.0, member_count / PUSH_PULL_MEMBERS)


LAN: Final = Timings(
    probe_interval_s=0.35,
    ping_timeout_s=0.15,
    suspicion_s=2.0,
    suspicion_stretch=3.0,
    push_pull_interval_s=30.0,
    contact_first_s=0.5,
    contact_max_s=3.0,
    pause_s=1.0,
    left_kept_s=3600.0,
)
"""The profile for one site, with round trips of a few milliseconds."""

WAN: Final = Timings(
    probe_interval_s=1.5,
    ping_timeout_s=0.6,
    suspicion_s=6.0,
    suspicion_stretch=4.0,
    push_pull_interval_s=60.0,
    contact_first_s=1.0,
    contact_max_s=10.0,
    pause_s=3.0,
    left_kept_s=3600.0,
)
"""The profile for several sites, with round trips of up to 300 ms and bursts of loss."""

LOCAL: Final = Timings(
    probe_interval_s=0.25,
    ping_timeout_s=0.1,
    suspicion_s=1.5,
    suspicion_stretch=2.0,
    push_pull_interval_s=15.0,
    contact_first_s=0.2,
    contact_max_s=3.0,
    pause_s=0.75,
    left_kept_s=600.0,
)
"""The profile for demonstrations and tests on one machine.

Its timings are so short that an overload of one second is already noticed.
"""

PROFILES: Final = MappingProxyType({"lan": LAN, "wan": WAN, "local": LOCAL})
"""The values of `profile` in the configuration."""
