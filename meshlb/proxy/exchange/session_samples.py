"""Takes samples of exchanges, from which the node finds out whether the sticky rules work.

A pool's `SessionMeter` says when the next sample is due; `core.affinity.samples` has the content.
"""

import time

from meshlb.core.affinity.samples import SampledExchange
from meshlb.core.affinity.session_key import issued_cookies
from meshlb.model import KeySource
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.proxy.route_parts.place import host_of


def take_sample(state: RequestState, status: int, lines: bytes) -> None:
    """Sample the exchange of `state`, whose client gets `status` and these field `lines`."""
    state.connector.samples.charge(state.connector.meter, state.now)
    add_sample(state, status, lines, time.monotonic())


def add_sample(state: RequestState, status: int, lines: bytes, at: float) -> None:
    """Queue a sample of the exchange, for which `samples.charge` was called at time `at`."""
    request = state.request
    decision = state.decision
    pool = state.route.pool
    if request is None or decision is None or pool is None or decision.backend is None:
        return
    if not decision.backend.is_sticky or (len(pool.backends) < 2 and not state.pinned_to):
        return
    client = state.client_of(request)
    cookies = issued_cookies(lines, state.table_now)
    seen = SampledExchange(request, host_of(request.host), client, status, cookies, pool.rules)
    by = None if decision.rule is None else decision.rule.kind.recorded_as
    # In strict mode, the key for a new cookie is claimed, and so is not `minted`.
    is_new_cookie = by is KeySource.COOKIE and not (state.pinned_to or request.lb_cookies)
    key = b"" if decision.minted or is_new_cookie else (decision.key or b"")
    sample = seen.sample(
        at,
        pool.name,
        decision.backend.name,
        is_known=bool(state.pinned_to),
        by=by,
        key=key,
    )
    old = pool.chooser.old_proxy.cookie
    # Only an inserted cookie gets corrected, so report others only for sessions without a pin.
    if (
        old
        and (old.is_inserted or not state.pinned_to)
        and old.names_none_of(pool.backends, request)
    ):
        sample = sample._replace(stray_cookie=old.name.decode())
    state.connector.samples.append(sample)
