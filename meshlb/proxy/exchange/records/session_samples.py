"""Takes samples of exchanges, from which the node finds out whether the sticky rules work.

An exchange is one request with its response. A pool's `SessionMeter` says when the next sample is
due; `core/affinity/diagnosis/samples.py` has the content. `state.pinned_to` is the backend that
the session had when the request arrived; it is empty if it had none.
"""

import time

from meshlb.core.affinity.diagnosis.samples import SampledExchange
from meshlb.core.affinity.keys.session_key import all_cookies_set, issued_cookies
from meshlb.model import KeySource
from meshlb.proxy.exchange.request_state import RequestState
from meshlb.proxy.route_parts.host_path import host_of


def take_sample(state: RequestState, status: int, lines: bytes) -> None:
    """Sample the exchange of `state`, whose client gets `status` and these field `lines`."""
    state.connector.samples.count_sample(state.connector.meter, state.now)
    add_sample(state, status, lines, time.monotonic())


def add_sample(state: RequestState, status: int, lines: bytes, sampled_at: float) -> None:
    """Queue a sample of the exchange, which `count_sample` has counted at time `sampled_at`."""
    request = state.request
    decision = state.decision
    pool = state.route.pool
    if request is None or decision is None or pool is None or decision.backend is None:
        return
    if not decision.backend.is_sticky:
        return
    cookies = issued_cookies(lines, state.table_now)
    taken_cookie = ""
    # In a session's first response, the load-balancer cookie replaces the application's.
    for cookie in all_cookies_set(lines) if cookies else ():
        for rule in pool.rules:
            if pool.chooser.cookies.is_overwritten_by(rule, cookie):
                taken_cookie = rule.name
    # A single backend cannot lose a session to another one, but it can lose its cookie.
    if len(pool.backends) < 2 and not (state.pinned_to or taken_cookie):
        return

    client = state.client_of(request)
    sampled_exchange = SampledExchange(
        request, host_of(request.host), client, status, cookies, pool.rules
    )
    key_source = None if decision.rule is None else decision.rule.kind.recorded_as
    # Leave out a key that this node has just generated for a new cookie. `minted` usually says so,
    # but not in strict mode, where the cluster has to agree on such a key first.
    # `lb_cookies` are the sticky cookies of this load balancer that the request has brought.
    is_new_cookie = key_source is KeySource.COOKIE and not (state.pinned_to or request.lb_cookies)
    key = b"" if decision.minted or is_new_cookie else (decision.key or b"")
    sample = sampled_exchange.sample(
        sampled_at,
        pool.name,
        decision.backend.name,
        is_known=bool(state.pinned_to),
        by=key_source,
        key=key,
    )

    # Report it if the sticky cookie of the proxy that meshlb has replaced names an unknown server.
    # Only an inserted cookie gets corrected, so report other kinds only for sessions without a pin.
    old_proxy_cookie = pool.chooser.old_proxy.cookie
    if (
        old_proxy_cookie
        and (old_proxy_cookie.is_inserted or not state.pinned_to)
        and old_proxy_cookie.names_none_of(pool.backends, request)
    ):
        sample = sample._replace(stray_cookie=old_proxy_cookie.name.decode())
    if taken_cookie:
        sample = sample._replace(taken_cookie=taken_cookie)
    state.connector.samples.append(sample)
