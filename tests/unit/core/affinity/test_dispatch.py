"""The steps of a dispatch. Its results after reloads are in `test_waiting_over_a_reload`."""

from dataclasses import replace

import pytest

from meshlb.core.affinity.dispatch import (
    CHOOSE,
    CLAIM,
    CLAIMS_MAX,
    CONNECT,
    HTTP_REQUEST,
    LOGIN_CHECK,
    REFUSE,
    START_OVER,
    TCP_CONNECTION,
    CurrentRoute,
    Dispatch,
    DispatchRules,
)
from meshlb.core.affinity.split import Split, SplitRegistry
from meshlb.errors import UpstreamError
from meshlb.outcomes import Reason
from tests.unit.core.affinity.chooser import ADDRESS, NOW, FakePool, pin_of

ROOM = replace(ADDRESS, is_shared=True)
REFUSED = UpstreamError(502, "refused", outcome=Reason.CONNECT_FAILED)
TOO_LATE = UpstreamError(503, "full", outcome=Reason.QUEUE_TIMEOUT)


def a_pool(*sticky, name="app") -> FakePool:
    pool = FakePool(*sticky)
    pool.name = name
    return pool


def begun(rules: DispatchRules, *sticky) -> tuple[Dispatch, CurrentRoute]:
    """Return a dispatch that connects to s1, and its route, which the test may change."""
    pool = a_pool(*sticky)
    route = CurrentRoute([pool], None, has_changed=False)
    dispatch = Dispatch(rules, None if rules is LOGIN_CHECK else lambda: route)
    dispatch.start_in_pool(pool, pool.ask())
    if sticky:
        agree_on(dispatch, "s1")
    assert dispatch.step is CONNECT
    return dispatch, route


def agree_on(dispatch: Dispatch, backend: str) -> None:
    assert dispatch.step is CLAIM
    dispatch.pool.settled(dispatch.decision, pin_of(backend))
    dispatch.resume()


def refuse_connections(dispatch: Dispatch) -> int:
    """Let each attempt fail until another step is due, and return their number."""
    attempts = 0
    while dispatch.step is CONNECT:
        assert dispatch.on_unreachable(dispatch.decision.backend, REFUSED)
        attempts += 1
    return attempts


def test_a_pin_moves_before_another_backend_is_tried():
    dispatch, _ = begun(HTTP_REQUEST, ADDRESS)
    assert refuse_connections(dispatch) == 1
    agree_on(dispatch, "s3")
    assert (dispatch.step, dispatch.decision.backend.name) == (CONNECT, "s3")


@pytest.mark.parametrize(("rule", "step"), [(ADDRESS, CONNECT), (ROOM, REFUSE)])
def test_only_a_session_gets_a_stand_in_if_the_cluster_keeps_its_pin(rule, step):
    dispatch, _ = begun(HTTP_REQUEST, rule)
    refuse_connections(dispatch)
    for _ in range(CLAIMS_MAX):
        agree_on(dispatch, "s1")
    assert dispatch.step is step
    assert dispatch.decision.backend is not dispatch.pool.backends["s1"]


def test_a_client_gets_the_error_of_its_last_attempt():
    dispatch, _ = begun(DispatchRules(attempts_max=2))
    assert refuse_connections(dispatch) == 2
    assert (dispatch.step, dispatch.error) == (REFUSE, REFUSED)


@pytest.mark.parametrize(("error", "step"), [(REFUSED, CHOOSE), (TOO_LATE, REFUSE)])
def test_a_client_leaves_a_pool_that_fails_but_not_one_that_is_full(error, step):
    dispatch, route = begun(HTTP_REQUEST)
    pools = {"app": dispatch.pool, "green": a_pool(name="green")}
    route.split = Split("both", dict.fromkeys(pools, 1), pools, SplitRegistry(dispatch.pool.table))
    dispatch.fail(error)
    assert dispatch.step is step


@pytest.mark.parametrize(("rules", "step"), [(HTTP_REQUEST, START_OVER), (TCP_CONNECTION, REFUSE)])
def test_only_a_request_queues_again_after_a_reload_and_a_time_out(rules, step):
    dispatch, route = begun(rules)
    route.pools = [a_pool()]
    route.has_changed = True
    assert not dispatch.on_unreachable(dispatch.decision.backend, TOO_LATE)
    assert dispatch.step is step


@pytest.mark.parametrize(("is_replaced", "step"), [(False, START_OVER), (True, REFUSE)])
def test_old_pools_do_not_choose_for_a_room_that_has_moved(is_replaced, step):
    dispatch, _ = begun(HTTP_REQUEST, ROOM)
    dispatch.pool.chooser.is_replaced = is_replaced
    dispatch.pool.table.pins[dispatch.decision.key] = pin_of("s4", epoch=1)
    assert not dispatch.recheck(dispatch.decision.backend, NOW)
    assert dispatch.step is step


@pytest.mark.parametrize(("rule", "step"), [(ADDRESS, CONNECT), (ROOM, REFUSE)])
def test_a_login_check_asks_a_stand_in_after_a_reload_unless_its_key_is_shared(rule, step):
    dispatch, _ = begun(LOGIN_CHECK, rule)
    dispatch.pool.chooser.is_replaced = True
    dispatch.on_turned_away()
    assert dispatch.step is step
