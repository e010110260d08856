"""The state that a process leaves to the next one, which may be of another release."""

import msgpack

from meshlb.model import NodeName
from meshlb.net.fd_passing import FdMessage
from meshlb.node.upgrade.handoff import NodeState

STATE = NodeState({NodeName("lb-2"): 7.5}, {"10.0.0.101": [3.0, "it is the nearest"]}, True)


def received(payload: dict) -> NodeState:
    return NodeState.of(FdMessage("sockets", msgpack.unpackb(msgpack.packb(payload))))


def test_the_next_process_reads_what_this_one_has_packed() -> None:
    state = STATE._replace(admitted=[b"x"], reloads=[3, 1], is_reload_due=True)
    state = state._replace(events=[[1.0, "info", "node started", {}]], onsets={"a": "2026"})
    state = state._replace(backends_since=[["app", "s1", "down", 2.0]])
    state = state._replace(rule_faults=[["app", "wrong_name", "SESSION"]], pinged=["10.0.0.1"])
    state = state._replace(revoked=[["token", bytes(32)]])
    state = state._replace(used_addresses=["10.0.0.101"])
    state = state._replace(are_rooms_fenced=True, down_before_cut=["10.0.1.1:80"])
    state = state._replace(proxy_habits=[["10.0.0.7", "forwarded"]], moves=[0.0, []])
    assert received(state.pack()) == state


def test_earlier_releases_find_members_and_addresses_where_they_expect_them() -> None:
    assert STATE.pack()["known"] == [STATE.members, STATE.addresses]


def test_state_that_an_earlier_release_omits_gets_its_default() -> None:
    assert received({"known": STATE.pack()["known"]}) == STATE._replace(is_drained=False)
    assert received({}) == NodeState.of(None) == NodeState()


def test_state_that_only_a_later_release_knows_is_ignored() -> None:
    assert received({"state": {"is_drained": True, "novelty": 1}}) == NodeState(is_drained=True)
