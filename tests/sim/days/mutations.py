"""Ways to break the promise, each of which the histories must notice.

The first three are the faults of release 0.9.0.
"""

import math
from dataclasses import replace
from typing import Any

from meshlb.cluster.pins import initial_sync, replication
from meshlb.cluster.pins.absence import Absence
from meshlb.core.affinity.backend_chooser import UNKNOWN_ID_TTL_S, BackendChooser
from meshlb.tunnel import registry, tunnel
from tests.sim.mutation import Mutations, Patch

MUTATIONS = Mutations()


@MUTATIONS
def trusts_any_table(patch: Patch) -> None:
    """A node that returns drops each pin that a member in sync lacks."""
    patch(Absence, "is_covered_by", lambda *_: True)


@MUTATIONS
def renews_tunnels_each_quarter_of_the_ttl(patch: Patch) -> None:
    """Up to a quarter of the ttl of a tunnel's use is never written down."""
    patch(registry, "tunnel_renewal_interval_s", lambda ttl_s: ttl_s / 4)
    patch(registry, "advance_s", lambda ttl_s: 0.0)
    patch(tunnel, "RENEWAL_INTERVAL_S_MAX", math.inf)


@MUTATIONS
def asks_about_ids_with_a_short_ttl(patch: Patch) -> None:
    """The inquiry about a backend's id misses the pin in its grace period, and replaces it."""
    inquiry = BackendChooser.inquiry

    def brief_inquiry(*arguments: Any) -> Any:
        proposal = inquiry(*arguments)
        return proposal and replace(proposal, ttl_s=UNKNOWN_ID_TTL_S)

    patch(BackendChooser, "inquiry", brief_inquiry)


@MUTATIONS
def keeps_later_uses_to_itself(patch: Patch) -> None:
    """A member with an old disk never hears that its pins have been used since."""
    patch(replication, "LIFETIME_GAIN_S_MIN", math.inf)


@MUTATIONS
def trusts_logs_after_a_partition(patch: Patch) -> None:
    """Members that were apart for long never hear of the uses that their logs have dropped."""
    patch(initial_sync, "APART_S_MAX", math.inf)


@MUTATIONS
def keeps_grace_periods_to_itself(patch: Patch) -> None:
    """After a partition, the other side never hears of a pin that is in its grace period."""
    patch(replication.Replication, "_may_have_missed_grace", lambda *_: False)
